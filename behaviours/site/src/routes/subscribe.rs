//! Subscriptions to the replica list: from a node to its agent, and from the agent to the root.

use std::time::Duration;

use opus_apps::{AppKind, PeerName};
use opus_core::{NodeId, OverlayId, Time};
use opus_model::Position;

use super::{
    bypass::{CIRCUIT_TIMEOUT, LOOKUPS_MIN, WITNESS_TIMEOUT},
    holders,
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

    /// Ends the subscription of this node's clients before its timeout.
    pub(crate) fn unsubscribe(&mut self, overlay: OverlayId) {
        if let Some(route) = self.services.routes.get_mut(&overlay) {
            route.unsubscribe_local();
        }
    }

    /// Asks a new root at once, if clients wait for their first list.
    pub(crate) fn on_root_announced(&mut self, now: Time, overlay: OverlayId) {
        holders::review_site(self, now, overlay);
        let route = self.services.routes.get(&overlay);
        if route.is_some_and(|it| it.replicas().next().is_none()) {
            self.subscribe_upstream(now, overlay);
        }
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
        let needs_root = agent.is_none() || now < route.agent.bypass_until;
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
            route.agent.list_due = None;
        } else {
            let can_wait = route.has_cache() && self.ctx.needs_circuit(&root);
            let due = route.agent.expect_list(now, can_wait);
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
        let Some(route) = self.services.routes.get_mut(&overlay) else {
            return;
        };
        route.agent.list_due = None;
        let root = self.ctx.directory.live_root(overlay);
        let is_from_root = root.is_some_and(|it| it.root.id == from);
        let is_from_agent = root.is_some() && !is_from_root;
        let is_known = |new: &Replica| route.replicas().any(|it| it.contact.id == new.contact.id);
        let is_incomplete = is_from_agent && replicas.len() < listed;
        let differs = is_incomplete || (route.has_cache() && !replicas.iter().any(is_known));
        if is_from_root {
            route.agent.root_list_until = now + ROOT_LIST_TIME;
        } else if is_from_agent && differs && now < route.agent.root_list_until {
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

    /// Requests a confirmation from a replica that the agent lists.
    pub(super) fn check_witness(&mut self, now: Time, overlay: OverlayId, lookups_per_s: f32) {
        let Some(route) = self.services.routes.get_mut(&overlay) else {
            return;
        };
        let root = self.ctx.directory.live_root(overlay).map(|it| it.root.id);
        let is_from_agent = root.is_some() && route.upstream.is_some() && route.upstream != root;
        if !is_from_agent || !route.has_cache() || lookups_per_s < LOOKUPS_MIN {
            return self.release_witness(overlay);
        }
        if now < route.agent.witness_due || route.agent.awaits_witness {
            return;
        }
        let me = self.ctx.me.id;
        let listed = route.replicas().map(|it| &it.contact);
        // The agent cannot vouch for its own list. The hash spreads the nodes over the replicas.
        let others = listed.filter(|it| Some(it.id) != route.upstream && it.id != me);
        let witness =
            others.max_by_key(|it| (self.ctx.is_connected(it.id), it.id.folded() ^ me.folded()));
        let Some(witness) = witness.cloned() else {
            return self.bypass(now, overlay, "lists no other node");
        };
        if let Some(former) = route
            .agent
            .witness
            .replace(witness.id)
            .filter(|&it| it != witness.id)
        {
            self.ctx.unwant(former, overlay, Interest::Witness);
        }
        let timeout = if self.ctx.needs_circuit(&witness) {
            CIRCUIT_TIMEOUT
        } else {
            WITNESS_TIMEOUT
        };
        route.agent.witness_due = now + timeout;
        route.agent.awaits_witness = true;
        self.ctx
            .timers
            .set_earliest(Timer::Bypass, route.agent.witness_due);
        self.ctx.want(&witness, overlay, Interest::Witness);
        if self.ctx.is_connected(witness.id) {
            self.send(witness.id, overlay, RouteMessage::Check);
        }
    }

    /// As a witness: confirms that this node serves.
    pub(super) fn on_check(&mut self, from: NodeId, overlay: OverlayId) {
        if self.services.replicas.contains_key(&overlay) {
            self.send(from, overlay, RouteMessage::Confirm);
        }
    }

    pub(super) fn on_confirmation(&mut self, from: NodeId, overlay: OverlayId) {
        if let Some(route) = self.services.routes.get_mut(&overlay) {
            route.agent.awaits_witness &= route.agent.witness != Some(from);
        }
    }

    pub(super) fn release_witness(&mut self, overlay: OverlayId) {
        if let Some(route) = self.services.routes.get_mut(&overlay)
            && let Some(witness) = route.agent.witness.take()
        {
            route.agent.awaits_witness = false;
            self.ctx.unwant(witness, overlay, Interest::Witness);
        }
    }

    /// Bypasses the agent for each service whose list or witness is overdue.
    pub(crate) fn on_bypass_timer(&mut self, now: Time) {
        let mut failed = Vec::new();
        for (&overlay, route) in &mut self.services.routes {
            failed.extend(route.agent.take_failure(now).map(|why| (overlay, why)));
            if let Some(due) = route.agent.next_deadline() {
                self.ctx.timers.set_earliest(Timer::Bypass, due);
            }
        }
        for (overlay, why) in failed {
            self.bypass(now, overlay, why);
        }
    }

    pub(crate) fn on_unserved(&mut self, now: Time, overlay: OverlayId) {
        self.bypass(now, overlay, "lists no replica that accepts clients");
    }

    /// Subscribes at the root. `why` completes "the agent ...".
    pub(super) fn bypass(&mut self, now: Time, overlay: OverlayId, why: &str) {
        let time = self.ctx.config.cell.bypass_time;
        let route = self.services.routes.get_mut(&overlay);
        let Some(route) = route.filter(|it| now >= it.agent.bypass_until && !time.is_zero()) else {
            return;
        };
        let root = self.ctx.directory.live_root(overlay);
        let is_agent = |&id: &NodeId| root.is_some_and(|it| it.root.id != id);
        let Some(agent) = route.upstream.filter(is_agent) else {
            return;
        };
        route.agent.bypass_until = now + time;
        let name = self.ctx.directory.spec(overlay).map_or("", |it| &it.name);
        let msg = format!(
            "{name}: the agent {} {why}; subscribing at the root",
            PeerName(agent)
        );
        self.ctx.log("info", "overlay", msg);
        self.subscribe_upstream(now, overlay);
    }

    fn latency_ms(&self, overlay: OverlayId) -> u32 {
        let spec = self.ctx.directory.spec(overlay);
        spec.map_or(u32::MAX, |spec| spec.sla.latency_ms)
    }
}
