//! The node's composed behaviour. The order is limits, Opus protocols, NAT traversal, frames.

#![expect(
    unreachable_code,
    reason = "libp2p's derive wraps events that never occur"
)]

use std::{
    num::{NonZeroU32, NonZeroUsize},
    ops::{Deref, DerefMut},
    time::Duration,
};

use libp2p::{
    Multiaddr, PeerId, StreamProtocol, connection_limits, identify, identity, kad, mdns, ping,
    relay,
    swarm::{NetworkBehaviour, behaviour::toggle::Toggle},
};
use opus_core::Seed;
use opus_dicast::Dicast;
use opus_fetch::{Spread, module::Fetch};
use opus_market::cell::Trader;
use opus_member::RosterGossip;
use opus_overlay::Overlay;
use opus_probe::Probe;
use opus_site::{Site, access::Exchange, help::Help};
use opus_swarm::{Clock, Quiet, frames, streams};

use super::{
    addr::peer_of,
    book::{AddressBook, AddressSource},
    corrected::{BestListeners, BoundedPunches, BoundedRelay, Corrected, DirectedTests, QuicFirst},
    greeting, limits,
    peers::{self, MeshConfig},
    protocols::{
        DIRECT_PROTOCOL, GATEWAY_PROTOCOL, STATE_PROTOCOL, SURVEY_PROTOCOL, TUNNEL_PROTOCOL,
    },
    transport::Guard,
    twins,
};
use crate::data::Data;

/// Interval of libp2p's pings, which supply RTTs for `peers` and detect dead unused connections.
/// The machines detect failures within seconds themselves. More frequent pings made up over half of
/// the idle traffic.
const PING_INTERVAL: Duration = Duration::from_secs(30);

/// All protocols of a node: the control plane and frames.
#[derive(Debug, NetworkBehaviour)]
pub struct Behaviour {
    control: Quiet<Control>,
    frames: Quiet<frames::Behaviour<Data>>,
}

/// An optional libp2p protocol. When disabled, it takes no memory in a connection.
type Optional<B> = Toggle<Quiet<B>>;

/// All protocols except frames. Field order is poll order, so limits deny a connection first.
///
/// The fields are grouped, because the types of each field spell out those of all earlier fields.
/// With all nineteen in one struct, the compiler generated 134 MB of type names.
#[derive(NetworkBehaviour)]
pub struct Control {
    /// Connection management.
    pub links: Links,
    /// The Opus machines.
    pub opus: Opus,
    /// libp2p's protocols that find peers and make nodes behind NATs reachable. No later behaviour
    /// may deny a connection: `AutoNAT` would keep it, and fail an assertion when the peer leaves.
    pub reach: Reach,
}

/// Limits, neighbours, and the protocols of every connection.
#[derive(NetworkBehaviour)]
pub struct Links {
    limits: connection_limits::Behaviour,
    /// Limits per address block, and the operator's lists.
    pub addresses: limits::Behaviour,
    /// Address book and mesh.
    pub peers: peers::Behaviour,
    identify: Corrected<BestListeners>,
    ping: ping::Behaviour,
    /// Detects identities that run twice.
    pub twins: twins::Behaviour,
}

impl Links {
    /// Applies the connection limits, lists and bootstrap addresses of `options` from now on.
    pub fn reconfigure(&mut self, options: &NetOptions) {
        *self.limits.limits_mut() = connection_limits_of(options);
        self.addresses
            .reconfigure(options.address_limits, options.lists.clone());
        self.peers.set_bootstrap(&options.bootstrap);
    }
}

/// Discovery and NAT traversal, each enabled by configuration.
#[derive(NetworkBehaviour)]
pub struct Reach {
    /// Peer discovery; hints only.
    pub kad: Optional<kad::Behaviour<kad::store::MemoryStore>>,
    mdns: Toggle<mdns::tokio::Behaviour>,
    /// Tests whether this node can be dialled, and dials others for their tests. Version 1, because
    /// the client of version 2 tests each address once and never again.
    pub autonat: Optional<Corrected<DirectedTests>>,
    relay_client: Optional<Corrected<QuicFirst>>,
    /// Enabled while this node is verified as public.
    pub relay_server: Optional<Corrected<BoundedRelay>>,
    dcutr: Optional<Corrected<BoundedPunches>>,
}

/// The machines, each with a protocol of its own.
#[derive(NetworkBehaviour)]
pub struct Opus {
    /// Path measurements.
    pub probe: opus_swarm::Behaviour<Probe>,
    /// Cluster membership and aggregates.
    pub dicast: opus_swarm::Behaviour<Dicast>,
    /// Overlay edges.
    pub overlay: opus_swarm::Behaviour<Overlay>,
    /// The site manager.
    pub site: opus_swarm::Behaviour<Site>,
    /// Frame relaying between nodes behind NATs.
    pub help: opus_swarm::Behaviour<Help>,
    /// Requests for missing permits.
    pub access: opus_swarm::Behaviour<Exchange>,
    /// Slot allocation.
    pub trader: opus_swarm::Behaviour<Trader>,
    /// Transfer of application programs.
    pub fetch: opus_swarm::Behaviour<Fetch>,
    /// Transfer of hosted content.
    pub spread: opus_swarm::Behaviour<Spread>,
    /// The list of machines, in a closed network.
    pub roster: Toggle<opus_swarm::Behaviour<RosterGossip>>,
    /// Tunnels from clients to service replicas.
    pub tunnels: streams::Behaviour,
    /// Messages to one member of a group.
    pub direct: streams::Behaviour,
    /// Requests for the tree of an overlay.
    pub survey: streams::Behaviour,
    /// The states of gateways that serve the same names.
    pub gateways: streams::Behaviour,
    /// Replicated stores.
    pub state: streams::Behaviour,
}

/// Reachability tests for other nodes. A failing one takes a pending dial for ten seconds.
const DIAL_BACKS_PER_S: usize = 5;

/// Idle timeout of dicast's substreams. It spans the 5 s between an agent's heartbeats to a leaf,
/// because opening a substream costs three times as much as the heartbeat.
const DICAST_LINGER: Duration = Duration::from_secs(7);

/// Substreams of a tunnel session: two lanes, and queries that measure a connection every 400 ms.
const SESSION_SUBSTREAMS: u32 = 12;
/// Substreams of surveys: one for each overlay.
const SURVEY_SUBSTREAMS: u32 = 64;
/// Substreams of gateways: one for each report, with room for those that a pause has delayed.
const GATEWAY_SUBSTREAMS: u32 = 64;
/// Substreams of stores: three lanes, each of which may be reopened twice as often as usual.
const STATE_SUBSTREAMS: u32 = 6;

/// Which of libp2p's protocols run, and the limits.
#[derive(Clone, Debug)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each is an independent configuration switch"
)]
pub struct NetOptions {
    /// Nodes of another network are disconnected.
    pub network: String,
    /// The node's site, if any.
    pub site: Option<String>,
    /// Listen addresses.
    pub listen: Vec<Multiaddr>,
    /// Bootstrap addresses from the configuration.
    pub bootstrap: Vec<Multiaddr>,
    /// Peers from the previous run, each ending in `/p2p/ID`. Subject to the address policy.
    pub known: Vec<Multiaddr>,
    /// Size of the neighbour mesh.
    pub mesh: MeshConfig,
    /// Maximum established connections.
    pub connections_max: u32,
    /// Limits per address block.
    pub address_limits: limits::AddressLimits,
    /// Kademlia: off, or on with this mode (`None`: client until reachable).
    pub kademlia: Option<Option<kad::Mode>>,
    /// Find neighbours in the local network.
    pub mdns: bool,
    /// Ask the router for a port.
    pub upnp: bool,
    /// Ask others whether this node is reachable.
    pub autonat_client: bool,
    /// Test the reachability of other nodes on request.
    pub autonat_server: bool,
    /// Be reachable through others' circuit relays, for hole punching.
    pub relay_client: bool,
    /// Act as a circuit relay while this node is verified as public.
    pub relay_server: bool,
    /// Whether the node is behind a home router, and may dial private addresses in its own subnets.
    pub home: bool,
    /// Advertise only confirmed addresses to peers.
    pub hide_listen_addresses: bool,
    /// The operator's lists.
    pub lists: limits::Lists,
    /// Timeout for unused connections. It is short, because each circuit takes a place at a relay.
    pub idle_timeout: Duration,
    /// Interval between identify requests.
    pub identify_interval: Duration,
}

impl NetOptions {
    /// Enables only ping, identify and the Opus protocols. For labs, tests and private networks.
    pub fn isolated() -> Self {
        Self {
            network: "main".to_owned(),
            site: None,
            listen: Vec::new(),
            bootstrap: Vec::new(),
            known: Vec::new(),
            mesh: MeshConfig::default(),
            connections_max: 50,
            address_limits: limits::AddressLimits::default(),
            kademlia: None,
            mdns: false,
            upnp: false,
            autonat_client: false,
            autonat_server: false,
            relay_client: false,
            relay_server: false,
            home: false,
            hide_listen_addresses: false,
            lists: limits::Lists::default(),
            idle_timeout: Duration::from_secs(15),
            identify_interval: Duration::from_secs(300),
        }
    }
}

/// Implements `Debug` without fields, because libp2p's behaviours do not implement it.
macro_rules! opaque {
    ($($name:ident)*) => {$(
        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct(stringify!($name)).finish_non_exhaustive()
            }
        }
    )*};
}

opaque!(Control Links Reach Opus);

impl Deref for Behaviour {
    type Target = Control;

    fn deref(&self) -> &Control {
        &self.control
    }
}

impl DerefMut for Behaviour {
    fn deref_mut(&mut self) -> &mut Control {
        &mut self.control
    }
}

/// The machines and the data plane.
#[derive(Debug)]
pub struct Machines {
    /// Path measurements.
    pub probe: Probe,
    /// The hierarchy.
    pub dicast: Dicast,
    /// Overlay edges.
    pub overlay: Overlay,
    /// The site manager.
    pub site: Site,
    /// Slot allocation.
    pub trader: Trader,
    /// Transfer of application programs.
    pub fetch: Fetch,
    /// The list of machines, in a closed network.
    pub roster: Option<RosterGossip>,
    /// The data plane.
    pub data: std::sync::Arc<Data>,
}

/// Capacity of the Kademlia store. It holds records of sites, program providers and replicas
/// ([`super::endpoint`]). The record of dicast's root always fits.
pub const KAD_RECORDS_MAX: usize = 256;
/// Four contacts with their address hints.
const KAD_RECORD_BYTES_MAX: usize = 1_024;
/// Lifetime of a record: three times the republishing interval.
pub const KAD_RECORD_TTL: Duration = Duration::from_secs(900);
/// Interval between mDNS queries, which bounds the time to discover a new node.
const MDNS_QUERY_INTERVAL: Duration = Duration::from_secs(30);

impl Behaviour {
    /// Composes the behaviour of the node with identity `keypair`.
    pub fn new(
        keypair: &identity::Keypair,
        options: &NetOptions,
        guard: &Guard,
        machines: Machines,
        relay_client: Option<relay::client::Behaviour>,
        clock: Clock,
        seed: &Seed,
    ) -> Self {
        let me = keypair.public().to_peer_id();
        let rng = |purpose| seed.derive(purpose, 0).rng();
        let book = address_book(me, options, guard, clock);
        let local = opus_swarm::node_id(&me).unwrap_or(opus_core::NodeId([0; 32]));
        let swarm = opus_swarm::Config::new(local);
        let links = Links {
            limits: connection_limits::Behaviour::new(connection_limits_of(options)),
            addresses: limits::Behaviour::new(options.address_limits, options.lists.clone(), clock),
            peers: peers::Behaviour::new(
                book,
                &options.bootstrap,
                options.mesh,
                clock,
                rng("mesh"),
            ),
            identify: identify_of(keypair, options),
            ping: ping::Behaviour::new(ping::Config::new().with_interval(PING_INTERVAL)),
            twins: twins::Behaviour::new(
                keypair.clone(),
                rand::Rng::next_u64(&mut rng("instance")),
            ),
        };
        let reach = reach_of(me, options, guard, relay_client);
        let roster = machines.roster;
        let roster =
            roster.map(|roster| opus_swarm::Behaviour::new(roster, clock, swarm.direct_only()));
        let opus = Opus {
            probe: opus_swarm::Behaviour::new(machines.probe, clock, swarm.direct_only()),
            dicast: dicast_of(machines.dicast, clock, swarm),
            overlay: opus_swarm::Behaviour::new(machines.overlay, clock, swarm.direct_only()),
            site: site_of(machines.site, clock, swarm),
            help: opus_swarm::Behaviour::new(Help::new(local, rng("help")), clock, swarm),
            access: opus_swarm::Behaviour::new(Exchange::default(), clock, swarm),
            trader: opus_swarm::Behaviour::new(machines.trader, clock, swarm),
            fetch: opus_swarm::Behaviour::new(machines.fetch, clock, swarm),
            spread: spread_of(swarm, clock, rng("spread")),
            roster: roster.into(),
            tunnels: streams::Behaviour::new(TUNNEL_PROTOCOL, local)
                .with_substreams(SESSION_SUBSTREAMS),
            direct: streams::Behaviour::new(DIRECT_PROTOCOL, local).passive(),
            gateways: streams::Behaviour::new(GATEWAY_PROTOCOL, local)
                .with_substreams(GATEWAY_SUBSTREAMS)
                .passive(),
            survey: streams::Behaviour::new(SURVEY_PROTOCOL, local)
                .with_substreams(SURVEY_SUBSTREAMS)
                .passive(),
            state: streams::Behaviour::new(STATE_PROTOCOL, local)
                .with_substreams(STATE_SUBSTREAMS)
                .passive(),
        };
        let control = Control { links, opus, reach };
        Self {
            control: Quiet::new(control),
            frames: Quiet::busy(frames::Behaviour::new(machines.data, local)),
        }
    }
}

fn dicast_of(
    machine: Dicast,
    clock: Clock,
    mut config: opus_swarm::Config,
) -> opus_swarm::Behaviour<Dicast> {
    config.linger = DICAST_LINGER;
    opus_swarm::Behaviour::new(machine, clock, config)
}

/// A node that drains withdraws each of its sites at once.
fn site_of(
    site: Site,
    clock: Clock,
    mut config: opus_swarm::Config,
) -> opus_swarm::Behaviour<Site> {
    config.lane_messages_max = 2_048;
    opus_swarm::Behaviour::new(site, clock, config)
}

/// The lanes of the content transfer hold a whole window of pieces.
fn spread_of(
    mut config: opus_swarm::Config,
    clock: Clock,
    rng: opus_core::Rng,
) -> opus_swarm::Behaviour<Spread> {
    config.lane_bytes_max = 2 * opus_fetch::WINDOW_BYTES_MAX;
    config.lane_messages_max = 1_024;
    opus_swarm::Behaviour::new(Spread::new(config.local, rng), clock, config)
}

fn reach_of(
    me: PeerId,
    options: &NetOptions,
    guard: &Guard,
    relay_client: Option<relay::client::Behaviour>,
) -> Reach {
    Reach {
        kad: options
            .kademlia
            .map(|mode| Quiet::new(kademlia(me, &options.network, mode)))
            .into(),
        mdns: options.mdns.then(|| local_discovery(me)).flatten().into(),
        autonat: (options.autonat_client || options.autonat_server)
            .then(|| Quiet::new(autonat_of(me, options, guard)))
            .into(),
        // libp2p would keep each circuit open for good, unless three punches fail.
        dcutr: relay_client
            .is_some()
            .then(|| Quiet::passive(BoundedPunches::dcutr(me)))
            .into(),
        relay_client: relay_client.map(circuit_client).into(),
        relay_server: options
            .relay_server
            .then(|| Quiet::new(circuit_relay(me)))
            .into(),
    }
}

/// An address book with the peers of the last run.
fn address_book(me: PeerId, options: &NetOptions, guard: &Guard, clock: Clock) -> AddressBook {
    let mut book = AddressBook::new(me, guard.policy());
    for address in &options.known {
        if let Some(peer) = peer_of(address) {
            book.learn(clock.now(), peer, address.clone(), AddressSource::Remote);
        }
    }
    book
}

fn connection_limits_of(options: &NetOptions) -> connection_limits::ConnectionLimits {
    connection_limits::ConnectionLimits::default()
        .with_max_pending_incoming(Some(256))
        .with_max_pending_outgoing(Some(128))
        .with_max_established(Some(options.connections_max))
        // TCP, QUIC, and up to four circuits after both ends have searched for a path.
        .with_max_established_per_peer(Some(6))
}

fn autonat_of(me: PeerId, options: &NetOptions, guard: &Guard) -> Corrected<DirectedTests> {
    let quota = if options.autonat_server {
        DIAL_BACKS_PER_S
    } else {
        0
    };
    DirectedTests::autonat(me, quota, guard.clone())
}

/// libp2p's client accepts up to ten circuits at once, but passes on only one in each poll.
pub(super) fn circuit_client(client: relay::client::Behaviour) -> Quiet<Corrected<QuicFirst>> {
    Quiet::with_polls(Corrected::new(client, QuicFirst::default()), 10)
}

/// Creates the circuit relay, disabled until this node is verified as public. The rate limits allow
/// many nodes behind one address to restart together.
fn circuit_relay(me: PeerId) -> Corrected<BoundedRelay> {
    const BURST: NonZeroU32 = NonZeroU32::new(60).expect("60 is not 0");
    const BURST_CIRCUITS: NonZeroU32 = NonZeroU32::new(256).expect("256 is not 0");
    const BURST_IP: NonZeroU32 = NonZeroU32::new(512).expect("512 is not 0");
    let config = relay::Config {
        max_reservations_per_peer: 2,
        reservation_rate_limiters: Vec::new(),
        // No caps. A circuit ends with either connection, or when its nodes stop using it.
        max_circuit_duration: Duration::from_secs(u32::MAX.into()),
        max_circuit_bytes: 0,
        circuit_src_rate_limiters: Vec::new(),
        ..relay::Config::default()
    };
    let config = config
        .reservation_rate_per_peer(BURST, Duration::from_secs(10))
        .reservation_rate_per_ip(BURST_IP, Duration::from_secs(1))
        .circuit_src_per_peer(BURST_CIRCUITS, Duration::from_millis(200))
        .circuit_src_per_ip(BURST_IP, Duration::from_millis(50));
    let mut relay = BoundedRelay::relay(me, config);
    relay.set_status(Some(relay::Status::Disable));
    relay
}

fn identify_of(keypair: &identity::Keypair, options: &NetOptions) -> Corrected<BestListeners> {
    let config = identify::Config::new(
        greeting::protocol_version(&options.network),
        keypair.public(),
    )
    .with_agent_version(greeting::AGENT.to_owned())
    .with_interval(options.identify_interval)
    .with_push_listen_addr_updates(true)
    // The address book keeps addresses, filtered; identify's own cache would bypass it.
    .with_cache_size(0)
    .with_hide_listen_addrs(options.hide_listen_addresses);
    Corrected::new(identify::Behaviour::new(config), BestListeners::default())
}

fn kademlia(
    me: PeerId,
    network: &str,
    mode: Option<kad::Mode>,
) -> kad::Behaviour<kad::store::MemoryStore> {
    let name = format!("{}/{network}", opus_core::protocol!("kad"));
    let name = StreamProtocol::try_from_owned(name).expect("it begins with a slash");
    let mut config = kad::Config::new(name);
    config
        .set_kbucket_inserts(kad::BucketInserts::Manual)
        .set_record_filtering(kad::StoreInserts::FilterBoth)
        .set_record_ttl(Some(KAD_RECORD_TTL))
        // dicast republishes its own records, and knows when they are outdated.
        .set_replication_interval(None)
        .set_publication_interval(None)
        .set_caching(kad::Caching::Disabled)
        .disjoint_query_paths(true)
        // The mesh queries when it needs neighbours. A bootstrap every five minutes would fully
        // connect small networks for a minute each time.
        .set_periodic_bootstrap_interval(None)
        .set_replication_factor(NonZeroUsize::new(8).expect("8 is not 0"));
    let store = kad::store::MemoryStoreConfig {
        max_records: KAD_RECORDS_MAX,
        max_value_bytes: KAD_RECORD_BYTES_MAX,
        max_provided_keys: 0,
        ..Default::default()
    };
    let store = kad::store::MemoryStore::with_config(me, store);
    let mut behaviour = kad::Behaviour::with_config(me, store, config);
    // In automatic mode, the first relay reservation would make this node a server.
    behaviour.set_mode(Some(mode.unwrap_or(kad::Mode::Client)));
    behaviour
}

fn local_discovery(me: PeerId) -> Option<mdns::tokio::Behaviour> {
    let config = mdns::Config {
        query_interval: MDNS_QUERY_INTERVAL,
        ..mdns::Config::default()
    };
    mdns::tokio::Behaviour::new(config, me)
        .inspect_err(
            |error| tracing::warn!(%error, "failed to start mDNS; local discovery is disabled"),
        )
        .ok()
}
