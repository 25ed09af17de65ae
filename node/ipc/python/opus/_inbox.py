"""Turns received frames into messages: joins parts, drops replays and marks gaps. No I/O."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Any

from ._types import Frame

GAP, LAST, DIRECT, DUPLICATE, MORE, NOTICE, MARKED = 2, 4, 8, 16, 32, 64, 128
MARK_BYTES = 40
MESSAGE_BYTES_MAX = 1 << 20
# Credit stops at either limit, until the program reads.
QUEUE_MAX, QUEUE_BYTES_MAX = 256, 4 << 20
# Sequences tracked: two for each of 64 senders, and departed ones. Overflow: the oldest goes.
TRACKS_MAX = 256
POSITIONS_MAX = 64
# The bits of a sequence number above these count the restarts of the sender's node.
BOOT_BITS = 40


@dataclass
class _Track:
    """The state of one sender's sequence."""

    seq: int
    # The frame before the message that `parts` collects.
    before: int = 0
    ended: bool = False
    # Messages so far.
    count: int = 0
    gap: bool = False
    # Whether an empty frame has reported a gap since the latest frame.
    is_reported: bool = False
    parts: bytearray = field(default_factory=bytearray)
    # The id of its stream, if a mark has named it.
    stream: bytes | None = None
    # A frame's offset in that stream less its sequence number, and the offset of the next message.
    shift: int = 0
    offset: int = 0
    # Whether all frames since the stream's first mark may repeat ones from before that.
    may_repeat: bool = False


class Inbox:
    """Messages that the program has not read yet, and the position in each sequence."""

    def __init__(self, last: int = 0) -> None:
        self._last = last
        self.messages: deque[Frame] = deque()
        self.is_complete = False
        self.stops_at_end = False
        self.ended = False
        # Messages so far, and the sender of the latest frame.
        self.count = 0
        self._source = b""
        self._bytes = 0
        self._tracks: dict[tuple[bytes, bool], _Track] = {}
        # Senders that may have sent more while this receiver was away.
        self._unconfirmed: set[bytes] = set()

    def push(self, source: bytes, seq: int, flags: int, data: bytes) -> None:
        """Takes an item of `frames.recv`."""
        if self.ended:
            return
        is_direct = bool(flags & DIRECT)
        if not is_direct:
            self._unconfirmed.discard(source)
        if flags & NOTICE:
            if flags & GAP:
                self._push_gap(source)
            return
        track = self._tracks.pop((source, is_direct), None) or _Track(seq - 1)
        self._tracks[source, is_direct] = track
        if len(self._tracks) > TRACKS_MAX:
            del self._tracks[next(iter(self._tracks))]
        is_same_run = not is_direct and seq >> BOOT_BITS == track.seq >> BOOT_BITS
        if is_same_run and seq <= track.seq:
            return
        mark = b""
        if flags & MARKED:
            data, mark = data[:-MARK_BYTES], data[-MARK_BYTES:]
        if mark and self._follow_mark(track, seq, mark):
            flags, is_same_run = flags & ~GAP, True
        elif not (mark or is_same_run):
            track.stream = None
        self._source = source
        if track.stream:
            if seq + track.shift < track.offset:
                track.seq = seq
                return
            track.may_repeat &= bool(flags & DUPLICATE)
            if not track.may_repeat:
                flags &= ~DUPLICATE
        # Kept frames come without the end marks between them.
        may_jump = not is_same_run or track.ended or 0 < track.count <= self._last
        jumped = seq != track.seq + 1 and (track.parts or not may_jump)
        if flags & GAP or jumped:
            track.gap, track.parts = True, bytearray()
        track.seq, track.ended = seq, bool(flags & LAST)
        track.is_reported = False
        if not track.parts:
            track.before = seq - 1
        if flags & MORE or track.parts:
            # An oversized message stops growing here, and is dropped at its end.
            if len(track.parts) <= MESSAGE_BYTES_MAX:
                track.parts += data
            if flags & MORE:
                return
            data, track.parts = bytes(track.parts), bytearray()
        track.offset = seq + track.shift + 1
        if len(data) > MESSAGE_BYTES_MAX:
            track.gap = True
        elif data or not track.ended:  # An empty last frame only marks the end.
            is_duplicate = bool(flags & DUPLICATE)
            self.messages.append(Frame(data, source, seq, track.gap, is_direct, is_duplicate))
            self._bytes += len(data)
            track.gap, track.count = False, track.count + 1
            self.count += 1
        if track.gap and track.ended and self.is_complete and not is_direct:
            track.gap = False
            self._push_gap(source)
        self.ended = track.ended and self.stops_at_end

    def _follow_mark(self, track: _Track, seq: int, mark: bytes) -> bool:
        """Returns whether the marked frame continues the stream, or repeats a part of it."""
        stream, offset = mark[:8], int.from_bytes(mark[8:16], "big")
        track.shift = offset - seq
        if stream != track.stream:
            # A receiver of one stream must not take two for it.
            is_another = offset == 0 or track.stream is not None
            track.gap |= is_another and self.stops_at_end and self.count > self._last
            track.stream, track.offset, track.may_repeat = stream, offset, True
        elif seq >> BOOT_BITS != track.seq >> BOOT_BITS:
            # The sender repeats an unfinished message from its start.
            track.seq, track.parts = seq - 1, bytearray()
            track.gap |= offset > track.offset
            return True
        return False

    def abandon(self) -> None:
        """Ends a stream whose source is gone, with a gap."""
        self._push_gap(self._source)
        self.ended = True

    def expect_confirmations(self) -> None:
        """After an absence, each unended stream needs a frame or a notice."""
        if self.is_complete:
            tracks = self._tracks.items()
            self._unconfirmed = {src for (src, direct), it in tracks if not (direct or it.ended)}

    def report_unconfirmed(self) -> None:
        while self._unconfirmed:
            self._push_gap(self._unconfirmed.pop())

    def _push_gap(self, source: bytes) -> None:
        """Reports a gap that no message follows."""
        track = self._tracks.get((source, False)) or _Track(0)
        if not track.is_reported:
            self.messages.append(Frame(b"", source, track.seq, gap=True))
        track.is_reported = True

    def discard(self) -> None:
        """Drops all messages, also later ones."""
        self.messages.clear()
        self._bytes, self.ended = 0, True

    def pop(self) -> Frame:
        self._bytes -= len(self.messages[0].data)
        return self.messages.popleft()

    def room(self) -> int:
        """Returns how many frames may be on their way."""
        return max(0, QUEUE_MAX - len(self.messages)) if self._bytes < QUEUE_BYTES_MAX else 0

    def rewind(self) -> list[dict[str, Any]]:
        """Drops partial messages. Returns where each sender resumes, the most recent one last."""
        for track in self._tracks.values():
            if track.parts:
                track.seq, track.parts = track.before, bytearray()
        tracks = self._tracks.items()
        found = [{"src": src, "seq": it.seq} for (src, is_direct), it in tracks if not is_direct]
        return found[-POSITIONS_MAX:]
