//! Delivery statistics, which decide whether an overlay needs a plan. The tree alone suffices for
//! most.

use std::time::Duration;

use opus_core::{Contact, NodeId, OverlayId, Time};

use super::target_watch::TargetWatch;
use crate::ctx::{Ctx, Interest};

/// Prior for the loss of a tree: one frame in 200 is missed. Also the minimum sample size.
const PRIOR_DUE: f64 = 200.0;
/// Missed frames of the prior.
const PRIOR_MISSED: f64 = 1.0;
/// Time constant of the exponential decay.
const MEMORY: Duration = Duration::from_secs(60);

/// The delivery to this node's sinks in one overlay, and their complaint to the root.
#[derive(Debug, Default)]
pub(crate) struct SinkDelivery {
    stats: DeliveryStats,
    pub(crate) target: TargetWatch,
    /// The root to which a connection is kept, while the sinks miss too many frames.
    complaint: Option<NodeId>,
}

impl SinkDelivery {
    pub(super) fn record(&mut self, now: Time, due: u64, on_time: u64) {
        self.stats.record(now, due, on_time);
        self.target.record(now, due, on_time);
    }

    /// Returns whether a complaint is worth a connection to `root`.
    pub(super) fn may_dial(&self, ctx: &mut Ctx, root: &Contact, has_just_missed: bool) -> bool {
        self.complaint == Some(root.id)
            || !ctx.needs_circuit(root)
            || (has_just_missed && ctx.draws_circuit())
    }

    /// Keeps a connection to `root` for complaints, and releases any previous one.
    pub(super) fn set_complaint(
        &mut self,
        ctx: &mut Ctx,
        overlay: OverlayId,
        root: Option<&Contact>,
    ) {
        let before = std::mem::replace(&mut self.complaint, root.map(|root| root.id));
        if before == self.complaint {
            return;
        }
        if let Some(before) = before {
            ctx.unwant(before, overlay, Interest::Complaint);
        }
        if let Some(root) = root {
            ctx.want(root, overlay, Interest::Complaint);
        }
    }

    /// Ends the complaint once frames have stopped.
    pub(crate) fn expire_complaint(&mut self, ctx: &mut Ctx, now: Time, overlay: OverlayId) {
        if self.stats.is_stale(now) {
            self.set_complaint(ctx, overlay, None);
        }
    }

    pub(crate) fn reset(&mut self, ctx: &mut Ctx, overlay: OverlayId) {
        self.stats = DeliveryStats::default();
        self.target = TargetWatch::default();
        self.set_complaint(ctx, overlay, None);
    }

    /// Returns the recently missed frames per ten thousand.
    pub(crate) fn missed(&self, now: Time) -> u16 {
        self.stats.missed(now)
    }

    pub(super) fn is_below(&self, target: f64) -> bool {
        self.stats.is_below(target)
    }

    #[cfg(test)]
    pub(crate) const fn complaint(&self) -> Option<NodeId> {
        self.complaint
    }
}

/// Decaying counts of the frames that were due at a node, and of the missed ones.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct DeliveryStats {
    due: f64,
    missed: f64,
    at: Time,
}

impl DeliveryStats {
    /// Records `due` frames, of which `on_time` arrived in time.
    pub(crate) fn record(&mut self, now: Time, due: u64, on_time: u64) {
        let decay = (-now.since(self.at).as_secs_f64() / MEMORY.as_secs_f64()).exp();
        self.at = now;
        self.due = self.due * decay + due as f64;
        self.missed = self.missed * decay + due.saturating_sub(on_time) as f64;
    }

    /// Returns whether the counts are stale, because no frame was due within [`MEMORY`].
    pub(crate) fn is_stale(&self, now: Time) -> bool {
        now.since(self.at) >= MEMORY
    }

    /// Returns the missed frames per ten thousand, or 0 if the sample is too small.
    pub(crate) fn missed(&self, now: Time) -> u16 {
        if self.is_stale(now) || self.due < PRIOR_DUE {
            return 0;
        }
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "a fraction of at most 1"
        )]
        let missed = (self.missed / self.due * 1e4).round() as u16;
        missed
    }

    /// Returns the fraction that arrived in time, or `None` if the sample is too small.
    pub(crate) fn on_time_fraction(&self, now: Time) -> Option<f64> {
        let is_known = !self.is_stale(now) && self.due >= PRIOR_DUE;
        is_known.then(|| 1.0 - self.missed / self.due)
    }

    /// Returns whether the estimated fraction in time is below `target`.
    pub(crate) fn is_below(&self, target: f64) -> bool {
        let missed = (self.missed + PRIOR_MISSED) / (self.due + PRIOR_DUE);
        self.missed >= 1.0 && missed > 1.0 - target
    }
}

/// Returns whether `target` exceeds the prior for a tree, so that a plan is needed from the start.
pub(crate) fn needs_redundancy(target: f64) -> bool {
    PRIOR_MISSED / PRIOR_DUE > 1.0 - target
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_loss_above_target() {
        let mut stats = DeliveryStats::default();
        assert!(!stats.is_below(0.999), "there are no samples");
        assert_eq!(stats.on_time_fraction(Time::ZERO), None);
        stats.record(Time::from_secs(1), 1_000, 995);
        assert!(stats.is_below(0.999) && !stats.is_below(0.99));
        stats.record(Time::from_secs(2), 1_000, 900);
        assert!(stats.is_below(0.99));
        assert_eq!(stats.missed(Time::from_secs(3)), 529);
        let share = stats.on_time_fraction(Time::from_secs(3));
        assert!(share.is_some_and(|share| (share - 0.9471).abs() < 1e-4));
        assert_eq!(stats.on_time_fraction(Time::from_secs(90)), None);
        assert_eq!(stats.missed(Time::from_secs(90)), 0, "the counts are stale");
        for second in 3..400 {
            stats.record(Time::from_secs(second), 1_000, 1_000);
        }
        assert!(!stats.is_below(0.999), "the losses have decayed");
    }

    #[test]
    fn only_high_targets_need_plan_from_start() {
        assert!(needs_redundancy(0.999) && !needs_redundancy(0.99) && !needs_redundancy(0.5));
    }
}
