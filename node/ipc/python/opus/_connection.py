"""One connection to the node: finding the socket, the handshake, calls and streams."""

from __future__ import annotations

import asyncio
import os
import re
import sys
import time
from collections import deque
from typing import Any, Awaitable, Callable, TypeVar

import cbor2

from ._types import Closed, Interrupted, NodeGone, Refused

T = TypeVar("T")

# The oldest node that this client works with is the one that it was released with.
VERSION = "0.5.0"
HELLO, REQ, RES, ERR, ITEM, END, CREDIT, CANCEL = range(8)
FRAME_BYTES_MAX = 1 << 20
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


class Signal:
    """Wakes the tasks that wait for a condition."""

    def __init__(self) -> None:
        self._waiters: set[asyncio.Future[None]] = set()

    def notify(self) -> None:
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)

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
    """A socket that carries frames of opus-ipc/1."""

    def __init__(self, path: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter):
        self.path, self.reader, self.writer = path, reader, writer
        self.welcome: dict[str, Any] = {}

    @classmethod
    async def open(cls, paths: list[str]) -> Wire:
        """Connects to the first socket that accepts, and exchanges HELLO and WELCOME."""
        causes = []
        for path in paths:
            try:
                wire = cls(path, *await asyncio.open_unix_connection(path, limit=FRAME_BYTES_MAX))
            except OSError as error:
                causes.append(f"{path} ({error.strerror or error})")
                continue
            try:
                await wire._greet()
            except BaseException:
                wire.close()
                raise
            return wire
        raise NodeGone(
            f"no node at {', '.join(causes)}; start one with `opus-node run`, or set OPUS_SOCKET"
        )

    async def _greet(self) -> None:
        program = os.path.basename(sys.argv[0] if sys.argv else "") or "python"
        program = program.encode("ascii", "replace").decode()[:64]
        self.write(HELLO, {"proto": "opus-ipc", "v": [1], "app": program})
        timer = asyncio.get_running_loop().call_later(HANDSHAKE_S, self.close)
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
        if not self.writer.is_closing():
            self.writer.write(len(item).to_bytes(4, "big") + item)

    async def read(self) -> list[Any]:
        try:
            length = int.from_bytes(await self.reader.readexactly(4), "big")
            if length <= FRAME_BYTES_MAX:
                frame = cbor2.loads(await self.reader.readexactly(length))
                if isinstance(frame, list) and len(frame) >= 2:
                    return frame
        except (OSError, EOFError, cbor2.CBORDecodeError):
            pass
        raise Interrupted(f"lost the connection to the node at {self.path}")

    def close(self) -> None:
        self.writer.transport.abort()


class Connection:
    """Concurrent calls on one wire."""

    def __init__(self, wire: Wire):
        self.wire = wire
        self.lost: Exception | None = None
        self._number = 0
        self._calls: dict[int, tuple[asyncio.Future[Any], Callable[[Any], None] | None]] = {}
        self._reading = asyncio.ensure_future(self._read())

    def start(
        self, method: str, params: dict[str, Any], on_item: Callable[[Any], None] | None = None
    ) -> tuple[int, asyncio.Future[Any]]:
        """Sends a request. Returns its number and its result; cancelling that cancels the call."""
        if self.lost:
            raise self.lost
        number = self._number = self._number + 1
        self.wire.write(REQ, number, method, {k: v for k, v in params.items() if v is not None})
        result = asyncio.get_running_loop().create_future()
        self._calls[number] = result, on_item

        def on_done(_: object) -> None:
            if not result.cancelled():
                result.exception()  # A stream's error may never be read.
            elif self._calls.pop(number, None):
                self.wire.write(CANCEL, number)

        result.add_done_callback(on_done)
        return number, result

    async def call(self, method: str, params: dict[str, Any]) -> Any:
        return await self.start(method, params)[1]

    def close(self, why: Exception | None = None) -> None:
        """Fails all calls with `why`."""
        self.lost = self.lost or why or Closed("the connection was closed")
        self.wire.close()
        self._reading.cancel()
        calls, self._calls = self._calls, {}
        for result, _ in calls.values():
            if not result.done():
                result.set_exception(self.lost)

    async def _read(self) -> None:
        try:
            while True:
                kind, number, *rest = await self.wire.read()
                if kind == ERR and number == 0:
                    raise Interrupted(f"the node closed the connection: {refusal(rest[0])}")
                if kind in (RES, ERR, ITEM, END) and number in self._calls:
                    self._on_reply(kind, number, rest[0])
        except Exception as error:
            self.close(error)
        finally:
            self.close()

    def _on_reply(self, kind: int, number: int, body: Any) -> None:
        result, on_item = self._calls[number]
        if result.done():
            return
        if kind == ITEM and on_item:
            on_item(body)
        elif kind == ITEM:
            result.cancel()
        else:
            del self._calls[number]
            if kind == ERR or (kind == END and "code" in body):
                result.set_exception(refusal(body))
            else:
                result.set_result(body)


class Stream:
    """The items of a streaming method. It ends with its connection, and is not reopened."""

    def __init__(self, connection: Connection, method: str, params: dict[str, Any]):
        self._wire, self._changed = connection.wire, Signal()
        self._items: deque[Any] = deque()
        self._number, self._end = connection.start(method, params, self._on_item)
        self._end.add_done_callback(lambda _: self._changed.notify())

    def _on_item(self, item: Any) -> None:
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
