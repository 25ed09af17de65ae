//! The probe budget: a token bucket that limits measurements of unknown members.
//!
//! A measurement costs several messages, or even a connection. A new member starts with 24 tokens
//! and earns one per tick while it learns. Later it earns only enough to notice new members.

use super::landmarks::MEMBERS_MANY;
use crate::{ctx::Ctx, local::Local};

const TOKENS_INITIAL: u32 = 24;
const TOKENS_MAX: u32 = 32;

/// Number of initial steady-state ticks that each earn a token.
const LEARNING_TICKS: u32 = 24;

/// Ticks per token after that. The overlays of a node share this rate.
const TICKS_PER_TOKEN: u32 = 4;

/// A spanner has more edges to find, so it earns tokens faster.
const TICKS_PER_TOKEN_OF_SPANNER: u32 = 2;

/// The measurements that a member may still request.
#[derive(Debug)]
pub(super) struct ProbeBudget {
    tokens: u32,
    /// Peak number of view entries that other overlays of this node have measured.
    shared_max: u32,
    /// Steady-state ticks so far.
    ticks: u32,
}

impl ProbeBudget {
    pub(super) const fn new() -> Self {
        Self {
            tokens: TOKENS_INITIAL,
            shared_max: 0,
            ticks: 0,
        }
    }

    /// Earns the tokens of one steady-state tick.
    pub(super) fn earn(&mut self, cx: &Ctx<'_>) {
        self.ticks = self.ticks.saturating_add(1);
        let interval = if cx.tree.is_spanner() {
            TICKS_PER_TOKEN_OF_SPANNER
        } else {
            TICKS_PER_TOKEN
        };
        let is_learning = self.ticks <= LEARNING_TICKS;
        if is_learning
            || self
                .ticks
                .is_multiple_of(interval * overlay_count(cx.local))
        {
            // A large overlay has more members that only seem close.
            let is_large = is_learning && cx.tree.members() > MEMBERS_MANY;
            self.add(1 + u32::from(is_large));
        }
    }

    pub(super) fn add(&mut self, tokens: u32) {
        self.tokens = (self.tokens + tokens).min(TOKENS_MAX);
    }

    pub(super) const fn spend(&mut self, tokens: u32) {
        self.tokens = self.tokens.saturating_sub(tokens);
    }

    /// Charges for the `shared` view entries that other overlays have measured. A second overlay
    /// on the same nodes finds most neighbours already measured, and needs fewer probes.
    pub(super) fn charge_shared(&mut self, shared: u32) {
        self.spend(shared.saturating_sub(self.shared_max));
        self.shared_max = self.shared_max.max(shared);
    }

    pub(super) const fn tokens(&self) -> u32 {
        self.tokens
    }
}

/// Number of overlays that share the node's probe rate; at least 1.
pub(super) fn overlay_count(local: &Local) -> u32 {
    u32::try_from(local.overlays).unwrap_or(u32::MAX).max(1)
}
