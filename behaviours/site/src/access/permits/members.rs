//! Verdicts on other nodes: receivers, senders, replicas, and the clients of private services.

use std::collections::BTreeSet;

use opus_apps::{AppKind, Permit, PermitRole, Proof, Spec};
use opus_core::{Contact, NodeId, OverlayId};

use super::{Effect, Permits, app, needs_renewal, restricted};
use crate::{access::wire::Message, apps::Directory, wire::Role};

/// The roles that include connecting. A permit to connect has the role of receiving.
pub(super) const CLIENT_ROLES: [PermitRole; 2] = [PermitRole::Receive, PermitRole::Serve];

impl Permits {
    /// Returns the permit for this node's join, if the application needs any.
    pub(crate) fn own_permit(&self, directory: &Directory, overlay: OverlayId) -> Option<Permit> {
        let spec = directory.spec(overlay)?;
        let receiving = || {
            let permit = self.store.best(overlay, self.me, PermitRole::Receive);
            permit.filter(|_| spec.requires(PermitRole::Receive))
        };
        let sending = self.sending_permit(directory, overlay, self.me);
        sending.or_else(receiving).cloned()
    }

    /// At the root: returns the role in which `node` may join, or `None` to refuse it. A sender
    /// without a permit becomes a receiver, because its node may also have subscribers. A
    /// service has none.
    pub(crate) fn admit_member(
        &mut self,
        directory: &Directory,
        overlay: OverlayId,
        node: NodeId,
        role: Role,
        permit: Option<&Permit>,
    ) -> Option<Role> {
        if let Some((app, permit)) = app(directory, overlay).zip(permit) {
            self.accept(app, permit, node, permit.claim().role);
        }
        // With a single source, only the root sends.
        let lacks_permit = !self.allows(directory, overlay, node, PermitRole::Receive);
        let may_send = self.may_send(directory, overlay, node)
            && (!lacks_permit || directory.has_many_senders(overlay));
        if role != Role::Sink && may_send {
            return Some(role);
        }
        let spec = directory.spec(overlay);
        let is_service = spec.is_some_and(|spec| spec.kind == AppKind::Service);
        (!lacks_permit && (may_send || !is_service)).then_some(Role::Sink)
    }

    /// Returns the permits that travel with a list of the senders `nodes`.
    pub(crate) fn sending_permits(
        &self,
        directory: &Directory,
        overlay: OverlayId,
        nodes: impl IntoIterator<Item = NodeId>,
    ) -> impl Iterator<Item = Permit> {
        let nodes: BTreeSet<NodeId> = nodes.into_iter().collect();
        let permit = move |node| self.sending_permit(directory, overlay, node).cloned();
        nodes.into_iter().filter_map(permit)
    }

    /// Keeps the valid ones among the permits that came with a list of senders.
    pub(crate) fn offer(&mut self, directory: &Directory, overlay: OverlayId, permits: &[Permit]) {
        if let Some(app) = restricted(directory, overlay) {
            for permit in permits {
                self.accept(app, permit, permit.claim().node, app.spec.sending_role());
            }
        }
    }

    /// Like [`Self::may_send`], but requests a permit that is missing or about to lapse.
    pub(crate) fn check_sender(
        &mut self,
        directory: &Directory,
        overlay: OverlayId,
        node: &Contact,
    ) -> bool {
        let roster = directory.roster();
        let needs_permit = restricted(directory, overlay)
            .is_some_and(|app| !app.spec.admits(node.id, app.spec.sending_role(), roster));
        if !needs_permit {
            return self.may_send(directory, overlay, node.id);
        }

        let permit = self.sending_permit(directory, overlay, node.id);
        let claim = permit.map(|permit| *permit.claim());
        if claim.is_none_or(|claim| needs_renewal(&claim, self.now_s())) {
            self.request(directory, overlay, node);
        }
        self.may_send(directory, overlay, node.id)
    }

    /// Signs the addresses of a local replica, if the service needs that.
    pub(crate) fn prove_replica(
        &self,
        directory: &Directory,
        overlay: OverlayId,
        addresses: &[u8],
    ) -> Option<Box<Proof>> {
        self.prove(directory, overlay, &[b"replica", addresses].concat())
    }

    /// Returns whether `node` may serve, and has signed `addresses`.
    pub(crate) fn verify_replica(
        &mut self,
        directory: &Directory,
        overlay: OverlayId,
        node: NodeId,
        addresses: &[u8],
        proof: Option<&Proof>,
    ) -> bool {
        let statement = [b"replica", addresses].concat();
        self.accept_proof(directory, overlay, node, &statement, proof)
    }

    /// Returns whether the spec or a local replica makes a service private.
    pub(crate) fn is_private(&self, directory: &Directory, overlay: OverlayId) -> bool {
        directory.spec(overlay).is_some_and(Spec::is_private)
            || self.marks(overlay).next().is_some()
    }

    /// Returns whether the clients at `node` may reach the local replicas of a service.
    pub(crate) fn may_connect(
        &self,
        directory: &Directory,
        overlay: OverlayId,
        node: NodeId,
    ) -> bool {
        let is_excluded = self.marks(overlay).any(|revoked| revoked.contains(&node))
            || (directory.spec(overlay))
                .is_some_and(|spec| spec.excludes(node, directory.roster()));
        let has_permit = self.client_permit(overlay, node).is_some();
        !is_excluded && (has_permit || self.admits_client(directory, overlay, node))
    }

    /// Returns whether `node` may connect without a permit. A local replica that attached as
    /// private accepts no wide audience.
    pub(super) fn admits_client(
        &self,
        directory: &Directory,
        overlay: OverlayId,
        node: NodeId,
    ) -> bool {
        let is_marked = self.marks(overlay).next().is_some();
        directory.spec(overlay).map_or(!is_marked, |spec| {
            (spec.is_private() || !is_marked) && spec.admits_client(node, directory.roster())
        })
    }

    /// Handles [`super::Input::Client`].
    pub(super) fn on_client(&mut self, directory: &Directory, overlay: OverlayId, node: NodeId) {
        let claim = self.client_permit(overlay, node).map(|it| *it.claim());
        let is_current = claim.is_some_and(|it| !needs_renewal(&it, self.now_s()));
        if is_current || node == self.me || self.admits_client(directory, overlay, node) {
            return;
        }
        let Some(first) = self.unknown_clients.request(self.now, overlay, node) else {
            return;
        };
        self.send(node, Message::Request { overlay, node });
        if let Some(app) = app(directory, overlay).filter(|_| claim.is_none())
            && self.unknown_clients.take_warning(self.now, first)
        {
            let (app, name) = (&app.app, directory.roster().name_of(node));
            self.effects.push_back(Effect::Warn(format!(
                "{app} refuses the clients of {name}, which is outside its audience and shows no \
                 valid permit"
            )));
        }
    }

    /// Keeps a client's permit, if it was requested and is valid.
    pub(super) fn on_client_permit(
        &mut self,
        directory: &Directory,
        from: NodeId,
        permit: &Permit,
    ) {
        if self.unknown_clients.is_requested(permit.overlay(), from)
            && let Some(app) = app(directory, permit.overlay())
        {
            self.accept(app, permit, from, PermitRole::Receive);
        }
    }

    pub(super) fn client_permit(&self, overlay: OverlayId, node: NodeId) -> Option<&Permit> {
        CLIENT_ROLES
            .into_iter()
            .find_map(|role| self.store.get(overlay, node, role))
    }

    /// The revoked nodes of each local replica that attached as private.
    fn marks(&self, overlay: OverlayId) -> impl Iterator<Item = &BTreeSet<NodeId>> {
        let holders = self
            .holders
            .values()
            .filter(move |it| it.overlay == overlay);
        holders.filter_map(|it| it.private.as_ref())
    }
}
