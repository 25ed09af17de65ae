//! A trial: padding for one neighbour, which shows whether the line carries more.

use std::time::Duration;

use opus_core::Time;

use super::estimate::Estimator;
use crate::peer::{PeerIndex, table::Peers};

/// Duration of a trial's padding. The pace can grow fiftyfold in this time.
const TRIAL_TIME: Duration = Duration::from_secs(4);
/// Duration of a trial that waits for frames to leave, or has found a queue but not the rate. A
/// lower rate takes more samples.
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
    pub(super) fn new(now: Time, link: PeerIndex, estimator: &Estimator) -> Self {
        let enough = estimator.acked() + FIRST_TRIAL_BYTES;
        Self {
            link,
            since: now,
            enough: (!estimator.estimate().is_measured).then_some(enough),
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
    pub(super) fn is_over(&self, now: Time, estimator: &Estimator, peers: &Peers) -> bool {
        let has_result = self
            .enough
            .is_some_and(|enough| estimator.estimate().is_measured || estimator.acked() >= enough);
        let has_padded = self.padded_since.is_some_and(|at| at + TRIAL_TIME <= now);

        has_result
            || (has_padded && !self.needs_more_samples(now, estimator))
            || self.since + TRIAL_TIME_MAX <= now
            || peers.link(self.link).is_none()
    }

    /// Whether the padding has met a queue at a rate that is still unknown. Near a measured rate,
    /// further samples would only confirm it.
    fn needs_more_samples(&self, now: Time, estimator: &Estimator) -> bool {
        let estimate = estimator.estimate();
        let is_near = estimator.recent_rate(now) >= estimate.bytes_per_s / 4 * 3;

        estimator.is_unsettled(self.since) && !(self.enough.is_none() && is_near)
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::line::estimate::{LineEstimate, Observation};

    #[test]
    fn queue_prolongs_a_trial_unless_the_line_carries_its_measured_rate() {
        let cases = [
            (true, 900_000, false),
            (true, 500_000, true),
            (false, 900_000, true),
        ];
        for (is_measured, carried, is_prolonged) in cases {
            let stored = LineEstimate::stored(1_000_000, is_measured, Duration::ZERO);
            let mut estimator = Estimator::restored(stored);
            let (trial, now) = (Trial::new(Time::ZERO, 0, &estimator), Time::from_secs(1));

            let seen = Observation {
                acked: carried,
                links: 0,
                waiting: 0,
                has_backlog: false,
                is_congested: false,
                is_limited: false,
                other_rate: 0,
                pace: None,
            };
            estimator.on_written(Time::ZERO);
            estimator.on_acked(now, seen, None);
            estimator.on_cut(now);

            assert_eq!(trial.needs_more_samples(now, &estimator), is_prolonged);
        }
    }
}
