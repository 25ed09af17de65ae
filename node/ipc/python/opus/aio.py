"""The client for asyncio.

    async with opus.aio.connect() as node:
        async for frame in node.subscribe("ticker"):
            print(frame.data)
"""

from __future__ import annotations

import asyncio
import os
import re
import socket
from typing import Any, AsyncIterator, Awaitable, Coroutine, Generator, Generic, TypeVar

from ._attachment import Attachment, Peer, Publisher, Replica, Subscriber
from ._connection import Connection, Stream, Wire, patiently, socket_paths
from ._state import Change, Committed, Entry, Store
from ._tunnel import Tunnel, open_tunnel
from ._types import Closed, Error, Frame, Interrupted, Member, NodeGone, Refused

__all__ = [
    "Closed", "Error", "Frame", "Interrupted", "Member", "Node", "NodeGone", "Opening", "Peer",
    "Publisher", "Refused", "Replica", "Stream", "Subscriber", "connect",
    "Change", "Committed", "Entry", "Store",
]

T = TypeVar("T")
A = TypeVar("A", bound=Attachment)

_STREAMS = {
    "app.logs", "frames.recv", "lease.watch", "market.watch", "membership.watch", "node.events",
    "route.watch",
}


class Opening(Generic[T]):
    """Something that is being opened. Use it with `await`, `async with` or `async for`."""

    def __init__(self, opening: Coroutine[Any, Any, T]):
        self._task: asyncio.Future[Any] = asyncio.ensure_future(opening)

    def __await__(self) -> Generator[Any, None, T]:
        return self._task.__await__()

    async def __aenter__(self) -> T:
        return await self

    async def __aexit__(self, *error: Any) -> None:
        await self._task.result().__aexit__(*error)

    async def __aiter__(self) -> AsyncIterator[Frame]:
        async with await self._task as frames:
            async for frame in frames:
                yield frame


def connect(
    socket: str | os.PathLike[str] | None = None,
    *,
    patience: float = 120,
    network: str | None = None,
) -> Opening[Node]:
    """Connects to the node at `socket`, at `OPUS_SOCKET`, or to the user's or the system's.

    Raises `NodeGone` if none is running. Later, operations wait up to `patience` seconds for a
    node that restarts.
    """

    async def opening() -> Node:
        return Node(await Wire.open(socket_paths(socket, network)), patience)

    return Opening(opening())


class Node:
    """A connection to a node. Closing it closes all that was opened through it."""

    def __init__(self, wire: Wire, patience: float):
        self._paths, self._patience = [wire.path], patience
        self._connection = Connection(wire)
        self._connecting = asyncio.Lock()
        self._attachments: set[Attachment] = set()
        self._tunnels: set[Tunnel] = set()
        self._pending: set[asyncio.Future[Any]] = set()
        self._is_closed = False

    @property
    def features(self) -> list[str]:
        """The additions to opus-ipc/1 that the node supports."""
        return list(self._connection.wire.welcome["features"])

    def publish(
        self,
        app: str,
        *,
        standby: bool = False,
        permit: bytes | str | None = None,
        patience: float | None = None,
    ) -> Opening[Publisher]:
        """Becomes the source of `app`. With `standby`, first waits until it has no source."""
        params = {"app": app, "as": "source", "standby": standby, "permit": permit}
        return Opening(self._attach(Publisher, params, patience))

    def subscribe(
        self,
        app: str,
        *,
        last: int = 0,
        follow: bool = True,
        permit: bytes | str | None = None,
        patience: float | None = None,
    ) -> Opening[Subscriber]:
        """Receives from `app`, starting with up to `last` kept frames.

        With `follow=False`, the loop ends with the source; otherwise it waits for the next one.
        """
        params = {"app": app, "as": "sink", "last": last, "permit": permit}
        return Opening(self._attach(Subscriber, params, patience, follow))

    def join(
        self,
        app: str,
        *,
        name: str | None = None,
        last: int = 0,
        permit: bytes | str | None = None,
        patience: float | None = None,
    ) -> Opening[Peer]:
        """Joins a group, to send and receive. Other members see `name`."""
        params = {"app": app, "as": "peer", "name": name, "last": last, "permit": permit}
        return Opening(self._attach(Peer, params, patience))

    def serve(
        self,
        app: str,
        port: int | str,
        *ports: int | str,
        capacity: int | None = None,
        url: str | None = None,
        permit: bytes | str | None = None,
        patience: float | None = None,
    ) -> Opening[Replica]:
        """Makes a server on this machine a replica of `app`, until closed.

        A port is `8080`, `"80:8080"` for clients that request port 80, or `"53/udp"`. `capacity` is
        the size relative to the other replicas, and `url` the server's public URL.
        """
        served = [_port(it) for it in (port, *ports)]
        params = {"app": app, "as": "replica", "ports": served, "permit": permit}
        params.update(capacity=capacity, url=url)
        return Opening(self._attach(Replica, params, patience))

    async def dial(
        self, app: str, port: int | None = None, *, permit: bytes | str | None = None
    ) -> socket.socket:
        """Returns a non-blocking TCP socket that leads to a replica, while this node is open.

        Pass it to `asyncio.open_connection(sock=...)`. If the replica dies, the socket is reset.
        """

        async def attempt() -> socket.socket:
            wire = await Wire.open(self._paths)
            tunnel = None
            try:
                tunnel = await open_tunnel(wire, app, port, permit)
            finally:
                if not tunnel:
                    wire.close()
            self._tunnels.add(tunnel)
            tunnel.done.add_done_callback(lambda _: self._tunnels.discard(tunnel))
            return tunnel.socket

        return await self._until_closed(patiently(self._patience, attempt))

    def state(
        self, app: str, *, bucket: str | None = None, permit: bytes | str | None = None
    ) -> Store:
        """Returns a bucket of the replicated store of `app`. Only its methods ask the node."""

        async def call(method: str, params: dict[str, Any]) -> Any:
            if self._connection.lost:
                await self._until_closed(patiently(self._patience, self._reconnect))
            return await self._connection.call(method, params)

        return Store(call, app, bucket, permit)

    async def call(self, method: str, /, **params: Any) -> Any:
        """Calls any method of opus-ipc. Streaming methods return a `Stream`; `as_` means `as`.

        Waits for a node that restarts, but never repeats a call: a lost one raises `Interrupted`.
        """
        if "as_" in params:
            params["as"] = params.pop("as_")
        if self._connection.lost:
            await self._until_closed(patiently(self._patience, self._reconnect))
        if method in _STREAMS:
            return Stream(self._connection, method, params)
        return await self._connection.call(method, params)

    async def close(self) -> None:
        """Flushes and closes all attachments, and then the connection."""
        await self.__aexit__(None)

    async def __aenter__(self) -> Node:
        return self

    async def __aexit__(self, kind: object, *_: object) -> None:
        self._is_closed = True
        for task in self._pending:
            task.cancel()
        closing = [it._close(kind) for it in self._attachments]
        closing += [tunnel.close() for tunnel in self._tunnels]
        try:
            results = await asyncio.gather(*closing, return_exceptions=True)
        finally:
            self._connection.close()
        for result in results:
            if isinstance(result, Exception):
                raise result

    async def _reconnect(self) -> None:
        async with self._connecting:
            if self._connection.lost:
                self._connection = Connection(await Wire.open(self._paths))

    async def _attach(
        self, kind: type[A], params: dict[str, Any], patience: float | None, follow: bool = True
    ) -> A:
        if isinstance(params["permit"], str):
            try:
                params["permit"] = bytes.fromhex(params["permit"])
            except ValueError:  # The node finds the permit in pasted text.
                params["permit"] = params["permit"].encode()
        patience = self._patience if patience is None else patience
        attachment = kind(self._paths, patience, params, follow)

        async def opening() -> A:
            await attachment._open()
            self._attachments.add(attachment)
            attachment._on_close = lambda: self._attachments.discard(attachment)
            return attachment

        return await self._until_closed(opening())

    async def _until_closed(self, work: Awaitable[T]) -> T:
        """Runs `work`, which closing the node interrupts with `Closed`."""
        task = asyncio.ensure_future(work)
        self._pending.add(task)
        if self._is_closed:
            task.cancel()
        try:
            return await task
        except asyncio.CancelledError:
            if self._is_closed:
                raise Closed("the connection to the node is closed") from None
            raise
        finally:
            self._pending.discard(task)


def _port(port: int | str) -> dict[str, Any]:
    found = re.fullmatch(r"(?:(\d+):)?(\d+)(?:/(tcp|udp))?", str(port))
    if not found:
        raise ValueError(f"{port!r} is not a port such as 8080, '80:8080' or '53/udp'")
    served = {"proto": found[3] or "tcp", "port": int(found[2])}
    return served if found[1] in (None, found[2]) else {**served, "as": int(found[1])}
