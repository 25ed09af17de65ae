//! The state of all services at this node, and the dispatch of their inputs.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{BoundedMap, NodeId, OverlayId, Time};

use super::{held::HeldSites, replica::Serving, route::ServiceRoute, wire::RouteMessage};
use crate::{
    cell::Cell,
    config::CLAIM_TIMEOUT,
    ctx::{Ctx, Interest},
    membership::Memberships,
    timer::Timer,
    wire::Message,
};

/// Interval at which registrations and subscriptions are refreshed.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// Time that a new root needs to learn all replicas. Until then, nodes keep their cached lists.
pub(super) const SETTLE_TIME: Duration = Duration::from_secs(8);
/// Maximum number of dial-back connections. Overflow: not dialled; the requester asks again.
const DIAL_BACKS_MAX: usize = 64;

/// The services that this node uses, serves or routes for others.
#[derive(Debug)]
pub(crate) struct Services {
    /// Overflow: further subscriptions get no reply.
    pub(super) routes: BoundedMap<OverlayId, ServiceRoute>,
    /// Bounded by the attachments.
    pub(super) replicas: BTreeMap<OverlayId, LocalReplica>,
    /// The nodes that local replicas have dialled back, and when each connection is released.
    pub(super) dial_backs: BoundedMap<(OverlayId, NodeId), Time>,
    pub(crate) held: HeldSites,
}

/// A replica that runs at this node.
#[derive(Debug)]
pub(super) struct LocalReplica {
    pub(super) status: Serving,
    /// The root at which it is registered, unless that is this node.
    pub(super) root: Option<NodeId>,
    /// Whether its load has changed since then.
    pub(super) has_new_load: bool,
    /// Whether `fetch` has an entry for it.
    pub(super) is_reported: bool,
}

/// Handles the inputs that concern services, borrowing the parts that they involve.
#[derive(Debug)]
pub(crate) struct Router<'a> {
    pub(super) ctx: &'a mut Ctx,
    pub(super) services: &'a mut Services,
    pub(super) memberships: &'a Memberships,
    pub(super) cell: &'a Cell,
}

impl Services {
    pub(crate) fn new(routes_max: usize) -> Self {
        Self {
            routes: BoundedMap::new(routes_max),
            replicas: BTreeMap::new(),
            dial_backs: BoundedMap::new(DIAL_BACKS_MAX),
            held: HeldSites::new(),
        }
    }

    #[cfg(test)]
    pub(crate) const fn routes(&self) -> &BoundedMap<OverlayId, ServiceRoute> {
        &self.routes
    }

    #[cfg(test)]
    pub(crate) const fn dial_backs(&self) -> &BoundedMap<(OverlayId, NodeId), Time> {
        &self.dial_backs
    }
}

impl<'a> Router<'a> {
    pub(crate) fn new(
        ctx: &'a mut Ctx,
        services: &'a mut Services,
        memberships: &'a Memberships,
        cell: &'a Cell,
    ) -> Self {
        Self {
            ctx,
            services,
            memberships,
            cell,
        }
    }

    pub(crate) fn on_message(
        &mut self,
        now: Time,
        from: NodeId,
        overlay: OverlayId,
        message: RouteMessage,
    ) {
        match message {
            RouteMessage::Serve(Some((replica, rate))) => {
                self.on_registration(now, from, overlay, replica, rate);
            }
            RouteMessage::Serve(None) => self.remove_replica(now, overlay, from),
            RouteMessage::Find {
                page: Some(cursor), ..
            } => self.on_page_request(from, overlay, cursor),
            RouteMessage::Found {
                replicas,
                page: Some(page),
                ..
            } => self.on_page(from, overlay, replicas, page),
            RouteMessage::Find {
                place,
                asks,
                page: None,
            } => {
                self.on_subscription(now, from, overlay, place, asks);
            }
            RouteMessage::Found {
                replicas,
                need,
                settled,
                page: None,
            } => self.on_list(now, from, overlay, replicas, (need, settled)),
            RouteMessage::Check => self.on_check(from, overlay),
            RouteMessage::Confirm => self.on_confirmation(from, overlay),
            RouteMessage::Meet { replica, guest } => {
                self.on_dial_back_request(now, from, overlay, replica, guest);
            }
        }
    }

    /// Sends the registrations and subscriptions that were waiting for a connection to `peer`.
    pub(crate) fn on_connected(&mut self, now: Time, peer: NodeId) {
        if let Some(doubt) = self.services.held.doubts.get_mut(&peer) {
            doubt.ask_at = now;
            self.ctx.timers.set_earliest(Timer::Holders, now);
        }
        for (overlay, interest) in self.ctx.interests().get(&peer).cloned().unwrap_or_default() {
            if interest == Interest::Serve {
                self.register(now, overlay);
            } else if interest == Interest::Route {
                self.subscribe_upstream(now, overlay);
            } else if interest == Interest::Witness {
                self.send(peer, overlay, RouteMessage::Check);
            }
        }
    }

    /// Removes the replicas and subscriptions that depended on the connection to `peer`.
    pub(crate) fn on_disconnected(&mut self, now: Time, peer: NodeId) {
        // The holders' next poll dials. A root that closes each connection thus gets a pause.
        self.services.held.doubt(peer, now + CLAIM_TIMEOUT);
        let overlays: Vec<OverlayId> = self.services.routes.keys().copied().collect();
        for overlay in overlays {
            self.remove_replica(now, overlay, peer);
            let Some(route) = self.services.routes.get_mut(&overlay) else {
                continue;
            };
            route.unsubscribe(peer);
            if route.upstream == Some(peer) {
                route.upstream = None;
                // The peer may run a replica itself. If it is alive, the next list restores it.
                if route.remove_cached(peer) {
                    self.push_replicas(now, overlay);
                }
                self.subscribe_upstream(now, overlay);
            }
        }
    }

    /// Refreshes all registrations and subscriptions.
    pub(crate) fn on_timer(&mut self, now: Time) {
        self.expire_dial_backs(now);
        self.refresh_registrations(now);
        let routed: Vec<OverlayId> = self.services.routes.keys().copied().collect();
        for overlay in routed {
            self.refresh(now, overlay);
        }
        let Services {
            routes,
            replicas,
            dial_backs,
            ..
        } = &self.services;
        if !replicas.is_empty() || !routes.is_empty() || !dial_backs.is_empty() {
            self.ctx.timers.set(Timer::Routes, now + REFRESH_INTERVAL);
        }
    }

    fn refresh(&mut self, now: Time, overlay: OverlayId) {
        self.remove_unpermitted(now, overlay);
        let (is_root, settled) = (self.is_root(overlay), self.is_settled(now, overlay));
        let Some(route) = self.services.routes.get_mut(&overlay) else {
            return;
        };
        let has_changed = route.refresh(now, is_root, settled);
        let is_idle = route.is_idle();
        if has_changed {
            self.push_replicas(now, overlay);
        } else if is_root {
            // Subscribers learn load changes from the reply to their next refresh.
            self.emit_replicas(now, overlay);
        }
        if is_idle {
            self.remove_route(overlay);
        } else {
            self.subscribe_upstream(now, overlay);
        }
    }

    pub(super) fn schedule_refresh(&mut self, now: Time) {
        self.ctx
            .timers
            .set_earliest(Timer::Routes, now + REFRESH_INTERVAL);
    }

    /// Returns the route of a service, creating it if necessary, or `None` if the table is full.
    ///
    /// With `may_evict`, it displaces a route that only other nodes' clients use.
    pub(super) fn route(
        &mut self,
        now: Time,
        overlay: OverlayId,
        may_evict: bool,
    ) -> Option<&mut ServiceRoute> {
        let routes = &self.services.routes;
        if may_evict && routes.is_full() && !routes.contains_key(&overlay) {
            let (&evicted, _) = routes.iter().find(|(_, route)| route.is_evictable())?;
            self.remove_route(evicted);
        }
        self.services
            .routes
            .get_or_insert_with(overlay, || ServiceRoute::new(now))
    }

    fn remove_route(&mut self, overlay: OverlayId) {
        self.release_witness(overlay);
        let route = self.services.routes.remove(&overlay);
        if let Some(root) = route.and_then(|route| route.dialled) {
            self.ctx.unwant(root, overlay, Interest::Route);
        }
    }

    pub(super) fn send(&mut self, to: NodeId, overlay: OverlayId, message: RouteMessage) {
        self.ctx.send(
            to,
            Message::Route {
                overlay,
                word: message,
            },
        );
    }

    pub(super) fn is_root(&self, overlay: OverlayId) -> bool {
        self.memberships.rooted(overlay).is_some()
            || self.services.held.is_rooted_at(overlay, self.ctx.me.id)
    }

    /// Returns `false` while this node has replaced the root too recently to know all replicas.
    pub(super) fn is_settled(&self, now: Time, overlay: OverlayId) -> bool {
        let membership = self.memberships.rooted(overlay);
        let is_successor = membership.is_some_and(|it| it.senders().has_inherited())
            || self.is_root(overlay) && self.ctx.elections.get(overlay).has_holder_taken_over();
        let route = self.services.routes.get(&overlay);
        let is_new = route.is_none_or(|route| now.since(route.table_started()) < SETTLE_TIME);
        !(is_successor && is_new)
    }
}
