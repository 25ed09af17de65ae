"""The blocking client. It runs `opus.aio` in one background thread, so any thread may use it."""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import os
import socket
import sys
import threading
import time
import weakref
from collections import deque
from typing import Any, Awaitable, Callable, Generic, TypeVar

from . import _attachment, _exit, aio
from ._inbox import QUEUE_MAX
from ._sync_state import Store
from ._types import Frame, Member

T = TypeVar("T")
A = TypeVar("A", bound=_attachment.Attachment)
Self = TypeVar("Self")

_lock = threading.Lock()
# By process id: the thread of a loop does not survive a fork.
_loops: dict[int, asyncio.AbstractEventLoop] = {}


def _loop() -> asyncio.AbstractEventLoop:
    with _lock:
        if os.getpid() not in _loops:
            loop = _loops[os.getpid()] = asyncio.new_event_loop()
            threading.Thread(target=loop.run_forever, name="opus", daemon=True).start()
        return _loops[os.getpid()]


class _Blocking:
    def __init__(self) -> None:
        self._loop, self._pid = _loop(), os.getpid()

    def _run(self, start: Callable[[], Awaitable[T]]) -> T:
        if self._pid != os.getpid():
            raise aio.Closed("a connection does not survive a fork; call opus.connect() again")

        async def work() -> T:
            return await start()

        result = asyncio.run_coroutine_threadsafe(work(), self._loop)
        try:
            return result.result()
        finally:
            result.cancel()  # After Ctrl-C.

    def _close_when_dropped(self, close: Callable[[], Any]) -> None:
        """Lets `break` end a loop over a temporary, which would otherwise hold up its source."""
        loop = self._loop
        finalizer = weakref.finalize(self, lambda: asyncio.run_coroutine_threadsafe(close(), loop))
        finalizer.atexit = False


class Stream(_Blocking):
    """The items of a streaming method. It ends with its connection, and is not reopened."""

    def __init__(self, inner: aio.Stream):
        super().__init__()
        self._inner = inner
        self._close_when_dropped(inner.close)

    def __iter__(self) -> Stream:
        return self

    def __next__(self) -> Any:
        try:
            return self._run(self._inner.__anext__)
        except StopAsyncIteration:
            raise StopIteration from None

    def close(self) -> None:
        """Cancels the stream."""
        self._run(self._inner.close)

    def __enter__(self) -> Stream:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class _Attachment(_Blocking, Generic[A]):
    def __init__(self, inner: A):
        super().__init__()
        self._inner = inner

    @property
    def app(self) -> str:
        """The application's full name, `name.owner`."""
        return self._inner.app

    @property
    def id(self) -> bytes:
        """This program's id. It may change when the node restarts."""
        return self._inner.id

    def members(self) -> list[Member]:
        """Returns the programs that may send, this one included; at a source, its sinks too."""
        return self._run(self._inner.members)

    def sinks(self, at_least: int = 0) -> int:
        """Returns the number of nodes that only receive, once there are `at_least` that many."""
        return self._run(lambda: self._inner.sinks(at_least))

    def close(self) -> None:
        """Flushes, ends a publisher's stream, and leaves the application."""
        self._run(self._inner.close)

    def __enter__(self: Self) -> Self:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        self._run(lambda: self._inner.__aexit__(kind))


class _Sender(_Attachment[Any]):
    def _wake(self) -> None:
        self._loop.call_soon_threadsafe(self._inner._changed.notify)

    def send(self, data: bytes | str, *, to: bytes | Member | None = None) -> None:
        """Sends a message of up to 1 MiB to all receivers, or only `to` one member.

        Text is sent as UTF-8. Returns when the message is in the outbox; its errors come at a later
        call. Waits while the outbox is full or the node restarts, and for the reply if `to` is set.
        """
        data = _attachment.to_message(data)
        if to is None and self._pid == os.getpid() and self._inner._outbox.offer(data, self._wake):
            return
        self._run(lambda: self._inner.send(data, to=to))

    def flush(self) -> None:
        """Waits until all receivers of a complete application have the messages sent so far."""
        self._run(self._inner.flush)


class _Receiver(_Attachment[Any]):
    def __init__(self, inner: _attachment.Receiver):
        super().__init__(inner)
        self._fetched: deque[Frame] = deque()
        self._read_at = 0.0

    def recv(self, timeout: float | None = None) -> Frame | None:
        """Returns the next message, or `None` at the end. Raises `TimeoutError` after `timeout`."""
        while True:
            try:
                message = self._fetched.popleft()
            except IndexError:
                pass
            else:
                self._show_progress()
                return message
            if not self._run(lambda: self._fetch(timeout)):
                return None

    def _show_progress(self) -> None:
        """Returns credit ten times a second, so that the node does not take the program as hung."""
        if (now := time.monotonic()) - self._read_at > 0.1:
            self._read_at = now
            with contextlib.suppress(RuntimeError):  # The loop has ended.
                self._loop.call_soon_threadsafe(self._inner._grant, 1)

    async def _fetch(self, timeout: float | None) -> bool:
        """Takes several messages at once, because each change of thread takes time."""
        if not (message := await self._inner.recv(timeout)):
            return False
        self._fetched.append(message)
        inbox = self._inner._inbox
        self._fetched.extend(inbox.pop() for _ in range(min(len(inbox.messages), QUEUE_MAX)))
        self._inner._grant(0)
        return True

    def __iter__(self: Self) -> Self:
        return self

    def __next__(self) -> Frame:
        if message := self.recv():
            return message
        raise StopIteration


class Publisher(_Sender):
    """The source of an application."""


class Subscriber(_Receiver):
    """A sink of an application; iterate over it."""

    def __init__(self, inner: aio.Subscriber):
        super().__init__(inner)
        self._close_when_dropped(inner.close)


class Peer(_Sender, _Receiver):
    """A member of a group, which sends and receives. A timed group echoes its own messages."""


class Replica(_Attachment[aio.Replica]):
    """A replica of a service. The program itself listens on the ports."""

    def set_ready(self, ready: bool) -> None:
        """Stops or resumes the arrival of new clients. Connected clients stay."""
        self._run(lambda: self._inner.set_ready(ready))

    def wait(self) -> None:
        """Waits until the replica is closed. Raises if the node is gone or has ended it."""
        self._run(self._inner.wait)


class Node(_Blocking):
    """A connection to a node. Closing it, or the exit of the program, closes all it has opened."""

    def __init__(self, inner: aio.Node):
        super().__init__()
        self._inner = inner
        atexit.register(self._at_exit)

    @property
    def features(self) -> list[str]:
        """The additions to opus-ipc/1 that the node supports."""
        return self._inner.features

    def publish(
        self,
        app: str,
        *,
        standby: bool = False,
        permit: bytes | str | None = None,
        patience: float | None = None,
    ) -> Publisher:
        """Becomes the source of `app`. With `standby`, first waits until it has no source."""
        options: dict[str, Any] = {"standby": standby, "permit": permit, "patience": patience}
        return Publisher(self._run(lambda: self._inner.publish(app, **options)))

    def subscribe(
        self,
        app: str,
        *,
        last: int = 0,
        follow: bool = True,
        permit: bytes | str | None = None,
        patience: float | None = None,
    ) -> Subscriber:
        """Receives from `app`, starting with up to `last` kept frames.

        With `follow=False`, the loop ends with the source; otherwise it waits for the next one.
        """
        options: dict[str, Any] = {"follow": follow, "permit": permit, "patience": patience}
        return Subscriber(self._run(lambda: self._inner.subscribe(app, last=last, **options)))

    def join(
        self,
        app: str,
        *,
        name: str | None = None,
        last: int = 0,
        permit: bytes | str | None = None,
        patience: float | None = None,
    ) -> Peer:
        """Joins a group, to send and receive. Other members see `name`."""
        options: dict[str, Any] = {"last": last, "permit": permit, "patience": patience}
        return Peer(self._run(lambda: self._inner.join(app, name=name, **options)))

    def serve(
        self,
        app: str,
        port: int | str,
        *ports: int | str,
        capacity: int | None = None,
        url: str | None = None,
        permit: bytes | str | None = None,
        patience: float | None = None,
    ) -> Replica:
        """Makes a server on this machine a replica of `app`, until closed. Returns at once.

        A port is `8080`, `"80:8080"` for clients that request port 80, or `"53/udp"`. `capacity` is
        the size relative to the other replicas, and `url` the server's public URL.
        """
        options: dict[str, Any] = {"permit": permit, "patience": patience}
        options.update(capacity=capacity, url=url)
        return Replica(self._run(lambda: self._inner.serve(app, port, *ports, **options)))

    def dial(
        self, app: str, port: int | None = None, *, permit: bytes | str | None = None
    ) -> socket.socket:
        """Returns a TCP socket that leads to a replica, while this node is open.

        If the replica dies, the socket is reset.
        """
        sock = self._run(lambda: self._inner.dial(app, port, permit=permit))
        sock.settimeout(socket.getdefaulttimeout())
        return sock

    def state(
        self, app: str, *, bucket: str | None = None, permit: bytes | str | None = None
    ) -> Store:
        """Returns a bucket of the replicated store of `app`. Only its methods ask the node."""
        return Store(self._inner.state(app, bucket=bucket, permit=permit), self._run)

    def call(self, method: str, /, **params: Any) -> Any:
        """Calls any method of opus-ipc. Streaming methods return a `Stream`; `as_` means `as`.

        Waits for a node that restarts, but never repeats a call: a lost one raises `Interrupted`.
        """
        result = self._run(lambda: self._inner.call(method, **params))
        return Stream(result) if isinstance(result, aio.Stream) else result

    def close(self) -> None:
        """Flushes and closes all attachments, and then the connection."""
        self.__exit__(None)

    def __enter__(self) -> Node:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        atexit.unregister(self._at_exit)
        self._run(lambda: self._inner.__aexit__(kind))

    def _at_exit(self) -> None:
        if self._pid == os.getpid():
            # Python sets `last_value` when an exception ends the program.
            try:
                self._run(lambda: self._inner.__aexit__(getattr(sys, "last_value", None)))
            except (aio.Error, KeyboardInterrupt) as error:
                _exit.fail(f"closing failed: {error!r}")


def connect(
    socket: str | os.PathLike[str] | None = None,
    *,
    patience: float = 120,
    network: str | None = None,
) -> Node:
    """Connects to the node at `socket`, at `OPUS_SOCKET`, or to the user's or the system's.

    Raises `NodeGone` if none is running. Later, operations wait up to `patience` seconds for a
    node that restarts.
    """
    return Node(_Blocking()._run(lambda: aio.connect(socket, patience=patience, network=network)))
