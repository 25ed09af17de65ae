//! Settings of the listeners for clients: DNS, gateways, the page and the metrics.

use std::{net::SocketAddr, str::FromStr, time::Duration};

use hickory_proto::rr::Name;
use opus_apps::AppRef;

use super::Block;

/// Listeners for clients that are not nodes.
#[derive(Clone, Debug, PartialEq)]
pub struct Frontends {
    /// The DNS responder for services, if enabled.
    pub names: Option<DnsConfig>,
    /// Gateway ports and their services.
    pub gateway: Vec<Gate>,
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

/// A gateway's port and its service: `APP=IP:PORT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gate {
    /// The service.
    pub app: AppRef,
    /// Listen address for clients.
    pub listen: SocketAddr,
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

impl FromStr for Gate {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (app, listen) = text.split_once('=').ok_or("must be APP=IP:PORT")?;
        Ok(Self {
            app: AppRef::from_input(app).map_err(|error| format!("{app:?}: {error}"))?,
            listen: listen
                .parse()
                .map_err(|_| format!("{listen:?} is not an address and port"))?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_service_and_listen_address() {
        let gate: Gate = "kv=127.0.0.1:80".parse().unwrap();
        assert_eq!(gate.app.to_string(), "kv");
        assert_eq!(gate.listen.port(), 80);
        for wrong in ["kv", "kv=80", "K=127.0.0.1:80"] {
            assert!(wrong.parse::<Gate>().is_err(), "{wrong}");
        }
    }
}
