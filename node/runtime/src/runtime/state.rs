//! The state of the event loop, and its periodic work.
//!
//! Each part owns its fields and receives the shared [`RuntimeCtx`]. [`Core`] dispatches events to
//! the parts, and implements the operations that involve several of them.

use std::{sync::Arc, time::Duration};

use libp2p::Swarm;
use opus_core::{NodeId, OverlayId, Seed};
use opus_ipc::message::relay::RelayStatus;
use opus_member::{RosterCommand, RosterGossip};
use opus_stack::wiring::Wiring;
use opus_transport::{
    data::Data,
    net::{Behaviour, record, shared_port::SharedPort},
};

use super::{
    addresses::{Addresses, Reachability},
    attachments::{self, Attachments},
    availability::FlowHistories,
    content::ContentControl,
    ctx::RuntimeCtx,
    directory::Directory,
    downloads::Downloads,
    endpoints::Endpoints,
    health::Health,
    helpers::Helpers,
    keys::Keys,
    limits::LimitState,
    market::Market,
    paths::{PathControl, Redials},
    relaying::{RelayProblem, Relaying},
    replicas::Replicas,
    routes::Routes,
};

mod commands;
mod machine_events;
mod own_ips;
mod queries;
mod swarm_events;

/// The state of the event loop. Requests of the service receive it by mutable reference.
pub struct Core {
    ctx: RuntimeCtx,
    wiring: Wiring,
    addresses: Addresses,
    helpers: Helpers,
    health: Health,
    limits: LimitState,
    directory: Directory,
    keys: Keys,
    market: Market,
    routes: Routes,
    replicas: Replicas,
    redials: Redials,
    relaying: Relaying,
    endpoints: Endpoints,
    downloads: Downloads,
    attachments: Attachments,
    histories: FlowHistories,
}

impl Core {
    /// `secret`: the seed of the node's key, which signs service endpoints.
    pub(super) fn new(
        ctx: RuntimeCtx,
        limits: LimitState,
        keys: Keys,
        seed: &Seed,
        secret: &[u8; 32],
    ) -> Self {
        let rng = |purpose| seed.derive(purpose, 0).rng();
        let site = ctx.options.site.as_ref();
        let label = site.map(|site| record::label_of(&ctx.options.network, site));
        Self {
            ctx,
            wiring: Wiring::new(label, rng("tree")),
            addresses: Addresses::new(rng("circuits")),
            helpers: Helpers::default(),
            health: Health::default(),
            limits,
            directory: Directory::default(),
            keys,
            market: Market::default(),
            routes: Routes::new(rng("routes")),
            replicas: Replicas::default(),
            redials: Redials::new(),
            relaying: Relaying::default(),
            endpoints: Endpoints::new(secret),
            downloads: Downloads::default(),
            attachments: Attachments::default(),
            histories: FlowHistories::default(),
        }
    }

    /// Operations on the paths of tunnels.
    pub const fn paths(&mut self) -> PathControl<'_> {
        self.redials.control(&mut self.ctx, &mut self.addresses)
    }

    /// The probe's smoothed round trip to `node`.
    pub fn probed_rtt(&self, node: NodeId) -> Option<Duration> {
        let path = self.ctx.probe().path(self.ctx.now(), node)?;

        Some(Duration::from_micros(path.rtt_smoothed_us.into()))
    }

    /// Copies the addresses that the machines have for `node` into the address book.
    pub(crate) fn learn_addresses(&mut self, node: NodeId) {
        let contacts: Vec<_> = self.contacts().filter(|it| it.id == node).collect();
        for contact in &contacts {
            self.ctx.learn_hint(contact);
        }
    }

    /// Seeks a path to `peer`, or a better one. Repeat it while that is wanted.
    pub(crate) fn need(&mut self, peer: NodeId) {
        if !self.paths().is_connected(peer) {
            self.learn_addresses(peer);
        }
        self.paths().need(peer);
    }

    /// The recent payload of an application, in and out, bit/s.
    pub(crate) fn app_rates(&mut self, app: OverlayId) -> (u64, u64) {
        let activity = self.limits.activity(&self.ctx);
        activity.app_rates(self.ctx.now(), &self.ctx.name_of(app))
    }

    /// Operations on hosted content.
    pub const fn content(&mut self) -> ContentControl<'_> {
        ContentControl(&mut self.ctx)
    }

    pub(super) fn shared_data(&self) -> Arc<Data> {
        Arc::clone(&self.ctx.data)
    }

    pub(super) const fn swarm(&mut self) -> &mut Swarm<Behaviour> {
        &mut self.ctx.swarm
    }

    /// Updates the addresses, the health and the traffic accounts.
    pub(super) fn tick_network(&mut self) {
        self.addresses.poll(&mut self.ctx);
        self.health.poll(&self.ctx, self.is_public());
        self.limits.account(&self.ctx);
        self.redials.expire(self.ctx.now());
        for peer in self.ctx.peers.leaving(self.ctx.now()) {
            self.disconnect(peer);
        }
        self.paths().upgrade_to_quic();
        self.paths().report_to_plans();
        self.poll_relay();
    }

    /// The use of the circuit relay; `None` unless this node is public.
    pub fn relay_status(&mut self) -> Option<RelayStatus> {
        self.poll_relay();
        self.is_public().then(|| self.relaying.status(&self.ctx))
    }

    /// The reason why members lack this node's relay, if they do.
    pub fn relay_problem(&self) -> Option<RelayProblem> {
        if self.is_public() {
            self.relaying.problem(&self.ctx)
        } else {
            None
        }
    }

    fn poll_relay(&mut self) {
        let is_public = self.is_public();
        self.relaying.poll(&mut self.ctx, is_public);
    }

    fn is_public(&self) -> bool {
        self.addresses.reach(&self.ctx) == Reachability::Yes
    }

    /// Samples the counters of the flows, and drops unused member lists.
    pub(super) fn tick_flows(&mut self) {
        self.histories.poll(&self.ctx);
        attachments::prune_members(&self.ctx);
    }

    /// Polls the wiring, between reading the clients' counters and passing on its results.
    pub(super) fn tick_wiring(&mut self) {
        self.sync_charter();
        let is_public = self.is_public();
        let relays = self.addresses.reserved_relays();
        let connectivity = self.helpers.connectivity(&self.ctx, is_public, &relays);
        self.routes.collect_lookups(&mut self.wiring.subscriptions);
        self.wiring.poll(&mut self.ctx, &connectivity);
        self.endpoints.poll(&mut self.ctx, &mut self.wiring);
        self.routes
            .sync(&mut self.ctx, &mut self.wiring.subscriptions);
    }

    /// Spreads or enforces a new charter.
    pub fn sync_charter(&mut self) {
        super::charter::sync(&mut self.ctx);
    }

    /// Applies the latest guests, groups and names now, instead of at the next poll.
    pub fn sync_roster(&mut self) {
        super::charter::sync_roster(&mut self.ctx);
    }

    /// Claims the short name of a local deployment, if that is free in a closed network.
    pub fn claim_name(&mut self, app: &opus_apps::AppRef) {
        super::names::claim_if_free(&mut self.ctx, app);
    }

    /// Claims the names of earlier deployments by `owners`. Returns `false` if it is too early.
    pub(crate) fn claim_deployed(&mut self, owners: &std::collections::BTreeSet<[u8; 32]>) -> bool {
        super::names::claim_deployed(&mut self.ctx, owners)
    }

    /// The machine that spreads the list of a closed network.
    pub fn roster(&self) -> Option<&RosterGossip> {
        self.ctx.roster()
    }

    /// Finds the machines that are online, unless the last result is younger than `age_max`.
    pub fn call_roll(&mut self, age_max: Duration) {
        self.ctx.roster_command(RosterCommand::Call(age_max));
    }

    /// The entrance for nodes that connect to a gateway's port.
    pub fn shared_port(&self) -> SharedPort {
        self.ctx.guard.shared_port().clone()
    }

    /// Withdraws the values of local programs whose keys have changed.
    pub(super) fn tick_keys(&mut self) {
        self.keys.poll(&mut self.ctx);
    }

    /// Searches Kademlia for nearby peers if the mesh has too few neighbours.
    pub(super) fn fill_mesh(&mut self) {
        let kept = self.ctx.swarm.behaviour().links.peers.kept();
        if kept < self.ctx.options.mesh.mesh_min {
            self.ctx.find_peers_near(self.ctx.peer_id());
        }
    }
}

impl std::fmt::Debug for Core {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Core")
            .field("me", &self.ctx.me)
            .finish_non_exhaustive()
    }
}
