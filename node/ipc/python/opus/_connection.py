"""One connection to the node: finding the socket, the handshake, calls and streams."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import socket
import struct
import sys
import time
from collections import deque
from functools import partial
from typing import Any, Awaitable, Callable, TypeVar

import cbor2

from ._types import Closed, Interrupted, NodeGone, Refused

T = TypeVar("T")

# The oldest node that this client works with is the one that it was released with.
VERSION = "0.5.0"
HELLO, REQ, RES, ERR, ITEM, END, CREDIT, CANCEL = range(8)
FRAME_BYTES_MAX = 1 << 20
READ_BYTES = 96 << 10
LENGTH = struct.Struct(">I")
HANDSHAKE_S = 10
RETRY_S = 0.1
# Wait for an unknown application, whose spec may still be on its way to this node.
LOOKUP_S = 6


def socket_paths(given: str | os.PathLike[str] | None, network: str | None) -> list[str]:
    """Returns the sockets to try: the given one, or the user's and then the system's."""
    path = os.fspath(given or os.environ.get("OPUS_SOCKET", ""))
    if path:
        return [os.path.abspath(path.removeprefix("unix:"))]
    network = network or os.environ.get("OPUS_NETWORK") or "main"
    data = os.environ.get("XDG_DATA_HOME") or os.path.expanduser("~/.local/share")
    if sys.platform == "darwin":
        data = os.path.expanduser("~/Library/Application Support")
    data = os.environ.get("OPUS_DATA_DIR") or f"{data}/opus/{network}"
    runtime = os.environ.get("XDG_RUNTIME_DIR")
    folders = [runtime and f"{runtime}/opus", f"{data}/run", "/run/opus"]
    return [f"{folder}/{network}.sock" for folder in folders if folder]


def refusal(fault: dict[str, Any]) -> Refused:
    return Refused(fault["code"], fault.get("msg", ""), fault.get("help"), fault.get("retry_ms"))


def _numbers(version: str) -> list[int]:
    """Returns the major, minor and patch number."""
    return [int(part) for part in re.findall("[0-9]+", version)[:3]]


async def patiently(patience: float, attempt: Callable[[], Awaitable[T]]) -> T:
    """Repeats `attempt` while the node restarts, or while it expects to know more soon."""
    gone_at = refused_at = None
    while True:
        try:
            return await attempt()
        except NodeGone as error:
            gone_at, refused_at = gone_at or time.monotonic(), None
            if time.monotonic() - gone_at >= patience:
                raise NodeGone(f"{error} (waited {patience:g} s)") from None
        except Refused as error:
            gone_at, refused_at = None, refused_at or time.monotonic()
            is_pending = error.code in ("not_found", "unavailable") and error.retry_ms is not None
            if not is_pending or time.monotonic() - refused_at >= LOOKUP_S:
                raise
        await asyncio.sleep(RETRY_S)


def settle(future: asyncio.Future[Any], outcome: Any) -> None:
    """Completes `future` with a result or an exception, if anybody can still wait for it."""
    if future.done() or future.get_loop().is_closed():
        return
    if isinstance(outcome, Exception):
        future.set_exception(outcome)
    else:
        future.set_result(outcome)


class Signal:
    """Wakes the tasks that wait for a condition."""

    def __init__(self) -> None:
        self._waiters: set[asyncio.Future[None]] = set()

    def notify(self) -> None:
        for waiter in self._waiters:
            settle(waiter, None)

    async def until(self, condition: Callable[[], object], timeout: float | None = None) -> bool:
        """Waits until `condition` holds. Returns false after `timeout` seconds."""
        loop = asyncio.get_running_loop()
        while not condition():
            if timeout is not None and timeout <= 0:
                return False
            waiter, began = loop.create_future(), loop.time()
            timer = None if timeout is None else loop.call_later(timeout, self.notify)
            self._waiters.add(waiter)
            try:
                await waiter
            finally:
                self._waiters.discard(waiter)
                if timer:
                    timer.cancel()
            if timeout is not None:
                timeout -= loop.time() - began
        return True


class Wire:
    """A socket that carries frames of opus-ipc/1.

    It has buffers of its own, so that it can move on when its event loop has ended.
    """

    def __init__(self, path: str):
        self.path, self.socket = path, socket.socket(socket.AF_UNIX)
        self.socket.setblocking(False)
        self.welcome: dict[str, Any] = {}
        self._loop = asyncio.get_running_loop()
        self._unsent, self._received = bytearray(), bytearray()

    @classmethod
    async def open(cls, paths: list[str]) -> Wire:
        """Connects to the first socket that accepts, and exchanges HELLO and WELCOME."""
        causes = []
        for path in paths:
            try:
                with contextlib.ExitStack() as cleanup:
                    wire = cleanup.enter_context(contextlib.closing(cls(path)))
                    await wire._loop.sock_connect(wire.socket, path)
                    await wire._greet()
                    cleanup.pop_all()
                    return wire
            except OSError as error:
                causes.append(f"{path} ({error.strerror or error})")
        raise NodeGone(
            f"no node at {', '.join(causes)}; start one with `opus-node run`, or set OPUS_SOCKET"
        )

    async def _greet(self) -> None:
        program = os.path.basename(sys.argv[0] if sys.argv else "") or "python"
        program = program.encode("ascii", "replace").decode()[:64]
        self.write(HELLO, {"proto": "opus-ipc", "v": [1], "app": program})
        timer = self._loop.call_later(HANDSHAKE_S, self.socket.shutdown, socket.SHUT_RDWR)
        try:
            frame = await self.read()
        except Interrupted:
            raise NodeGone(f"{self.path} does not answer as an Opus node") from None
        finally:
            timer.cancel()
        if frame[0] == ERR:
            raise refusal(frame[2])
        self.welcome = frame[1]

        version = self.welcome["version"]
        if _numbers(version) < _numbers(VERSION):
            msg = f"the node runs version {version}, and this program needs {VERSION} or later"
            remedy = "restart the node, after upgrading opus-node if necessary"
            raise Refused("version", msg, remedy)

    def write(self, *frame: Any) -> None:
        item = cbor2.dumps(frame)
        if len(item) > FRAME_BYTES_MAX:
            raise Refused("too_large", f"the request has {len(item)} bytes; the limit is 1 MiB")
        is_idle = not self._unsent
        self._unsent += LENGTH.pack(len(item)) + item
        if is_idle and not self._send():
            self._loop.add_writer(self.socket, self._on_writable)

    def _send(self) -> bool:
        """Returns false if the socket is full."""
        try:
            while self._unsent:
                del self._unsent[: self.socket.send(self._unsent)]
        except BlockingIOError:
            return False
        except OSError:
            self._unsent.clear()  # Reading fails too, after the node's last words.
        return True

    def _on_writable(self) -> None:
        if self._send():
            self._loop.remove_writer(self.socket)

    async def read(self) -> list[Any]:
        """Waits for one frame, and reads nothing beyond it."""
        while not (frames := self._parse()):
            have = len(self._received)
            need = 4 + (LENGTH.unpack_from(self._received)[0] if have >= 4 else 0)
            try:
                self._append(await self._loop.sock_recv(self.socket, need - have))
            except OSError:
                raise self._lost() from None
        return frames[0]

    def take(self) -> list[list[Any]]:
        """Returns the frames that have arrived."""
        try:
            self._append(self.socket.recv(READ_BYTES))
        except BlockingIOError:
            return []
        except OSError:
            raise self._lost() from None
        return self._parse()

    def _append(self, chunk: bytes) -> None:
        if not chunk:
            raise self._lost()
        self._received += chunk

    def _parse(self) -> list[list[Any]]:
        received, at, items = self._received, 0, []
        while at + 4 <= len(received):
            (length,) = LENGTH.unpack_from(received, at)
            if not 0 < length <= FRAME_BYTES_MAX:
                raise self._lost()
            end = at + 4 + length
            if end > len(received):
                break
            items.append(received[at + 4 : end])
            at = end
        del received[:at]
        try:
            # As one array, because each call of the decoder costs more than a short frame.
            frames: list[list[Any]] = cbor2.loads(b"".join([b"\x9f", *items, b"\xff"]))
        except cbor2.CBORDecodeError:
            raise self._lost() from None
        if not all(isinstance(frame, list) and len(frame) >= 2 for frame in frames):
            raise self._lost()
        return frames

    def _lost(self) -> Interrupted:
        return Interrupted(f"lost the connection to the node at {self.path}")

    def watch(self, on_readable: Callable[[], None]) -> None:
        """Makes the running event loop serve the socket."""
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self.socket, on_readable)
        if self._unsent:
            self._loop.add_writer(self.socket, self._on_writable)

    def close(self) -> None:
        if self.socket.fileno() >= 0 and not self._loop.is_closed():
            self._loop.remove_reader(self.socket)
            self._loop.remove_writer(self.socket)
        self.socket.close()


Handler = Callable[[Any], object]


class Connection:
    """Concurrent calls on one wire. It has no task that the end of `asyncio.run` could cancel."""

    def __init__(self, wire: Wire):
        self.wire = wire
        self.lost: Exception | None = None
        # Called after the items of each read.
        self.on_read: Callable[[], None] = lambda: None
        self._number = 0
        self._calls: dict[int, tuple[Handler, Handler]] = {}
        wire.watch(self.read)

    def begin(self, method: str, params: dict[str, Any], on_end: Handler, on_item: Handler) -> int:
        """Sends a request, and returns its number. `on_end` gets the result or an exception."""
        if self.lost:
            raise self.lost
        number = self._number = self._number + 1
        self.wire.write(REQ, number, method, {k: v for k, v in params.items() if v is not None})
        self._calls[number] = on_end, on_item
        return number

    def start(
        self, method: str, params: dict[str, Any], on_item: Callable[[Any], None] | None = None
    ) -> tuple[int, asyncio.Future[Any]]:
        """Sends a request. Returns its number and its result; cancelling that cancels the call."""
        result = asyncio.get_running_loop().create_future()

        def on_done(_: object) -> None:
            if not result.cancelled():
                result.exception()  # A stream's error may never be read.
            elif self._calls.pop(number, None):
                self.wire.write(CANCEL, number)

        on_end = partial(settle, result)
        number = self.begin(method, params, on_end, on_item or (lambda _: result.cancel()))
        result.add_done_callback(on_done)
        return number, result

    async def call(self, method: str, params: dict[str, Any]) -> Any:
        return await self.start(method, params)[1]

    def close(self, why: Exception | None = None) -> None:
        """Fails all calls with `why`."""
        self.lost = self.lost or why or Closed("the connection was closed")
        self.wire.close()
        calls, self._calls = self._calls, {}
        for on_end, _ in calls.values():
            on_end(self.lost)

    def read(self) -> None:
        try:
            for frame in self.wire.take():
                kind, number = frame[0], frame[1]
                if kind in (RES, ERR, ITEM, END) and (call := self._calls.get(number)):
                    if kind == ITEM:
                        call[1](frame[2])
                    else:
                        del self._calls[number]
                        is_fault = kind == ERR or (kind == END and "code" in frame[2])
                        call[0](refusal(frame[2]) if is_fault else frame[2])
                elif kind == ERR and number == 0:
                    raise Interrupted(f"the node closed the connection: {refusal(frame[2])}")
        except Exception as error:
            self.close(error)
        self.on_read()


class Stream:
    """The items of a streaming method. It ends with its connection, and is not reopened."""

    def __init__(self, connection: Connection, method: str, params: dict[str, Any]):
        self._wire, self._changed = connection.wire, Signal()
        self._items: deque[Any] = deque()
        self._number, self._end = connection.start(method, params, self._on_item)
        self._end.add_done_callback(lambda _: self._changed.notify())

    def _on_item(self, item: Any) -> None:
        if not self._end.done():
            self._items.append(item)
            self._changed.notify()

    def __aiter__(self) -> Stream:
        return self

    async def __anext__(self) -> Any:
        await self._changed.until(lambda: self._items or self._end.done())
        if self._items:
            self._wire.write(CREDIT, self._number, 1)
            return self._items.popleft()
        if not self._end.cancelled():
            self._end.result()
        raise StopAsyncIteration

    async def close(self) -> None:
        """Cancels the stream."""
        self._items.clear()
        self._end.cancel()

    async def __aenter__(self) -> Stream:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
