//! Chooses the members to measure in each tick.
//!
//! Every member measures the root, its parent and grandparent, and the landmarks. Its probe budget
//! goes to the view entries with the best estimates, and occasionally to a random member.

use opus_core::NodeId;

use super::{Discovery, Ranked, budget, landmarks};
use crate::{config, ctx::Ctx, rtt::SAMPLE_GAP, tree::DIRECT_SAMPLES};

/// Initial tokens reserved until a landmark has named this member's neighbours.
const TOKENS_RESERVED: u32 = 18;

/// Extra tokens for a member of a spanner after a knob change.
const TOKENS_PER_KNOB: u32 = 16;

/// Measurements per tick that a violator may request beyond its budget.
const VIOLATOR_PROBES: usize = 2;

/// Ticks between two measurements of a random member. The overlays of a node share this rate.
const RANDOM_INTERVAL_TICKS: u32 = 10;

impl Discovery {
    /// Requests the measurements of tick number `tick`. `ranked` is the view, sorted by cost.
    pub(crate) fn probe(&mut self, cx: &mut Ctx<'_>, ranked: &[Ranked], tick: u32, early: bool) {
        if !cx.tree.explores() {
            return;
        }
        measure_ancestors(cx);
        landmarks::measure(cx);
        let busy = cx.local.rtts.outstanding() >= config::PROBES_OPEN_MAX;
        if cx.tree.parent().is_none() || busy || (!early && has_nothing_to_gain(cx)) {
            return;
        }
        if !early {
            self.budget.earn(cx);
        }
        let is_shared =
            |it: &&Ranked| it.measured && cx.local.rtts.is_shared(it.id, cx.tree.overlay());
        let shared = ranked.iter().filter(is_shared).count();
        self.budget
            .charge_shared(u32::try_from(shared).unwrap_or(u32::MAX));
        if tick.is_multiple_of(RANDOM_INTERVAL_TICKS * budget::overlay_count(cx.local)) {
            self.probe_random(cx);
        }

        let chosen = best_unmeasured(ranked, self.allowance(cx, early));
        self.budget.spend(u32::try_from(chosen.len()).unwrap_or(0));
        let is_urgent = cx.tree.violates() && !cx.tree.is_frugal();
        let extra = if is_urgent { VIOLATOR_PROBES } else { 0 };
        let feasible = ranked.iter().filter(|it| it.feasible && !it.measured);
        let urgent = feasible.map(|it| it.id).filter(|id| !chosen.contains(id));
        for id in urgent.take(extra).chain(chosen.iter().copied()) {
            if let Some(peer) = self.view.get(id) {
                cx.measure(&peer.contact);
            }
        }
    }

    /// Tops up the budget, because a spanner needs different edges under a new knob.
    pub(crate) fn on_spanner_knob_changed(&mut self) {
        self.budget.add(TOKENS_PER_KNOB);
    }

    /// Maximum number of view entries to measure in this tick.
    fn allowance(&self, cx: &Ctx<'_>, early: bool) -> usize {
        // Estimates are poor until a landmark has answered, so most tokens wait for that.
        let is_waiting = if cx.tree.landmarks().is_empty() {
            early
        } else {
            !self.visits.knows_neighbours()
        };
        let reserved = if is_waiting { TOKENS_RESERVED } else { 0 };
        // Early ticks measure one peer at a time, because each gossip round finds better ones.
        let per_tick = if early || cx.tree.is_frugal() {
            1
        } else {
            config::PROBES_PER_TICK
        };
        per_tick.min(self.budget.tokens().saturating_sub(reserved) as usize)
    }

    /// Measures a random member. This connects groups whose views do not overlap.
    fn probe_random(&mut self, cx: &mut Ctx<'_>) {
        if self.budget.tokens() == 0 {
            return;
        }
        let drawn = self.pool.draw(&mut cx.local.rng);
        if let Some(contact) = drawn.filter(|contact| cx.local.rtts.get(contact.id).is_none()) {
            self.budget.spend(1);
            cx.measure(contact);
            self.view.refresh(cx.local.now, contact);
        }
    }
}

/// Whether the parent is so close that no other could be better by more than the noise.
fn has_nothing_to_gain(cx: &Ctx<'_>) -> bool {
    let is_close = cx
        .tree
        .parent()
        .is_some_and(|parent| parent.cost_us(cx.local) < cx.local.jitter_us());
    is_close && !cx.tree.violates() && !cx.tree.is_spanner()
}

/// Measures the root, the grandparent and the parent, if their RTTs are missing or old.
fn measure_ancestors(cx: &mut Ctx<'_>) {
    let is_due = is_root_sample_due(cx);
    let (local, tree) = (&mut *cx.local, &*cx.tree);
    if !tree.is_root(local) && !tree.spares_root(local) {
        match tree.direct_us() {
            Some(_) if is_due => local.measure_again(tree.overlay(), tree.root()),
            Some(_) => {}
            None => local.measure(tree.overlay(), tree.root()),
        }
    }
    let parent = tree.parent().map(|parent| &parent.contact);
    for ancestor in tree.grandparent().into_iter().chain(parent) {
        // All guests of a helper have the same grandparent.
        if local.rtt(ancestor.id).is_none() && !local.needs_punch(ancestor) {
            local.measure(tree.overlay(), ancestor);
        }
    }
}

/// Whether to measure the root again. A violator does so early, because all delays may have
/// changed.
fn is_root_sample_due(cx: &Ctx<'_>) -> bool {
    let (samples, at) = cx.local.rtts.samples(cx.tree.root().id);
    let age = if cx.tree.violates() || samples < DIRECT_SAMPLES {
        SAMPLE_GAP
    } else {
        config::RTT_AGE
    };
    at + age <= cx.local.now
}

/// Up to `most` unmeasured entries, taken alternately from the near set and the feasible set.
fn best_unmeasured(ranked: &[Ranked], most: usize) -> Vec<NodeId> {
    let near = ranked.iter().filter(|ranked| !ranked.measured);
    let mut feasible = near.clone().filter(|ranked| ranked.feasible);
    let alternating = near.flat_map(|near| [Some(near), feasible.next()]);
    let mut chosen = Vec::new();
    for ranked in alternating.flatten() {
        if chosen.len() >= most {
            break;
        }
        if !chosen.contains(&ranked.id) {
            chosen.push(ranked.id);
        }
    }
    chosen
}
