//! Drops redundant edges, longest first, after a message has walked the detour.
//!
//! Two drops must never rely on each other's edge. Each member has at most one drop in progress,
//! and a walk pins every edge that it passes, at both ends. A member with its own drop in progress
//! turns a walk back, and a pinned edge is not dropped. If two drops conflict, one walk
//! therefore meets either the other drop or a pin.
//!
//! The end with the lower id starts the walk, and only that end removes the edge. A forged walk
//! therefore has no effect.

use opus_core::NodeId;
use rand::RngExt;

use super::{
    Spanner,
    ctx::MeshCtx,
    request::RequestKind,
    rule,
    wire::{DetourQuery, DetourReply, Distance, DropWalk, MeshMessage, ROUTE_MAX, ShortId},
};

/// Ticks between two detour queries for the same edge.
const QUERY_TICKS: u32 = 4;

#[cfg(test)]
thread_local! {
    /// Makes walks ignore pins and other drops, so that a test can show why they matter.
    pub(super) static IGNORE_PINS: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

#[cfg(test)]
fn ignores_pins() -> bool {
    IGNORE_PINS.get()
}

#[cfg(not(test))]
const fn ignores_pins() -> bool {
    false
}

impl Spanner {
    /// Starts to drop the longest edge that has a detour within the bound.
    pub(super) fn drop_longest(&mut self, cx: &mut MeshCtx<'_>) {
        if self.drops_left == 0 {
            return;
        }
        let droppable = self.neighbours.droppable(cx.local.now);
        let mut edges: Vec<(u32, NodeId)> =
            droppable.filter(|(_, id)| self.me < id.folded()).collect();
        edges.sort_unstable();
        while let Some((rtt_us, peer)) = edges.pop() {
            let route = self.detour_paths(peer, rtt_us).route(peer.folded());
            if is_detour(&route) {
                self.drops_left -= 1;
                self.start_walk(cx, peer, route, rule::allowed_us(self.k_milli, rtt_us));
                return;
            }
            if self.table.is_partial() {
                // The detour may lead beyond this table, so ask the other end for its half.
                self.drops_left -= 1;
                self.neighbours.defer_drop(cx.local, peer, QUERY_TICKS);
                let ball = self.detour_distances(peer, rtt_us);
                let serial = self
                    .request
                    .begin(cx.local, RequestKind::Query, peer, rtt_us);
                let query = DetourQuery {
                    serial,
                    rtt_us,
                    ball,
                };
                cx.send(peer, MeshMessage::Ask(query));
                return;
            }
        }
    }

    /// Joins the neighbour's distances with the own table, and replies with the shortest detour.
    pub(super) fn on_detour_query(
        &mut self,
        cx: &mut MeshCtx<'_>,
        from: NodeId,
        query: &DetourQuery,
    ) {
        if !self.neighbours.contains(from) {
            cx.send(from, MeshMessage::Gone);
            return;
        }
        let paths = self.detour_paths(from, query.rtt_us);
        let via = |&Distance(id, us): &Distance| Some((paths.us(id)?.saturating_add(us), id));
        let best = query.ball.iter().filter_map(via).min();
        let mut route = best.map_or_default(|(_, id)| paths.route(id));
        route.pop();
        route.reverse();
        if route.len() <= ROUTE_MAX {
            let reply = DetourReply {
                serial: query.serial,
                meet: best.map(|(total_us, id)| Distance(id, total_us)),
                route,
            };
            cx.send(from, MeshMessage::Way(reply));
        }
    }

    pub(super) fn on_detour_reply(
        &mut self,
        cx: &mut MeshCtx<'_>,
        from: NodeId,
        reply: DetourReply,
    ) {
        if !self
            .request
            .on_reply(RequestKind::Query, from, reply.serial)
        {
            return;
        }
        if let (Some(Distance(meet, us)), Some(rtt_us)) = (reply.meet, self.neighbours.rtt_us(from))
        {
            let allowed_us = rule::allowed_us(self.k_milli, rtt_us);
            let mut route = self.detour_paths(from, rtt_us).route(meet);
            route.extend(reply.route);
            if us <= allowed_us
                && is_detour(&route)
                && !self.neighbours.is_pinned(cx.local.now, from)
            {
                self.start_walk(cx, from, route, allowed_us);
                return;
            }
        }
        self.step(cx);
    }

    /// Handles a walk on its way out, or a failed walk on its way back.
    pub(super) fn on_walk(&mut self, cx: &mut MeshCtx<'_>, from: NodeId, walk: DropWalk) {
        let at = usize::from(walk.at);
        if walk.route.get(at) != Some(&self.me) {
            return;
        }
        let previous = at.checked_sub(1).and_then(|index| walk.route.get(index));
        let is_on_route = previous == Some(&from.folded()) && self.neighbours.contains(from);
        let is_busy = self.request.is(RequestKind::Drop) && !ignores_pins();
        if walk.failed || !is_on_route || is_busy {
            self.turn_back(cx, walk);
            return;
        }
        self.neighbours.pin(cx.local, from);
        if at + 1 < walk.route.len() {
            if !self.forward_walk(cx, walk.clone()) {
                self.turn_back(cx, walk);
            }
            return;
        }
        match self.neighbours.on_route(&walk.route, 0) {
            Some((origin, _))
                if !self.neighbours.is_pinned(cx.local.now, origin) || ignores_pins() =>
            {
                let serial = walk.serial;
                cx.send(origin, MeshMessage::Clear { serial });
            }
            Some(_) | None => self.turn_back(cx, walk),
        }
    }

    /// Drops the edge to `from`, which has confirmed the arrival of this member's walk.
    pub(super) fn on_walk_arrived(&mut self, cx: &mut MeshCtx<'_>, from: NodeId, serial: u32) {
        if self.request.on_reply(RequestKind::Drop, from, serial) {
            cx.send(from, MeshMessage::Gone);
            self.remove_edge(cx, from);
            self.step(cx);
        }
    }

    fn start_walk(
        &mut self,
        cx: &mut MeshCtx<'_>,
        peer: NodeId,
        route: Vec<ShortId>,
        allowed_us: u32,
    ) {
        let serial = self
            .request
            .begin(cx.local, RequestKind::Drop, peer, allowed_us);
        // A random pause keeps two conflicting drops from colliding again.
        let ticks = cx.local.rng.random_range(1..=3);
        self.neighbours.defer_drop(cx.local, peer, ticks);
        let walk = DropWalk {
            serial,
            route,
            at: 0,
            left_us: allowed_us,
            failed: false,
        };
        if !self.forward_walk(cx, walk) {
            self.request.finish(RequestKind::Drop, serial);
        }
    }

    /// Pins the next edge and sends the walk over it. Returns `false` if that edge is missing or
    /// too long.
    fn forward_walk(&mut self, cx: &mut MeshCtx<'_>, mut walk: DropWalk) -> bool {
        let next = self
            .neighbours
            .on_route(&walk.route, usize::from(walk.at) + 1);
        let Some((peer, rtt_us)) = next.filter(|&(_, rtt_us)| rtt_us <= walk.left_us) else {
            return false;
        };
        walk.left_us -= rtt_us;
        walk.at += 1;
        self.neighbours.pin(cx.local, peer);
        cx.send(peer, MeshMessage::Drop(walk));
        true
    }

    /// Sends a failed walk towards its origin. At the origin, it ends the drop.
    fn turn_back(&mut self, cx: &mut MeshCtx<'_>, mut walk: DropWalk) {
        walk.failed = true;
        if walk.at == 0 {
            if self.request.finish(RequestKind::Drop, walk.serial) {
                self.step(cx);
            }
            return;
        }
        walk.at -= 1;
        if let Some((peer, _)) = self.neighbours.on_route(&walk.route, usize::from(walk.at)) {
            cx.send(peer, MeshMessage::Drop(walk));
        }
    }
}

/// Whether `route` has an intermediate node and fits into a walk.
fn is_detour(route: &[ShortId]) -> bool {
    (3..=ROUTE_MAX).contains(&route.len())
}
