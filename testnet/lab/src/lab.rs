//! Starts, kills and restarts the nodes of a lab.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::future::join;
use libp2p::{Multiaddr, core::transport::MemoryTransport, identity::Keypair, multiaddr::Protocol};
use opus_api::service::{NodeService, ProcessInfo};
use opus_config::state::{StateDir, StateError};
use opus_core::{NodeId, Seed};
use opus_ipc::serve::{About, Roles, Server};
use opus_member::{Admission, Ticket};
use opus_net::Network;
use opus_runtime::{Core, Handle, Parts, Runtime, admission::Gatekeeper, tunnel};
use opus_site::DirectoryCommand;
use opus_swarm::meter::{Direction, Meter, RateLimit};
use opus_transport::{
    net::{Guard, NetOptions, addr::Policy, limits::AddressLimits, transport},
    task::PanicWatch,
};
use rand::seq::index;
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep},
};
use tracing::Instrument;

use crate::{
    Door, EmulatedTransport, LabConfig, LabError, Wires,
    packets::{LabHost, LabSocket},
    town::defaults::{self, NetParts},
};

/// Number of in-process ports reserved per lab.
const PORTS: u64 = 1 << 20;
/// Time in which a stopping node hands over its roles. That takes a few round trips.
const DRAIN: Duration = Duration::from_secs(1);
/// The network name of all nodes.
pub(crate) const NETWORK: &str = "main";

/// A running lab. Dropping it ends its nodes, and panics if any task of its runtime has panicked.
#[derive(Debug)]
pub struct Lab {
    /// Start of the clock that all nodes share.
    started: Instant,
    config: LabConfig,
    wires: Wires,
    nodes: Vec<Slot>,
    panics: PanicWatch,
}

impl Drop for Lab {
    fn drop(&mut self) {
        self.panics.assert_none();
    }
}

#[derive(Debug)]
struct Slot {
    keypair: Keypair,
    secret: [u8; 32],
    id: NodeId,
    boots: u32,
    /// The specs that a killed node knew, which a daemon keeps in its data directory.
    stored: Vec<DirectoryCommand>,
    door: Door,
    running: Option<Running>,
}

#[derive(Debug)]
struct Running {
    handle: Handle,
    meter: Meter,
    task: JoinHandle<()>,
    /// Accepts the clients of local replicas, and verifies remote ones.
    tunnels: JoinHandle<((), ())>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.task.abort();
        self.tunnels.abort();
    }
}

impl Lab {
    /// Idle connection timeout. It is short, because hundreds of nodes share one process's memory.
    pub const IDLE: Duration = Duration::from_secs(1);

    /// Makes the network and starts all its nodes. Must be called in a tokio runtime.
    ///
    /// In a town only the servers start. [`Lab::restart`] starts each home.
    pub fn start(config: LabConfig) -> Result<Self, LabError> {
        // In-process ports are global, so each lab needs its own range.
        static BASE: AtomicU64 = AtomicU64::new(1);
        let base = BASE.fetch_add(1, Ordering::Relaxed) * PORTS;
        let network = Network::new(config.topology.clone(), config.conditions, config.seed)?;
        let count = config.topology.len();
        let nodes = (0..count)
            .map(|node| Slot::new(node, config.seed))
            .collect::<Result<_, _>>()?;
        let (wires, starting) = match config.town {
            Some(town) => (
                Wires::of_town(network, town, config.has_quic, config.seed),
                town.servers,
            ),
            None => (Wires::new(network, base, config.seed), count),
        };
        let mut lab = Self {
            started: Instant::now(),
            config,
            wires,
            nodes,
            panics: PanicWatch::start(),
        };
        for node in 0..starting {
            lab.launch(node)?;
        }
        Ok(lab)
    }

    fn launch(&mut self, node: usize) -> Result<(), LabError> {
        let failed = |reason: String| LabError::Node { node, reason };
        let net = self
            .net_parts(node)
            .map_err(|error| failed(error.to_string()))?;
        let gatekeeper = self
            .gatekeeper(node)
            .map_err(|error| failed(error.to_string()))?;
        let slot = &mut self.nodes[node];
        let seed = self.config.seed.derive("node", node as u64);
        let mut machines = self.config.machines.clone();
        machines.probe.epoch = self.started.elapsed();
        let meter = net.guard.traffic().meter().clone();
        let parts = Parts {
            keypair: slot.keypair.clone(),
            transport: net.transport,
            line: Some(Box::new(LabSocket::for_datagrams(&self.wires, node))),
            relay_client: net.relay_client,
            guard: net.guard,
            gatekeeper,
            options: net.options,
            machines,
            boots: slot.boots,
            seed: seed.derive("boot", u64::from(slot.boots)),
        };
        slot.boots += 1;
        let (runtime, handle) = Runtime::new(parts).map_err(|error| failed(error.to_string()))?;
        let stored = std::mem::take(&mut slot.stored);
        handle.order(|core| {
            for spec in stored {
                core.directory_command(spec);
            }
        });
        let about = About {
            node: slot.keypair.public().to_peer_id().to_string(),
            id: slot.id,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            network: NETWORK.to_owned(),
        };
        let mut process = ProcessInfo::in_process();
        if let Some(dir) = &self.config.data_dir {
            let state = StateDir::open(&dir.join(node.to_string()));
            process.state = Some(state.map_err(|error| failed(error.to_string()))?);
        }
        let service = NodeService::new(handle.clone(), process);
        let serving = tunnel::serve(service.tunnels());
        let tunnels = tokio::spawn(join(serving, tunnel::verify(service.tunnels())));
        let task = tokio::spawn(runtime.run().instrument(tracing::info_span!("lab", node)));
        if let Some(permits) = net.permits {
            tokio::spawn(defaults::apply_limits(handle.clone(), permits));
        }
        *slot.door.server() = Some(Server::new(Arc::new(service), about));
        slot.running = Some(Running {
            handle,
            meter,
            task,
            tunnels,
        });
        self.wires.network().restart(node);
        Ok(())
    }

    fn net_parts(&self, node: usize) -> anyhow::Result<NetParts> {
        let keypair = &self.nodes[node].keypair;
        if let Some(town) = self.config.town {
            let base = NetOptions {
                listen: vec![self.wires.address(node)],
                bootstrap: Vec::from_iter((node > 0).then(|| self.full_address(0))),
                mesh: self.config.mesh,
                connections_max: self.config.connections_max,
                ..NetOptions::isolated()
            };
            let host = self.config.has_quic.then(|| LabHost {
                wires: self.wires.clone(),
                node,
                seed: self.config.seed.derive("quic", node as u64),
            });
            return defaults::net_parts(town, node, &self.wires, keypair, base, host);
        }

        let emulated = EmulatedTransport::new(MemoryTransport::default(), node, self.wires.clone());
        Ok(NetParts {
            transport: transport::secure(emulated, keypair)?,
            relay_client: None,
            guard: Guard::new(Policy::Any, &[]),
            options: self.options(node),
            permits: None,
        })
    }

    fn gatekeeper(&self, node: usize) -> Result<Option<Gatekeeper>, StateError> {
        let Some(closed) = &self.config.closed else {
            return Ok(None);
        };
        let ticket = Ticket {
            inviter: self.id(0),
            secret: closed.secret,
        };
        let mut admission = Admission::new(
            closed.network.clone(),
            self.nodes[node].secret,
            Some(ticket),
        );
        admission.describe(opus_member::SelfDescription {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            ..opus_member::SelfDescription::default()
        });
        let dir = StateDir::open(&closed.dir.join(node.to_string()))?;
        Ok(Some(Gatekeeper::open(&dir, admission)?.0))
    }

    fn options(&self, node: usize) -> NetOptions {
        let mut rng = self.config.seed.derive("bootstrap", node as u64).rng();
        let count = self.config.bootstraps.min(self.nodes.len() - 1);
        let others = index::sample(&mut rng, self.nodes.len() - 1, count).into_iter();
        let bootstrap = others
            .map(|other| if other >= node { other + 1 } else { other })
            .chain(self.config.closed.as_ref().map(|_| 0))
            .map(|other| self.full_address(other))
            .collect();
        NetOptions {
            listen: vec![self.wires.address(node)],
            bootstrap,
            mesh: self.config.mesh,
            connections_max: self.config.connections_max,
            kademlia: self
                .config
                .kademlia
                .then_some(Some(libp2p::kad::Mode::Server)),
            address_limits: AddressLimits::default(),
            idle_timeout: Self::IDLE,
            // Lab nodes never change, so one exchange is enough.
            identify_interval: Duration::from_secs(24 * 3_600),
            ..NetOptions::isolated()
        }
    }

    /// The address of a node, ending in its peer id.
    pub fn full_address(&self, node: usize) -> Multiaddr {
        let peer = self.nodes[node].keypair.public().to_peer_id();
        self.wires.address(node).with(Protocol::P2p(peer))
    }

    /// Number of nodes, running or not.
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Whether there is no node.
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// The emulated network, to cut and repair.
    pub fn wires(&self) -> &Wires {
        &self.wires
    }

    /// The settings.
    pub fn config(&self) -> &LabConfig {
        &self.config
    }

    /// The identity of a node.
    pub fn id(&self, node: usize) -> NodeId {
        self.nodes[node].id
    }

    /// The node with this identity.
    pub fn index_of(&self, id: NodeId) -> Option<usize> {
        self.nodes.iter().position(|slot| slot.id == id)
    }

    /// Whether a node runs.
    pub fn is_running(&self, node: usize) -> bool {
        self.nodes[node].running.is_some()
    }

    /// The running nodes, with their indices.
    pub fn running(&self) -> impl Iterator<Item = (usize, &Handle)> {
        (0..self.len()).filter_map(|node| Some((node, self.handle(node)?)))
    }

    /// A running node.
    pub fn handle(&self, node: usize) -> Option<&Handle> {
        self.nodes[node]
            .running
            .as_ref()
            .map(|running| &running.handle)
    }

    /// Sets `limits.up` at a running node of a town, until it restarts.
    pub fn limit_upload(&self, node: usize, kbit_per_s: u64) {
        let limit = RateLimit {
            bytes_per_s: 125 * kbit_per_s,
            is_default: false,
        };
        let running = self.nodes[node].running.as_ref().expect("the node runs");
        running.meter.set_rate(Direction::Up, Some(limit));
    }

    /// Returns the node's IPC endpoint, which does not borrow the lab.
    pub fn door(&self, node: usize) -> Door {
        self.nodes[node].door.clone()
    }

    /// Accepts programs of a running node on a Unix socket, until dropped; `None` if it does not
    /// run.
    pub fn serve_ipc(
        &self,
        node: usize,
        listener: tokio::net::UnixListener,
    ) -> Option<impl Future<Output = ()> + Send + 'static> {
        let server = self.nodes[node].door.server().clone()?;
        Some(async move { server.accept(listener, Roles::of_this_machine()).await })
    }

    /// Stops nodes as their operators do: they leave their overlays and the hierarchy first.
    pub async fn stop(&mut self, nodes: &[usize]) {
        for handle in nodes.iter().filter_map(|&node| self.handle(node)) {
            handle.order(Core::drain);
        }
        sleep(DRAIN).await;
        for &node in nodes {
            self.kill(node).await;
        }
    }

    /// Kills a node like a power failure, without notifying its peers. Its programs are
    /// disconnected.
    pub async fn kill(&mut self, node: usize) {
        let slot = &mut self.nodes[node];
        let Some(mut running) = slot.running.take() else {
            return;
        };
        self.wires.network().crash(node);
        if let Some(server) = slot.door.server().take() {
            server.close();
        }
        let specs = running.handle.ask(|core| {
            let specs = core.site().apps().map(|row| row.app.signed.encode());
            specs.map(DirectoryCommand::RestoreSpec).collect()
        });
        slot.stored = specs.await.unwrap_or_default();
        running.task.abort();
        // The address is only free once the task has ended.
        drop((&mut running.task).await);
    }

    /// Starts a killed node again, with its identity, its specs and the next boot count.
    pub fn restart(&mut self, node: usize) -> Result<(), LabError> {
        if self.is_running(node) {
            return Ok(());
        }
        self.launch(node)
    }
}

impl Slot {
    fn new(node: usize, seed: Seed) -> Result<Self, LabError> {
        let secret = seed.derive("identity", node as u64).bytes();
        let keypair = Keypair::ed25519_from_bytes(secret);
        let keypair = keypair.map_err(|e| LabError::Node {
            node,
            reason: e.to_string(),
        })?;
        let id = opus_swarm::node_id(&keypair.public().to_peer_id());
        let reason = "not an ed25519 key".to_owned();
        let id = id.ok_or(LabError::Node { node, reason })?;
        Ok(Self {
            keypair,
            secret,
            id,
            boots: 1,
            stored: Vec::new(),
            door: Door::default(),
            running: None,
        })
    }
}
