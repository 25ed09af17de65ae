//! A trial: padding for one neighbour, which shows whether the line carries more.

use std::time::Duration;

use opus_core::Time;

use super::budget::LineBudget;
use crate::peer::{PeerIndex, table::Peers};

/// Duration of a trial's padding. The pace can grow fiftyfold in this time.
const TRIAL_TIME: Duration = Duration::from_secs(4);
/// Duration of a trial that waits for frames to leave, or has found a queue but not the rate.
const TRIAL_TIME_MAX: Duration = Duration::from_secs(14);
/// The trial of an unmeasured line ends after this many bytes, which prove enough of a fast one.
const FIRST_TRIAL_BYTES: u64 = 8 << 20;
/// Any trial ends after this much padding, which 67 Mbit/s carry in [`TRIAL_TIME`]. A much faster
/// line would stall the neighbour's children for all that time, if only by its acknowledgements.
const TRIAL_PADDING_BYTES: usize = 32 << 20;

/// A period in which one link carries padding.
#[derive(Clone, Copy, Debug)]
pub(super) struct Trial {
    link: PeerIndex,
    since: Time,
    /// If the line was unmeasured: the acknowledged bytes at which the trial ends early.
    enough: Option<u64>,
    padded_bytes: usize,
    padded_since: Option<Time>,
    /// Whether frames wait for the pace, which padding must not take from them.
    is_yielding: bool,
    /// Whether the padding waits in its transport.
    has_backlog: bool,
}

impl Trial {
    pub(super) fn new(now: Time, link: PeerIndex, budget: &LineBudget) -> Self {
        let enough = budget.delivered() + FIRST_TRIAL_BYTES;
        Self {
            link,
            since: now,
            enough: (!budget.estimate().is_measured).then_some(enough),
            padded_bytes: 0,
            padded_since: None,
            is_yielding: false,
            has_backlog: false,
        }
    }

    pub(super) const fn pads(self, peer: PeerIndex) -> bool {
        self.link == peer && !self.is_yielding
    }

    pub(super) const fn has_backlog(self) -> bool {
        self.has_backlog
    }

    /// Counts `bytes` of padding. Returns whether more may follow.
    pub(super) fn on_padded(&mut self, now: Time, bytes: usize) -> bool {
        self.padded_since.get_or_insert(now);
        self.padded_bytes += bytes;
        self.padded_bytes < TRIAL_PADDING_BYTES
    }

    /// Whether it has its result, or has run out of time or lost its link.
    pub(super) fn is_over(&self, now: Time, budget: &LineBudget, peers: &Peers) -> bool {
        let has_result = budget.measured_at().is_some_and(|at| at > self.since)
            || self
                .enough
                .is_some_and(|enough| budget.delivered() >= enough);
        let has_padded = self.padded_since.is_some_and(|at| at + TRIAL_TIME <= now);

        has_result
            || (has_padded && !budget.is_measuring())
            || self.since + TRIAL_TIME_MAX <= now
            || peers.link(self.link).is_none()
    }

    /// Notes the backlog of the padding, and pauses it while frames wait for one of the `links`.
    pub(super) fn review(&mut self, peers: &mut Peers, links: &[PeerIndex]) {
        let padded = peers.link(self.link);
        self.has_backlog = padded.is_some_and(|link| link.has_backlog() && !link.is_drained());

        let mut links = links.iter().filter(|&&at| peers.link(at).is_some());
        let frames_wait = links.any(|&at| peers.get(at).has_frames() && peers.get(at).room() > 0);
        if std::mem::replace(&mut self.is_yielding, frames_wait) && !frames_wait {
            peers.wake_empty(self.link);
        }
    }
}
