//! Registration of replicas at the root of their service.

use std::time::Duration;

use opus_core::{NodeId, OverlayId, Time, codec};

use super::{
    holders,
    replica::{Replica, Serving},
    router::{LocalReplica, Router},
    wire::{HolderEntry, RouteMessage},
};
use crate::{command::Event, ctx::Interest};

/// Interval at which the entries of a holder get its position. They then wait for their reports.
const POSITION_INTERVAL: Duration = Duration::from_secs(30);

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
                let is_reported = known.is_some_and(|known| known.is_reported);
                let has_new_load =
                    known.is_some_and(|known| known.has_new_load || known.status != status);
                self.services.replicas.insert(
                    overlay,
                    LocalReplica {
                        status,
                        root,
                        has_new_load,
                        is_reported,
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
        if self.services.held.contains(overlay) {
            self.report_entry(overlay, true);
        }
        self.send_registration(now, overlay);
    }

    /// Repeats the registrations. A holder's entry needs that only for its load and its position.
    pub(super) fn refresh_registrations(&mut self, now: Time) {
        let is_position_due = now >= self.services.held.position_at;
        if is_position_due {
            self.services.held.position_at = now + POSITION_INTERVAL;
        }

        let served: Vec<OverlayId> = self.services.replicas.keys().copied().collect();
        for overlay in served {
            let has_new_load = self.services.replicas[&overlay].has_new_load;
            if self.services.held.contains(overlay) && (has_new_load || is_position_due) {
                self.report_entry(overlay, has_new_load);
            }
            self.send_registration(now, overlay);
        }
    }

    /// At the root of a site: makes the holders' entries its replicas, beside those of this node
    /// and of the members of its tree.
    pub(crate) fn on_entries(
        &mut self,
        now: Time,
        overlay: OverlayId,
        entries: &[(NodeId, Vec<u8>)],
    ) {
        let me = self.ctx.me.id;
        if !self.is_root(overlay) {
            // An announcement from before a restart still names this node.
            if self
                .ctx
                .directory
                .live_root(overlay)
                .is_some_and(|known| known.root.id == me)
            {
                for &(holder, _) in entries {
                    holders::answer_holder(self, holder, overlay);
                }
            }
            return;
        }
        if !self.ctx.directory.is_site(overlay) {
            return;
        }

        let tree = self.memberships.rooted(overlay);
        let registers_itself =
            |node| node == me || tree.is_some_and(|it| it.root.roster.contains(node));
        let stays = |node| registers_itself(node) || entries.iter().any(|entry| entry.0 == node);
        let route = self.services.routes.get_mut(&overlay);
        if route.is_some_and(|route| route.retain_registered(stays)) {
            self.push_replicas(now, overlay);
        }

        for (holder, entry) in entries.iter().filter(|entry| !registers_itself(entry.0)) {
            match codec::decode_wire(entry) {
                Ok(HolderEntry(replica, rate)) => {
                    self.on_registration(now, *holder, overlay, replica, rate);
                }
                Err(_) => self.remove_replica(now, overlay, *holder),
            }
        }
    }

    /// Passes a holder's entry to `fetch`, which takes it to any root.
    fn report_entry(&mut self, overlay: OverlayId, is_urgent: bool) {
        let Some((replica, rate)) = self.describe_replica(overlay) else {
            return;
        };
        if let Some(local) = self.services.replicas.get_mut(&overlay) {
            local.is_reported = true;
        }

        self.ctx.emit(Event::Entry {
            overlay,
            entry: Some(codec::encode(&HolderEntry(replica, rate))),
            is_urgent,
        });
    }

    /// The local replica and its requests per second, which then count as sent.
    fn describe_replica(&mut self, overlay: OverlayId) -> Option<(Replica, Option<f32>)> {
        let local = self.services.replicas.get_mut(&overlay)?;
        local.has_new_load = false;

        let mut replica = Replica::new(self.ctx.me.clone(), self.ctx.position, &local.status);
        let (access, directory) = (&self.ctx.access, &self.ctx.directory);
        replica.proof = access.prove_replica(directory, overlay, &replica.statement());
        Some((replica, local.status.served))
    }

    /// Registers the local replica directly, unless it is a holder at another root.
    pub(super) fn send_registration(&mut self, now: Time, overlay: OverlayId) {
        if self.services.held.contains(overlay) && !self.is_root(overlay) {
            return;
        }
        let Some(root) = self
            .ctx
            .directory
            .live_root(overlay)
            .map(|it| it.root.clone())
        else {
            return;
        };
        let Some((replica, rate)) = self.describe_replica(overlay) else {
            return;
        };
        // The root treats the connection as proof that the replica is alive.
        let remote = (root.id != self.ctx.me.id).then_some(root.id);
        let local = self.services.replicas.get_mut(&overlay);
        let before = local.and_then(|local| std::mem::replace(&mut local.root, remote));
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
        if local.is_reported {
            self.ctx.emit(Event::Entry {
                overlay,
                entry: None,
                is_urgent: true,
            });
        }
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
        if !(is_member || is_holder) || replica.contact.id != from {
            return;
        }

        // Idle sites repeat their entries. `remove_unpermitted` reviews the permits of known ones.
        let route = self.services.routes.get(&overlay);
        let is_known = is_holder && route.is_some_and(|route| route.has_verified(&replica));
        if is_known || self.verify(overlay, &replica) {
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
