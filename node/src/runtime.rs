//! The loop of a node: one swarm, the glue between the machines, and what the service asks.
//!
//! All decisions are the site manager's; this loop carries words between it, the other machines,
//! the data plane and the service. It runs over any transport: real sockets in the daemon, the
//! emulated network in the lab.

mod addresses;
mod availability;
mod bootstrap;
mod choice;
mod circuits;
mod datagrams;
mod directory;
mod endpoints;
mod followed;
mod glue;
mod handle;
mod health;
mod help;
mod items;
mod keys;
mod leases;
mod lending;
mod limits;
mod links;
mod market;
mod network;
mod place;
mod prices;
mod reach;
mod routes;
mod told;
mod tree;
mod tunnels;

use std::{collections::BTreeMap, sync::Arc};

use futures::StreamExt;
use libp2p::{Multiaddr, PeerId, Swarm, identity};
use opus_core::{Contact, Machine as _, NodeId, Seed, Time};
use opus_dicast::Dicast;
use opus_fetch::Fetch;
use opus_market::cell::Trader;
use opus_overlay::Overlay;
use opus_probe::Probe;
use opus_relay::Forward;
use opus_site::{Command, Role, Site};
use opus_swarm::{Clock, Stats};
use tokio::sync::{broadcast, mpsc, oneshot};

use self::{
    availability::Histories, circuits::Circuits, endpoints::Endpoints, keys::Keys, links::Links,
    market::Market, routes::Routes, tree::Tree,
};
pub use self::{
    availability::Shares,
    directory::DirectoryCounts,
    endpoints::Sought,
    followed::{Drawn, Followed, Found},
    glue::{AttachReply, Attached, DeployReply, MemberChange},
    handle::{Handle, Place, Stopped},
    health::Ailment,
    keys::KeyReply,
    leases::{Ends, LeaseNews, Stands},
    limits::{MONTH_USED_UP, Permits, SLOWED_EVENT},
    links::PeerRow,
    prices::Prices,
    reach::Reachability,
    routes::Report,
    told::{Level, Tellers, Told},
};
use crate::{
    config::LinkPrices,
    data::Data,
    net::{
        Behaviour, Connections, Guard, Machines, NetOptions,
        datagrams::{Datagrams, Heard, Line},
    },
};

/// Most questions of the service that wait for the loop. Overflow: the asker waits.
const ASKS_MAX: usize = 256;
/// Most reckoned plans that wait for the loop: one of each overlay at a time. Overflow: they wait.
const RECKONED_MAX: usize = 16;
/// Most member changes that a slow watcher may lag behind before it is sent the whole set again.
const MEMBER_LAG_MAX: usize = 256;

/// Each better address of a node begins a new life of its seat in the tree; so many of them fit
/// between two starts.
const HINTS_BITS: u32 = 20;

/// What a node starts from.
pub struct Parts {
    /// Its identity; must be ed25519.
    pub keypair: identity::Keypair,
    /// How connections are made.
    pub transport: Connections,
    /// What carries datagrams to strangers; `None`: their delays are measured by a dial.
    pub line: Option<Box<dyn Line>>,
    /// The circuit relay client that belongs to the transport, if it has one.
    pub relay_client: Option<libp2p::relay::client::Behaviour>,
    /// What may be dialled; shared with the transport where it checks too.
    pub guard: Guard,
    /// Protocols and limits.
    pub options: NetOptions,
    /// Settings of the machines.
    pub machines: MachineConfigs,
    /// How often this identity has started before: makes sequences rise over restarts.
    pub boots: u32,
    /// All randomness of the node.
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
    /// Paths.
    pub probe: opus_probe::Config,
    /// The hierarchy; equal on all nodes of a network.
    pub dicast: opus_dicast::Config,
    /// Overlay edges.
    pub overlay: opus_overlay::Config,
    /// What our operator says that links cost.
    pub prices: LinkPrices,
    /// The data plane.
    pub relay: opus_relay::Config,
    /// Programs that applications bring.
    pub fetch: opus_fetch::Config,
    /// Decisions.
    pub site: opus_site::Config,
    /// Public key of who grants weight to applications; `None`: all have the same.
    pub authority: Option<[u8; 32]>,
    /// Slots. The network's name and the node's secret are filled in from the other parts.
    pub trader: opus_market::cell::Config,
}

/// Why a node could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The identity is not an ed25519 key.
    #[error("the identity must be an ed25519 key")]
    Identity,
    /// An address cannot be listened on.
    #[error("cannot listen on {address}: {reason}; choose another --listen address")]
    Listen {
        /// Which.
        address: Multiaddr,
        /// Why.
        reason: String,
    },
}

/// The loop's state. Questions of the service get it by mutable reference.
pub struct Core {
    swarm: Swarm<Behaviour>,
    data: Arc<Data>,
    guard: Guard,
    datagrams: Option<Datagrams>,
    options: NetOptions,
    me: NodeId,
    clock: Clock,
    links: Links,
    limited: limits::Limited,
    reach: Reachability,
    circuits: Circuits,
    around: addresses::Surroundings,
    vigil: health::Vigil,
    tree: Tree,
    keys: Keys,
    market: Market,
    helpers: help::Helpers,
    prices: Prices,
    routes: Routes,
    endpoints: Endpoints,
    tellers: Tellers,
    histories: Histories,
    deploys: BTreeMap<u64, oneshot::Sender<DeployReply>>,
    attaches: BTreeMap<u32, (Role, oneshot::Sender<AttachReply>)>,
    ended: BTreeMap<u32, oneshot::Sender<String>>,
    /// For programs that are fetched.
    waiting: items::Waiting,
    members: broadcast::Sender<MemberChange>,
    /// Answers to the jobs of the site manager.
    reckoned: mpsc::Sender<Command>,
    ids: u64,
    draining: bool,
}

impl std::fmt::Debug for Core {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Core")
            .field("me", &self.me)
            .finish_non_exhaustive()
    }
}

/// A node that is not running yet.
#[derive(Debug)]
pub struct Runtime {
    core: Core,
    asks: mpsc::Receiver<handle::Ask>,
    /// What came in by datagrams.
    heard: mpsc::Receiver<Heard>,
    reckoned: mpsc::Receiver<Command>,
}

impl Runtime {
    /// Builds the node and starts listening. Run it with [`Runtime::run`].
    pub fn new(mut parts: Parts) -> Result<(Self, Handle), StartError> {
        let clock = Clock::new();
        let peer = parts.keypair.public().to_peer_id();
        let me = opus_swarm::node_id(&peer).ok_or(StartError::Identity)?;
        let seed = parts.seed;
        let rng = |purpose| seed.derive(purpose, 0).rng();
        let keys = Keys::new(me, parts.machines.site.keys_max);
        let (datagrams, heard) = open_datagrams(&mut parts, clock);
        let network = &parts.options.network;
        parts.machines.site.network.clone_from(network);
        let secret = secret_of(&parts.keypair).ok_or(StartError::Identity)?;
        let market = open_market(&mut parts.machines, network, secret);
        let prices = std::mem::take(&mut parts.machines.prices);
        let machines = machines_of(parts.machines, me, parts.boots, seed, clock, &parts.guard);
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
        let prices = Prices::begin(prices, &mut behaviour);
        let (swarm, limited) = start_swarm(parts.transport, behaviour, peer, &parts.options)?;
        let (asks_in, asks) = mpsc::channel(ASKS_MAX);
        let (reckoned_in, reckoned) = mpsc::channel(RECKONED_MAX);
        let (members, _) = broadcast::channel(MEMBER_LAG_MAX);
        let tellers = Tellers::new(clock);
        let handle = Handle::new(asks_in, Arc::clone(&data), me, clock, tellers.clone());
        let core = Core {
            swarm,
            data,
            guard: parts.guard,
            datagrams,
            options: parts.options,
            me,
            clock,
            links: Links::default(),
            limited,
            reach: Reachability::default(),
            circuits: Circuits::new(rng("circuits")),
            around: addresses::Surroundings::default(),
            vigil: health::Vigil::default(),
            tree: Tree::new(rng("tree")),
            keys,
            market,
            helpers: help::Helpers::default(),
            prices,
            routes: Routes::new(rng("routes")),
            endpoints: Endpoints::new(&secret),
            tellers,
            histories: Histories::default(),
            deploys: BTreeMap::new(),
            attaches: BTreeMap::new(),
            ended: BTreeMap::new(),
            waiting: items::Waiting::new(),
            members,
            reckoned: reckoned_in,
            ids: 0,
            draining: false,
        };
        let runtime = Self {
            core,
            asks,
            heard,
            reckoned,
        };
        Ok((runtime, handle))
    }

    /// Runs until every [`Handle`] is gone, or a question stops it.
    pub async fn run(self) {
        let Self {
            mut core,
            mut asks,
            mut heard,
            mut reckoned,
        } = self;
        let data = Arc::clone(&core.data);
        let mut timers = std::pin::pin!(data.run());
        let mut looks = tokio::time::interval(network::SEEK_INTERVAL);
        let mut addresses = tokio::time::interval(addresses::LOOK);
        let mut seat = std::pin::pin!(tokio::time::sleep(core.seat_wait()));
        let mut waits = true;
        let mut publish = tokio::time::interval(opus_site::summary::LOOK);
        let mut flows = tokio::time::interval(availability::LOOK);
        let mut trades = tokio::time::interval(market::LOOK);
        loop {
            tokio::select! {
                event = core.swarm.select_next_some() => core.on_swarm_event(event),
                ask = asks.recv() => match ask {
                    Some(ask) => ask(&mut core),
                    None => return,
                },
                Some(heard) = heard.recv() => core.on_heard(heard),
                Some(answer) = reckoned.recv() => core.behaviour().opus.site.command(answer),
                event = data.next_event() => core.on_relay_event(event),
                _ = looks.tick() => core.fill_mesh(),
                _ = addresses.tick() => {
                    core.look_at_addresses();
                    core.look_at_health();
                    core.account();
                }
                _ = flows.tick() => core.look_at_flows(),
                _ = trades.tick() => {
                    core.look_at_market();
                    core.look_at_helpers();
                    core.look_at_routes();
                }
                _ = publish.tick() => {
                    core.publish_summary();
                    core.look_at_cell();
                    core.look_at_keys();
                }
                () = &mut seat, if waits => {
                    waits = false;
                    core.seek_seat();
                }
                () = &mut timers => return,
            }
        }
    }
}

/// Without them the probe measures by dials.
fn open_datagrams(parts: &mut Parts, clock: Clock) -> (Option<Datagrams>, mpsc::Receiver<Heard>) {
    let line = parts.line.take();
    let (keypair, options, guard) = (&parts.keypair, &parts.options, &parts.guard);
    let (datagrams, heard) = datagrams::start(line, keypair, options, guard, clock);
    parts.machines.probe.datagram.enabled &= datagrams.is_some();
    (datagrams, heard)
}

/// Tells the trader who it is, and when.
fn open_market(machines: &mut MachineConfigs, network: &str, secret: [u8; 32]) -> Market {
    let epoch = machines.probe.epoch;
    let trader = &mut machines.trader;
    network.clone_into(&mut trader.network);
    trader.clock_ms = u64::try_from(epoch.as_millis()).unwrap_or(u64::MAX);
    trader.secret = Some(secret);
    Market::new(machines.authority, epoch)
}

/// The seed of an ed25519 key.
fn secret_of(keypair: &identity::Keypair) -> Option<[u8; 32]> {
    let keypair = keypair.clone().try_into_ed25519().ok()?;
    keypair.secret().as_ref().try_into().ok()
}

/// The machines of node `me`, which knows nobody yet, and its data plane.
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
    let life = u64::from(boots);
    Machines {
        probe: Probe::new(configs.probe, rng("probe")),
        dicast: Dicast::new(
            configs.dicast,
            contact.clone(),
            life << HINTS_BITS,
            rng("dicast"),
        ),
        overlay: Overlay::new(me, configs.overlay, rng("overlay")),
        site: Site::new(configs.site, contact, life, seed),
        trader: Trader::new(configs.trader, me, rng("trader")),
        fetch: Fetch::new(configs.fetch, rng("fetch")),
        data: Arc::new(Data::new(
            Forward::new(configs.relay, me),
            clock,
            guard.traffic().clone(),
        )),
    }
}

fn start_swarm(
    transport: Connections,
    behaviour: Behaviour,
    peer: PeerId,
    options: &NetOptions,
) -> Result<(Swarm<Behaviour>, limits::Limited), StartError> {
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
    Ok((swarm, limits::Limited::new(listeners)))
}

fn swarm_config(options: &NetOptions) -> libp2p::swarm::Config {
    libp2p::swarm::Config::with_tokio_executor()
        .with_idle_connection_timeout(options.idle_timeout)
        .with_max_negotiating_inbound_streams(network::NEGOTIATING_STREAMS_MAX)
        .with_smart_dial()
}

impl Core {
    /// Since the node was built.
    pub fn now(&self) -> Time {
        self.clock.now()
    }

    /// This node.
    pub fn me(&self) -> NodeId {
        self.me
    }

    /// Its libp2p name.
    pub fn peer_id(&self) -> PeerId {
        *self.swarm.local_peer_id()
    }

    /// The data plane.
    pub fn data(&self) -> &Data {
        &self.data
    }

    /// All that the node speaks with its peers, to give orders to.
    pub fn behaviour(&mut self) -> &mut Behaviour {
        self.swarm.behaviour_mut()
    }

    /// The machines, to read.
    pub fn site(&self) -> &Site {
        self.swarm.behaviour().opus.site.machine()
    }

    /// The overlay machine, to read.
    pub fn overlay(&self) -> &Overlay {
        self.swarm.behaviour().opus.overlay.machine()
    }

    /// What each of the node's own protocols sent, received and refused since the start, by the
    /// protocol's name: all but frames, which the data plane counts by flow.
    pub fn protocols(&self) -> [(&'static str, Stats); 6] {
        let behaviour = self.swarm.behaviour();
        [
            (Probe::PROTOCOL, behaviour.opus.probe.stats()),
            (Dicast::PROTOCOL, behaviour.opus.dicast.stats()),
            (Overlay::PROTOCOL, behaviour.opus.overlay.stats()),
            (Site::PROTOCOL, behaviour.opus.site.stats()),
            (Trader::PROTOCOL, behaviour.opus.trader.stats()),
            (Fetch::PROTOCOL, behaviour.opus.fetch.stats()),
        ]
    }

    /// The probe machine, to read.
    pub fn probe(&self) -> &Probe {
        self.swarm.behaviour().opus.probe.machine()
    }
}
