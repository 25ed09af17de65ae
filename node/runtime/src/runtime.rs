//! The event loop of a node, which drives the swarm and runs the requests of the service.
//!
//! The machines make the decisions. The loop passes commands and events between them, the data
//! plane and the service. It runs over any transport: real sockets in the daemon, and the emulated
//! network in the lab.

use std::{sync::Arc, time::Duration};

use futures::future::poll_fn;
use libp2p::{Multiaddr, PeerId, Swarm, identity};
use opus_config::LinkPrices;
use opus_core::{Contact, Hint, NodeId, Seed};
use opus_dicast::Dicast;
use opus_fetch::module::Fetch;
use opus_market::cell::Trader;
use opus_member::RosterGossip;
use opus_overlay::Overlay;
use opus_poll::poll_swarm;
use opus_probe::Probe;
use opus_relay::Forward;
use opus_site::{Command, Site};
use opus_stack::wiring;
use opus_swarm::Clock;
use opus_transport::{
    data::Data,
    net::{
        Behaviour, Connections, Guard, Machines, NetOptions,
        datagrams::{DatagramTransport, Datagrams, InboundDatagram},
    },
};
use tokio::sync::mpsc;

pub use self::{
    addresses::Reachability,
    attachments::{AttachReply, Attached, DeployReply},
    directory::DirectoryCounts,
    endpoints::EndpointCandidate,
    event_log::{EventLog, Level, LoggedEvent},
    handle::{Handle, QueueTicket, Stopped},
    health::HealthProblem,
    keys::KeyReply,
    leases::{LeaseEndReason, LeasePhase, LeaseUpdate},
    limits::{Permits, SLOWED_EVENT},
    other_wires::OtherWire,
    peers::PeerRow,
    prices::PriceSettings,
    routes::{
        ChosenReplica, ClientPlace, NodeRoutes, ReplicaSet, Subscription, TablePage, widest_ips,
    },
    state::Core,
};
use self::{
    ctx::RuntimeCtx, handle::LoopRequest, keys::Keys, limits::LimitState, peers::PeerTable,
};
use crate::admission::{Gatekeeper, exchange::members_only};

mod addresses;
mod attachments;
mod availability;
mod bootstrap;
mod charter;
pub(crate) mod content;
mod ctx;
mod directory;
mod downloads;
mod endpoints;
mod event_log;
mod handle;
mod health;
mod helpers;
mod keys;
mod leases;
mod limits;
mod market;
mod names;
mod other_wires;
pub mod paths;
mod peers;
mod prices;
mod records;
mod relaying;
pub mod replicas;
mod routes;
mod state;
mod successor;
mod trace;
mod wired;

/// Maximum number of queued requests of the service. Overflow: the caller waits.
const REQUESTS_MAX: usize = 256;
/// Maximum number of queued planning results; each overlay has at most one. Overflow: the planning
/// thread waits.
const PLANS_MAX: usize = 16;

/// Maximum number of inbound streams in negotiation; libp2p's default is 128.
const NEGOTIATING_STREAMS_MAX: usize = 32;
/// Interval between checks of whether the mesh needs more neighbours from Kademlia.
const SEEK_INTERVAL: Duration = Duration::from_secs(60);

/// Low bits of dicast's incarnation number. Each address change starts a new incarnation, so this
/// leaves room for about a million changes between two starts.
const HINTS_BITS: u32 = 20;

/// The inputs from which a node is built.
pub struct Parts {
    /// The node's identity; must be ed25519.
    pub keypair: identity::Keypair,
    /// The transport for connections.
    pub transport: Connections,
    /// The datagram socket for probing unconnected peers. With `None`, the probe dials them.
    pub line: Option<Box<dyn DatagramTransport>>,
    /// The circuit relay client that belongs to the transport, if it has one.
    pub relay_client: Option<libp2p::relay::client::Behaviour>,
    /// The dial policy, shared with the transport if that enforces it too.
    pub guard: Guard,
    /// Present in a closed network.
    pub gatekeeper: Option<Gatekeeper>,
    /// Protocols and limits.
    pub options: NetOptions,
    /// Settings of the machines.
    pub machines: MachineConfigs,
    /// Number of earlier starts of this identity. Keeps sequence numbers increasing across
    /// restarts.
    pub boots: u32,
    /// The source of all randomness in the node.
    pub seed: Seed,
}

impl std::fmt::Debug for Parts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Parts")
            .field("options", &self.options)
            .finish_non_exhaustive()
    }
}

/// Settings of the machines.
#[derive(Clone, Debug, Default)]
pub struct MachineConfigs {
    /// Path measurement.
    pub probe: opus_probe::Config,
    /// The hierarchy; must be equal on all nodes of a network.
    pub dicast: opus_dicast::Config,
    /// Overlay construction.
    pub overlay: opus_overlay::Config,
    /// The link prices that the operator has configured.
    pub prices: LinkPrices,
    /// The data plane.
    pub relay: opus_relay::Config,
    /// Transfer of application programs.
    pub fetch: opus_fetch::module::Config,
    /// The site manager.
    pub site: opus_site::Config,
    /// Public key that signs the grants of applications. With `None`, all have the same weight.
    pub authority: Option<[u8; 32]>,
    /// The slot market. The runtime fills in the network name and the node's secret.
    pub trader: opus_market::cell::Config,
}

/// Why a node could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The identity is not an ed25519 key.
    #[error("the identity must be an ed25519 key")]
    Identity,
    /// Listening on an address failed.
    #[error("cannot listen on {address}: {reason}; choose another --listen address")]
    Listen {
        /// The listen address.
        address: Multiaddr,
        /// The innermost error.
        reason: String,
    },
}

/// A node that is not running yet.
#[derive(Debug)]
pub struct Runtime {
    /// Boxed, because the future of [`Runtime::run`] would keep room for several copies.
    core: Box<Core>,
    requests: mpsc::Receiver<LoopRequest>,
    /// Received datagrams.
    received: mpsc::Receiver<InboundDatagram>,
    plans: mpsc::Receiver<Command>,
}

impl Runtime {
    /// Builds the node and starts listening. Run it with [`Runtime::run`].
    pub fn new(mut parts: Parts) -> Result<(Self, Handle), StartError> {
        let clock = Clock::new();
        let peer = parts.keypair.public().to_peer_id();
        let me = opus_swarm::node_id(&peer).ok_or(StartError::Identity)?;
        let seed = parts.seed;
        let keys = Keys::new(me, parts.machines.site.keys_max);
        let (datagrams, received) = open_datagrams(&mut parts, clock);
        let secret = secret_of(&parts.keypair).ok_or(StartError::Identity)?;
        let epoch = parts.machines.probe.epoch;
        configure_signers(&mut parts.machines, &parts.options.network, secret);
        let (mut parts, roster) = close_network(parts, me);
        let authority = parts.machines.authority;
        let prices = std::mem::take(&mut parts.machines.prices);
        let mut machines = machines_of(parts.machines, me, parts.boots, seed, clock, &parts.guard);
        machines.roster = roster;
        let data = Arc::clone(&machines.data);
        let mut behaviour = Behaviour::new(
            &parts.keypair,
            &parts.options,
            &parts.guard,
            machines,
            parts.relay_client,
            clock,
            &parts.seed,
        );
        let prices = PriceSettings::begin(prices, &mut behaviour);
        let (swarm, limited) = start_swarm(parts.transport, behaviour, peer, &parts.options)?;
        let (requests_in, requests) = mpsc::channel(REQUESTS_MAX);
        let (plans_in, plans) = mpsc::channel(PLANS_MAX);
        let log = EventLog::new(clock);
        let handle = Handle::new(
            requests_in,
            Arc::clone(&data),
            me,
            parts.boots,
            clock,
            log.clone(),
            parts.gatekeeper.clone(),
        );
        let ctx = RuntimeCtx {
            me,
            clock,
            epoch,
            log,
            options: parts.options,
            prices,
            authority,
            programs: None,
            hosting: handle.hosting().clone(),
            swarm,
            data,
            guard: parts.guard,
            gatekeeper: parts.gatekeeper,
            roster_revision: None,
            roster_view: handle.roster_sender(),
            datagrams,
            peers: PeerTable::new(),
            hint: Hint::default(),
            draining: false,
            ids: 0,
            plans: plans_in,
        };
        let mut core = Box::new(Core::new(ctx, limited, keys, &seed, &secret));
        core.sync_roster();
        let runtime = Self {
            core,
            requests,
            received,
            plans,
        };
        Ok((runtime, handle))
    }

    /// Runs until every [`Handle`] is dropped or the data plane stops.
    pub async fn run(self) {
        let Self {
            mut core,
            mut requests,
            mut received,
            mut plans,
        } = self;
        let data = core.shared_data();
        let mut timers = std::pin::pin!(data.run());
        let mut mesh = tokio::time::interval(SEEK_INTERVAL);
        let mut addresses = tokio::time::interval(addresses::POLL_INTERVAL);
        let mut keys = tokio::time::interval(opus_site::summary::PUBLISH_INTERVAL);
        let mut flows = tokio::time::interval(availability::SAMPLE_INTERVAL);
        let mut polls = tokio::time::interval(wiring::POLL_INTERVAL);
        loop {
            tokio::select! {
                event = poll_fn(|cx| poll_swarm(core.swarm(), cx)) => core.on_swarm_event(event),
                request = requests.recv() => match request {
                    Some(request) => request(&mut core),
                    None => return,
                },
                Some(datagram) = received.recv() => core.on_datagram(datagram),
                Some(result) = plans.recv() => core.behaviour().opus.site.command(result),
                event = data.next_event() => core.on_relay_event(event),
                _ = mesh.tick() => core.fill_mesh(),
                _ = addresses.tick() => core.tick_network(),
                _ = flows.tick() => core.tick_flows(),
                _ = polls.tick() => core.tick_wiring(),
                _ = keys.tick() => core.tick_keys(),
                () = &mut timers => return,
            }
        }
    }
}

/// Starts the datagram socket. Without one, the probe measures over connections, and the returned
/// receiver is already closed.
fn open_datagrams(
    parts: &mut Parts,
    clock: Clock,
) -> (Option<Datagrams>, mpsc::Receiver<InboundDatagram>) {
    let guard = parts.guard.clone().with_lists(parts.options.lists.clone());
    let (keypair, network) = (&parts.keypair, &parts.options.network);
    let line = parts.line.take();
    let started = line.and_then(|line| Datagrams::start(line, keypair, network, guard, clock));
    parts.machines.probe.datagram.enabled &= started.is_some();
    match started {
        Some((datagrams, heard)) => (Some(datagrams), heard),
        None => (None, mpsc::channel(1).1),
    }
}

/// Gives the machines that sign the network name, the clock and the secret.
fn configure_signers(machines: &mut MachineConfigs, network: &str, secret: [u8; 32]) {
    let epoch = machines.probe.epoch;
    network.clone_into(&mut machines.site.network);
    machines.site.access = opus_site::access::Config { secret, epoch };
    machines.relay.keys = opus_relay::FrameKeys::new(&secret);
    let trader = &mut machines.trader;
    network.clone_into(&mut trader.network);
    trader.clock_ms = u64::try_from(epoch.as_millis()).unwrap_or(u64::MAX);
    trader.secret = Some(secret);
}

/// The seed of an ed25519 key.
fn secret_of(keypair: &identity::Keypair) -> Option<[u8; 32]> {
    let keypair = keypair.clone().try_into_ed25519().ok()?;
    keypair.secret().as_ref().try_into().ok()
}

/// Builds the machines and the data plane of node `me`.
fn machines_of(
    configs: MachineConfigs,
    me: NodeId,
    boots: u32,
    seed: Seed,
    clock: Clock,
    guard: &Guard,
) -> Machines {
    let rng = |purpose| seed.derive(purpose, 0).rng();
    let contact = Contact::bare(me);
    let incarnation = u64::from(boots);
    Machines {
        probe: Probe::new(configs.probe, rng("probe")),
        dicast: Dicast::new(
            configs.dicast,
            contact.clone(),
            incarnation << HINTS_BITS,
            rng("dicast"),
        ),
        overlay: Overlay::new(me, configs.overlay, rng("overlay")),
        site: Site::new(configs.site, contact, incarnation, seed),
        trader: Trader::new(configs.trader, me, rng("trader")),
        fetch: Fetch::new(configs.fetch, rng("fetch")),
        roster: None,
        data: Arc::new(Data::new(
            Forward::new(configs.relay, me),
            clock,
            guard.traffic().clone(),
        )),
    }
}

/// In a closed network, admits only members, and builds the machine that lists them.
fn close_network(mut parts: Parts, me: NodeId) -> (Parts, Option<RosterGossip>) {
    let Some(gatekeeper) = parts.gatekeeper.clone() else {
        return (parts, None);
    };

    parts.machines.site.charter = Some(gatekeeper.read().network().charter());
    parts.transport = members_only(parts.transport, gatekeeper.clone());
    let rng = parts.seed.derive("roster", 0).rng();
    (
        parts,
        Some(RosterGossip::new(me, Arc::new(gatekeeper), rng)),
    )
}

fn start_swarm(
    transport: Connections,
    behaviour: Behaviour,
    peer: PeerId,
    options: &NetOptions,
) -> Result<(Swarm<Behaviour>, LimitState), StartError> {
    let transport = opus_transport::net::contain::contained(transport);
    let transport = opus_transport::net::own_device::without_device(transport);
    let mut swarm = Swarm::new(transport, behaviour, peer, swarm_config(options));
    let mut listeners = Vec::new();
    for address in &options.listen {
        let listening = swarm.listen_on(address.clone());
        let id = listening.map_err(|error| StartError::Listen {
            address: address.clone(),
            reason: bootstrap::innermost(&error),
        })?;
        listeners.push((address.clone(), Some(id)));
    }
    Ok((swarm, LimitState::new(listeners)))
}

fn swarm_config(options: &NetOptions) -> libp2p::swarm::Config {
    libp2p::swarm::Config::with_executor(opus_transport::net::repoll::spawn_connection)
        .with_idle_connection_timeout(options.idle_timeout)
        .with_max_negotiating_inbound_streams(NEGOTIATING_STREAMS_MAX)
        .with_smart_dial()
}
