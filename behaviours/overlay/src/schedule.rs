//! The pace of a member's ticks.
//!
//! A member ticks fast while it is new, orphaned or over its bound, and slowly in steady state.
//! Gossip slows down further while nothing changes.

use std::time::Duration;

use opus_core::Backoff;

use crate::{config, ctx::Ctx, local::Timer};

/// A violator's tick interval doubles after this many ticks without success.
const BACKOFF_TICKS: u32 = 8;

/// Gossip halves its rate after this many ticks without a change, and again after twice as many.
const QUIET_TICKS: u32 = 16;
/// Ticks between two gossip rounds.
const GOSSIP_TICKS: Backoff<u32> = Backoff::new(1, 4);

/// The tick counters of one member.
#[derive(Debug)]
pub(crate) struct Schedule {
    /// Ticks since the join. Wraps around.
    ticks: u32,
    early_ticks_left: u8,
    /// Ticks since the last change of parent, knob or prices.
    idle_ticks: u32,
    /// Consecutive ticks over the delay bound.
    violating_ticks: u32,
}

impl Schedule {
    pub(crate) const fn new() -> Self {
        Self {
            ticks: 0,
            early_ticks_left: config::EARLY_TICKS,
            idle_ticks: 0,
            violating_ticks: 0,
        }
    }

    /// Counts a tick and schedules the next. Returns whether this tick is an early one.
    pub(crate) fn on_tick(&mut self, cx: &mut Ctx<'_>) -> bool {
        let early = self.is_early();
        self.early_ticks_left = self.early_ticks_left.saturating_sub(1);
        self.ticks = self.ticks.wrapping_add(1);
        self.idle_ticks = self.idle_ticks.saturating_add(1);
        if cx.tree.violates() {
            self.violating_ticks = self.violating_ticks.saturating_add(1);
        }
        let period = self.period(cx);
        let at = cx.local.now + cx.local.jittered(period);
        cx.set_timer(Timer::Tick, at);
        early
    }

    /// Brings the next tick forward, and ensures at least `ticks` early ticks.
    pub(crate) fn hurry(&mut self, cx: &mut Ctx<'_>, ticks: u8) {
        if cx.tree.is_frugal() {
            return;
        }
        self.early_ticks_left = self.early_ticks_left.max(ticks);
        let at = cx.local.now + cx.local.jittered(config::TICK_EARLY);
        cx.local
            .timers
            .set_earliest(Timer::Tick(cx.tree.overlay()), at);
    }

    /// Starts a full series of early ticks.
    pub(crate) fn restart_early_ticks(&mut self, cx: &mut Ctx<'_>) {
        self.hurry(cx, config::EARLY_TICKS);
    }

    pub(crate) const fn cancel_early_ticks(&mut self) {
        self.early_ticks_left = 0;
    }

    /// Restores the full gossip rate.
    pub(crate) const fn reset_idle(&mut self) {
        self.idle_ticks = 0;
    }

    pub(crate) const fn reset_violation(&mut self) {
        self.violating_ticks = 0;
    }

    /// The current tick interval.
    pub(crate) fn period(&self, cx: &Ctx<'_>) -> Duration {
        if self.is_early() {
            config::TICK_EARLY
        } else if cx.tree.violates() && !cx.tree.is_frugal() {
            Backoff::new(config::TICK_EARLY, config::TICK).nth(self.violating_ticks / BACKOFF_TICKS)
        } else {
            config::TICK
        }
    }

    pub(crate) const fn ticks(&self) -> u32 {
        self.ticks
    }

    /// Whether early ticks remain.
    pub(crate) const fn is_early(&self) -> bool {
        self.early_ticks_left > 0
    }

    /// Whether the member has been over its bound for at least one tick.
    pub(crate) const fn has_violated(&self) -> bool {
        self.violating_ticks > 0
    }

    /// Whether the member has been over its bound long enough to back off.
    pub(crate) const fn is_backing_off(&self) -> bool {
        self.violating_ticks >= BACKOFF_TICKS
    }

    /// Ticks between two gossip rounds. A home can measure few of the members that gossip names, so
    /// it uses the longest interval as soon as it is within its bound.
    pub(crate) fn gossip_interval(&self, cx: &Ctx<'_>) -> u32 {
        let is_settled_home =
            cx.local.hint.router().is_some() && !self.is_early() && !cx.tree.violates();
        if is_settled_home {
            return GOSSIP_TICKS.max;
        }

        GOSSIP_TICKS.nth(self.idle_ticks / QUIET_TICKS)
    }
}
