"""Sequences of frames that real nodes produce only by rare timing."""

import unittest

from opus._inbox import DIRECT, DUPLICATE, GAP, LAST, MARKED, MORE, NOTICE, Inbox

A, B, BOOT = b"a" * 32, b"b" * 32, 1 << 40


def push(inbox, *items):
    for source, seq, flags, data in items:
        inbox.push(source, BOOT + seq, flags, data)
    return [(it.data, it.gap) for it in [inbox.pop() for _ in range(len(inbox.messages))]]


class InboxTest(unittest.TestCase):
    def test_joins_interleaved_parts(self):
        items = (A, 1, MORE, b"a"), (B, 1, MORE, b"b"), (A, 1, DIRECT, b"d"), (A, 2, 0, b"A")
        got = push(Inbox(), *items, (B, 2, 0, b"B"))
        self.assertEqual(got, [(b"d", False), (b"aA", False), (b"bB", False)])

    def test_gap_drops_the_partial_message(self):
        got = push(Inbox(), (A, 1, MORE, b"cut"), (A, 2, GAP, b"x"), (A, 5, 0, b"y"))
        self.assertEqual(got, [(b"x", True), (b"y", True)])

    def test_resumes_before_a_partial_message_and_drops_replays(self):
        inbox = Inbox()
        push(inbox, (A, 1, 0, b"one"), (A, 2, MORE, b"t"), (A, 9, DIRECT, b"d"))
        self.assertEqual(inbox.rewind(), [{"src": A, "seq": BOOT + 1}])
        got = push(inbox, (A, 1, 0, b"one"), (A, 2, MORE, b"t"), (A, 3, 0, b"wo"))
        self.assertEqual(got, [(b"two", False)])

    def test_end_marker_and_restart_are_neither_message_nor_gap(self):
        got = push(Inbox(), (A, 1, 0, b""), (A, 2, LAST, b""), (A, BOOT + 1, 0, b"x"))
        self.assertEqual(got, [(b"", False), (b"x", False)])

    def test_marked_stream_repeats_nothing_after_a_restart(self):
        def mark(offset):
            return b"stream 1" + offset.to_bytes(8, "big") + bytes(24)

        inbox = Inbox()
        push(inbox, (A, 1, MARKED, b"one" + mark(0)), (A, 2, MORE, b"t"))
        again = (A, BOOT + 1, MARKED | GAP, b"one" + mark(0)), (A, BOOT + 2, MORE, b"t")
        self.assertEqual(push(inbox, *again, (A, BOOT + 3, 0, b"wo")), [(b"two", False)])
        self.assertEqual(push(inbox, (A, 2 * BOOT + 1, MARKED, b"x" + mark(4))), [(b"x", True)])

    def test_late_receiver_learns_of_possible_repeats(self):
        inbox, mark = Inbox(), b"stream 1" + (4).to_bytes(8, "big") + bytes(24)
        for seq, flags, data in [
            (6, 0, b"six"),
            (BOOT + 1, MARKED | DUPLICATE, b"five" + mark),
            (BOOT + 2, DUPLICATE, b"six"),
            (BOOT + 3, 0, b"seven"),
        ]:
            inbox.push(A, BOOT + seq, flags, data)
        self.assertEqual([frame.duplicate for frame in inbox.messages], [False, True, True, False])

    def test_oversized_message_becomes_a_gap(self):
        parts = [(A, seq, MORE, bytes(65536)) for seq in range(1, 40)]
        self.assertEqual(push(Inbox(), *parts, (A, 40, 0, b""), (A, 41, 0, b"x")), [(b"x", True)])

    def test_gap_without_a_next_message_is_an_empty_frame(self):
        inbox = Inbox()
        inbox.is_complete = True
        got = push(inbox, (A, 1, 0, b"x"), (A, 0, NOTICE | GAP, b""), (B, 5, GAP | LAST, b""))
        self.assertEqual(got, [(b"x", False), (b"", True), (b"", True)])

    def test_unconfirmed_stream_is_a_gap(self):
        inbox = Inbox()
        inbox.is_complete = True
        push(inbox, (A, 1, 0, b"a"), (B, 1, 0, b"b"), (b"c" * 32, 1, LAST, b""))
        inbox.expect_confirmations()
        push(inbox, (A, 0, NOTICE, b""))
        inbox.report_unconfirmed()
        self.assertEqual([(it.source, it.gap) for it in inbox.messages], [(B, True)])
        inbox.expect_confirmations()
        inbox.push(A, 0, NOTICE, b"")
        inbox.report_unconfirmed()
        self.assertEqual(len(inbox.messages), 1, "a second absence repeats the gap")
