//! The improvement loop: ticks, gossip and measurements lead to parent switches and reversals.

use opus_core::NodeId;
use opus_model::Position;

use super::Member;
use crate::{
    ctx::Ctx,
    drift::Choice,
    local::Local,
    reversal,
    spanner::{MeshCtx, wire::MeshMessage},
    switch::SwitchRequest,
    wire::{Gossip, Purpose, Reversal},
};

impl Member {
    /// Runs probes, gossip, the spanner's tick and at most one parent switch.
    pub(crate) fn on_tick(&mut self, local: &mut Local) {
        let cx = &mut Ctx::new(local, &mut self.tree);
        let early = self.schedule.on_tick(cx);
        let (tick, gossip_interval) = (self.schedule.ticks(), self.schedule.gossip_interval(cx));
        let ranked = self.discovery.on_tick(cx, gossip_interval);
        self.census.on_view(&ranked);
        self.discovery.probe(cx, &ranked, tick, early);
        if cx.tree.parent().is_some() && tick.is_multiple_of(gossip_interval) {
            self.discovery.gossip(cx, &ranked);
        }
        if let Some(spanner) = &mut self.spanner {
            spanner.on_tick(cx, &self.discovery, self.schedule.is_early());
        }
        self.improve(local);
        let is_detached = self.tree.parent().is_none() && !self.tree.is_root(local);
        if is_detached && self.search.is_none() && !self.switches.is_pending() {
            self.orphan(local, None);
        }
    }

    pub(crate) fn on_gossip(&mut self, local: &mut Local, from: NodeId, gossip: &Gossip) {
        self.discovery.on_gossip_sender(local, from, gossip);
        let cx = &mut Ctx::new(local, &mut self.tree);
        self.failover.on_position(cx, from, &gossip.me);
        if let Some(spanner) = &mut self.spanner {
            if let Some(rtt_us) = gossip.rtt_us {
                spanner.on_rtt(cx, from, rtt_us);
            }
            if gossip.me.cap.is_some() {
                spanner.on_peer_limited(cx.local, from);
            }
        }
        self.discovery.on_gossip_entries(cx, from, gossip);
        if let Some(progress) = gossip.me.progress {
            self.starvation.compare(cx, from, progress);
            self.review_starvation(local);
        }
        if gossip.purpose == Purpose::Answer {
            self.improve(local);
        }
    }

    /// Updates the direct delay if `peer` is the root.
    pub(crate) fn on_root_measured(&mut self, local: &Local, peer: NodeId, floor_us: u32) {
        if peer == self.tree.root().id && !self.tree.is_root(local) {
            self.tree.on_root_measured(local, floor_us);
        }
    }

    /// Handles the result of a measurement, which any overlay of the node may have requested.
    pub(crate) fn on_measured(
        &mut self,
        local: &mut Local,
        peer: NodeId,
        rtt_us: Option<u32>,
        coordinate: Option<Position>,
    ) {
        if let Some(rtt_us) = rtt_us {
            self.on_rtt(local, peer, rtt_us, coordinate);
        } else if !self.has_edge(peer) {
            self.forget(local, peer);
        }
        if self.search.is_some() {
            self.drive_search(local, |search, cx, known| {
                search.on_measured(cx, known, peer, rtt_us.is_some())
            });
        } else if self.discovery.peer(peer).is_some() {
            self.improve(local);
        }
    }

    pub(crate) fn on_reversal(&mut self, local: &mut Local, from: NodeId, message: Reversal) {
        let cx = &mut Ctx::new(local, &mut self.tree);
        let request = match message {
            Reversal::Climb(climb) => {
                reversal::on_climb(cx, &mut self.switches, from, climb);
                None
            }
            Reversal::Fall(fall) => {
                let token =
                    self.reversals
                        .on_fall(cx, &mut self.switches, &self.discovery, from, fall);
                token.and_then(|token| {
                    self.discovery.defer_reversals(cx.local, token.target);
                    token.request
                })
            }
            Reversal::Turn(_) if self.switches.is_pending() => None,
            Reversal::Turn(turn) => self.reversals.on_turn(cx, from, &turn),
        };
        if let Some(request) = request {
            self.offer(local, request);
        }
    }

    pub(crate) fn on_mesh(&mut self, local: &mut Local, from: NodeId, message: MeshMessage) {
        let cx = &mut MeshCtx::new(local, self.tree.overlay(), self.tree.epoch());
        match &mut self.spanner {
            Some(spanner) => spanner.dispatch(cx, from, message),
            None => cx.refuse(from, &message),
        }
    }

    pub(crate) fn on_mesh_timer(&mut self, local: &mut Local) {
        if let Some(spanner) = &mut self.spanner {
            spanner.on_flush_timer(&mut Ctx::new(local, &mut self.tree));
        }
    }

    /// Takes one step towards a better parent, unless a switch or a search is in progress.
    pub(super) fn improve(&mut self, local: &mut Local) {
        let stays = self.tree.is_wary(local.now) && !self.tree.violates();
        // A busy helper measures mostly its own load, and each switch would move all its guests.
        if self.is_busy() || stays || self.tree.has_guests() {
            return;
        }
        let cx = &mut Ctx::new(local, &mut self.tree);
        match self.drift.choose(cx, &self.discovery) {
            Some(Choice::Stay) => {
                if let Some(id) = self
                    .reversals
                    .try_start(cx, &mut self.switches, &self.discovery)
                {
                    self.discovery.query_candidate(cx, id);
                }
            }
            Some(Choice::Stuck) if self.schedule.is_backing_off() => self.drift.report_miss(cx),
            Some(Choice::Ask(id)) => self.discovery.query_candidate(cx, id),
            Some(Choice::Offer(id, kind)) => {
                let delay_us = self.discovery.reported_delay_us(id);
                self.offer(local, SwitchRequest::new(id, kind, delay_us));
            }
            Some(Choice::Stuck) | None => {}
        }
    }

    fn on_rtt(
        &mut self,
        local: &mut Local,
        peer: NodeId,
        rtt_us: u32,
        coordinate: Option<Position>,
    ) {
        let is_new = self
            .discovery
            .peer(peer)
            .is_some_and(|it| it.reported.is_none());
        if is_new && self.tree.parent().is_some() && !self.tree.is_frugal() {
            // The query carries the RTT, which saves the peer a measurement.
            self.discovery
                .query(&mut Ctx::new(local, &mut self.tree), peer);
        }
        if self.tree.parent_id() == Some(peer) {
            self.tree.on_parent_measured(rtt_us);
            if self.update_delay(local) {
                self.tree.send_down_all(local);
                self.send_up(local);
            }
        }
        self.discovery.on_coordinate(peer, coordinate);
        if let Some(spanner) = &mut self.spanner {
            spanner.on_rtt(&mut Ctx::new(local, &mut self.tree), peer, rtt_us);
        }
    }
}
