//! Settings of the listeners for clients: DNS, gateways, the page and the metrics.

use std::{net::SocketAddr, time::Duration};

use hickory_proto::rr::Name;

use super::{Block, Gate};

/// Listeners for clients that are not nodes.
#[derive(Clone, Debug, PartialEq)]
pub struct Frontends {
    /// The DNS responder for services, if enabled.
    pub names: Option<DnsConfig>,
    /// The addresses of machines and services.
    pub reach_block: opus_reach::AddressBlock,
    /// All gateway entries.
    pub gateway: Vec<Gate>,
    /// Those of them that come from `gateway add`.
    pub gateway_added: Vec<Gate>,
    /// Maximum concurrent clients of services at this node.
    pub clients_max: usize,
    /// Time without traffic after which a client is disconnected.
    pub idle_timeout: Option<Duration>,
    /// The HTTP listener for the page and the metrics.
    pub metrics: Metrics,
    /// Addresses that may read `/metrics` from a listener on a network address.
    pub metrics_allow: Vec<Block>,
}

/// Settings of the DNS responder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DnsConfig {
    /// Listen address, for UDP and TCP.
    pub listen: SocketAddr,
    /// The zone that this node has authority over, such as `opus.`.
    pub zone: Name,
    /// Responses per second for each address block. Loopback is exempt.
    pub rate: u32,
}

/// The HTTP listener for the page and the metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Metrics {
    /// Disabled.
    Off,
    /// On `127.0.0.1`, at the first free port from 4880 to 4889.
    Default,
    /// At this address. One outside loopback serves only `/metrics`.
    At(SocketAddr),
}

impl Metrics {
    /// Parses a validated value.
    pub(super) fn parse(text: &str) -> Self {
        match text {
            "off" => Self::Off,
            address => address.parse().map_or(Self::Default, Self::At),
        }
    }
}
