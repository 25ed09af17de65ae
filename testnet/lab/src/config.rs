//! The configuration and errors of a lab.

use std::time::Duration;

use opus_core::Seed;
use opus_net::{Conditions, Topology, TransitStub, transit_stub::Parameters};
use opus_runtime::MachineConfigs;
use opus_site::circuits::RelayQuota;
use opus_transport::net::peers::MeshConfig;

use crate::Town;

/// Settings of a lab.
#[derive(Clone, Debug)]
pub struct LabConfig {
    /// Delays; its nodes are the lab's nodes.
    pub topology: Topology,
    /// Jitter, loss and capacity of every link.
    pub conditions: Conditions,
    /// Seed for all random choices.
    pub seed: Seed,
    /// Neighbours that each node keeps.
    pub mesh: MeshConfig,
    /// Number of bootstrap peers per node.
    pub bootstraps: usize,
    /// Settings of the machines.
    pub machines: MachineConfigs,
    /// Maximum connections per node.
    pub connections_max: u32,
    /// Whether the nodes run Kademlia, as servers.
    pub kademlia: bool,
    /// Closes the network.
    pub closed: Option<ClosedLab>,
    /// Holds a data directory for each node, which hosting needs.
    pub data_dir: Option<std::path::PathBuf>,
    /// Puts nodes behind routers, and gives all nodes a daemon's default settings. They bootstrap
    /// at node 0, and ignore `bootstraps` and `kademlia`.
    pub town: Option<Town>,
    /// Whether the town's nodes use QUIC, whose packets pass each node's line, instead of TCP.
    pub has_quic: bool,
}

/// A closed network, in which all nodes have the same ticket and also dial its inviter.
#[derive(Clone, Debug)]
pub struct ClosedLab {
    pub network: opus_member::ClosedNetwork,
    /// The secret of the ticket. Its inviter is node 0.
    pub secret: [u8; 16],
    /// Holds each node's state.
    pub dir: std::path::PathBuf,
}

/// An error from starting a lab. No nodes are left running.
#[derive(Debug, thiserror::Error)]
pub enum LabError {
    /// The topology generator failed.
    #[error("the topology cannot be generated: {0}")]
    Topology(String),
    /// The conditions are out of their range.
    #[error("invalid link conditions: {0}")]
    Conditions(#[from] opus_net::BadConditions),
    /// A node could not start.
    #[error("node {node} cannot start: {reason}")]
    Node {
        /// The node's index.
        node: usize,
        /// The cause.
        reason: String,
    },
}

impl LabConfig {
    /// A lab on `topology` with perfect links.
    pub fn new(topology: Topology, seed: Seed) -> Self {
        Self {
            topology,
            conditions: Conditions::default(),
            seed,
            mesh: MeshConfig {
                mesh_min: 3,
                mesh_max: 8,
                interval: Duration::from_secs(1),
            },
            bootstraps: 3,
            machines: MachineConfigs::default(),
            connections_max: 200,
            kademlia: false,
            closed: None,
            data_dir: None,
            town: None,
            has_quic: false,
        }
    }

    /// A lab of `nodes` drawn from a generated wide-area network (transit-stub, as GT-ITM's).
    pub fn wide_area(nodes: usize, seed: Seed) -> Result<Self, LabError> {
        let parameters = Parameters::for_members(nodes);
        let network = TransitStub::new(&parameters, seed.derive("transit-stub", 0))
            .map_err(|error| LabError::Topology(error.to_string()))?;
        let topology = Topology::of_transit_stub(network, nodes, seed.derive("places", 0))
            .map_err(|error| LabError::Topology(error.to_string()))?;
        Ok(Self::new(topology, seed))
    }

    /// A town on a generated wide-area network.
    pub fn town(town: Town, seed: Seed) -> Result<Self, LabError> {
        Ok(Self {
            mesh: MeshConfig::default(),
            connections_max: RelayQuota::DEFAULT_CONNECTIONS,
            town: Some(town),
            ..Self::wide_area(town.nodes(), seed)?
        })
    }

    /// The packet lab: a town with the daemon's QUIC. [`crate::Wires`] shapes its lines.
    pub fn packets(town: Town, seed: Seed) -> Result<Self, LabError> {
        Ok(Self {
            has_quic: true,
            ..Self::town(town, seed)?
        })
    }
}
