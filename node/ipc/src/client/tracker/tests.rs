//! Tests of gaps, restarts and long messages.

use super::*;

fn frame(src: u8, seq: u64, flags: u32) -> Frame {
    Frame {
        src: NodeId([src; 32]),
        seq,
        flags,
        data: Bytes::from(vec![src; 4]),
    }
}

fn warnings(tracker: &mut Tracker, src: u8, seq: u64, flags: u32) -> Vec<String> {
    let warnings = tracker.take(frame(src, seq, flags)).warnings;
    warnings.iter().map(Warning::to_string).collect()
}

#[test]
fn consecutive_frames_have_no_gaps() {
    let mut tracker = Tracker::new(false);
    for seq in 5..9 {
        assert_eq!(warnings(&mut tracker, 1, seq, 0), [""; 0]);
    }
    assert!(!tracker.counts.ended);
    assert_eq!(tracker.take(frame(1, 8, 0)), Arrival::default());
    tracker.take(frame(1, 9, Frame::LAST | Frame::REPAIRED));
    let counts = tracker.counts;
    assert!(counts.ended);
    assert_eq!((counts.frames, counts.bytes, counts.missing), (5, 20, 0));
    assert_eq!((counts.first, counts.latest), (Some(5), Some(9)));
}

#[test]
fn empty_last_frame_only_marks_the_end() {
    let mut tracker = Tracker::new(false);
    tracker.take(frame(1, 5, 0));
    let data = Bytes::new();
    tracker.take(Frame {
        data,
        ..frame(1, 6, Frame::LAST)
    });
    let counts = tracker.counts;
    assert_eq!(
        (counts.frames, counts.latest, counts.ended),
        (1, Some(5), true)
    );
}

#[test]
fn skipped_numbers_and_the_flag_are_gaps() {
    let mut tracker = Tracker::new(false);
    tracker.take(frame(1, 5, 0));
    assert_eq!(
        warnings(&mut tracker, 1, 9, Frame::LOST),
        ["gap: 3 frames before 9"]
    );
    tracker.take(frame(2, 1, Frame::LOST));
    assert_eq!((tracker.counts.gaps, tracker.counts.missing), (2, 4));
}

#[test]
fn restarted_or_moved_source_is_not_a_gap() {
    let mut tracker = Tracker::new(false);
    tracker.take(frame(1, 1 << 40 | 7, 0));
    assert!(warnings(&mut tracker, 1, 2 << 40 | 1, 0)[0].starts_with("the source restarted"));
    tracker.take(frame(2, 1 << 40 | 1, 0));
    assert_eq!((tracker.counts.gaps, tracker.counts.restarts), (0, 2));
}

#[test]
fn successor_of_an_ended_source_is_no_restart() {
    let mut tracker = Tracker::new(false);
    tracker.take(frame(1, 7, Frame::LAST));
    assert_eq!(warnings(&mut tracker, 2, 1, 0), [""; 0]);
    assert!(!tracker.counts.ended);
}

#[test]
fn tracks_multiple_sources_independently() {
    let mut tracker = Tracker::new(true);
    for (src, seq) in [(1, 1), (2, 1), (1, 2), (2, 2)] {
        assert_eq!(warnings(&mut tracker, src, seq, Frame::MORE), [""; 0]);
    }
    let whole = tracker.take(frame(1, 3, Frame::LAST)).message;
    assert_eq!(whole.unwrap().data, [1; 12][..]);
    assert!(!tracker.counts.ended);
    let after_gap = tracker.take(frame(2, 5, 0));
    assert_eq!(after_gap.warnings[0].to_string(), "gap: 2 frames before 5");
    assert_eq!(
        after_gap.message.unwrap().data,
        [2; 4][..],
        "without the cut message"
    );
}

#[test]
fn endless_message_is_dropped_as_a_gap() {
    let mut tracker = Tracker::new(false);
    let data = Bytes::from(vec![0; 1 << 16]);
    for seq in 1..40 {
        let data = data.clone();
        tracker.take(Frame {
            data,
            ..frame(1, seq, Frame::MORE)
        });
        assert!(
            tracker
                .sources
                .values()
                .all(|it| it.partial.len() <= MESSAGE_MAX)
        );
    }
    assert_eq!(tracker.take(frame(1, 40, 0)).message, None);
    assert!(tracker.take(frame(1, 41, 0)).message.is_some());
    assert_eq!((tracker.counts.gaps, tracker.counts.frames), (1, 1));
}

#[test]
fn omitted_end_marks_between_kept_messages_are_no_gaps() {
    let mut tracker = Tracker::new(false).starting_with(2);
    for seq in [1, 3, 5] {
        assert_eq!(warnings(&mut tracker, 1, seq, 0), [""; 0]);
    }
    assert_eq!(warnings(&mut tracker, 1, 7, 0).len(), 1);
}

#[test]
fn gap_of_a_notice_counts_once() {
    let mut tracker = Tracker::new(false);
    tracker.take(frame(1, 5, 0));
    let lost = Frame::NOTICE | Frame::LOST;
    assert_eq!(warnings(&mut tracker, 1, 0, lost).len(), 1);
    tracker.on_return();
    assert_eq!(warnings(&mut tracker, 1, 0, lost).len(), 0);
    assert_eq!(warnings(&mut tracker, 1, 9, Frame::LOST).len(), 1);
    assert_eq!((tracker.counts.gaps, tracker.counts.missing), (1, 3));
}

#[test]
fn unended_stream_needs_confirmation_after_an_absence() {
    let mut tracker = Tracker::new(true);
    for (src, flags) in [(1, Frame::LAST), (2, 0), (3, 0)] {
        tracker.take(frame(src, 5, flags));
    }
    tracker.on_return();
    tracker.take(frame(2, 6, 0));
    assert!(tracker.has_unconfirmed());
    tracker.take(frame(3, 0, Frame::NOTICE));
    assert_eq!(tracker.finish(), None);
    tracker.on_return();
    assert_eq!(tracker.finish(), Some(Warning::Unconfirmed));
    assert_eq!(tracker.counts.gaps, 1);
}

const BOOT: u64 = 1 << 40;

/// Takes a frame of source 1 with `text`, and `mark` as its stream and offset.
fn take(tracker: &mut Tracker, seq: u64, flags: u32, text: &str, mark: Option<[u64; 2]>) -> String {
    let mark = mark.map(|[stream, offset]| StreamMark {
        stream,
        offset,
        bytes: None,
        digest: blake3::hash(b"abcd").as_bytes().first_chunk().copied(),
    });
    let encoded = mark.map(|mark| mark.encode().to_vec());

    let arrival = tracker.take(Frame {
        data: [text.as_bytes(), &encoded.unwrap_or_default()]
            .concat()
            .into(),
        ..frame(1, seq, flags | mark.map_or(0, |_| Frame::MARKED))
    });
    let message = arrival.message.map(|message| message.data.to_vec());
    String::from_utf8(message.unwrap_or_default()).unwrap()
}

#[test]
fn restarted_stream_repeats_no_frame_even_within_a_message() {
    let (again, more) = (Frame::DUPLICATE, Frame::MORE);
    let mut tracker = Tracker::new(false);
    let received = [
        take(&mut tracker, BOOT + 7, 0, "a", Some([9, 0])),
        take(&mut tracker, BOOT + 8, more, "b", None),
        take(
            &mut tracker,
            2 * BOOT + 1,
            again | Frame::LOST,
            "a",
            Some([9, 0]),
        ),
        take(&mut tracker, 2 * BOOT + 2, again | more, "b", None),
        take(&mut tracker, 2 * BOOT + 3, again, "c", None),
        take(&mut tracker, 2 * BOOT + 4, Frame::LAST, "d", Some([9, 3])),
        take(&mut tracker, 3 * BOOT + 1, again, "c", Some([9, 2])),
        take(&mut tracker, 3 * BOOT + 2, again | Frame::LAST, "d", None),
    ];

    assert_eq!(received.concat(), "abcd");
    let counts = tracker.counts;
    let faults = [
        counts.gaps,
        counts.restarts,
        counts.abandoned,
        counts.duplicates,
        counts.mismatches,
    ];
    assert_eq!(faults, [0; 5]);
}

#[test]
fn marks_reveal_gaps_other_streams_and_other_bytes() {
    for (seq, text, mark, expected) in [
        (BOOT + 2, "bcd", [9, 1], [0, 0, 0]),
        (2 * BOOT + 1, "cd", [9, 2], [1, 0, 0]),
        (BOOT + 2, "abcd", [8, 0], [0, 1, 0]),
        (BOOT + 2, "bcx", [9, 1], [0, 0, 1]),
    ] {
        let mut tracker = Tracker::new(false);
        take(&mut tracker, BOOT + 1, 0, "a", Some([9, 0]));
        take(&mut tracker, seq, Frame::LAST, text, Some(mark));

        let counts = tracker.counts;
        assert_eq!(
            [counts.gaps, counts.abandoned, counts.mismatches],
            expected,
            "{text}"
        );
    }
}

#[test]
fn late_receiver_learns_of_possible_repeats() {
    let mut tracker = Tracker::new(false);
    take(&mut tracker, BOOT + 6, 0, "f", None);
    take(
        &mut tracker,
        2 * BOOT + 1,
        Frame::DUPLICATE,
        "e",
        Some([9, 4]),
    );
    take(&mut tracker, 2 * BOOT + 2, Frame::DUPLICATE, "f", None);
    take(&mut tracker, 2 * BOOT + 3, 0, "g", None);
    assert_eq!(tracker.counts.duplicates, 2);
}

#[test]
fn tail_of_a_stream_is_not_whole() {
    for needs_start in [false, true] {
        let mut tracker = Tracker::new(false).requiring_start(needs_start);
        take(&mut tracker, BOOT + 1, Frame::LAST, "d", Some([9, 3]));
        assert_eq!(tracker.counts.gaps, u64::from(needs_start));
    }
}
