//! The permits that a node knows: their verification and expiry.
//!
//! The verdicts are in the submodules: `programs.rs` for local programs, `roots.rs` for root
//! announcements, and `members.rs` for senders, replicas, receivers and clients. `fetch.rs`
//! requests missing evidence, and answers such requests.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use opus_apps::{
    Access, App, EXPIRY_TOLERANCE_S, Permit, PermitClaim, PermitError, PermitRole, Proof,
    RosterView, Spec,
};
use opus_core::{Contact, Deadline, NodeId, OverlayId, Time};

pub(crate) use self::{programs::denial, roots::RootReview};
use super::{
    clients::UnknownClients,
    exchange::{Command, Event},
    requests::Requests,
    store::PermitStore,
};
use crate::{apps::Directory, wire::Role, wire::RootAnnouncement};

mod fetch;
mod members;
mod programs;
mod roots;

/// Longest wait for an expiry, which keeps the arithmetic on times in range.
const EXPIRY_WAIT_MAX: Duration = Duration::from_secs(86_400);
/// Seconds after a sender's expiry at which members request its next permit.
const RENEWAL_S: u64 = EXPIRY_TOLERANCE_S / 2;

/// The node's key and clock.
#[derive(Clone, Default)]
pub struct Config {
    /// The seed of the node's ed25519 key, which signs its root announcements and addresses.
    pub secret: [u8; 32],
    /// The time since the Unix epoch at [`Time::ZERO`].
    pub epoch: Duration,
}

/// An input that concerns permits.
#[derive(Clone, Debug)]
pub enum Input {
    /// From the node: the system's clock was corrected. See [`Config::epoch`].
    Clock(Duration),
    /// From the node: requests the missing permit of a replica that it found by other means.
    Request {
        /// The service's overlay.
        overlay: OverlayId,
        /// The replica's node.
        node: Contact,
    },
    /// From the node: a local replica has a client. Requests its permit, if that is needed and is
    /// missing or about to lapse.
    Client {
        /// The service's overlay.
        overlay: OverlayId,
        /// The client's node.
        node: NodeId,
    },
    /// From the node: a local client has this permit. If it is valid, replicas get it on request.
    Own(Box<Permit>),
    /// From the [`Exchange`](super::Exchange).
    Received(Event),
}

/// Work for the site manager.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// Pass an address to the node, before a dial.
    Contact(Contact),
    /// Pass a message to the exchange.
    Command(Command),
    /// Handle a root announcement that was requested.
    Root {
        from: NodeId,
        announcement: Box<RootAnnouncement>,
    },
    /// Review the attachments, the root, the senders and the replicas of an overlay.
    Changed(OverlayId),
    /// Handle a message about the keys of frames.
    Keys(NodeId, super::KeyMessage),
    /// Log a warning.
    Warn(String),
}

/// The permits that this node knows. See the [module documentation](super).
///
/// Contract: "advance, act, drain". The site calls [`Self::advance`] before each input, so the
/// store never holds an expired permit, and drains [`Self::poll`] after it.
#[derive(Debug)]
pub(crate) struct Permits {
    me: NodeId,
    network: String,
    config: Config,
    now: Time,
    store: PermitStore,
    /// The permits of local programs, by attachment. Bounded by the table of attachments.
    holders: BTreeMap<u32, Holder>,
    requests: Requests,
    /// The highest epoch of a root whose permit has lapsed. Bounded by the directory.
    lapsed_epochs: BTreeMap<OverlayId, u64>,
    unknown_clients: UnknownClients,
    /// The `[access]` and the revoked nodes of the specs in force. Bounded by the directory.
    tables: BTreeMap<OverlayId, (Access, BTreeSet<NodeId>)>,
    /// Overlays with a new `[access]`, whose members must join again if this node is the root.
    new_tables: BTreeSet<OverlayId>,
    /// The next Unix second at which a permit needs renewal or lapses.
    expiry_s: Option<u64>,
    /// The next time at which [`Self::advance`] has work.
    due: Option<Time>,
    effects: VecDeque<Effect>,
}

/// A local program, and the permits that were valid when it attached.
#[derive(Debug)]
struct Holder {
    overlay: OverlayId,
    role: Role,
    claims: Vec<PermitClaim>,
    /// Whether the node itself serves hosted content with it.
    holds_content: bool,
    /// For a replica that attached as private: the revoked nodes of the last private spec. They
    /// stay refused if the next version lacks `connect` and `revoked` by mistake.
    private: Option<BTreeSet<NodeId>>,
}

impl Permits {
    pub(crate) fn new(me: NodeId, network: &str, config: &Config) -> Self {
        Self {
            me,
            network: network.to_owned(),
            config: config.clone(),
            now: Time::ZERO,
            store: PermitStore::new(me),
            holders: BTreeMap::new(),
            requests: Requests::default(),
            lapsed_epochs: BTreeMap::new(),
            unknown_clients: UnknownClients::default(),
            tables: BTreeMap::new(),
            new_tables: BTreeSet::new(),
            expiry_s: None,
            due: None,
            effects: VecDeque::new(),
        }
    }

    /// Sets the time, expires permits and repeats requests.
    pub(crate) fn advance(&mut self, directory: &Directory, now: Time) {
        self.now = now;
        if self.due.is_none_or(|due| due > now) {
            return;
        }
        if self.expiry_s.is_some_and(|at_s| at_s <= self.now_s()) {
            self.expire(directory);
        }
        self.send_requests(directory);
    }

    pub(crate) fn handle(&mut self, directory: &Directory, input: Input) {
        match input {
            Input::Clock(epoch) => {
                self.config.epoch = epoch;
                self.expire(directory);
            }
            Input::Request { overlay, node } => {
                self.check_sender(directory, overlay, &node);
            }
            Input::Client { overlay, node } => self.on_client(directory, overlay, node),
            Input::Own(permit) => {
                if let Some(app) = app(directory, permit.overlay()) {
                    self.accept(app, &permit, self.me, PermitRole::Receive);
                }
            }
            Input::Received(Event { from, message }) => self.on_message(directory, from, message),
        }
    }

    /// Applies a new version of a spec.
    pub(crate) fn on_spec(&mut self, directory: &Directory, overlay: OverlayId) {
        let spec = directory.spec(overlay);
        if let Some(spec) = spec.filter(|it| it.is_private()) {
            let holders = self.holders.values_mut().filter(|it| it.overlay == overlay);
            for revoked in holders.filter_map(|it| it.private.as_mut()) {
                revoked.clone_from(&spec.revoked);
            }
        }
        let access = spec.and_then(|spec| Some((spec.access.clone()?, spec.revoked.clone())));
        let before = match access.clone() {
            Some(access) => self.tables.insert(overlay, access),
            None => self.tables.remove(&overlay),
        };
        if before != access {
            self.new_tables.insert(overlay);
            self.tables.retain(|&it, _| directory.get(it).is_some());
            self.lapsed_epochs
                .retain(|overlay, _| self.tables.contains_key(overlay));
            self.expire(directory);
        }
        // A new kind changes the role that senders need, and content who may serve.
        if before.or(access).is_some() || !self.lapsed(directory, overlay).is_empty() {
            self.changed(overlay);
        }
    }

    /// Reviews each application in which the directory's new roster changes a node's rights.
    pub(crate) fn on_roster(&mut self, directory: &Directory, before: &RosterView) {
        let after = directory.roster();
        let moved = before.moved_nodes(after);

        for App { spec, overlay, .. } in directory.iter().map(|known| &known.app) {
            let rights = |node, roster: &RosterView| {
                let roles = PermitRole::ALL.map(|role| spec.admits(node, role, roster));
                (
                    roles,
                    spec.admits_client(node, roster),
                    spec.excludes(node, roster),
                )
            };
            if (moved.iter()).any(|&node| rights(node, before) != rights(node, after)) {
                self.changed(*overlay);
            }
        }
    }

    pub(crate) fn poll(&mut self) -> Option<Effect> {
        self.effects.pop_front()
    }

    pub(crate) fn deadline(&self) -> Option<Deadline> {
        self.due.map(|at| Deadline {
            at,
            reason: "permits",
        })
    }

    /// Returns whether `node` may take `role`. An unknown application restricts no role.
    pub(crate) fn allows(
        &self,
        directory: &Directory,
        overlay: OverlayId,
        node: NodeId,
        role: PermitRole,
    ) -> bool {
        let roster = directory.roster();
        directory.spec(overlay).is_none_or(|spec| {
            spec.admits(node, role, roster)
                || (self.store.best(overlay, node, role).is_some() && !spec.excludes(node, roster))
        })
    }

    /// Returns whether `node` may send, or serve if the application is a service. A root needs the
    /// same right.
    pub(crate) fn may_send(&self, directory: &Directory, overlay: OverlayId, node: NodeId) -> bool {
        let role = directory.spec(overlay).map(Spec::sending_role);
        role.is_none_or(|role| self.allows(directory, overlay, node, role))
    }

    /// Returns the permit with which `node` sends or serves, if the application requires one.
    fn sending_permit(
        &self,
        directory: &Directory,
        overlay: OverlayId,
        node: NodeId,
    ) -> Option<&Permit> {
        let role = restricted(directory, overlay)?.spec.sending_role();
        self.store.best(overlay, node, role)
    }

    /// Returns the permit in this node's proofs: the owner's, or its own if the audience names it.
    fn proving_permit(&self, directory: &Directory, overlay: OverlayId) -> Option<Permit> {
        let app = restricted(directory, overlay)?;
        if app
            .spec
            .admits(self.me, app.spec.sending_role(), directory.roster())
        {
            return Some(Permit::sign_own(app, &self.network, &self.config.secret));
        }
        self.sending_permit(directory, overlay, self.me).cloned()
    }

    fn prove(
        &self,
        directory: &Directory,
        overlay: OverlayId,
        statement: &[u8],
    ) -> Option<Box<Proof>> {
        let permit = self.proving_permit(directory, overlay)?;
        Some(Box::new(Proof::sign(
            permit,
            statement,
            &self.config.secret,
        )))
    }

    /// Returns whether `node` may send or serve, and has signed `statement` for a narrow audience.
    fn accept_proof(
        &mut self,
        directory: &Directory,
        overlay: OverlayId,
        node: NodeId,
        statement: &[u8],
        proof: Option<&Proof>,
    ) -> bool {
        let is_proven = restricted(directory, overlay).is_none_or(|app| {
            proof.is_some_and(|proof| {
                let permit = proof.permit();
                (self.accept(app, permit, node, app.spec.sending_role())
                    || permit.is_own_of(node, app, &self.network))
                    && proof.covers(statement)
            })
        });
        is_proven && self.may_send(directory, overlay, node)
    }

    /// Verifies a permit from a peer, and keeps it. An invalid one is no offence, because clocks
    /// and spec versions differ between nodes.
    fn accept(&mut self, app: &App, permit: &Permit, node: NodeId, role: PermitRole) -> bool {
        let is_valid = self.verify(app, permit, node, role).is_ok();
        if is_valid {
            self.keep(permit);
        }
        is_valid
    }

    fn verify(
        &self,
        app: &App,
        permit: &Permit,
        node: NodeId,
        role: PermitRole,
    ) -> Result<(), PermitError> {
        let claim = permit.claim();
        let fits = permit.overlay() == app.overlay && claim.node == node;
        // Lists repeat the same permits, and a signature check takes about 50 microseconds.
        if fits && claim.role.includes(role) && self.store.contains(permit) {
            return Ok(());
        }
        permit.verify(app, &self.network, node, role, self.now_s())
    }

    fn keep(&mut self, permit: &Permit) {
        // A local program ends with its own permit, even if the node has a better one.
        let next_s = next_expiry_s(permit.claim(), self.now_s());
        if next_s.is_some_and(|next_s| self.expiry_s.is_none_or(|known| next_s < known)) {
            self.expiry_s = next_s;
            self.schedule();
        }
        if self.store.insert(permit) && permit.claim().role != PermitRole::Receive {
            self.changed(permit.overlay());
        }
    }

    /// Drops lapsed permits, reports the overlays that are affected, and finds the next expiry.
    fn expire(&mut self, directory: &Directory) {
        let (now_s, mut next_s, mut affected) = (self.now_s(), None, BTreeSet::new());
        let mut review = |overlay, claim: &PermitClaim| {
            let spec = directory.spec(overlay);
            let is_valid = spec.is_some_and(|it| claim.check_current(it, now_s).is_ok());
            if !is_valid || needs_renewal(claim, now_s) {
                affected.insert(overlay);
            }
            let own_s = next_expiry_s(claim, now_s).filter(|_| is_valid);
            next_s = next_s.into_iter().chain(own_s).min();
            is_valid
        };
        self.store.retain(|it| review(it.overlay(), it.claim()));
        for holder in self.holders.values() {
            for claim in &holder.claims {
                review(holder.overlay, claim);
            }
        }
        self.expiry_s = next_s;
        self.schedule();
        for overlay in affected {
            self.changed(overlay);
        }
    }

    fn changed(&mut self, overlay: OverlayId) {
        let effect = Effect::Changed(overlay);
        if !self.effects.contains(&effect) {
            self.effects.push_back(effect);
        }
    }

    fn schedule(&mut self) {
        let expiry = self.expiry_s.map(|at_s| {
            let wait = Duration::from_secs(at_s).saturating_sub(self.since_1970());
            // Rounded up, because machines count in microseconds and the clock in nanoseconds.
            self.now + wait.min(EXPIRY_WAIT_MAX) + Duration::from_micros(1)
        });
        self.due = expiry.into_iter().chain(self.requests.next_due()).min();
    }

    fn since_1970(&self) -> Duration {
        self.config.epoch.saturating_add(self.now.since(Time::ZERO))
    }

    fn now_s(&self) -> u64 {
        self.since_1970().as_secs()
    }
}

impl std::fmt::Debug for Config {
    /// Omits the secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut config = f.debug_struct("Config");
        config.field("epoch", &self.epoch).finish_non_exhaustive()
    }
}

fn app(directory: &Directory, overlay: OverlayId) -> Option<&App> {
    directory.get(overlay).map(|known| &known.app)
}

/// Returns the application if the audience of its senders, and so of its root, is narrow.
fn restricted(directory: &Directory, overlay: OverlayId) -> Option<&App> {
    app(directory, overlay).filter(|app| app.spec.requires(app.spec.sending_role()))
}

/// Returns whether only the tolerance keeps a permit valid. Its node may have a newer one by now.
fn needs_renewal(claim: &PermitClaim, now_s: u64) -> bool {
    claim
        .until_s
        .is_some_and(|until_s| until_s.saturating_add(RENEWAL_S) <= now_s)
}

/// Returns the next Unix second at which a valid permit needs renewal or lapses.
fn next_expiry_s(claim: &PermitClaim, now_s: u64) -> Option<u64> {
    if needs_renewal(claim, now_s) {
        claim.rejected_from_s()
    } else {
        claim
            .until_s
            .map(|until_s| until_s.saturating_add(RENEWAL_S))
    }
}
