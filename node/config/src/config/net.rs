//! Settings for connections to other nodes.

use std::path::PathBuf;

use libp2p::Multiaddr;

use super::Rule;

/// Listeners, discovery and access to other nodes.
#[derive(Clone, Debug, PartialEq)]
pub struct NetConfig {
    /// Listen addresses; at least one.
    pub listen: Vec<Multiaddr>,
    /// Whether `listen` has its default value. The node skips default addresses that are unusable.
    pub listen_is_default: bool,
    /// UDP port for measurements between unconnected nodes; 0 is any free port. `None`: nodes dial
    /// to measure.
    pub ping_port: Option<u16>,
    /// A 32-byte private network key in libp2p's key file format; QUIC is off then.
    pub psk_file: Option<PathBuf>,
    /// The public key of a closed network.
    pub network_key: Option<[u8; 32]>,
    /// The ticket for that network. The node removes the file once it is a member.
    pub ticket_file: Option<PathBuf>,
    /// Addresses to dial first, with or without a final `/p2p/ID`.
    pub bootstrap: Vec<Multiaddr>,
    /// Whether to discover nodes in the local network.
    pub mdns: bool,
    /// Peer discovery by a distributed hash table.
    pub kademlia: Kademlia,
    /// Private addresses from other nodes that this node dials and passes on.
    pub private_addresses: PrivateAddresses,
    /// If not empty, the node connects only to these peers and address blocks.
    pub allow: Vec<Rule>,
    /// Peers and address blocks that the node never connects to.
    pub deny: Vec<Rule>,
    /// NAT traversal.
    pub nat: NatConfig,
}

/// The NAT traversal protocols that the node uses and serves.
#[expect(
    clippy::struct_excessive_bools,
    reason = "each is an independent configuration key"
)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NatConfig {
    /// Whether to ask the router for a port mapping.
    pub upnp: bool,
    /// Whether to ask other nodes to test this node's reachability.
    pub autonat_client: bool,
    /// Whether to test the reachability of other nodes.
    pub autonat_server: bool,
    /// Whether to accept connections through circuit relays, and to punch holes (`DCUtR`).
    pub relay_client: bool,
    /// Whether to serve as a circuit relay while this node is publicly reachable.
    pub relay_server: bool,
}

/// Whether and how the node takes part in the hash table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kademlia {
    /// Disabled.
    Off,
    /// As a client until the node is known to be reachable, then as a server.
    Auto,
    /// Sends queries only.
    Client,
    /// Also answers queries.
    Server,
}

/// Private addresses (RFC 1918, CGNAT, ULA) that the node dials and passes on; never loopback.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PrivateAddresses {
    /// Addresses in the node's own subnets.
    Own,
    /// No private addresses.
    Never,
    /// All private addresses, as in a company network or a lab.
    Any,
}
