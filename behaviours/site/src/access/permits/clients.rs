//! Verdicts on the clients of private services.
//!
//! A replica's node refuses a client whose permit it lacks, and requests that permit. The client's
//! node retries for some seconds anyway, so no client waits here.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use opus_apps::{PeerName, Permit, PermitRole, Spec};
use opus_core::{NodeId, OverlayId, Time};

use super::{Effect, Permits, app, needs_renewal};
use crate::{access::wire::Message, apps::Directory};

/// The roles that include connecting. A permit to connect has the role of receiving.
pub(super) const CLIENT_ROLES: [PermitRole; 2] = [PermitRole::Receive, PermitRole::Serve];

/// Minimum time between two requests to one node, which bans a peer that floods it.
const REQUEST_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum time between two warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Time for which a node must keep trying until its refusal is logged.
const WARNING_DELAY: Duration = Duration::from_secs(2);
/// Maximum number of remembered requests. Overflow: the oldest is forgotten.
const REQUESTS_MAX: usize = 1_024;

/// The clients whose permits were requested.
#[derive(Debug, Default)]
pub(super) struct UnknownClients {
    requests: BTreeMap<(OverlayId, NodeId), RequestTimes>,
    warned_at: Option<Time>,
}

#[derive(Debug)]
struct RequestTimes {
    first: Time,
    last: Time,
}

impl Permits {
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
        !self.is_private(directory, overlay)
            || self.client_permit(overlay, node).is_some()
                && !self.marks(overlay).any(|revoked| revoked.contains(&node))
    }

    /// Handles [`super::Input::Client`].
    pub(super) fn on_client(&mut self, directory: &Directory, overlay: OverlayId, node: NodeId) {
        let claim = self.client_permit(overlay, node).map(|it| *it.claim());
        let is_current = claim.is_some_and(|it| !needs_renewal(&it, self.now_s()));
        if is_current || node == self.me || !self.is_private(directory, overlay) {
            return;
        }
        let Some(first) = self.unknown_clients.request(self.now, overlay, node) else {
            return;
        };
        let rival = None;
        self.send(
            node,
            Message::Request {
                overlay,
                node,
                rival,
            },
        );
        let warned_at = &mut self.unknown_clients.warned_at;
        if let Some(app) = app(directory, overlay).filter(|_| claim.is_none())
            && self.now.since(first) >= WARNING_DELAY
            && warned_at.is_none_or(|at| self.now.since(at) >= WARNING_INTERVAL)
        {
            *warned_at = Some(self.now);
            self.effects.push_back(Effect::Warn(format!(
                "{} refuses the clients of {}, which shows no valid permit; that node needs a \
                 current version, and a permit with --role connect",
                app.app,
                PeerName(node)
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
        if self
            .unknown_clients
            .requests
            .contains_key(&(permit.overlay(), from))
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

impl UnknownClients {
    /// Records a request and returns the time of the first, unless the last one is too recent.
    fn request(&mut self, now: Time, overlay: OverlayId, node: NodeId) -> Option<Time> {
        let first = match self.requests.get(&(overlay, node)) {
            Some(times) if now.since(times.last) < REQUEST_INTERVAL => return None,
            Some(times) if now.since(times.last) < WARNING_DELAY => times.first,
            Some(_) | None => now,
        };
        self.requests
            .insert((overlay, node), RequestTimes { first, last: now });
        if self.requests.len() > REQUESTS_MAX
            && let Some((&oldest, _)) = self.requests.iter().min_by_key(|(_, it)| it.last)
        {
            self.requests.remove(&oldest);
        }
        Some(first)
    }
}
