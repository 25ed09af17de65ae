//! Subscriptions to the replica list: from a node to its agent, and from the agent to the root.

use std::time::Duration;

use opus_apps::AppKind;
use opus_core::{NodeId, OverlayId, Time};
use opus_model::Position;

use super::{
    bypass::LIST_TIMEOUT,
    replica::Replica,
    router::{Router, SETTLE_TIME},
    sample::Requester,
    wire::RouteMessage,
};
use crate::{command::Event, ctx::Interest, timer::Timer};

/// Lifetime of a cached list without a reply from upstream. A root can fail together with all its
/// possible successors, and no message reports that.
const CACHE_TTL: Duration = Duration::from_secs(20);
/// Time for which the root's list overrules an agent's. It spans the return from a bypass.
const ROOT_LIST_TIME: Duration = Duration::from_secs(4);

impl Router<'_> {
    /// Subscribes to a service for this node's clients.
    pub(crate) fn subscribe(&mut self, now: Time, overlay: OverlayId, lookups_per_s: f32) {
        let rate = if lookups_per_s.is_finite() {
            lookups_per_s.max(0.0)
        } else {
            0.0
        };
        let Some(route) = self.route(now, overlay, true) else {
            return;
        };
        if route.subscribe_local(now, rate) {
            self.subscribe_upstream(now, overlay);
            self.emit_replicas(now, overlay);
        }
        self.check_witness(now, overlay, rate);
        self.schedule_refresh(now);
    }

    /// Subscribes at the cell's agent, or at the root if this node is the agent or bypasses it.
    pub(super) fn subscribe_upstream(&mut self, now: Time, overlay: OverlayId) {
        let (me, place) = (self.ctx.me.id, self.ctx.position);
        let root = self
            .ctx
            .directory
            .live_root(overlay)
            .map(|it| it.root.clone());
        let agent = self
            .cell
            .agent()
            .filter(|&agent| agent != me && self.ctx.is_connected(agent));
        let Some(route) = self.services.routes.get_mut(&overlay) else {
            return;
        };
        let needs_root = agent.is_none() || now < route.bypass_until;
        let root_id = root.as_ref().map(|root| root.id);
        // The agent stays until the root is connected, because this node may be unable to dial it.
        let has_root = root_id.is_some_and(|root| self.ctx.is_connected(root));
        let agent = agent.filter(|_| !(needs_root && has_root));
        let is_root = root_id == Some(me);
        let upstream = agent.or(root_id).filter(|_| !is_root);
        if let Some(upstream) = upstream {
            // Lookups would be counted in a loop if two nodes subscribed to each other.
            route.unsubscribe(upstream);
        }
        if !route.is_wanted() {
            return;
        }
        let asks = route.lookups_per_s();
        // Without a root, either no replica is left or a successor will appear shortly.
        let ttl = if root.is_some() {
            CACHE_TTL
        } else {
            SETTLE_TIME
        };
        if route.expire_cache(now, ttl) {
            self.push_replicas(now, overlay);
        }
        let (Some(root), Some(route)) = (root, self.services.routes.get_mut(&overlay)) else {
            return;
        };
        let former_upstream = std::mem::replace(&mut route.upstream, upstream);
        let dialled = (needs_root && !is_root).then_some(root.id);
        if is_root || upstream == root_id {
            route.list_due = None;
        } else {
            let due = *route.list_due.get_or_insert(now + LIST_TIMEOUT);
            self.ctx.timers.set_earliest(Timer::Bypass, due);
        }
        let before = std::mem::replace(&mut route.dialled, dialled);
        if let Some(before) = before.filter(|_| before != dialled) {
            self.ctx.unwant(before, overlay, Interest::Route);
        }
        if dialled.is_some() {
            self.ctx.want(&root, overlay, Interest::Route);
        }
        let find = |asks| RouteMessage::Find {
            place,
            asks,
            page: None,
        };
        if let Some(former) = former_upstream
            && former_upstream != upstream
            && self.ctx.is_connected(former)
        {
            // Reset our rate there, or the root would count our lookups twice.
            self.send(former, overlay, find(0.0));
        }
        if let Some(upstream) = upstream.filter(|&it| self.ctx.is_connected(it)) {
            self.send(upstream, overlay, find(asks));
        }
    }

    /// Handles a replica list, with its demand estimate and whether it is complete.
    pub(super) fn on_list(
        &mut self,
        now: Time,
        from: NodeId,
        overlay: OverlayId,
        mut replicas: Vec<Replica>,
        (need, settled): (f32, bool),
    ) {
        let route = self.services.routes.get(&overlay);
        if route.is_none_or(|route| route.upstream != Some(from)) {
            return;
        }
        let listed = replicas.len();
        replicas.retain(|replica| self.verify(overlay, replica));
        let lacks_offers = replicas.iter().any(Replica::shows_dropped_offers);
        let Some(route) = self.services.routes.get_mut(&overlay) else {
            return;
        };
        route.list_due = None;
        let root = self.ctx.directory.live_root(overlay);
        let is_from_root = root.is_some_and(|it| it.root.id == from);
        let is_from_agent = root.is_some() && !is_from_root;
        let is_known = |new: &Replica| route.replicas().any(|it| it.contact.id == new.contact.id);
        // An older agent drops proofs and offers. The root of such a list is not older.
        let is_incomplete = is_from_agent && (replicas.len() < listed || lacks_offers);
        let differs = is_incomplete || (route.has_cache() && !replicas.iter().any(is_known));
        if is_from_root {
            route.root_list_until = now + ROOT_LIST_TIME;
        } else if is_from_agent && differs && now < route.root_list_until {
            return self.bypass(now, overlay, "sends another list than the root");
        }
        if route.update_cache(now, replicas, need, settled && !is_incomplete) {
            self.push_replicas(now, overlay);
        }
        if is_incomplete || (is_from_agent && listed == 0) {
            self.bypass(now, overlay, "sends an empty or incomplete list");
        }
    }

    /// Handles a subscription. The root accepts any node, and other nodes accept their cell.
    pub(super) fn on_subscription(
        &mut self,
        now: Time,
        from: NodeId,
        overlay: OverlayId,
        position: Option<Position>,
        lookups_per_s: f32,
    ) {
        let (is_root, settled) = (self.is_root(overlay), self.is_settled(now, overlay));
        let spec = self.ctx.directory.spec(overlay);
        let is_service = spec.is_some_and(|spec| spec.kind == AppKind::Service && !spec.retired);
        if !is_service || (!is_root && !self.cell.contains(from)) {
            if let Some(route) = self.services.routes.get_mut(&overlay) {
                route.unsubscribe(from);
            }
            return;
        }
        let requester = self.requester(overlay, from, position);
        let Some(route) = self.route(now, overlay, false) else {
            return;
        };
        route.subscribe(now, from, position, lookups_per_s);
        if is_root || (route.upstream.is_some() && route.has_cache()) {
            let reply = RouteMessage::Found {
                replicas: route.best(now, requester),
                need: route.need(),
                settled,
                page: None,
            };
            self.send(from, overlay, reply);
        } else if route.upstream.is_none() {
            self.subscribe_upstream(now, overlay);
        }
        self.schedule_refresh(now);
    }

    /// Pushes the replica list to all subscribers and to this node, within the rate limit.
    pub(super) fn push_replicas(&mut self, now: Time, overlay: OverlayId) {
        let (settled, latency_ms) = (self.is_settled(now, overlay), self.latency_ms(overlay));
        let Some(route) = self.services.routes.get_mut(&overlay) else {
            return;
        };
        if !route.take_push() {
            return;
        }
        let need = route.need();
        let lists: Vec<_> = route
            .subscribers()
            .map(|(id, position)| Requester {
                id,
                position,
                latency_ms,
            })
            .map(|requester| (requester.id, route.best(now, requester)))
            .collect();
        for (to, replicas) in lists {
            self.send(
                to,
                overlay,
                RouteMessage::Found {
                    replicas,
                    need,
                    settled,
                    page: None,
                },
            );
        }
        self.emit_replicas(now, overlay);
    }

    /// Emits the replica list if this node has clients for the service.
    pub(super) fn emit_replicas(&mut self, now: Time, overlay: OverlayId) {
        let route = self.services.routes.get(&overlay);
        if let Some(route) = route.filter(|route| route.has_local_clients()) {
            let requester = self.requester(overlay, self.ctx.me.id, self.ctx.position);
            let (replicas, need) = (route.best(now, requester), route.need());
            self.ctx.emit(Event::Replicas {
                overlay,
                replicas,
                need,
            });
        }
    }

    fn requester(&self, overlay: OverlayId, id: NodeId, position: Option<Position>) -> Requester {
        let latency_ms = self.latency_ms(overlay);
        Requester {
            id,
            position,
            latency_ms,
        }
    }

    fn latency_ms(&self, overlay: OverlayId) -> u32 {
        let spec = self.ctx.directory.spec(overlay);
        spec.map_or(u32::MAX, |spec| spec.sla.latency_ms)
    }
}
