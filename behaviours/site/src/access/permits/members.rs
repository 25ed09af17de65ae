//! Verdicts on the other members of an overlay: receivers, senders and replicas.

use std::collections::BTreeSet;

use opus_apps::{AppKind, Permit, PermitRole, Proof};
use opus_core::{Contact, NodeId, OverlayId};

use super::{Permits, app, needs_renewal, restricted};
use crate::{apps::Directory, wire::Role};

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
        if restricted(directory, overlay).is_none() {
            return true;
        }
        let permit = self.sending_permit(directory, overlay, node.id);
        let claim = permit.map(|permit| *permit.claim());
        if claim.is_none_or(|claim| needs_renewal(&claim, self.now_s())) {
            self.request(directory, overlay, node);
        }
        claim.is_some()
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
        restricted(directory, overlay).is_none_or(|app| {
            self.accept_proof(app, node, &[b"replica", addresses].concat(), proof)
        })
    }
}
