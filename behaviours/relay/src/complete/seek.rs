//! Finds the first frame for a new sink of a complete flow.
//!
//! A sink is owed the frames sent since it attached, and may ask for some earlier messages. Frames
//! know their age, but digests request them by sequence number. The node therefore fetches ever
//! longer runs of earlier frames, until it holds one that is old enough or no more exist upstream.

use super::ring::{Ring, RingEntry};
use crate::{
    config,
    context::Ctx,
    header::{BODY_BYTES, Header},
    replay::{Earlier, Replay},
    segments::incarnation_start,
    sink::start::Since,
};

/// Frames fetched in addition to the requested number: the rest of a 1 MiB message, and an end
/// marker.
const SPARE_FRAMES: u64 = 17;
/// Factor by which each further fetch grows. Five round trips reach back 4,096 frames.
const GROWTH: u64 = 8;

/// A search for a sink's first frame.
#[derive(Debug)]
pub(super) struct Seek {
    since: Since,
    last: u32,
    /// Frames from here on are new to the sink, whatever their age seems to be.
    edge: Option<u64>,
    edge_max: u64,
    /// Number of frames in the next fetch.
    step: u64,
}

/// The state of a [`Seek`], given the frames in the ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Found {
    /// The first frame to deliver.
    pub(super) start: u64,
    /// The first frame sent since the sink attached.
    pub(super) live: u64,
    /// Whether the sink should also get frames from before the ring.
    pub(super) wants_earlier: bool,
    /// Whether frames from before the ring were probably sent since the sink attached.
    pub(super) is_cut: bool,
}

impl Seek {
    pub(super) fn new(since: Since, last: u32) -> Self {
        let step = match last {
            0 => 1,
            last => u64::from(last) + SPARE_FRAMES,
        };
        Self {
            since,
            last,
            edge: None,
            edge_max: u64::MAX,
            step,
        }
    }

    /// Records the next sequence number that the source is known to use. Returns `false` if one
    /// was recorded before.
    pub(super) fn set_edge(&mut self, edge: u64) -> bool {
        let is_new = self.edge.is_none();
        self.edge.get_or_insert(edge);
        is_new
    }

    /// Makes all frames from `seq` on new to the sink.
    pub(super) fn limit_edge(&mut self, seq: u64) {
        self.edge_max = self.edge_max.min(seq);
    }

    /// The start of the next fetch, which ends at `first`.
    pub(super) fn step_back(&mut self, ctx: &Ctx<'_>, first: u64) -> u64 {
        let step = self.step.min(ctx.policy.keep_frames as u64 / 2);
        self.step = self.step.saturating_mul(GROWTH);
        first.saturating_sub(step).max(incarnation_start(first))
    }

    /// Searches `ring`; `None` while frames that it needs are on their way, unless the ring
    /// `is_full`. A frame that may have been sent since the sink attached counts as owed.
    pub(super) fn find(&self, ctx: &Ctx<'_>, ring: &Ring, is_full: bool) -> Option<Found> {
        let (position, edge) = (ring.position()?, self.edge?.min(self.edge_max));
        let is_owed = |entry: &RingEntry| {
            let age = entry.age_min(ctx.now, config::HOPS_MAX);
            self.since.includes(ctx.now, age)
        };
        let is_current = position >= edge || ring.get(position - 1).is_some_and(is_owed);
        if !is_full && (!is_current || Some(position) < ring.head()) {
            return None;
        }
        let first = ring.current_first()?;
        let mut live = edge.clamp(first, position);
        while live > first && ring.get(live - 1).is_some_and(is_owed) {
            live -= 1;
        }
        let earlier = (first..live).rev().map_while(|seq| {
            let entry = ring.get(seq)?;
            Some(Earlier {
                seq,
                frame: &entry.frame,
                age: entry.age(ctx.now),
            })
        });
        let replay = Replay::of(earlier, self.last, &ctx.policy);
        let has_earlier = first > incarnation_start(first);
        let oldest = ring
            .get(first)
            .filter(|entry| live == first && is_owed(entry));
        Some(Found {
            start: replay.start.unwrap_or(live),
            live,
            wants_earlier: has_earlier && (oldest.is_some() || replay.wants_earlier),
            is_cut: has_earlier && oldest.is_some_and(|entry| !starts_run(entry)),
        })
    }
}

/// Whether the source held no earlier frames when it sent this one.
fn starts_run(entry: &RingEntry) -> bool {
    Header::read(&entry.frame[..BODY_BYTES]).is_ok_and(|header| header.ms == 0)
}
