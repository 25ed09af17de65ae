//! A member's own edges, and the reliable exchange of table updates over them.

use std::collections::BTreeMap;

use opus_core::{NodeId, Time};

use super::{
    ctx::MeshCtx,
    landmarks::LandmarkTable,
    table::LinkStateTable,
    wire::{EDGES_MAX, MeshMessage, ShortId, TableUpdate},
};
use crate::{config, local::Local};

/// Ticks for which a walk pins an edge. By then, all members nearby have learned of the drop.
const PINNED_TICKS: u32 = 2;

/// The edges of one member.
#[derive(Debug, Default)]
pub(super) struct MeshNeighbours {
    /// At most [`EDGES_MAX`].
    edges: BTreeMap<NodeId, MeshEdge>,
    had_edges: bool,
    /// The only permitted neighbours, while the owner's limits restrict this member.
    allowed: Option<Vec<NodeId>>,
}

#[derive(Clone, Debug)]
struct MeshEdge {
    rtt_us: u32,
    last_received: Time,
    /// Another edge's detour depends on this edge until then.
    pinned_until: Time,
    /// Earliest time for the next attempt to drop this edge.
    next_drop: Time,
    /// Versions of the own table that have been sent and acknowledged.
    sent: u64,
    acked: u64,
    /// When rows were last sent.
    rows_sent_at: Time,
    /// When landmark distances were last sent.
    landmarks_sent_at: Time,
    /// Version of the neighbour's table that has been received without gaps.
    received: u64,
}

impl MeshNeighbours {
    /// Adds the edge to `peer`, unless it exists.
    pub(super) fn insert(&mut self, local: &Local, peer: NodeId, rtt_us: u32) {
        self.had_edges = true;
        self.edges
            .entry(peer)
            .or_insert_with(|| MeshEdge::new(local, rtt_us));
    }

    /// Resets an existing edge except for its pin, because the other end has no state for it.
    pub(super) fn reset(&mut self, local: &Local, peer: NodeId, rtt_us: u32) {
        if let Some(edge) = self.edges.get_mut(&peer) {
            *edge = MeshEdge {
                pinned_until: edge.pinned_until,
                ..MeshEdge::new(local, rtt_us)
            };
        }
    }

    /// Removes the edge to `peer`, and returns whether it existed.
    pub(super) fn remove(&mut self, peer: NodeId) -> bool {
        self.edges.remove(&peer).is_some()
    }

    /// Sets the permitted neighbours, and returns the current neighbours that must go.
    pub(super) fn restrict(&mut self, allowed: Option<Vec<NodeId>>) -> Vec<NodeId> {
        if self.allowed == allowed {
            return Vec::new();
        }
        self.allowed = allowed;
        self.edges
            .keys()
            .copied()
            .filter(|&peer| !self.allows(peer))
            .collect()
    }

    /// Updates the edge to `peer` if its RTT is off by over 5 % plus 0.1 ms. Returns whether it
    /// did.
    pub(super) fn update_rtt(&mut self, peer: NodeId, rtt_us: u32) -> bool {
        match self.edges.get_mut(&peer) {
            Some(edge) if edge.rtt_us.abs_diff(rtt_us) > edge.rtt_us / 20 + 100 => {
                edge.rtt_us = rtt_us;
                true
            }
            Some(_) | None => false,
        }
    }

    /// Protects the edge to `peer` from being dropped for a while.
    pub(super) fn pin(&mut self, local: &Local, peer: NodeId) {
        if let Some(edge) = self.edges.get_mut(&peer) {
            edge.pinned_until = local.now + config::TICK * PINNED_TICKS;
        }
    }

    /// Postpones the next attempt to drop the edge to `peer`.
    pub(super) fn defer_drop(&mut self, local: &Local, peer: NodeId, ticks: u32) {
        if let Some(edge) = self.edges.get_mut(&peer) {
            edge.next_drop = local.now + config::TICK * ticks;
        }
    }

    /// Processes the version numbers of an update. Returns the RTT of the edge, if it exists.
    pub(super) fn on_update(
        &mut self,
        now: Time,
        from: NodeId,
        update: &TableUpdate,
    ) -> Option<u32> {
        let edge = self.edges.get_mut(&from)?;
        edge.last_received = now;
        if update.heard < edge.acked {
            // The neighbour has reset its end of the edge.
            edge.sent = update.heard;
        }
        edge.acked = update.heard.min(edge.sent);
        if update.since <= edge.received {
            edge.received = edge.received.max(update.upto);
        }
        Some(edge.rtt_us)
    }

    /// Sends each neighbour the rows that it lacks. A heartbeat goes out even without rows, and
    /// repeats the rows that have been unacknowledged for two intervals.
    pub(super) fn send_updates(
        &mut self,
        cx: &mut MeshCtx<'_>,
        table: &LinkStateTable,
        landmarks: &LandmarkTable,
        is_heartbeat: bool,
    ) {
        let timeout = config::HEARTBEAT * 2;
        let mut has_more = false;
        for (&peer, edge) in &mut self.edges {
            let is_lost = edge.sent > edge.acked && edge.rows_sent_at + timeout <= cx.local.now;
            if is_heartbeat && is_lost {
                edge.sent = edge.acked;
            }
            let mut update = table.update_for(peer.folded(), edge.sent);
            if edge.sent != update.upto && !update.rows.is_empty() {
                edge.rows_sent_at = cx.local.now;
            }
            edge.sent = update.upto;
            has_more |= update.upto < table.version();
            if is_heartbeat || !update.rows.is_empty() {
                update.heard = edge.received;
                update.marks = landmarks.changes(edge.landmarks_sent_at);
                edge.landmarks_sent_at = cx.local.now;
                cx.send(peer, MeshMessage::News(update));
            }
        }
        if has_more {
            cx.schedule_flush();
        }
    }

    /// The neighbours in ascending order, each with the RTT of its edge.
    pub(super) fn iter(&self) -> impl Iterator<Item = (NodeId, u32)> {
        self.edges.iter().map(|(&id, edge)| (id, edge.rtt_us))
    }

    /// The neighbour at position `index` of `route`, with the RTT of its edge.
    pub(super) fn on_route(&self, route: &[ShortId], index: usize) -> Option<(NodeId, u32)> {
        let short = *route.get(index)?;
        self.iter().find(|(id, _)| id.folded() == short)
    }

    /// The edges that are neither pinned nor deferred, as RTT and neighbour.
    pub(super) fn droppable(&self, now: Time) -> impl Iterator<Item = (u32, NodeId)> {
        self.edges
            .iter()
            .filter(move |(_, edge)| edge.pinned_until <= now && edge.next_drop <= now)
            .map(|(&id, edge)| (edge.rtt_us, id))
    }

    /// The neighbours that have missed too many heartbeats.
    pub(super) fn silent(&self, local: &Local) -> Vec<NodeId> {
        let timeout = config::HEARTBEAT * config::MISSED_MAX;
        self.edges
            .iter()
            .filter_map(|(&id, edge)| (edge.last_received + timeout <= local.now).then_some(id))
            .collect()
    }

    pub(super) fn rtt_us(&self, peer: NodeId) -> Option<u32> {
        self.edges.get(&peer).map(|edge| edge.rtt_us)
    }

    pub(super) fn contains(&self, peer: NodeId) -> bool {
        self.edges.contains_key(&peer)
    }

    pub(super) fn is_pinned(&self, now: Time, peer: NodeId) -> bool {
        self.edges
            .get(&peer)
            .is_some_and(|edge| edge.pinned_until > now)
    }

    /// Whether the owner's limits allow an edge to `peer`.
    pub(super) fn allows(&self, peer: NodeId) -> bool {
        self.allowed
            .as_ref()
            .is_none_or(|allowed| allowed.contains(&peer))
    }

    pub(super) fn len(&self) -> usize {
        self.edges.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.edges.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.edges.len() >= EDGES_MAX
    }

    /// Whether the member has lost its last edge.
    pub(super) fn is_isolated(&self) -> bool {
        self.had_edges && self.edges.is_empty()
    }
}

impl MeshEdge {
    fn new(local: &Local, rtt_us: u32) -> Self {
        Self {
            rtt_us,
            last_received: local.now,
            pinned_until: Time::ZERO,
            next_drop: local.now + config::TICK,
            sent: 0,
            acked: 0,
            rows_sent_at: local.now,
            landmarks_sent_at: Time::ZERO,
            received: 0,
        }
    }
}
