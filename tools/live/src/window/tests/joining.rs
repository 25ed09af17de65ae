//! A relay that starts in the middle of the event.

use super::*;

/// Returns a relay that knows the segments `0..count`, and these segments.
fn late(duration_s: u64, count: u64) -> (Relay, Vec<Sent>) {
    let mut relay = Relay::new(duration_s, 1 << 30);
    assert_eq!(relay.due(), [Target::Newest]);
    relay.announce(0, count, false);
    assert_eq!(relay.due(), [Target::Older(None)]);
    let sent: Vec<_> = (0..count).map(segment).collect();
    relay.list(&sent);
    (relay, sent)
}

#[test]
fn fetches_its_window_newest_first_and_then_offers_it() {
    let (mut relay, sent) = late(8, 10);
    assert_eq!(relay.due_numbers(), [9, 8, 7, 6]);
    for sent in sent[6..].iter().rev() {
        assert_eq!(relay.playlist(), None);
        relay.fetch(sent);
    }
    assert_eq!(relay.listed(), [6, 7, 8, 9]);
}

#[test]
fn offers_the_newest_part_after_8_s_and_never_grows_backwards() {
    let (mut relay, sent) = late(300, 10);
    for number in [2, 7, 8, 9] {
        relay.fetch(&sent[number]);
    }
    relay.wait(7_999);
    assert_eq!(relay.playlist(), None);
    relay.wait(1);
    relay.fetch(&sent[6]);
    assert_eq!(relay.listed(), [7, 8, 9]);
}

#[test]
fn waits_longer_if_the_rest_is_about_to_arrive() {
    let (mut relay, sent) = late(300, 20);
    for sent in sent.iter().rev() {
        relay.wait(500);
        relay.fetch(sent);
    }
    assert_eq!(relay.listed().len(), 20);
}

#[test]
fn one_lost_segment_does_not_shorten_the_window() {
    let (mut relay, sent) = late(300, 20);
    let others = sent.iter().filter(|it| it.0.number != 14);
    others.for_each(|sent| relay.fetch(sent));
    relay.fail_all();
    relay.wait(8_000);
    assert_eq!((relay.listed().len(), relay.listed()[14]), (20, -14));
}

#[test]
fn only_a_recording_relay_keeps_fetching_unlisted_segments() {
    for (is_recording, expected) in [(false, vec![]), (true, vec![2, 1, 0])] {
        let (mut relay, sent) = late(300, 4);
        relay.window.config.is_recording = is_recording;
        relay.fetch(&sent[3]);
        relay.wait(8_000);
        assert_eq!((relay.listed(), relay.due_numbers()), (vec![3], expected));
    }
}
