//! The state of the event loop, and its periodic work.
//!
//! Each part owns its fields and receives the shared [`RuntimeCtx`]. [`Core`] dispatches events to
//! the parts, and implements the operations that involve several of them.

use std::{sync::Arc, time::Duration};

use libp2p::Swarm;
use opus_core::Seed;
use opus_transport::{data::Data, net::Behaviour};

use super::{
    addresses::Addresses,
    attachments::{self, Attachments},
    availability::FlowHistories,
    ctx::RuntimeCtx,
    directory::Directory,
    downloads::Downloads,
    endpoints::Endpoints,
    health::Health,
    helpers::Helpers,
    hierarchy::{self, Hierarchy},
    keys::Keys,
    limits::LimitState,
    market::Market,
    replicas::Replicas,
    routes::Routes,
};

mod commands;
mod machine_events;
mod queries;
mod swarm_events;

/// The state of the event loop. Requests of the service receive it by mutable reference.
pub struct Core {
    ctx: RuntimeCtx,
    addresses: Addresses,
    helpers: Helpers,
    health: Health,
    limits: LimitState,
    hierarchy: Hierarchy,
    directory: Directory,
    keys: Keys,
    market: Market,
    routes: Routes,
    replicas: Replicas,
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
        market: Market,
        seed: &Seed,
        secret: &[u8; 32],
    ) -> Self {
        let rng = |purpose| seed.derive(purpose, 0).rng();
        Self {
            ctx,
            addresses: Addresses::new(rng("circuits")),
            helpers: Helpers::default(),
            health: Health::default(),
            limits,
            hierarchy: Hierarchy::new(rng("tree")),
            directory: Directory::default(),
            keys,
            market,
            routes: Routes::new(rng("routes")),
            replicas: Replicas::default(),
            endpoints: Endpoints::new(secret),
            downloads: Downloads::default(),
            attachments: Attachments::new(),
            histories: FlowHistories::default(),
        }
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
        self.health.poll(&self.ctx);
        self.limits.account(&self.ctx);
    }

    /// Samples the counters of the flows, and drops unused member lists.
    pub(super) fn tick_flows(&mut self) {
        self.histories.poll(&self.ctx);
        attachments::prune_members(&self.ctx);
    }

    /// Updates the inputs of the trader, the helper protocol and the services.
    pub(super) fn tick_market(&mut self) {
        self.market.poll(&mut self.ctx);
        let (is_public, relays) = (
            self.addresses.reach(&self.ctx) == "yes",
            self.addresses.reserved_relays(),
        );
        self.helpers.poll(&mut self.ctx, is_public, &relays);
        let needs = self.routes.poll(&mut self.ctx);
        self.market.set_client_needs(&mut self.ctx, needs);
        self.replicas.announce(&mut self.ctx, self.market.leases());
        let serving = self.replicas.announced();
        self.endpoints
            .poll(&mut self.ctx, serving, &mut self.routes);
    }

    /// Publishes the site summary, and polls dicast for changes that no event reports.
    pub(super) fn tick_hierarchy(&mut self) {
        self.hierarchy.publish_summary(&mut self.ctx);
        self.hierarchy.poll_cell(&mut self.ctx);
        self.keys.poll(&mut self.ctx);
    }

    /// How long to wait for a neighbour before [`Self::join_hierarchy`].
    pub(super) fn join_delay(&self) -> Duration {
        hierarchy::join_delay(&self.ctx)
    }

    /// Starts dicast, unless a neighbour has already triggered that.
    pub(super) fn join_hierarchy(&mut self) {
        self.hierarchy.start(&mut self.ctx);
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
