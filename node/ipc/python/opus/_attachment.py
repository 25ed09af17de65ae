"""A program's place in an application, which survives restarts of the node.

Each attachment has its own connection, so that a slow one never holds up another.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from functools import partial
from typing import Any, Callable, Coroutine, TypeVar

from . import _exit
from ._connection import CREDIT, RETRY_S, Connection, Signal, Stream, Wire, patiently
from ._inbox import MESSAGE_BYTES_MAX, Inbox
from ._outbox import Outbox, Session, log
from ._types import Closed, Error, Frame, Interrupted, Member, NodeGone, Refused

T = TypeVar("T")
Self = TypeVar("Self", bound="Attachment")

# Refusals that a restarted node gives until it has caught up.
TRANSIENT = ("not_found", "unavailable", "busy")
# Time to flush when a block is left by an exception.
ABORT_S = 2
# Credit is granted in steps of at least this many frames, unless none is left.
CREDIT_STEP = 64
# Time for a restarted node to reach the senders. After that, their last messages may be missing.
CONFIRM_S = 30
# Minimum wait for a source that is not listed, because its frames can overtake its entry.
LISTING_S = 3


def to_message(data: bytes | str) -> bytes:
    """Copies a buffer, because the caller may reuse it before the message has left."""
    if type(data) is not bytes:
        data = data.encode() if isinstance(data, str) else bytes(memoryview(data))
    if len(data) > MESSAGE_BYTES_MAX:
        raise Refused("too_large", f"the message has {len(data)} bytes; the limit is 1 MiB")
    return data


class Attachment:
    """What publishers, subscribers, peers and replicas have in common."""

    app: str
    """The application's full name, `name.owner`."""
    id: bytes
    """This program's id. It may change when the node restarts."""

    def __init__(self, paths: list[str], patience: float, params: dict[str, Any], follow: bool):
        self._paths, self._patience, self._follow = paths, patience, follow
        self._params = {key: value for key, value in params.items() if value}
        if lease := os.environ.get("OPUS_LEASE"):
            self._params["lease"] = bytes.fromhex(lease)
        self._changed = Signal()
        self._inbox = Inbox(params.get("last") or 0)
        self._outbox = Outbox(patience, self._changed)
        self._session: Session | None = None
        # Why operations fail. An error of an outage is cleared when the node is back.
        self._error: Exception | None = None
        self._task: asyncio.Future[None] | None = None
        self._closing: asyncio.Future[None] | None = None
        self._is_draining = False
        self._is_complete_group = False
        self._has_source = False
        self._on_close: Callable[[], None] = lambda: None
        self._grant: Callable[[int], None] = lambda least: None

    async def members(self) -> list[Member]:
        """Returns the programs that may send, this one included; at a source, its sinks too."""
        return (await self._membership(0))[0]

    async def sinks(self, at_least: int = 0) -> int:
        """Returns the number of nodes that only receive, once there are `at_least` that many."""
        return (await self._membership(at_least))[1]

    async def close(self) -> None:
        """Flushes, ends a publisher's stream, and leaves the application."""
        await self._close(None)

    async def __aenter__(self: Self) -> Self:
        return self

    async def __aexit__(self, kind: object, *_: object) -> None:
        await self._close(kind)

    async def _open(self) -> None:
        self._attached_at = time.monotonic()
        self._session = await patiently(self._patience, self._attach)
        self._task = asyncio.ensure_future(self._run(self._session))
        _exit.register(self._drain)

    async def _attach(self) -> Session:
        connection = Connection(await Wire.open(self._paths))
        try:
            params = dict(self._params)
            if positions := self._inbox.rewind():
                params.update(last=None, positions=positions)
                params["resume"] = positions[-1] if params["as"] == "sink" else None
            if self._task and self._outbox.is_complete and params["as"] in ("sink", "peer"):
                # Where senders without a position resume.
                params["sent_unix_ms"] = int(time.time() * 1000)
                params["since_ms"] = round((time.monotonic() - self._attached_at) * 1000)
            receives = params["as"] in ("sink", "peer") or None
            params.update(notices=receives, marks=receives)
            if self._task and params["as"] != "sink":
                params["after"] = self._outbox.after(self.id)
            reply = await connection.call("app.attach", params)
            if not self._task:
                self._read_spec((await connection.call("app.show", {"app": reply["app"]}))["spec"])
        except BaseException:
            connection.close()
            raise
        self.app = self._params["app"] = reply["app"]
        self.id = reply["id"]
        return Session(connection, reply["att"], self.id, time.monotonic() if self._task else None)

    def _read_spec(self, spec: dict[str, Any]) -> None:
        is_complete = spec.get("sla", {}).get("reliability", 0) >= 1 and spec["kind"] != "service"
        is_group = spec["kind"] in ("multi-sender", "service")
        has_many = is_group and (not is_complete or "delivery" in spec)
        self._outbox.is_complete = self._inbox.is_complete = is_complete
        self._inbox.stops_at_end = not self._follow and not has_many
        self._is_complete_group = is_complete and has_many

    async def _run(self, session: Session | None) -> None:
        try:
            while True:
                if session:
                    await self._serve(session)
                session = await self._reattach()
                self._session, self._error = session, None
                self._changed.notify()
        except asyncio.CancelledError:
            # The end of `asyncio.run` cancels all tasks, and waits for them.
            await self._drain()
            raise
        except Exception as error:
            log.warning("left %s: %s", self.app, error)
            self._fail(error)

    async def _serve(self, session: Session) -> None:
        """Moves frames until the connection or the attachment ends."""
        jobs = [self._outbox.send_all, self._outbox.confirm_all]
        if not self._is_draining:
            jobs.insert(0, self._listen)
        if self._inbox.stops_at_end and self._params["as"] == "sink":
            jobs += [self._watch_source, self._await_source]
        tasks = [asyncio.ensure_future(job(session)) for job in jobs]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            self._session = None
            session.connection.close(Interrupted("the attachment ended"))
            self._outbox.rewind()
        finally:
            for task in tasks:
                task.cancel()
            results = await asyncio.gather(*tasks, return_exceptions=True)
        for result in results:
            is_transient = isinstance(result, Refused) and result.code in TRANSIENT
            if isinstance(result, Exception) and not (is_transient or isinstance(result, NodeGone)):
                raise result
            if isinstance(result, Refused) and result.code == "busy":
                self._fail(result)  # It has been so for `patience`.

    async def _drain(self) -> None:
        """Gives the outbox to the node, when the program ends without `close`."""
        if not (_exit.unregister(self._drain) and self._task):
            return
        self._outbox.seal()
        loop = asyncio.get_running_loop()
        is_orphan = self._task is asyncio.current_task() or self._task.get_loop() is not loop
        if is_orphan:
            self._task, self._is_draining = None, True
        if is_orphan and self._outbox.owed():
            if self._session and not self._session.connection.lost:
                self._session.connection.wire.watch(self._session.connection.read)
            self._task = loop.create_task(self._run(self._session))
        try:
            await self._hand_over()
        finally:
            self._report_loss(_exit.fail)
            if is_orphan:
                self._abort()
                await asyncio.gather(*filter(None, [self._task]), return_exceptions=True)

    async def _hand_over(self) -> None:
        """Waits until the node has all messages whose `send` has returned, or until an error."""
        if self._outbox.owed():
            # Two members that end together must not wait for each other to read.
            self._inbox.discard()
            self._grant(0)
        await self._changed.until(lambda: self._error or not self._outbox.owed())

    def _report_loss(self, report: Callable[[str], None]) -> None:
        if count := self._outbox.owed():
            cause = self._error or "interrupted"
            report(f"the last {count} messages to {self.app} may be lost: {cause}")

    async def _listen(self, session: Session) -> None:
        """Returns or raises when the attachment ends. The stream of its lease ends with it."""
        async for _ in Stream(session.connection, "lease.watch", {"att": session.att}):
            pass

    async def _watch_source(self, session: Session) -> None:
        self._has_source = False
        # The end of the attachment also ends `_listen`, which knows the cause.
        with contextlib.suppress(Error):
            async for item in Stream(session.connection, "membership.watch", {"att": session.att}):
                if item.get("as") == "source":
                    self._has_source = item["state"] != "gone"
                    self._changed.notify()
        await asyncio.Event().wait()

    async def _await_source(self, _: Session) -> None:
        """Ends a stream whose source has left in its middle, and stays away for `patience`."""
        inbox = self._inbox

        def is_starved() -> bool:
            return inbox.count > 0 and not (inbox.ended or inbox.messages or self._has_source)

        def has_moved(count: int) -> bool:
            return inbox.count != count or not is_starved()

        while True:
            await self._changed.until(is_starved)
            count, patience = inbox.count, max(self._patience, LISTING_S)
            if not await self._changed.until(partial(has_moved, count), patience):
                inbox.abandon()
                self._changed.notify()

    async def _reattach(self) -> Session:
        """Tries until it succeeds or is refused for good. Operations fail after `patience`."""
        if self._params["as"] == "sink":
            # The node detaches a sink that does not read, and would do so again.
            await self._changed.until(self._inbox.room)
        deadline = time.monotonic() + self._patience
        while True:
            await asyncio.sleep(2 * RETRY_S)
            cause: Error
            try:
                return await self._attach()
            except NodeGone as error:
                cause = NodeGone(f"{error} (waited {self._patience:g} s)")
            except Refused as error:
                if error.code not in TRANSIENT or await self._is_retired():
                    raise
                cause = error
            if time.monotonic() >= deadline:
                self._fail(cause)

    async def _is_retired(self) -> bool:
        """A retired application is `unavailable` like a node that restarts, so read its spec."""
        with contextlib.suppress(Error):
            connection = Connection(await Wire.open(self._paths))
            with contextlib.closing(connection):
                view = await connection.call("app.show", {"app": self.app})
                return bool(view["spec"].get("retired"))
        return False

    def _fail(self, error: Exception) -> None:
        self._error = error
        self._outbox.fail(error)
        self._changed.notify()

    def _check(self) -> None:
        if self._error:
            raise self._error.with_traceback(None)

    async def _with_session(self, use: Callable[[Session], Coroutine[Any, Any, T]]) -> T:
        """Runs `use`, and again on the next session if this one ends."""
        used = None
        while True:
            await self._changed.until(lambda: self._error or self._session not in (None, used))
            self._check()
            assert self._session
            used = self._session
            try:
                return await use(used)
            except Interrupted:
                pass
            except Refused as error:
                if error.code != "unavailable":
                    raise
                used.connection.close(Interrupted(error.msg))

    async def _membership(self, sinks_min: int) -> tuple[list[Member], int]:
        async def watch(session: Session) -> tuple[list[Member], int]:
            members: dict[tuple[bytes, bool], Member] = {}
            reported = None
            async with Stream(session.connection, "membership.watch", {"att": session.att}) as it:
                async for item in it:
                    if "synced" in item:
                        reported = item.get("sinks", 0)
                    elif item["state"] in ("joining", "joined"):
                        fields = item["id"], item.get("name"), item["as"], item["state"]
                        members[item["id"], item["as"] == "sink"] = Member(*fields, item["node"])
                    else:
                        members.pop((item["id"], item["as"] == "sink"), None)
                    # The source's node lists its sinks, and knows which of them have joined.
                    states = [each.state for each in members.values() if each.role == "sink"]
                    sinks = states.count("joined") if states else reported or 0
                    if reported is not None and sinks >= sinks_min:
                        return list(members.values()), sinks
            raise Refused("unavailable", "the node ended the list of members")

        return await self._with_session(watch)

    async def _close(self, kind: object) -> None:
        """`kind` is the exception that ends the block, if any."""
        if self._closing:
            await asyncio.wait([self._closing])
            return
        self._outbox.seal()
        self._closing = asyncio.ensure_future(self._leave(kind))
        await self._closing

    async def _leave(self, kind: object) -> None:
        is_clean = kind is None
        try:
            if is_clean:
                await self._finish()
            else:
                await self._hand_over()
                # No end marker: receivers must not take an aborted stream for a whole one.
                with contextlib.suppress(Error, asyncio.TimeoutError):
                    await asyncio.wait_for(self._flush(), ABORT_S)
            self._fail(Closed(f"the attachment to {self.app} is closed"))
            if self._session:
                # The reply means that another program can become the source.
                with contextlib.suppress(Error, asyncio.TimeoutError):
                    await asyncio.wait_for(self._session.call("app.detach"), ABORT_S)
            if is_clean:
                self._outbox.check_receivers()
        finally:
            if _exit.unregister(self._drain):
                is_told = is_clean or (isinstance(kind, type) and issubclass(kind, Error))
                self._report_loss(log.warning if is_told else _exit.fail)
            self._abort()
            if self._task:
                await asyncio.wait([self._task])

    def _abort(self) -> None:
        self._fail(Closed(f"the attachment to {self.app} is closed"))
        self._inbox.messages.clear()
        if self._task:
            self._task.cancel()
        if self._session:
            self._session.connection.close()
        self._on_close()

    async def _finish(self) -> None:
        await self._flush()

    async def _flush(self) -> None:
        number = self._outbox.hurry()
        await self._changed.until(lambda: self._outbox.is_confirmed(number) or self._error)
        if not self._outbox.is_confirmed(number):
            self._check()


class Sender(Attachment):
    """An attachment that sends."""

    async def send(self, data: bytes | str, *, to: bytes | Member | None = None) -> None:
        """Sends a message of up to 1 MiB to all receivers, or only `to` one member.

        Text is sent as UTF-8. Returns when the message is in the outbox; its errors come at a later
        call. Waits while the outbox is full or the node restarts, and for the reply if `to` is set.
        """
        data = to_message(data)
        if to is None and self._outbox.offer(data, self._changed.notify):
            return
        to = to.id if isinstance(to, Member) else to
        if to is not None and not (isinstance(to, bytes) and len(to) == 32):
            raise ValueError(f"`to` must be a member or its id of 32 bytes, not {to!r}")
        if self._closing:
            raise Closed(f"the attachment to {self.app} is closed")
        self._check()
        await self._outbox.send(data, to)

    async def flush(self) -> None:
        """Waits until all receivers of a complete application have the messages sent so far.

        Raises `Refused` with the code `slow_consumer` if one was left behind since the last flush.
        """
        await self._flush()
        self._outbox.check_receivers()


class Receiver(Attachment):
    """An attachment that receives; iterate over it."""

    async def recv(self, timeout: float | None = None) -> Frame | None:
        """Returns the next message, or `None` at the end.

        Raises `TimeoutError` after `timeout` seconds. No message is lost if it is cancelled.
        """
        inbox = self._inbox
        if not inbox.messages and not await self._changed.until(
            lambda: inbox.messages or inbox.ended or self._error, timeout
        ):
            raise TimeoutError(f"no message from {self.app} within {timeout:g} s")
        if inbox.messages:
            message = inbox.pop()
            self._grant(1)  # The node waits only for receivers that return credit.
            self._changed.notify()
            return message
        if not inbox.ended and not isinstance(self._error, Closed):
            self._check()
        return None

    def __aiter__(self: Self) -> Self:
        return self

    async def __anext__(self) -> Frame:
        if message := await self.recv():
            return message
        raise StopAsyncIteration

    async def _listen(self, session: Session) -> None:
        credit = max(1, self._inbox.room())

        def grant(least: int = 0) -> None:
            nonlocal credit
            more = max(self._inbox.room(), least) - credit
            if more >= CREDIT_STEP or (more > 0 and credit == 0):
                credit += more
                session.connection.wire.write(CREDIT, number, more)

        def on_item(item: list[Any]) -> None:
            nonlocal credit
            credit -= 1
            self._inbox.push(item[0], item[1], item[2], item[3])

        def on_read() -> None:
            grant()
            self._changed.notify()

        def on_timeout() -> None:
            self._inbox.report_unconfirmed()
            self._changed.notify()

        self._inbox.expect_confirmations()
        params = {"att": session.att, "flow": 0, "credit": credit}
        number, end = session.connection.start("frames.recv", params, on_item)
        self._grant, session.connection.on_read = grant, on_read
        timer = asyncio.get_running_loop().call_later(CONFIRM_S, on_timeout)
        try:
            # Credit must go on while the outbox drains. The stream ends with the connection.
            await asyncio.shield(end)
        finally:
            timer.cancel()


class Publisher(Sender):
    """The source of an application."""

    async def _finish(self) -> None:
        if not self._error:
            await self._outbox.push(b"", None, last=True)
        await self._flush()


class Subscriber(Receiver):
    """A sink of an application."""


class Peer(Sender, Receiver):
    """A member of a group, which sends and receives. A timed group echoes its own messages."""

    async def _finish(self) -> None:
        # Without an end marker, a member that was away would suspect a gap in this stream.
        if self._is_complete_group and self._outbox.has_stream and not self._error:
            await self._outbox.push(b"", None, last=True)
        await self._flush()


class Replica(Attachment):
    """A replica of a service. The program itself listens on the ports."""

    _is_ready = True

    async def set_ready(self, ready: bool) -> None:
        """Stops or resumes the arrival of new clients. Connected clients stay."""
        await self._with_session(lambda session: self._report(session, ready))
        self._is_ready = ready

    async def wait(self) -> None:
        """Waits until the replica is closed. Raises if the node is gone or has ended it."""
        await self._changed.until(lambda: self._error)
        if not isinstance(self._error, Closed):
            self._check()

    async def _report(self, session: Session, ready: bool) -> None:
        await session.call("app.report", ready=ready)

    async def _listen(self, session: Session) -> None:
        if not self._is_ready:
            await self._report(session, False)
        await super()._listen(session)
