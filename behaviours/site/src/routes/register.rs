//! Registration of replicas at the root of their service.

use opus_core::{NodeId, OverlayId, Time};

use super::{
    held::Standing,
    holders,
    replica::{Replica, Serving},
    router::{LocalReplica, Router},
    wire::RouteMessage,
};
use crate::{ctx::Interest, timer::Timer};

impl Router<'_> {
    /// Handles the status of the local replica, or its end.
    pub(crate) fn on_serving(&mut self, now: Time, overlay: OverlayId, status: Option<Serving>) {
        match status {
            Some(status)
                if self.memberships.get(overlay).is_some()
                    || self.services.held.contains(overlay) =>
            {
                let known = self.services.replicas.get(&overlay);
                let is_same = known.is_some_and(|it| {
                    (&it.status.ports, &it.status.listing, it.status.slots)
                        == (&status.ports, &status.listing, status.slots)
                        && it.status.offers == status.offers
                });
                let root = known.and_then(|it| it.root);
                let has_new_load =
                    known.is_some_and(|known| known.has_new_load || known.status != status);
                self.services.replicas.insert(
                    overlay,
                    LocalReplica {
                        status,
                        root,
                        has_new_load,
                    },
                );
                if !is_same {
                    self.register(now, overlay);
                }
                self.schedule_refresh(now);
            }
            Some(_) => {}
            None => self.deregister(now, overlay),
        }
    }

    /// Handles a change of the permits that this node knows for a service.
    pub(crate) fn on_permits_changed(&mut self, now: Time, overlay: OverlayId) {
        self.register(now, overlay);
        self.remove_unpermitted(now, overlay);
    }

    /// Removes the replicas whose permits have expired or were revoked.
    pub(super) fn remove_unpermitted(&mut self, now: Time, overlay: OverlayId) {
        let route = self.services.routes.get_mut(&overlay);
        if route.is_some_and(|route| route.retain(|node| self.ctx.may_send(overlay, node))) {
            self.push_replicas(now, overlay);
        }
    }

    /// Returns whether the replica's node may serve, and has signed the entry if it must.
    pub(super) fn verify(&mut self, overlay: OverlayId, replica: &Replica) -> bool {
        let (node, proof) = (replica.contact.id, replica.proof.as_deref());
        let (access, directory) = (&mut self.ctx.access, &self.ctx.directory);
        access.verify_replica(directory, overlay, node, &replica.statement(), proof)
    }

    /// Sends the status of the local replica, if there is one, to the root.
    pub(crate) fn register(&mut self, now: Time, overlay: OverlayId) {
        if !holders::defer_registration(self, now, overlay) {
            self.send_registration(now, overlay);
        }
    }

    /// Repeats the registrations of all sites at `root`, which drops them with a connection.
    pub(super) fn register_again_at(&mut self, now: Time, root: NodeId) {
        let Some(watch) = self.services.held.roots.get_mut(&root) else {
            return;
        };

        watch.next_heartbeat = now;
        for site in self.services.held.sites.values_mut() {
            if site.root() == Some(root) {
                site.standing = Standing::Outdated;
            }
        }

        // A root that closes each connection must not be dialled without a pause.
        if self.ctx.is_connected(root) {
            self.ctx.timers.set_earliest(Timer::Holders, now);
        }
    }

    pub(super) fn send_registration(&mut self, now: Time, overlay: OverlayId) {
        let Some(local) = self.services.replicas.get_mut(&overlay) else {
            return;
        };
        let Some(root) = self
            .ctx
            .directory
            .live_root(overlay)
            .map(|it| it.root.clone())
        else {
            return;
        };
        let mut replica = Replica::new(self.ctx.me.clone(), self.ctx.position, &local.status);
        let (access, directory) = (&self.ctx.access, &self.ctx.directory);
        replica.proof = access.prove_replica(directory, overlay, &replica.statement());
        let rate = local.status.served;
        local.has_new_load = false;
        // The root treats the connection as proof that the replica is alive.
        let remote = (root.id != self.ctx.me.id).then_some(root.id);
        let before = std::mem::replace(&mut local.root, remote);
        if let Some(before) = before.filter(|&before| before != root.id) {
            self.ctx.unwant(before, overlay, Interest::Serve);
        }
        if remote.is_none() {
            self.add_replica(now, overlay, replica, rate);
            return;
        }
        self.ctx.want(&root, overlay, Interest::Serve);
        if self.ctx.is_connected(root.id) {
            self.send(root.id, overlay, RouteMessage::Serve(Some((replica, rate))));
        }
    }

    /// Removes the local replica, and notifies the root immediately.
    pub(crate) fn deregister(&mut self, now: Time, overlay: OverlayId) {
        let Some(local) = self.services.replicas.remove(&overlay) else {
            return;
        };
        self.remove_replica(now, overlay, self.ctx.me.id);
        if let Some(root) = local.root {
            if self.ctx.is_connected(root) {
                self.send(root, overlay, RouteMessage::Serve(None));
            }
            self.ctx.unwant(root, overlay, Interest::Serve);
        }
    }

    /// At the root: handles a registration. A node that has not joined yet is ignored until it
    /// repeats the message, unless it holds a site.
    pub(super) fn on_registration(
        &mut self,
        now: Time,
        from: NodeId,
        overlay: OverlayId,
        replica: Replica,
        rate: Option<f32>,
    ) {
        let membership = self.memberships.rooted(overlay);
        let is_member = membership.is_some_and(|it| it.root.roster.contains(from));
        let is_holder = self.is_root(overlay) && self.ctx.directory.is_site(overlay);
        if (is_member || is_holder) && replica.contact.id == from && self.verify(overlay, &replica)
        {
            self.add_replica(now, overlay, replica, rate);
        }
    }

    fn add_replica(&mut self, now: Time, overlay: OverlayId, replica: Replica, rate: Option<f32>) {
        let Some(route) = self.route(now, overlay, true) else {
            return;
        };
        if route.register(now, replica, rate) {
            self.push_replicas(now, overlay);
        }
        self.schedule_refresh(now);
    }

    pub(super) fn remove_replica(&mut self, now: Time, overlay: OverlayId, id: NodeId) {
        let route = self.services.routes.get_mut(&overlay);
        if route.is_some_and(|route| route.deregister(id)) {
            self.push_replicas(now, overlay);
        }
    }
}
