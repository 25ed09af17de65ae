//! One segment number of a track: its descriptions, its data, and when to fetch it.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use opus_core::NodeId;
use tokio::time::Instant;

use super::{
    assembly::{Assembly, Progress},
    snapshot::Held,
    want::Target,
};
use crate::{
    frame::Chunk,
    segment::{Init, Segment, SegmentInfo},
};

/// Time for requests before the playlist continues without a segment. It starts when the node has
/// given up, so the node's own wait of 6 s takes nothing from it.
const GAP_AFTER: Duration = Duration::from_secs(8);

/// Time for the recorder to write a late segment, and for other relays to fetch it.
const LATE_HOLD: Duration = Duration::from_secs(30);

/// Maximum number of different segments with one number. Further ones are ignored.
const CANDIDATES_MAX: usize = 3;

/// The initialization segments of the window.
pub(super) type Inits = BTreeMap<Init, Bytes>;

/// The state of one segment number.
#[derive(Debug)]
pub(super) struct Slot {
    /// When to fetch the segment, or its description, once the node will not deliver it.
    pub(super) due: Instant,
    /// When a later segment was complete, or the event ended, while this one was missing.
    blocked: Option<Instant>,
    /// Whether all requests of a round have failed since then.
    pub(super) has_failed: bool,
    /// Incomplete segments. Two sources can each send one.
    candidates: Vec<Arriving>,
    pub(super) held: Option<Held>,
    /// Whether the playlist has listed `held`, which then never changes.
    is_final: bool,
}

#[derive(Debug)]
struct Arriving {
    info: Segment,
    assembly: Option<Assembly>,
    /// Verified data, which may still wait for its initialization segment.
    data: Option<Bytes>,
}

impl Slot {
    pub(super) fn new(due: Instant) -> Self {
        Self {
            due,
            blocked: None,
            has_failed: false,
            candidates: Vec::new(),
            held: None,
            is_final: false,
        }
    }

    /// Adds a description. Returns whether it is new.
    pub(super) fn describe(&mut self, info: &Segment) -> bool {
        let is_beaten = |held: &Held| rank(&held.info) <= rank(info);
        if self.is_final || self.held.as_ref().is_some_and(is_beaten) {
            return false;
        }
        if let Some(known) = self.candidate(info) {
            if rank(info) < rank(&known.info) {
                known.info = Arc::clone(info);
            }
            return false;
        }
        if self.candidates.len() >= CANDIDATES_MAX {
            return false;
        }
        self.candidates.push(Arriving {
            info: Arc::clone(info),
            assembly: None,
            data: (info.length == 0).then(Bytes::new),
        });
        self.has_failed = false;
        true
    }

    /// Adds a frame of a described segment.
    pub(super) fn add(&mut self, chunk: &Chunk) -> Progress {
        let candidate = self.candidate(&chunk.segment);
        let Some(candidate) = candidate.filter(|it| it.data.is_none() && !chunk.data.is_empty())
        else {
            return Progress::Repeated;
        };
        let assembly = candidate
            .assembly
            .get_or_insert_with(|| Assembly::new(&chunk.segment));
        let progress = assembly.add(chunk);
        if let Progress::Complete(data) = &progress {
            (candidate.data, candidate.assembly) = (Some(data.clone()), None);
        }
        progress
    }

    /// Stores the verified data of a described segment. Returns whether the slot lacked it.
    pub(super) fn fill(&mut self, info: &Segment, data: Bytes) -> bool {
        let Some(candidate) = self.candidate(info) else {
            return false;
        };
        candidate.assembly = None;
        candidate.data.replace(data).is_none()
    }

    /// Holds the best complete candidate. Returns whether `held` has changed.
    pub(super) fn settle(&mut self, inits: &Inits, now: Instant) -> bool {
        let complete = self.candidates.iter().filter_map(|candidate| {
            let init = match &candidate.info.init {
                Some(init) if !candidate.info.is_gap => Some(inits.get(init)?.clone()),
                _ => None,
            };
            Some(Held {
                data: candidate.data.clone()?,
                info: Arc::clone(&candidate.info),
                init,
                arrived: now,
            })
        });
        let Some(best) = complete.min_by_key(|held| rank(&held.info)) else {
            return false;
        };
        self.candidates
            .retain(|it| rank(&it.info) < rank(&best.info));
        self.held = Some(best);
        true
    }

    /// Notes that the playlist lists the held segment.
    pub(super) fn finalize(&mut self) {
        self.is_final = true;
        self.candidates = Vec::new();
    }

    /// Notes that the playlist waits for this slot. Earlier failures may stem from an outage that
    /// has just ended, so the requests start again.
    pub(super) fn block(&mut self, now: Instant) {
        if self.held.is_none() && self.blocked.is_none() {
            (self.blocked, self.has_failed) = (Some(now), false);
            self.due = self.due.max(now);
        }
    }

    /// Whether the playlist should continue without the segment.
    pub(super) fn is_lost(&self, now: Instant) -> bool {
        self.blocked.is_some_and(|at| now >= at + GAP_AFTER)
    }

    /// Whether a recording may still lack the segment.
    pub(super) fn is_unrecorded(&self, now: Instant) -> bool {
        self.held
            .as_ref()
            .is_none_or(|held| now < held.arrived + LATE_HOLD)
    }

    /// Returns the description of the held segment, or else of a candidate.
    pub(super) fn info(&self) -> Option<&Segment> {
        self.infos().next()
    }

    pub(super) fn infos(&self) -> impl Iterator<Item = &Segment> {
        let held = self.held.iter().map(|held| &held.info);
        held.chain(self.candidates.iter().map(|candidate| &candidate.info))
    }

    /// Returns the bytes of all described segments, including incomplete ones.
    pub(super) fn bytes(&self) -> u64 {
        self.infos().map(|info| u64::from(info.length)).sum()
    }

    /// Returns the missing parts of the described segments.
    pub(super) fn targets<'a>(&'a self, inits: &'a Inits) -> impl Iterator<Item = Target> {
        let wanted = self.candidates.iter().filter(|_| self.held.is_none());
        wanted.flat_map(|Arriving { info, data, .. }| {
            let init = info.init.filter(|init| !inits.contains_key(init));
            let init = init.map(|init| Target::Init(Arc::clone(&info.track), init));
            let segment = data.is_none().then(|| Target::Segment(Arc::clone(info)));
            init.into_iter().chain(segment)
        })
    }

    fn candidate(&mut self, info: &SegmentInfo) -> Option<&mut Arriving> {
        let content = |info: &SegmentInfo| (info.digest, info.length, info.is_gap);
        let mut candidates = self.candidates.iter_mut();
        candidates.find(|candidate| content(&candidate.info) == content(info))
    }
}

/// Orders segments with the same number, best first: data before a gap, then the lower node ID.
fn rank(info: &SegmentInfo) -> (bool, NodeId) {
    (info.is_gap, info.source.node)
}
