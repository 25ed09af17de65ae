//! `tunnel.forward`: tunnels for the clients of a program, with events about their paths and ends.

use std::net::SocketAddr;

use opus_core::Malformed;
use serde::{Deserialize, Serialize};

use super::{Fault, Proto, TunnelOpen, Via, route::tunnel};
use crate::body::{bodies, flag};

/// `tunnel.forward`. After the reply, one [socket is passed](crate::tunnel::descriptor), and the
/// connection then carries a [`TunnelEvent`] in each block.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TunnelForward {
    /// `name.owner`, or a local name.
    pub app: String,
    /// The port that clients request. Defaults to the replica's first port of the protocol.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// Defaults to TCP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proto: Option<Proto>,
    /// The address of the only client, as `IP:PORT`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client: Option<String>,
    /// Whether the program passes a TCP listener, whose clients the node accepts. For admins.
    #[serde(default, deserialize_with = "flag")]
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub listen: bool,
}

impl TunnelForward {
    /// Returns the service and port that clients are connected to.
    pub fn target(&self) -> TunnelOpen {
        TunnelOpen {
            app: self.app.clone(),
            port: self.port,
            proto: self.proto,
        }
    }

    /// Returns `client` as an address.
    pub fn client_address(&self) -> Option<SocketAddr> {
        self.client.as_ref()?.parse().ok()
    }
}

/// An event of `tunnel.forward`. `peer` is the replica's node, and `client` an `IP:PORT`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "lowercase")]
#[non_exhaustive]
#[expect(missing_docs, reason = "the variants share their fields")]
pub enum TunnelEvent {
    /// The path to a replica, at the start of each connection and after each change. Without `via`,
    /// clients wait for one.
    Path { peer: String, via: Option<Via> },
    /// A listener's client has reached a replica.
    Opened { client: String, peer: String },
    /// A listener's client has reached no replica and was reset, or the listener is unusable.
    Refused {
        client: Option<String>,
        fault: Fault,
    },
    /// A connection has ended. `cut` is the cause, if it was cut.
    Closed {
        client: Option<String>,
        cut: Option<String>,
    },
    /// An event of a later version.
    #[serde(other)]
    Unknown,
}

bodies!(TunnelForward => forward, TunnelEvent);

fn forward(params: &TunnelForward) -> Result<(), Malformed> {
    if params.client.is_some() && params.client_address().is_none() {
        return Err(Malformed::Invalid("client must be IP:PORT"));
    }
    if params.listen && (params.client.is_some() || params.proto == Some(Proto::Udp)) {
        return Err(Malformed::Invalid("listen excludes client and UDP"));
    }
    tunnel(&params.target())
}
