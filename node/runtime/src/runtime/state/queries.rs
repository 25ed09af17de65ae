//! Read access to the node, for the service and the daemon.

use std::time::Duration;

use libp2p::{Multiaddr, PeerId, multiaddr::Protocol};
use opus_apps::{AppRef, Permit, Spec};
use opus_core::{Contact, Machine, NodeId, OverlayId, Time};
use opus_dicast::Dicast;
use opus_fetch::module::Fetch;
use opus_ipc::message::Availability;
use opus_market::{
    cell::{AppTerms, Trader},
    lease::Lease,
};
use opus_model::grant::Cut;
use opus_overlay::Overlay;
use opus_probe::Probe;
use opus_relay::{FlowId, FlowStats};
use opus_site::{Site, keys::Programs};
use opus_stack::wiring::WiredNode;
use opus_swarm::Stats;
use opus_transport::{data::Data, net::limits::Denied};
use tokio::sync::broadcast;

use super::Core;
use crate::runtime::{
    addresses,
    directory::DirectoryCounts,
    health::HealthProblem,
    leases::LeaseUpdate,
    other_wires::OtherWire,
    peers::{ConnectedPeer, PeerRow},
    prices::PriceSettings,
};

impl Core {
    /// Time since the node was built.
    pub fn now(&self) -> Time {
        self.ctx.now()
    }

    /// Seconds since the Unix epoch, by the system clock.
    pub fn now_s(&self) -> u64 {
        self.ctx.now_s()
    }

    /// The libp2p id of this node.
    pub fn peer_id(&self) -> PeerId {
        self.ctx.peer_id()
    }

    /// The site manager.
    pub fn site(&self) -> &Site {
        self.ctx.site()
    }

    /// The overlay machine.
    pub fn overlay(&self) -> &Overlay {
        self.ctx.overlay()
    }

    /// The probe.
    pub fn probe(&self) -> &Probe {
        self.ctx.probe()
    }

    /// The dicast machine.
    pub fn dicast(&self) -> &Dicast {
        self.ctx.dicast()
    }

    /// The trader.
    pub fn trader(&self) -> &Trader {
        self.ctx.trader()
    }

    /// The name of an application, or its overlay id if the spec is unknown.
    pub fn name_of(&self, app: OverlayId) -> String {
        self.ctx.name_of(app)
    }

    /// Whether other nodes can dial this one.
    pub fn reach(&self) -> addresses::Reachability {
        self.addresses.reach(&self.ctx)
    }

    /// The addresses of this node, each ending in `/p2p/ID`: the proven ones, then the listeners.
    pub fn addresses(&self) -> Vec<Multiaddr> {
        self.addresses.addresses(&self.ctx)
    }

    /// Watches the addresses proven reachable, to store them for the next start. They are `None`
    /// until the node has a verdict or a circuit relay.
    pub fn proven_addresses(&self) -> tokio::sync::watch::Receiver<Option<Vec<Multiaddr>>> {
        self.addresses.watch_proven()
    }

    /// The listen addresses, each ending in `/p2p/ID`.
    pub fn listening(&self) -> Vec<Multiaddr> {
        addresses::listening(&self.ctx)
    }

    /// Cause and remedy, while neighbours report another process with this node's identity.
    pub fn duplicate_identity(&self) -> Option<(&'static str, &'static str)> {
        self.health.twin(&self.ctx)
    }

    /// The connectivity problem that has lasted long enough to report. A bootstrap address that
    /// fails at the start is reported immediately, because it is probably wrong.
    pub fn health_problem(&self) -> Option<HealthProblem> {
        self.health.problem(&self.ctx)
    }

    /// The peers that were recently turned away for their wire.
    pub fn other_wires(&self) -> impl Iterator<Item = (NodeId, &OtherWire)> {
        self.health.other_wires(self.now())
    }

    /// The overlays in which local programs have lacked a path to the root for too long.
    pub fn unjoined(&self) -> Vec<OverlayId> {
        self.health.unjoined(self.now())
    }

    /// The estimate of the line.
    pub fn line(&self) -> opus_relay::LineEstimate {
        self.ctx
            .data
            .inspect(opus_relay::Forward::line)
            .unwrap_or_default()
    }

    /// Replaces the estimate of the line.
    pub fn restore_line(&self, estimate: opus_relay::LineEstimate) {
        let restore = opus_relay::LineCommand::Restore(estimate);
        self.ctx.data.command(opus_relay::Command::Line(restore));
    }

    /// Number of forged frames that this node has discarded in `overlay`.
    pub fn forged(&self, overlay: OverlayId) -> u64 {
        self.ctx.data.inspect(|forward| forward.forged(overlay))
    }

    /// Whether frames wait for the line.
    pub fn is_line_full(&self) -> bool {
        self.ctx
            .data
            .inspect(|forward| forward.is_line_full(self.now()))
    }

    /// The key of the limit that has just held back local programs.
    pub fn slowed_by(&self) -> Option<&'static str> {
        self.limits.slowed_by(self.now())
    }

    /// Cause and remedy of a node without peers.
    pub fn explain_isolation(&self) -> (String, String) {
        self.health.explain_isolation(&self.ctx)
    }

    /// Whether the monthly limit has ended the attachments of `app`. A new attachment would only
    /// make its parent send another window.
    pub fn is_cut_off(&self, app: &AppRef) -> bool {
        self.limits.is_cut_off(&self.ctx, app)
    }

    /// Whether the operator has barred an application from this node.
    pub fn is_banned(&self, app: OverlayId) -> bool {
        self.ctx
            .programs
            .as_ref()
            .is_some_and(|programs| programs.banned.contains(&app))
    }

    /// Whether the operator lets this node host the store of an application.
    pub(crate) fn will_host_store(&self, app: OverlayId, owner: &[u8; 32]) -> bool {
        // Like a site, a store needs no further program.
        let (kind, is_own) = (opus_apps::ContentKind::Site, self.site().is_own(owner));
        let programs = self.ctx.programs.as_ref();
        programs.is_some_and(|programs| programs.hosts(app, kind, is_own))
    }

    /// The IP addresses of this node.
    pub fn ips(&self) -> opus_site::routes::NodeAddresses {
        WiredNode::addresses(&self.ctx)
    }

    /// The counters of the directory.
    pub fn directory_counts(&self) -> DirectoryCounts {
        self.directory.directory_counts()
    }

    /// The keys that local programs have defined or set.
    pub fn program_keys(&self) -> &Programs {
        self.keys.program_keys()
    }

    /// The market terms of an application, and the claims of its spec that exceed its grant.
    pub fn terms_of(&self, app: OverlayId, spec: &Spec) -> (AppTerms, Vec<Cut>) {
        self.ctx.grants().terms(app, spec)
    }

    /// Whether `permit` currently gives this node its role in `app`.
    pub fn is_valid_permit(&self, app: &AppRef, permit: &Permit) -> bool {
        let (network, role) = (&self.ctx.options.network, permit.claim().role);
        self.site().app(app).is_ok_and(|row| {
            let verified = permit.verify(row.app, network, self.ctx.me, role, self.now_s());
            verified.is_ok()
        })
    }

    /// The availability of a flow with the counters `stats`; `None` at its source.
    pub fn availability(&self, flow: FlowId, stats: &FlowStats) -> Option<Availability> {
        self.histories.availability(&self.ctx, flow, stats)
    }

    /// This node.
    pub fn me(&self) -> NodeId {
        self.ctx.me
    }

    /// The data plane.
    pub fn data(&self) -> &Data {
        &self.ctx.data
    }

    /// The message counters of each Opus protocol since the start, by protocol name. Frames are not
    /// included, because the data plane counts them per flow.
    pub fn protocols(&self) -> [(&'static str, Stats); 6] {
        let behaviour = self.ctx.swarm.behaviour();
        [
            (Probe::PROTOCOL, behaviour.opus.probe.stats()),
            (Dicast::PROTOCOL, behaviour.opus.dicast.stats()),
            (Overlay::PROTOCOL, behaviour.opus.overlay.stats()),
            (Site::PROTOCOL, behaviour.opus.site.stats()),
            (Trader::PROTOCOL, behaviour.opus.trader.stats()),
            (Fetch::PROTOCOL, behaviour.opus.fetch.stats()),
        ]
    }

    /// Milliseconds since the node was built.
    pub fn uptime_ms(&self) -> u64 {
        self.ctx.clock.now().as_micros() / 1_000
    }

    /// Whether the node is shutting down.
    pub fn is_draining(&self) -> bool {
        self.ctx.draining
    }

    /// Whether draining has finished: the node has left all overlays and its cluster, has sent
    /// all messages, and has removed its port mappings.
    pub fn has_left(&self) -> bool {
        let behaviour = self.ctx.swarm.behaviour();
        let unsent = behaviour.opus.site.unsent()
            + behaviour.opus.overlay.unsent()
            + behaviour.opus.dicast.unsent();
        unsent == 0
            && self.addresses.is_drained()
            && self.ctx.overlay().overlays().next().is_none()
            && !self.ctx.is_in_cluster()
    }

    /// Whether the operator has configured bootstrap addresses.
    pub fn has_bootstrap(&self) -> bool {
        !self.ctx.options.bootstrap.is_empty()
    }

    /// Whether an earlier run has stored the addresses of peers.
    pub fn had_peers_before(&self) -> bool {
        !self.ctx.options.known.is_empty()
    }

    /// The prices of this node's links.
    pub fn prices(&self) -> &PriceSettings {
        &self.ctx.prices
    }

    /// The leases of this node's slots.
    pub fn leases(&self) -> impl Iterator<Item = &Lease> {
        self.market.leases().all()
    }

    /// The number of this node's slots that an application holds.
    pub fn slots_of(&self, app: OverlayId) -> u32 {
        self.market.leases().slots_of(app)
    }

    /// The active and the draining slots of an application on this node.
    pub fn leases_of(&self, app: OverlayId) -> Vec<LeaseUpdate> {
        self.market.leases().of_app(self.ctx.now(), app)
    }

    /// Subscribes to the lease changes of all applications.
    pub fn watch_leases(&self) -> broadcast::Receiver<LeaseUpdate> {
        self.market.leases().subscribe()
    }

    /// Addresses of connected peers to try at the next start, public nodes first. Each ends in
    /// `/p2p/ID`.
    pub fn anchors(&self) -> Vec<Multiaddr> {
        let book = self.ctx.book();
        let known = |peer: &PeerId| book.addresses(peer).into_iter().next();
        let full = |peer: &PeerId| Some(known(peer)?.with(Protocol::P2p(*peer)));
        let (relays, others): (Vec<_>, Vec<_>) =
            self.ctx.peers.iter().partition(|(_, link)| link.is_relay);
        let peers = relays.into_iter().chain(others);
        peers.filter_map(|(peer, _)| full(peer)).collect()
    }

    /// The limit per address or block that was reached within `age_max`, if one was.
    pub fn limit_reached(&self, age_max: Duration) -> Option<Denied> {
        let limits = &self.ctx.swarm.behaviour().links.addresses;
        limits.limit_reached(age_max)
    }

    /// Number of connected peers.
    pub fn peer_count(&self) -> usize {
        self.ctx.peers.iter().len()
    }

    /// Number of peers that are connected through a circuit relay only.
    pub fn relayed_peer_count(&self) -> usize {
        let links = self.ctx.peers.iter().map(|(_, link)| link);
        links.filter(|link| link.direct().next().is_none()).count()
    }

    /// This node, and those that it is connected to, has measured, has admitted or can contact.
    pub fn known_nodes(&self) -> Vec<NodeId> {
        let mut nodes = vec![self.me()];
        nodes.extend(
            self.ctx
                .peers
                .iter()
                .filter_map(|it| opus_swarm::node_id(it.0)),
        );
        nodes.extend(self.probe().paths(self.now()).map(|it| it.0));
        nodes.extend(self.contacts().map(|it| it.id));
        if let Some(gatekeeper) = &self.ctx.gatekeeper {
            nodes.extend(
                gatekeeper
                    .read()
                    .guests()
                    .admitted()
                    .iter()
                    .map(|it| it.node),
            );
        }
        nodes
    }

    /// The members of this node's cell, the roots of applications, and the members of its own.
    pub(super) fn contacts(&self) -> impl Iterator<Item = Contact> {
        let cell = self
            .dicast()
            .leaf()
            .into_iter()
            .flat_map(|it| it.0.roster.iter());
        let roots = self.site().apps().filter_map(|it| it.root);
        let members = self
            .overlay()
            .overlays()
            .flat_map(|it| self.site().members(it));
        let others = cell.map(|it| &it.1.contact).chain(roots).cloned();
        others.chain(members.map(|it| it.contact))
    }

    /// Connected peers, ascending by id.
    pub fn peer_rows(&self) -> Vec<PeerRow> {
        self.ctx
            .peers
            .iter()
            .map(|(peer, link)| self.peer_row(*peer, link))
            .collect()
    }

    fn peer_row(&self, peer: PeerId, link: &ConnectedPeer) -> PeerRow {
        let now = self.ctx.clock.now();
        let path = opus_swarm::node_id(&peer).and_then(|id: NodeId| self.ctx.probe().path(now, id));
        let ping_ms = link.ping.map(|rtt| rtt.as_secs_f64() * 1_000.0);
        let probed_ms = path.map(|path| f64::from(path.rtt_smoothed_us) / 1_000.0);
        let transport = self.ctx.guard.traffic().path_towards(now, peer);
        // The direct connection is in use if there is one.
        let newest = link.direct().last();
        let newest = newest.or_else(|| link.connections.values().next_back());
        let address = newest.map_or_else(Multiaddr::empty, |end| end.address.clone());
        PeerRow {
            peer,
            relayed: link.direct().next().is_none(),
            address,
            rtt_ms: probed_ms.or(ping_ms),
            loss: transport.and_then(|path| path.loss),
            version: link.version.clone(),
        }
    }
}
