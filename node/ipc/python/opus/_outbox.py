"""Sends messages in order, and keeps them until all receivers have acknowledged them."""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections import deque
from dataclasses import dataclass
from itertools import islice
from typing import Any

from ._connection import LOOKUP_S, RETRY_S, Connection, Signal
from ._types import Interrupted, Refused

log = logging.getLogger("opus")

# Waiting messages share a call, up to these limits.
BATCH_MAX, BATCH_BYTES_MAX = 256, 512 << 10
# Sending pauses while this much is unacknowledged.
KEPT_MAX, KEPT_BYTES_MAX = 16_384, 16 << 20
# Pause between flushes.
FLUSH_S = 0.02
# The end of a mark: an unknown length, and no digest.
MARK_END = b"\xff" * 8 + bytes(16)


@dataclass(eq=False)
class Session:
    """An attachment on one connection."""

    connection: Connection
    att: int
    id: bytes
    # Time of a reattachment. Until the member list is back, the node may miss a recipient.
    resumed_at: float | None

    async def call(self, method: str, **params: Any) -> Any:
        return await self.connection.call(method, {"att": self.att, **params})


@dataclass(eq=False)
class _Message:
    number: int
    data: bytes
    to: bytes | None
    last: bool
    accepted: asyncio.Future[None]
    # A node has been given it, so receivers may get it twice.
    again: bool = False
    # Sender's id, sequence number and time of its last frame, unless it is direct.
    sent: tuple[bytes, int, float] | None = None
    # The number of the stream's frames before it, once a node has been given it.
    offset: int | None = None


def _has_ended(error: Refused, to: bytes | None) -> bool:
    """Whether a send or flush failed because its attachment has ended.

    If its permit has ended, both are denied, and attaching fails too.
    """
    if to:
        # An unreachable recipient is `unavailable` too, but with a time to retry.
        return error.code == "unavailable" and error.retry_ms is None
    return error.code in ("unavailable", "denied")


class Outbox:
    """Messages on their way. It outlives sessions; `send_all` and `confirm_all` serve one each."""

    def __init__(self, patience: float, changed: Signal):
        self.is_complete = True
        self.count = 0
        self._patience, self._changed = patience, changed
        self._waiting: deque[_Message] = deque()
        self._kept: deque[_Message] = deque()
        self._kept_bytes = 0
        self._wanted = 0
        # The last frame that will not be sent again.
        self._settled: tuple[bytes, int, float] | None = None
        # The last frame that a receiver was left without, and the last one reported.
        self._behind = self._reported = 0
        self._begin_stream()

    def push(self, data: bytes, to: bytes | None, last: bool = False) -> asyncio.Future[None]:
        """Queues a message. The result completes when the node has accepted it."""
        self.count += 1
        accepted = asyncio.get_running_loop().create_future()
        self._waiting.append(_Message(self.count, data, to, last, accepted))
        self._changed.notify()
        return accepted

    def hurry(self) -> int:
        """Requests confirmation of all messages so far. Returns the number of the last one."""
        self._wanted = self.count
        self._changed.notify()
        return self.count

    def is_confirmed(self, number: int) -> bool:
        oldest = self._kept or self._waiting
        return not oldest or oldest[0].number > number

    def check_receivers(self) -> None:
        """Raises if a receiver was left behind since the last check."""
        if self._behind > self._reported:
            self._reported = self._behind
            hint = "to wait longer, raise stall_ms or patience_ms in the spec's [delivery]"
            msg = "a receiver was left behind, and may lack messages"
            raise Refused("slow_consumer", msg, hint)

    def rewind(self) -> None:
        """Queues the unacknowledged messages again, after the end of a session."""
        self._waiting.extendleft(reversed(self._kept))
        self._kept.clear()
        self._kept_bytes = 0
        offsets = (message.offset for message in self._waiting if message.offset is not None)
        self._offset, self._is_marked = next(offsets, self._offset), False

    def after(self, own_id: bytes) -> dict[str, Any] | None:
        """Returns the frame after which `rewind` continues. A receiver without it has a gap."""
        if not self.is_complete:
            return None
        src, seq, sent_at = self._settled or (own_id, 0, time.monotonic())
        return {"src": src, "seq": seq, "age_ms": round((time.monotonic() - sent_at) * 1000)}

    def fail(self, error: Exception) -> None:
        """Fails and drops the messages whose `send` is still waiting."""
        failed = {message for message in self._waiting if not message.accepted.done()}
        self._waiting = deque(message for message in self._waiting if message not in failed)
        if any(message.offset is not None for message in failed):
            self._begin_stream()
        for message in failed:
            message.accepted.set_exception(error)

    async def send_all(self, session: Session) -> None:
        while True:
            await self._changed.until(lambda: self._waiting and self._fill() < 1)
            if self._waiting[0].accepted.cancelled() and not self._waiting[0].again:
                self._waiting.popleft()
            else:
                await self._send_next(session)
            self._changed.notify()

    async def confirm_all(self, session: Session) -> None:
        while True:
            await self._changed.until(lambda: self._kept)
            await self._changed.until(
                lambda: self._kept[0].number <= self._wanted or self._fill() > 0.5, FLUSH_S
            )
            count = len(self._kept)
            try:
                reply = await session.call("frames.flush")
            except Refused as error:
                raise Interrupted(error.msg) if _has_ended(error, None) else error from None
            self._behind = max(self._behind, reply.get("left_behind", 0))
            for _ in range(count):
                message = self._kept.popleft()
                self._kept_bytes -= len(message.data)
                self._settled = message.sent or self._settled
            self._changed.notify()

    def _begin_stream(self) -> None:
        """Also after dropping a message that may have left, whose offset no other one may take."""
        self._stream, self._offset, self._is_marked = os.urandom(8), 0, False
        for message in (*self._kept, *self._waiting):
            message.offset = None

    def _fill(self) -> float:
        return max(len(self._kept) / KEPT_MAX, self._kept_bytes / KEPT_BYTES_MAX)

    def _batch(self, payload_max: int) -> list[_Message]:
        first, size = self._waiting[0], 0
        batch = []
        for message in islice(self._waiting, BATCH_MAX):
            size += len(message.data)
            is_plain = not (message.to or message.last or message.accepted.cancelled())
            fits = len(message.data) <= payload_max and size <= BATCH_BYTES_MAX
            if not (is_plain and fits and message.again == first.again):
                break
            batch.append(message)
        return batch or [first]

    async def _send_next(self, session: Session) -> None:
        wire = session.connection.wire
        step = wire.welcome["limits"]["payload"]
        batch = self._batch(step)
        first, error = batch[0], None
        calls = [[message.data for message in batch]]
        if len(first.data) > step:
            calls = [[first.data[at : at + step]] for at in range(0, len(first.data), step)]
        params = {"to": first.to, "last": first.last or None, "again": first.again or None}
        start = self._offset
        for offset, message in enumerate(batch, start):
            message.again, message.offset = True, None if first.to else offset
        for index, data in enumerate(calls):
            more = index + 1 < len(calls)
            try:
                end = await self._send(session, data=data, more=more or None, **params)
            except Refused as refused:
                error = refused
                if not first.to and (params["again"] or self._offset != start):
                    self._begin_stream()
                if index > 0 and refused.code != "not_found":
                    # The next message must not continue this one.
                    session.connection.close(Interrupted(f"a message was cut: {refused}"))
                break
            if not first.to:
                for seq, message in enumerate(batch, end - len(batch)):
                    message.sent = session.id, seq, time.monotonic()
        for message in batch:
            self._finish(message, error)

    async def _send(self, session: Session, **params: Any) -> int:
        """Returns the sequence number after the last frame, once the node has accepted all."""
        began = time.monotonic()
        while True:
            try:
                mark = None
                if not (self._is_marked or params["to"]):
                    mark = self._stream + self._offset.to_bytes(8, "big") + MARK_END
                reply = await session.call("frames.send", mark=mark, **params)
                if reply["n"] and not params["to"]:
                    self._offset, self._is_marked = self._offset + reply["n"], True
                if not (self._settled or params["to"]):
                    self._settled = session.id, reply["seq"] - 1, time.monotonic()
                params["data"] = params["data"][reply["n"] :]
                if not params["data"]:
                    return int(reply["seq"] + reply["n"])
            except Refused as error:
                if _has_ended(error, params["to"]):
                    raise Interrupted(error.msg) from None
                now, resumed_at = time.monotonic(), session.resumed_at
                is_busy = error.code == "busy" and now - began < self._patience
                is_early = resumed_at is not None and now - resumed_at < LOOKUP_S
                if not (is_busy or (is_early and error.code in ("not_found", "unavailable"))):
                    raise
                await asyncio.sleep(min((error.retry_ms or 0) / 1000, 1) or RETRY_S)

    def _finish(self, message: _Message, error: Refused | None) -> None:
        if not self._waiting or self._waiting[0] is not message:
            return  # `fail` has dropped it.
        self._waiting.popleft()
        if not error and (self.is_complete or message.to):
            self._kept.append(message)
            self._kept_bytes += len(message.data)
        if message.accepted.done():
            if error:
                log.warning("failed to send a message again: %s", error)
        elif error:
            message.accepted.set_exception(error)
        else:
            message.accepted.set_result(None)
