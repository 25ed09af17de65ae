//! Incomplete and missing segments, and a silent node.

use super::*;

#[test]
fn segment_is_fetched_700_ms_after_the_stream_passes_it() {
    let (mut relay, sent) = (Relay::live(), segment(1));
    relay.frames(&sent.chunks()[..1]);
    relay.wait(300);
    relay.frames(&sent.chunks()[2..]);
    relay.wait(699);
    assert_eq!(relay.due(), []);
    relay.wait(1);
    assert_eq!(relay.due_numbers(), [1]);
    relay.fetch(&sent);
    assert_eq!((relay.listed(), relay.due()), (vec![0, 1], vec![]));
    let counts = relay.snapshot.counts.segments;
    assert_eq!((counts.received, counts.fetched), (1, 1));
}

#[test]
fn nothing_is_fetched_while_the_node_waits_for_a_piece() {
    let mut relay = Relay::live();
    relay.frames(&segment(1).chunks()[..1]);
    relay.list(&[segment(3)]);
    relay.wait(7_999);
    assert_eq!(relay.due(), []);

    (1..4).for_each(|number| relay.receive(&segment(number)));
    assert_eq!(relay.listed(), [0, 1, 2, 3]);
}

#[test]
fn announcement_or_refresh_passes_an_incomplete_segment() {
    for is_announced in [true, false] {
        let mut relay = Relay::live();
        relay.frames(&segment(1).chunks()[..1]);

        if is_announced {
            relay.announce(0, 2, false);
        } else {
            relay.window.pass_all(relay.now);
        }

        relay.wait(700);
        assert_eq!(relay.due_numbers(), [1]);
    }
}

#[test]
fn forged_frames_do_not_block_the_real_ones() {
    let forge = |chunk: &Chunk| Chunk {
        data: vec![0; chunk.data.len()].into(),
        ..chunk.clone()
    };
    let real = segment(1).chunks();
    let forged: Vec<_> = real.iter().map(forge).collect();
    for frames in [
        [&forged[..], &real[..]].concat(),
        [&forged[1..2], &real[..]].concat(),
        [&real[..2], &forged[2..], &real[2..]].concat(),
    ] {
        let mut relay = Relay::live();
        relay.frames(&frames);
        assert!(relay.serves(&segment(1)));
    }
    let mut relay = Relay::live();
    relay.frames(&forged);
    relay.wait(700);
    assert_eq!((relay.listed(), relay.due_numbers()), (vec![0], vec![1]));
    assert_eq!(relay.snapshot.counts.rejected, 1);
}

#[test]
fn fetches_the_stream_while_the_node_is_silent_or_down() {
    for is_down in [true, false] {
        let mut relay = Relay::live();
        if is_down {
            relay.window.handle_node_down(relay.now);
        } else {
            relay.wait(8_000);
        }
        assert_eq!(relay.due(), [Target::Newest]);

        relay.list(&[segment(1), segment(2)]);
        assert_eq!(relay.due_numbers(), [2, 1]);
        let wants = relay.window.wants(relay.now);
        assert!(!wants.iter().any(|want| want.is_passed));

        relay.frames(&segment(1).chunks()[..1]);
        assert_eq!(relay.due(), []);
    }
}

#[test]
fn playlist_waits_8_s_and_never_revises_a_gap() {
    let mut relay = Relay::live();
    relay.wait(6_000);
    relay.receive(&segment(2));
    relay.wait(700);
    assert_eq!(relay.due(), [Target::Older(Some(10))]);
    relay.fail_all();
    relay.wait(7_299);
    assert_eq!(relay.listed(), [0]);
    relay.wait(1);
    assert_eq!(relay.listed(), vec![0, -1, 2]);
    assert_eq!(relay.snapshot.counts.segments.missing, 1);
    assert_eq!(relay.snapshot.counts.segments.newest_gap, Some(1));
    relay.list(&[segment(1)]);
    relay.fetch(&segment(1));
    assert_eq!(relay.listed(), [0, -1, 2]);
    assert!(
        relay.serves(&segment(1)),
        "recordings and other relays can use it"
    );
}

#[test]
fn failures_during_an_outage_cause_no_gap() {
    let mut relay = Relay::live();
    relay.frames(&segment(1).chunks()[..1]);
    relay.wait(1_000);
    relay.fail_all();
    relay.wait(20_000);
    relay.receive(&segment(3));
    relay.list(&[segment(2)]);
    relay.wait(7_000);
    assert_eq!((relay.listed(), relay.due_numbers()), (vec![0], vec![2, 1]));
}

#[test]
fn recording_outlasts_the_window_while_the_live_edge_continues() {
    let mut relay = Relay::new(6, 1 << 30).started();
    relay.window.config.is_recording = true;
    (100..103).for_each(|number| relay.receive(&segment(number)));
    relay.wait(8_000);
    relay.list(&[segment(1)]);
    relay.fetch(&segment(1));
    assert_eq!(relay.listed(), [100, 101, 102]);
    assert!(relay.serves(&segment(1)));
}

#[test]
fn rejoins_after_an_outage_longer_than_the_window() {
    let mut relay = Relay::new(6, 1 << 30).started();
    relay.receive(&segment(100));
    assert_eq!(relay.playlist(), None);
    let older = [segment(98), segment(99)];
    relay.list(&older);
    for sent in &older {
        relay.fetch(sent);
    }
    assert_eq!(relay.listed(), [98, 99, 100]);
}
