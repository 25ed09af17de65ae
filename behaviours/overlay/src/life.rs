//! Begin, end and turning points of a membership: what is neither edge nor tick.

use opus_core::{Contact, NodeId};
use opus_model::Position;

use crate::{
    drift::DIRECT_CHECKS,
    landmarks::DIRECTORY,
    local::{Local, Timer},
    member::{Member, RISES_MAX},
    wire::Parting,
};

/// Measurements that another knob is worth to a member of a spanner.
const TOKENS_OF_KNOB: u32 = 16;
/// Ticks under another knob that belong to single moves alone.
const TICKS_OF_MOVES: u32 = 3;

impl Member {
    /// The first mutation: a newcomer looks for a parent, all begin to tick and to beat.
    pub(crate) fn begin(&mut self, local: &mut Local) {
        let beat = local.now + local.jittered(local.config.beat_early);
        self.set_timer(local, Timer::Beat, beat);
        let tick = local.now + local.jittered(local.config.tick_early);
        self.set_timer(local, Timer::Tick, tick);
        if !self.is_root(local) {
            self.orphan(local, None);
        }
    }

    /// The last mutation: the children are handed over to the parent.
    pub(crate) fn say_goodbye(self, local: &mut Local) {
        let heir = self.parent.as_ref().map(|parent| parent.contact.clone());
        for &child in self.children.keys() {
            self.part(local, child, Parting::Goodbye, heir.clone());
        }
        if let Some(parent) = &self.parent {
            self.part(local, parent.contact.id, Parting::Goodbye, None);
        }
        if let Some(pending) = &self.pending {
            self.part(local, pending.target, Parting::Goodbye, None);
        }
        self.mesh_goodbye(local);
    }

    /// At the root: the knob has another value from here on.
    pub(crate) fn turn_knob(&mut self, local: &mut Local, alpha_milli: u32) {
        self.set_knob(local.now, alpha_milli);
        self.epoch = self.epoch.wrapping_add(1);
        self.on_knob(local);
        self.beat_children(local);
    }

    /// The knob has another value. Who is over the new bound acts at once and goes on acting; the
    /// others look at whom they know with their next tick. Nobody measures strangers: whom a
    /// member knows is the same under each knob. Flips wait: most edges that a token would find
    /// dear are about to go by a single move of who hangs on them.
    pub(crate) fn on_knob(&mut self, local: &mut Local) {
        self.strain = 0;
        self.stuck = false;
        if self.mesh.is_some() {
            // Which edges a spanner needs is another question under each knob.
            self.idle = 0;
            self.learn_anew(TOKENS_OF_KNOB);
            self.hurry(local, local.config.ticks_early);
            return;
        }
        self.rises = RISES_MAX;
        self.flips_from = local.now + local.config.tick * TICKS_OF_MOVES;
        if self.violates() {
            self.idle = 0;
            self.hurry(local, 0);
        }
    }

    /// The root is another node. The new one lets its parent go; the old one looks for a parent,
    /// and its branch comes with it; all measure their direct delay anew.
    pub(crate) fn reroot(&mut self, local: &mut Local, root: Contact) {
        if self.root.id == root.id {
            self.root = root;
            // It came back after a restart: who lost it asks it at once, not at the end of a wait.
            if self.search.is_some() && self.parent.is_none() {
                self.orphan(local, None);
            }
            return;
        }
        let was_root = self.is_root(local);
        self.root = root;
        if self.is_root(local) {
            if let Some(parent) = self.parent.take() {
                self.part(local, parent.contact.id, Parting::Moved, None);
            }
            self.pending = None;
            self.search = None;
            local.timers.clear(Timer::Pending(self.overlay));
            local.timers.clear(Timer::Search(self.overlay));
            self.direct_us = Some(0);
            self.delay_us = 0;
            self.pool.resize(DIRECTORY);
            self.epoch = self.epoch.wrapping_add(1);
            self.on_path_changed(local);
            self.beat_children(local);
        } else {
            self.direct_us = local.rtt(self.root.id);
            if self.direct_us.is_none() {
                local.measure(self.overlay, &self.root);
            }
            if was_root || self.parent.is_none() {
                self.orphan(local, None);
            }
        }
        self.hurry(local, local.config.ticks_early);
    }

    /// The direct delay was measured once more. Of the first measurements the smallest counts, for
    /// any may have met a bad moment; later ones say what has changed.
    pub(crate) fn on_root_measured(&mut self, local: &Local, peer: NodeId, floor_us: u32) {
        if peer != self.root.id || self.is_root(local) {
            return;
        }
        let (checks, _) = local.rtts.checks(peer);
        let first = (2..=DIRECT_CHECKS).contains(&checks);
        let before_us = self.direct_us.filter(|_| first);
        self.direct_us = Some(before_us.map_or(floor_us, |before_us| before_us.min(floor_us)));
    }

    /// A measured round trip, to whomever.
    pub(crate) fn on_measured(
        &mut self,
        local: &mut Local,
        peer: NodeId,
        rtt_us: Option<u32>,
        position: Option<Position>,
    ) {
        if let Some(rtt_us) = rtt_us {
            let known = self.view.get(peer);
            let is_new = known.is_some_and(|known| known.standing.is_none());
            if self.parent.is_some() && is_new && !self.is_frugal() {
                // The other end then knows the delay too, and need not measure it.
                self.ask_standing(local, peer);
            }
            if self.parent.as_ref().is_some_and(|p| p.contact.id == peer) {
                self.on_edge_measured(local, rtt_us);
            }
            if let Some(known) = self.view.get_mut(peer) {
                known.position = position.or(known.position);
            }
            self.mesh_rtt(local, peer, rtt_us);
        } else if !self.has_edge(peer) {
            self.forget(local, peer);
        }
        if self.search.is_some() && self.pending.is_none() {
            self.on_search_measured(local, peer, rtt_us.is_some());
        } else if self.view.get(peer).is_some() {
            self.drift(local);
        }
    }

    /// The root may have come back while this member waited for its next round.
    pub(crate) fn on_connected(&mut self, local: &mut Local, peer: NodeId) {
        if peer == self.root.id {
            self.search_anew(local);
        }
    }

    /// The connection to `peer` is gone, or there never was one.
    pub(crate) fn on_gone(&mut self, local: &mut Local, peer: NodeId) {
        self.children.remove(&peer);
        self.mesh_gone(local, peer);
        self.on_target_gone(local, peer);
        if self.parent.as_ref().is_some_and(|p| p.contact.id == peer) {
            self.orphan(local, None);
        }
    }
}
