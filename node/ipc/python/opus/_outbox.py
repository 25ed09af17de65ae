"""Sends messages in order, and keeps them until all receivers have acknowledged them."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import time
from collections import deque
from dataclasses import dataclass
from typing import Any, Callable, Generator, TypeVar, Union

from . import _exit
from ._connection import LOOKUP_S, RETRY_S, Connection, Signal, settle
from ._types import Interrupted, Refused

log = logging.getLogger("opus")

# Waiting messages share a call, up to these limits.
BATCH_MAX, BATCH_BYTES_MAX = 256, 512 << 10
# `send` returns before the node has a message, while less than this is on its way there.
DEFERRED_MAX, DEFERRED_BYTES_MAX = 1024, BATCH_BYTES_MAX
# The program may block its event loop after any send. So a send waits until its message is written:
# each of the first ones after a pause, and later one in each turn. A stalled node ends the wait.
FIRST_SENDS, PAUSE_S, TURN_S, STALLED_S = 16, 0.01, 0.001, 0.5
# Sending pauses while this much is unacknowledged.
KEPT_MAX, KEPT_BYTES_MAX = 16_384, 16 << 20
# Pause between flushes.
FLUSH_S = 0.02
# The end of a mark: an unknown length, and no digest.
MARK_END = b"\xff" * 8 + bytes(16)

T = TypeVar("T")
# Yields the params of a `frames.send`, and gets its outcome; or yields the seconds of a pause.
Job = Generator[Union[dict[str, Any], float], Any, T]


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
class _Entry:
    """One message, or several short ones to all receivers."""

    number: int
    data: list[bytes]
    size: int
    to: bytes | None
    last: bool
    # What its `send` waits for. Without it, the entry is deferred: its sends have returned.
    accepted: asyncio.Future[None] | None
    # Whether it is deferred, and no node has accepted it yet.
    is_counted: bool
    # A node has been given it, so receivers may get it twice.
    again: bool = False
    # Sender's id, sequence number and time of its last frame, unless it is direct.
    sent: tuple[bytes, int, float] | None = None
    # The number of the stream's frames before it, once a node has been given it.
    offset: int | None = None

    def is_awaited(self) -> bool:
        return self.accepted is not None and not self.accepted.done()

    def is_cancelled(self) -> bool:
        return self.accepted is not None and self.accepted.cancelled()

    def is_withdrawn(self) -> bool:
        return self.is_cancelled() and not self.again


def _has_ended(error: Refused, to: bytes | None) -> bool:
    """Whether a send or flush failed because its attachment has ended.

    If its permit has ended, both are denied, and attaching fails too.
    """
    if to:
        # An unreachable recipient is `unavailable` too, but with a time to retry.
        return error.code == "unavailable" and error.retry_ms is None
    return error.code in ("unavailable", "denied")


class Outbox:
    """Messages on their way. It outlives sessions; `send_all` and `confirm_all` serve one each.

    Any thread may call `offer`. It takes no lock, because a signal's handler may interrupt it and
    close the attachment. All else belongs to the event loop.
    """

    def __init__(self, patience: float, changed: Signal):
        self.is_complete = True
        # Whether it has had a message to all receivers.
        self.has_stream = False
        self.count = 0
        self._patience, self._changed = patience, changed
        self._offered: deque[bytes] = deque()
        self._offered_bytes = 0
        self._takes_offers = self._is_woken = False
        self._is_sealed = not _exit.can_drain()
        # Deferred messages, other than the offered ones, that no node has accepted yet.
        self._deferred = self._deferred_bytes = 0
        self._turn_at, self._first_sends, self._is_stalled = 0.0, 0, False
        self._connection: Connection | None = None
        self._payload_max = 0
        self._job: Job[None] | None = None
        # The number of the job's call while it is in flight, and then its outcome.
        self._call: int | None = None
        self._outcome: Any = None
        self._waiting: deque[_Entry] = deque()
        self._kept: deque[_Entry] = deque()
        self._kept_count = self._kept_bytes = 0
        self._wanted = 0
        # The last frame that will not be sent again.
        self._settled: tuple[bytes, int, float] | None = None
        # The last frame that a receiver was left without, and the last one reported.
        self._behind = self._reported = 0
        self._begin_stream()

    def offer(self, data: bytes, wake: Callable[[], object]) -> bool:
        """Takes a message to all receivers, unless its sender must wait in `send`."""
        offered = self._offered
        if (
            not self._takes_offers
            or self._deferred + len(offered) >= DEFERRED_MAX
            or self._deferred_bytes + self._offered_bytes >= DEFERRED_BYTES_MAX
            or time.monotonic() >= self._turn_at
        ):
            return False
        self._offered_bytes += len(data)
        offered.append(data)
        if self._is_sealed:
            # Another thread has closed the attachment, with or without this message.
            with contextlib.suppress(ValueError):
                offered.remove(data)
                return False
        if not self._is_woken:
            self._is_woken = True
            wake()
        return True

    def owed(self) -> int:
        """Returns the number of messages whose `send` has returned, and that no node has."""
        owed = (it for it in self._waiting if not (it.is_awaited() or it.is_cancelled()))
        return len(self._offered) + sum(len(it.data) for it in owed if not it.last)

    async def send(self, data: bytes, to: bytes | None) -> None:
        """Queues a message. Waits for the node if it is direct, or if there is no room."""
        if self._connection and self._takes_offers:
            # Notices a node that has ended since the event loop last ran.
            self._connection.read()
            self._takes_offers = not self._connection.lost
        if time.monotonic() > self._turn_at + PAUSE_S:
            self._first_sends = FIRST_SENDS
        self._turn_at = float("inf")
        is_taken = to is None and self.offer(data, lambda: None)
        self._turn_at = time.monotonic() + TURN_S
        self._first_sends -= 1
        if is_taken:
            self._collect()
            self._changed.notify()
            message = self._waiting[-1]
            timeout = TURN_S if self._is_stalled else STALLED_S
            self._is_stalled = not await self._changed.until(lambda: message.again, timeout)
        else:
            await self.push(data, to)
        self._turn_at = time.monotonic() + (0 if self._first_sends > 0 else TURN_S)

    def push(self, data: bytes, to: bytes | None, last: bool = False) -> asyncio.Future[None]:
        """Queues a message. The result completes when the node has accepted it."""
        self._collect()
        accepted = asyncio.get_running_loop().create_future()
        self._append([data], to, last, accepted)
        self._changed.notify()
        return accepted

    def seal(self) -> None:
        """Takes no more offers, so that nothing follows the end of the stream."""
        self._is_sealed, self._takes_offers = True, False
        self._collect()
        self._offered = deque()

    def hurry(self) -> int:
        """Requests confirmation of all messages so far. Returns the number of the last one."""
        self._collect()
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
        self._takes_offers = False
        self._job = self._call = self._outcome = None
        self._waiting.extendleft(reversed(self._kept))
        self._kept.clear()
        self._kept_count = self._kept_bytes = 0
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
        self._takes_offers = False
        failed = {message for message in self._waiting if message.is_awaited()}
        self._waiting = deque(message for message in self._waiting if message not in failed)
        if any(message.offset is not None for message in failed):
            self._begin_stream()
        for message in failed:
            assert message.accepted
            settle(message.accepted, error)

    async def send_all(self, session: Session) -> None:
        def is_due() -> object:
            has_next = (self._waiting or self._offered) and self._fill() < 1
            return not self._call and (self._job or has_next)

        self._connection = session.connection
        self._payload_max = session.connection.wire.welcome["limits"]["payload"]
        self._takes_offers = not self._is_sealed
        while True:
            await self._changed.until(is_due)
            if pause := self._step(session):
                await asyncio.sleep(pause)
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
                self._kept_count -= len(message.data)
                self._kept_bytes -= message.size
                self._settled = message.sent or self._settled
            self._changed.notify()

    def _collect(self) -> None:
        """Moves the offered messages to the waiting ones, in as few entries as fit."""
        self._is_woken, self._offered_bytes = False, 0
        taken = []
        with contextlib.suppress(IndexError):
            for _ in range(len(self._offered)):
                taken.append(self._offered.popleft())
        longest = max(map(len, taken), default=0) or 1
        step = 1 if longest > self._payload_max else min(BATCH_MAX, BATCH_BYTES_MAX // longest)
        for at in range(0, len(taken), step):
            self._append(taken[at : at + step], None, False, None)
        self._deferred += len(taken)
        self._deferred_bytes += sum(map(len, taken))

    def _append(
        self, data: list[bytes], to: bytes | None, last: bool, accepted: asyncio.Future[None] | None
    ) -> None:
        self.count += 1
        self.has_stream |= to is None
        size = sum(map(len, data))
        self._waiting.append(_Entry(self.count, data, size, to, last, accepted, not accepted))

    def _step(self, session: Session) -> float:
        """Runs the job up to its next call, or its end. Returns the pause that it needs."""
        job = self._job = self._job or self._send_next(session)
        outcome, self._outcome = self._outcome, None
        try:
            step = job.throw(outcome) if isinstance(outcome, Exception) else job.send(outcome)
        except StopIteration:
            self._job = None
            return 0
        if not isinstance(step, dict):
            return step
        params = {"att": session.att, **step}
        self._call = session.connection.begin("frames.send", params, self._on_end, lambda _: None)
        return 0

    def _on_end(self, outcome: Any) -> None:
        self._call, self._outcome, self._is_stalled = None, outcome, False
        self._changed.notify()

    def _begin_stream(self) -> None:
        """Also after dropping a message that may have left, whose offset no other one may take."""
        self._stream, self._offset, self._is_marked = os.urandom(8), 0, False
        for message in (*self._kept, *self._waiting):
            message.offset = None

    def _fill(self) -> float:
        return max(self._kept_count / KEPT_MAX, self._kept_bytes / KEPT_BYTES_MAX)

    def _is_long(self, message: _Entry) -> bool:
        return len(message.data[0]) > self._payload_max

    def _batch(self) -> list[_Entry]:
        first, count, size = self._waiting[0], 0, 0
        batch = []
        for message in self._waiting:
            count, size = count + len(message.data), size + message.size
            is_plain = not (message.to or message.last or message.is_withdrawn())
            fits = not self._is_long(message) and count <= BATCH_MAX and size <= BATCH_BYTES_MAX
            if not (is_plain and fits and message.again == first.again):
                break
            batch.append(message)
        return batch or [first]

    def _send_next(self, session: Session) -> Job[None]:
        self._collect()
        if self._waiting[0].is_withdrawn():
            self._waiting.popleft()
            return
        batch, step = self._batch(), self._payload_max
        first, error = batch[0], None
        calls = [[data for message in batch for data in message.data]]
        if self._is_long(first):
            calls = [[first.data[0][at : at + step]] for at in range(0, first.size, step)]
        params = {"to": first.to, "last": first.last or None, "again": first.again or None}
        start = offset = self._offset
        for message in batch:
            message.again, message.offset = True, None if first.to else offset
            offset += len(message.data)
        for index, data in enumerate(calls):
            more = index + 1 < len(calls)
            try:
                end = yield from self._send(session, data=data, more=more or None, **params)
            except Refused as refused:
                if not (first.to or all(message.is_awaited() for message in batch)):
                    # No `send` can report the hole, so the later messages must not pass these.
                    raise
                error = refused
                if not first.to and (params["again"] or self._offset != start):
                    self._begin_stream()
                if index > 0 and refused.code != "not_found":
                    # The next message must not continue this one.
                    session.connection.close(Interrupted(f"a message was cut: {refused}"))
                break
            if not first.to:
                for message in reversed(batch):
                    message.sent = session.id, end - 1, time.monotonic()
                    end -= len(message.data)
        for message in batch:
            self._finish(message, error)

    def _send(self, session: Session, **params: Any) -> Job[int]:
        """Returns the sequence number after the last frame, once the node has accepted all."""
        began = time.monotonic()
        while True:
            try:
                mark = None
                if not (self._is_marked or params["to"]):
                    mark = self._stream + self._offset.to_bytes(8, "big") + MARK_END
                reply = yield {"mark": mark, **params}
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
                yield min((error.retry_ms or 0) / 1000, 1) or RETRY_S

    def _finish(self, message: _Entry, error: Refused | None) -> None:
        if not self._waiting or self._waiting[0] is not message:
            return  # `fail` has dropped it.
        self._waiting.popleft()
        if message.is_counted:
            message.is_counted = False
            self._deferred -= len(message.data)
            self._deferred_bytes -= message.size
        if not error and (self.is_complete or message.to):
            self._kept.append(message)
            self._kept_count += len(message.data)
            self._kept_bytes += message.size
        if not message.accepted or message.accepted.done():
            if error:
                log.warning("failed to send a message again: %s", error)
        else:
            settle(message.accepted, error)
