//! Seeded runs with lost and damaged frames, outages, and segments that no relay has.

use std::collections::BTreeMap;

use opus_core::{Rng, Seed};
use rand::{RngExt, seq::SliceRandom};

use super::*;
use crate::segment::testing::source;

const SEGMENTS: u64 = 40;

/// What a viewer knows of a number: URI, discontinuity sequence, and whether it is a gap.
type Seen = BTreeMap<u64, (String, u64, bool)>;

/// Returns a stream with a new encoder and source at every ninth segment.
fn stream() -> Vec<Sent> {
    let make = |number: u64| {
        custom(number, number, |info| {
            info.source = source(5 + u32::from(number / 9 % 2 == 1));
            info.discontinuity = number > 0 && number.is_multiple_of(9);
            info.discontinuity_sequence = number / 9;
        })
    };
    (0..SEGMENTS).map(make).collect()
}

/// Checks that the playlist repeats what it has listed, and that the relay serves all of it.
fn observe(relay: &Relay, seen: &mut Seen) {
    let Some(playlist) = relay.playlist() else {
        return;
    };
    let (first, mut sequence) = (playlist.media_sequence, playlist.discontinuity_sequence);
    assert!(
        seen.first_key_value()
            .is_none_or(|(oldest, _)| *oldest <= first)
    );
    for (number, segment) in (first..).zip(&playlist.segments) {
        sequence += u64::from(segment.discontinuity);
        let entry = (segment.uri.clone(), sequence, is_gap(segment));
        assert!(entry.2 || relay.snapshot.object("hi", &entry.0[3..]).is_some());
        assert_eq!(*seen.entry(number).or_insert(entry.clone()), entry);
    }
}

/// Answers the due requests from a relay that has `available`.
fn answer(relay: &mut Relay, available: &[Sent]) {
    for target in relay.due() {
        let wanted = |sent: &&Sent| target == Target::Segment(Arc::clone(&sent.0));
        match available.iter().find(wanted) {
            Some(sent) => relay.fetch(sent),
            None if matches!(target, Target::Newest | Target::Older(_)) => relay.list(available),
            None => {}
        }
        relay.window.handle_failure(&target, relay.now);
    }
}

fn deliver(relay: &mut Relay, sent: &Sent, rng: &mut Rng) {
    let mut chunks = [sent.chunks(), sent.chunks()].concat();
    chunks.shuffle(rng);
    chunks.truncate(rng.random_range(0..7));
    for chunk in chunks.iter_mut().filter(|_| rng.random_bool(0.1)) {
        chunk.data = vec![0; chunk.data.len()].into();
    }
    relay.frames(&chunks);
}

#[test]
#[ignore = "slow"]
fn lists_each_obtainable_segment_once_and_as_signed() {
    let stream = stream();
    for seed in 0..12 {
        let mut rng = Seed::new(seed).rng();
        let memory = rng.random_range(12..40) * LENGTH as u64;
        let mut relay = Relay::new(rng.random_range(24..60), memory).started();
        let lost = rng.random_range(1..SEGMENTS);
        let outage = rng.random_range(1..SEGMENTS - 5);
        let (mut seen, mut available) = (Seen::new(), Vec::new());
        for number in 1..SEGMENTS + 6 {
            let is_online = !(outage..outage + 4).contains(&number);
            if let Some(sent) = stream
                .iter()
                .find(|it| it.0.number == number && number != lost)
            {
                available.push(sent.clone());
                if is_online {
                    deliver(&mut relay, sent, &mut rng);
                }
            } else if number == SEGMENTS {
                relay.announce(0, SEGMENTS, true);
            }
            for _ in 0..4 {
                relay.wait(500);
                answer(&mut relay, if is_online { &available } else { &[] });
                observe(&relay, &mut seen);
                assert!(relay.snapshot.counts.bytes <= memory, "seed {seed}");
            }
        }
        assert!(relay.playlist().unwrap().end_list, "seed {seed}");
        for Sent(info, _) in &stream {
            let signed = (
                format!("hi/{}", info.file_name()),
                info.discontinuity_sequence,
                false,
            );
            let listed = &seen[&info.number];
            let is_right = if info.number == lost {
                listed.2
            } else {
                *listed == signed
            };
            assert!(is_right, "seed {seed}: {listed:?} is not {signed:?}");
        }
    }
}
