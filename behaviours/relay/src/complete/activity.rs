//! Detects a child that has exhausted the policy's patience.
//!
//! Time is counted in ticks at which the child lags. Neither an idle flow nor a pause of this
//! node then counts against the child.

use std::time::Duration;

use crate::context::Ctx;

/// How long a lagging child has been silent, and how long it has made no progress.
#[derive(Debug, Default)]
pub(super) struct Activity {
    silent_ticks: u32,
    stuck_ticks: u32,
    /// Whether the child replies but has made no progress for too long, so that nobody waits for
    /// it.
    is_stuck: bool,
}

impl Activity {
    pub(super) fn on_digest(&mut self, has_progress: bool) {
        if has_progress {
            *self = Self::default();
        }
        self.silent_ticks = 0;
    }

    /// Counts a tick at which the child lags. Returns whether it has just become stuck.
    ///
    /// A child that replies gets three times the patience, because it is waiting for a descendant
    /// that it will leave behind itself.
    pub(super) fn on_tick(&mut self, ctx: &Ctx<'_>, patience_min: Duration) -> bool {
        self.silent_ticks = self.silent_ticks.saturating_add(1);
        self.stuck_ticks = self.stuck_ticks.saturating_add(1);
        let is_stuck =
            time_of(ctx, self.stuck_ticks) >= ctx.policy.stall.max(patience_min).saturating_mul(3);
        !std::mem::replace(&mut self.is_stuck, is_stuck) && is_stuck
    }

    pub(super) const fn is_stuck(&self) -> bool {
        self.is_stuck
    }

    /// Whether the child's silence has used up the patience by the next tick.
    pub(super) fn is_silent(&self, ctx: &Ctx<'_>, patience_min: Duration) -> bool {
        let patience = ctx.policy.patience.max(patience_min);
        patience.saturating_sub(time_of(ctx, self.silent_ticks))
            < ctx.config.complete.digest_interval
    }

    /// The patience that the child's silence has left.
    pub(super) fn patience_left(&self, ctx: &Ctx<'_>) -> Duration {
        let silent = time_of(ctx, self.silent_ticks);
        ctx.policy.patience.saturating_sub(silent)
    }
}

/// The duration of `ticks` ticks.
pub(super) fn time_of(ctx: &Ctx<'_>, ticks: u32) -> Duration {
    ctx.config.complete.digest_interval.saturating_mul(ticks)
}
