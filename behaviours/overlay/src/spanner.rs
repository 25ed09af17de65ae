//! The distributed k-spanner, for overlays in which every member sends to every other.
//!
//! The *mesh* connects each pair of members within `k` times its RTT plus 5 ms, using few and short
//! edges. A tree without a delay bound runs underneath. It carries the knob and the sums, discovers
//! members, and provides the first edges, so the mesh is connected from the start.
//!
//! A pair needs an edge if no path *over shorter edges* satisfies its bound. This is the rule of
//! the greedy algorithm, applied to each pair separately. The answer for a pair depends only on
//! shorter edges. The mesh therefore converges from the shortest edges up, in whatever order
//! members act.
//!
//! - **Link state** (`table.rs`, `graph.rs`). Each member publishes its edges as a row, and keeps
//!   the rows of the 256 nearest members. It computes all paths itself.
//! - **Adding** (`add.rs`). A member offers an edge to the closest measured peer that needs one.
//!   The peer searches both tables and the landmark distances for a detour before it accepts.
//! - **Threshold** (`rule.rs`). At first only very short edges may be added, then longer ones.
//! - **Dropping** (`drop.rs`). The longest redundant edge is dropped once its detour is pinned.
//! - **Probing** (`probing.rs`). Coordinates suggest which unmeasured pairs may need an edge.
//! - **Small groups** (`rule.rs`) connect every pair instead, so that no failure cuts the mesh.
//!
//! Weaknesses: an unmeasured pair can exceed the bound, because coordinates are imprecise. Rows are
//! not signed, so a malicious member can invent paths. Asymmetric or non-metric delays only cost
//! extra edges.
//!
//! Source: Opus 3.1; Althöfer et al. 1993, "On sparse spanners of weighted graphs".

mod add;
mod ctx;
mod drop;
mod graph;
mod landmarks;
mod measured;
mod neighbours;
mod probe_requests;
mod probing;
mod request;
mod rule;
mod sums;
mod table;
#[cfg(test)]
mod tests;
pub mod wire;

use opus_core::{NodeId, Time};

pub(crate) use self::ctx::MeshCtx;
pub use self::sums::MeshSums;
use self::{
    graph::{Rank, ShortestPaths},
    landmarks::LandmarkTable,
    measured::MeasuredPeers,
    neighbours::MeshNeighbours,
    probe_requests::ProbeRequests,
    request::{RequestKind, RequestSlot},
    table::LinkStateTable,
    wire::{Distance, MeshMessage, ROWS_MAX, ShortId, TableUpdate},
};
use crate::{
    config,
    ctx::Ctx,
    discovery::{Discovery, KNOWN_TICKS},
    local::Local,
};

/// Maximum number of offers and of drops per tick. They run one after the other.
const OFFERS_PER_TICK: u8 = 8;
const DROPS_PER_TICK: u8 = 4;

/// A measurement is kept for this multiple of `config::RTT_AGE`.
const RTT_AGES_MAX: u32 = 3;

/// One member's part of the spanner.
#[derive(Debug)]
pub(crate) struct Spanner {
    /// The knob, in thousandths.
    k_milli: u32,
    me: ShortId,
    /// The time from which the length threshold grows.
    threshold_start: Time,
    ticks: u32,
    neighbours: MeshNeighbours,
    table: LinkStateTable,
    landmarks: LandmarkTable,
    measured: MeasuredPeers,
    request: RequestSlot,
    probe_requests: ProbeRequests,
    /// The parent in the tree. While there is no path to it, its edge is exempt from the threshold.
    tree_parent: Option<NodeId>,
    /// Whether every pair needs an edge; see [`rule::connects_all`].
    connects_all: bool,
    offers_left: u8,
    drops_left: u8,
    /// Stretch of the measured pairs at the last tick. The fields for edges are unused.
    stretch: MeshSums,
}

impl Spanner {
    /// Creates a member without edges.
    pub(crate) fn new(local: &Local, k_milli: u32) -> Self {
        let me = local.id.folded();
        Self {
            k_milli,
            me,
            threshold_start: local.now,
            ticks: 0,
            neighbours: MeshNeighbours::default(),
            table: LinkStateTable::new(me, local.now),
            landmarks: LandmarkTable::new(me),
            measured: MeasuredPeers::default(),
            request: RequestSlot::default(),
            probe_requests: ProbeRequests::default(),
            tree_parent: None,
            connects_all: false,
            offers_left: 0,
            drops_left: 0,
            stretch: MeshSums::default(),
        }
    }

    /// Runs with each tick of the tree. `is_early`: the member is still in its early ticks.
    pub(crate) fn on_tick(&mut self, cx: &mut Ctx<'_>, known: &Discovery, is_early: bool) {
        let is_unlimited = cx.tree.limited_cap().is_none();
        // The tree's count dips while a large branch moves, and the mesh's does not.
        let is_small = self.table.paths().iter().count() <= rule::SMALL_GROUP.0 as usize;
        let connects_all =
            is_unlimited && is_small && rule::connects_all(cx.tree.members(), self.k_milli);
        if connects_all && !self.connects_all {
            self.measured.reset_decisions();
        }
        self.connects_all = connects_all;
        if connects_all {
            self.probe_all(cx, known);
        } else if is_unlimited && !is_early {
            self.probe(cx, known);
        }
        let now = cx.local.now;
        // A new member changes its parent too often for the mesh to follow.
        self.tree_parent = cx.tree.parent_id().filter(|_| !is_early);
        if let Some(parent) = cx
            .tree
            .parent()
            .filter(|p| !self.measured.contains(p.contact.id))
        {
            self.record_rtt(now, parent.contact.id, parent.rtt_us.max(1));
        }
        self.ticks = self.ticks.saturating_add(1);
        self.offers_left = OFFERS_PER_TICK;
        self.drops_left = DROPS_PER_TICK;
        self.probe_requests.on_tick();
        self.table.prune(now);
        self.landmarks.tick(now);
        self.measured.expire(now, config::RTT_AGE * RTT_AGES_MAX);
        let mesh_cx = &mut MeshCtx::of(cx);
        self.publish(mesh_cx);
        self.stretch =
            self.measured
                .stretch(now, config::RTT_AGE, self.k_milli, self.table.paths());
        self.request_probes(mesh_cx);
        self.step(mesh_cx);
        self.probe_if_isolated(cx, known);
    }

    /// Closes silent edges, and sends a heartbeat on the others.
    pub(crate) fn on_heartbeat_timer(&mut self, cx: &mut Ctx<'_>) {
        let cx = &mut MeshCtx::of(cx);
        for peer in self.neighbours.silent(cx.local) {
            self.remove_edge(cx, peer);
        }
        self.flush(cx, true);
    }

    /// Sends the table changes that have been collected.
    pub(crate) fn on_flush_timer(&mut self, cx: &mut Ctx<'_>) {
        self.table.prune_if_full(cx.local.now);
        self.flush(&mut MeshCtx::of(cx), false);
    }

    /// Handles a message from another member of the spanner.
    pub(crate) fn dispatch(&mut self, cx: &mut MeshCtx<'_>, from: NodeId, message: MeshMessage) {
        match message {
            MeshMessage::Offer(offer) => self.on_offer(cx, from, &offer),
            MeshMessage::Verdict(reply) => self.on_offer_reply(cx, from, reply),
            MeshMessage::News(update) => self.on_update(cx, from, update),
            MeshMessage::Ask(query) => self.on_detour_query(cx, from, &query),
            MeshMessage::Way(reply) => self.on_detour_reply(cx, from, reply),
            MeshMessage::Drop(walk) => self.on_walk(cx, from, walk),
            MeshMessage::Clear { serial } => self.on_walk_arrived(cx, from, serial),
            MeshMessage::Meet(request) => self.on_probe_request(cx, from, request),
            MeshMessage::Gone => self.remove_edge(cx, from),
        }
    }

    /// Records the RTT to `peer`, measured by either end.
    pub(crate) fn on_rtt(&mut self, cx: &mut Ctx<'_>, peer: NodeId, rtt_us: u32) {
        let cx = &mut MeshCtx::of(cx);
        if self.record_rtt(cx.local.now, peer, rtt_us) {
            self.publish(cx);
        }
        if self.neighbours.is_isolated() || self.connects_all {
            self.step(cx);
        }
    }

    /// Pauses offers to `peer`, whose reduced capacity would make it refuse them.
    pub(crate) fn on_peer_limited(&mut self, local: &Local, peer: NodeId) {
        self.measured
            .defer(peer, local.now + config::TICK * KNOWN_TICKS);
    }

    /// Closes the edge to `peer`, and drops its measurement if the peer may have failed. A
    /// connection that served only a measurement closes routinely, so that measurement stays.
    pub(crate) fn on_disconnected(&mut self, cx: &mut Ctx<'_>, known: &Discovery, peer: NodeId) {
        let had_request = self.request.cancel_for(peer);
        let is_down = cx.local.rtts.unreachable(cx.local.now, peer);
        if is_down || had_request || self.neighbours.contains(peer) {
            self.measured.remove(peer);
        }
        self.remove_edge(&mut MeshCtx::of(cx), peer);
        if self.neighbours.is_isolated() && self.probe_requests.allows_reprobe() {
            self.probe_if_isolated(cx, known);
        }
    }

    /// Sets the knob. A lower k needs more edges, so the threshold starts again with short ones.
    pub(crate) fn set_k(&mut self, now: Time, k_milli: u32) {
        if k_milli < self.k_milli {
            self.threshold_start = now;
        }
        self.k_milli = k_milli;
        self.measured.reset_decisions();
    }

    /// Restricts the mesh to the edges of the tree while the capacity is reduced. The number of
    /// children then bounds the copies that this member sends of each frame.
    pub(crate) fn apply_capacity(&mut self, cx: &mut Ctx<'_>) {
        let allowed = cx.tree.limited_cap().map(|_| {
            let children = cx.tree.live_children().map(|(id, _)| id);
            cx.tree.parent_id().into_iter().chain(children).collect()
        });
        let cx = &mut MeshCtx::of(cx);
        for peer in self.neighbours.restrict(allowed) {
            cx.send(peer, MeshMessage::Gone);
            self.remove_edge(cx, peer);
        }
    }

    /// Notifies all neighbours that their edges are closed.
    pub(crate) fn leave(&self, cx: &mut Ctx<'_>) {
        for peer in self.neighbours() {
            MeshCtx::of(cx).send(peer, MeshMessage::Gone);
        }
    }

    /// The neighbours, in ascending order.
    pub(crate) fn neighbours(&self) -> impl Iterator<Item = NodeId> {
        self.neighbours.iter().map(|(id, _)| id)
    }

    /// Whether there is an edge to `peer`, or a pending request.
    pub(crate) fn involves(&self, peer: NodeId) -> bool {
        self.neighbours.contains(peer) || self.request.target() == Some(peer)
    }

    pub(crate) fn status(&self) -> crate::MeshStatus {
        crate::MeshStatus {
            edges: self.neighbours.iter().collect(),
            reached: self.table.reached(),
        }
    }

    /// This member's contribution to the branch sums.
    pub(crate) fn sums(&self) -> MeshSums {
        let counted = self
            .neighbours
            .iter()
            .filter(|(id, _)| self.me < id.folded());
        let (edges, cost_us) = counted.fold((0, 0), |(edges, cost_us), (_, rtt_us)| {
            (edges + 1, cost_us + u64::from(rtt_us))
        });
        MeshSums {
            edges,
            cost_us,
            degree_max: sums::saturating_u32(self.neighbours.len()),
            ..self.stretch
        }
    }

    /// Starts the next request, if none is pending. Adding edges takes precedence over dropping.
    fn step(&mut self, cx: &mut MeshCtx<'_>) {
        self.request.expire(cx.local.now);
        if self.request.target().is_none() && !self.offer_edge(cx) && !self.connects_all {
            self.drop_longest(cx);
        }
    }

    fn on_update(&mut self, cx: &mut MeshCtx<'_>, from: NodeId, update: TableUpdate) {
        let Some(edge_us) = self.neighbours.on_update(cx.local.now, from, &update) else {
            // Only the sender has this edge. Unless it has just accepted an offer, correct that.
            if !self.request.is(RequestKind::Add) || self.request.target() != Some(from) {
                cx.send(from, MeshMessage::Gone);
            }
            return;
        };
        for distance in update.marks {
            self.landmarks.learn(cx.local.now, edge_us, distance);
        }
        let mut has_changed = false;
        for row in update.rows {
            has_changed |= self.table.learn(cx.local.now, from.folded(), row);
        }
        if has_changed {
            cx.schedule_flush();
        }
    }

    /// Stores an RTT. Returns whether it has changed the weight of an edge.
    fn record_rtt(&mut self, now: Time, peer: NodeId, rtt_us: u32) -> bool {
        self.measured.insert(now, peer, rtt_us);
        self.neighbours.update_rtt(peer, rtt_us)
    }

    fn add_edge(&mut self, cx: &mut MeshCtx<'_>, peer: NodeId, rtt_us: u32) {
        self.neighbours.insert(cx.local, peer, rtt_us);
        cx.local.hold(peer);
        self.publish(cx);
    }

    fn remove_edge(&mut self, cx: &mut MeshCtx<'_>, peer: NodeId) {
        if !self.neighbours.remove(peer) {
            return;
        }
        self.publish(cx);
        if self.neighbours.is_isolated() {
            // All earlier refusals were based on paths that no longer exist.
            self.measured.reset_decisions();
        }
    }

    /// Updates the own row, and schedules its distribution if necessary.
    fn publish(&mut self, cx: &mut MeshCtx<'_>) {
        let edges = self
            .neighbours
            .iter()
            .map(|(id, rtt_us)| Distance(id.folded(), rtt_us));
        if self
            .table
            .set_own(cx.local.now, edges.collect(), cx.local.position)
        {
            cx.schedule_flush();
        }
    }

    fn flush(&mut self, cx: &mut MeshCtx<'_>, is_heartbeat: bool) {
        self.neighbours
            .send_updates(cx, &self.table, &self.landmarks, is_heartbeat);
    }

    /// Maximum RTT of a new edge, in microseconds.
    fn threshold_us(&self, local: &Local) -> u32 {
        if self.neighbours.is_isolated() || self.connects_all {
            return u32::MAX;
        }
        let elapsed = local.now.since(self.threshold_start);
        rule::threshold_us(elapsed, config::TICK, self.measured.diameter_us()).unwrap_or(u32::MAX)
    }

    /// The paths that could be part of a detour around a direct edge of `rtt_us` to `peer`.
    fn detour_paths(&mut self, peer: NodeId, rtt_us: u32) -> ShortestPaths {
        let allowed_us = rule::allowed_us(self.k_milli, rtt_us);
        self.table
            .paths_below(Rank::of(rtt_us, self.me, peer.folded()), allowed_us)
    }

    /// The shortest of the [`Self::detour_paths`], as distances for a message to `peer`.
    fn detour_distances(&mut self, peer: NodeId, rtt_us: u32) -> Vec<Distance> {
        let paths = self.detour_paths(peer, rtt_us);
        let mut distances: Vec<Distance> = paths.iter().map(|(id, us)| Distance(id, us)).collect();
        distances.sort_unstable_by_key(|&Distance(id, us)| (us, id));
        distances.truncate(ROWS_MAX);
        distances
    }

    #[cfg(test)]
    pub(crate) fn state_len(&self) -> usize {
        let peers =
            self.neighbours.len() + self.measured.iter().count() + self.probe_requests.len();
        peers + self.table.len() + self.landmarks.len()
    }
}
