"""Sockets that lead to a replica.

A tunnel carries blocks, and programs expect a plain socket. So the program gets one end of a TCP
connection on loopback, and a task copies between the other end and the tunnel. Unlike a Unix
socket pair, TCP can show a cut as a reset.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
from typing import Any

from ._connection import ERR, FRAME_BYTES_MAX, HANDSHAKE_S, REQ, RES, Wire, refusal

BLOCK_BYTES = 256 << 10
# Time for written bytes to leave when the program closes its node.
LINGER_S = 2


class Tunnel:
    """Copies between a tunnel and `socket`, the program's end."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter):
        self.socket, self._near = _socket_pair()
        self._reader, self._writer = reader, writer
        self._up = asyncio.ensure_future(self._copy_up())
        self._down = asyncio.ensure_future(self._copy_down())
        self.done = asyncio.ensure_future(self._run())

    async def close(self) -> None:
        await asyncio.wait([self._up], timeout=LINGER_S)
        self._up.cancel()
        self._down.cancel()
        await self.done

    async def _run(self) -> None:
        tasks = self._up, self._down
        try:
            await asyncio.gather(*tasks)
        except (OSError, EOFError, asyncio.CancelledError):
            for task in tasks:
                task.cancel()
            ended = await asyncio.gather(*tasks, return_exceptions=True)
            if ended[1] is not None:
                self._near.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self._writer.transport.abort()
        finally:
            self._near.close()
            self._writer.close()

    async def _copy_up(self) -> None:
        loop, writer = asyncio.get_running_loop(), self._writer
        # A failed write shows in the other direction too, after the bytes that are still due.
        while not writer.is_closing():
            data = await loop.sock_recv(self._near, BLOCK_BYTES)
            writer.write(len(data).to_bytes(4, "big") + data)
            with contextlib.suppress(OSError):
                await writer.drain()
            if not data:
                return

    async def _copy_down(self) -> None:
        loop, reader = asyncio.get_running_loop(), self._reader
        while left := int.from_bytes(await reader.readexactly(4), "big"):
            while left:
                data = await reader.read(min(left, BLOCK_BYTES))
                if not data:
                    raise EOFError
                await loop.sock_sendall(self._near, data)
                left -= len(data)
        self._near.shutdown(socket.SHUT_WR)


async def open_tunnel(wire: Wire, app: str, port: int | None, permit: bytes | str | None) -> Tunnel:
    """Turns a fresh connection into a tunnel."""
    if isinstance(permit, str):
        permit = permit.encode()  # The node finds the permit in the text.
    params = {"app": app, "port": port, "permit": permit}
    await _request(wire, "tunnel.open", {key: it for key, it in params.items() if it is not None})
    return Tunnel(*await asyncio.open_unix_connection(sock=wire.socket, limit=FRAME_BYTES_MAX))


async def _request(wire: Wire, method: str, params: dict[str, Any]) -> Any:
    """Makes the only call of a connection, without reading beyond its reply."""
    wire.write(REQ, 1, method, params)
    while (reply := await wire.read())[0] not in (RES, ERR):
        pass
    if reply[0] == ERR:
        raise refusal(reply[2])
    return reply[2]


def _socket_pair() -> tuple[socket.socket, socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        far = socket.create_connection(listener.getsockname(), HANDSHAKE_S)
        # Another local program may have connected first.
        while (accepted := listener.accept())[1] != far.getsockname():
            accepted[0].close()
    for end in far, accepted[0]:
        end.setblocking(False)
        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return far, accepted[0]
