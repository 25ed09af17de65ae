"""Errors and values that both the blocking and the asyncio interface use."""

from __future__ import annotations

from dataclasses import dataclass


class Error(Exception):
    """Base class of this package's errors."""


class Refused(Error):
    """A request was refused. `code` is an error code of opus-ipc, such as `not_found`."""

    def __init__(self, code: str, msg: str, help: str | None = None, retry_ms: int | None = None):
        super().__init__(code, msg, help, retry_ms)
        self.code, self.msg, self.help, self.retry_ms = code, msg, help, retry_ms

    def __str__(self) -> str:
        return f"{self.code}: {self.msg}" + (f" (help: {self.help})" if self.help else "")


class NodeGone(Error):
    """No node is running, or it did not come back within `patience`."""


class Interrupted(NodeGone):
    """The connection was lost during a call, which may or may not have taken effect."""


class Closed(Error):
    """The program has closed this object or its node."""


@dataclass(frozen=True)
class Frame:
    """A received message."""

    data: bytes
    source: bytes
    """The sender's id, 32 bytes."""
    seq: int
    """The sender's sequence number. A message above 64 KiB uses several; this is its last."""
    gap: bool = False
    """Messages of this sender were lost before this one. Without a next one, `data` is empty."""
    to_me: bool = False
    """It was sent to this member only."""
    duplicate: bool = False
    """It was sent again after the sender's node restarted, and may have arrived before."""


@dataclass(frozen=True)
class Member:
    """A program in an application."""

    id: bytes
    name: str | None
    role: str
    """`source`, `sink`, `peer` or `replica`."""
    state: str
    """`joining` or `joined`."""
    node: str
    """The peer id of its node."""
