//! A client's request for a replica, and the reasons why it can fail.

use opus_core::OverlayId;

/// The port of a service that a client requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Target {
    /// The service.
    pub service: OverlayId,
    /// The port as clients know it. `None`: the replica's first one of this protocol.
    pub port: Option<u16>,
    /// Whether the port is UDP rather than TCP.
    pub is_udp: bool,
}

impl Target {
    /// Stands for a replica's first TCP port if its program states no number for clients. Such
    /// ports are often drawn, and differ between the replicas of one service.
    pub const OWN_PORT: u16 = 0;
    /// The only port of a hosted application.
    pub const HOSTED_PORT: u16 = 80;

    /// One TCP port of a service.
    pub const fn tcp(service: OverlayId, port: u16) -> Self {
        Self {
            service,
            port: Some(port),
            is_udp: false,
        }
    }

    /// The first TCP port of a service.
    pub const fn first_of(service: OverlayId) -> Self {
        Self {
            service,
            port: None,
            is_udp: false,
        }
    }
}

/// The reason why a client did not reach a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unreached {
    /// The node is unreachable, or has no replica that is ready and accepts connections.
    #[error("no replica accepts clients")]
    Unavailable,
    /// The node has replicas, but none with the port.
    #[error("no replica has this port")]
    NoPort,
    /// The node has reached its limit on clients.
    #[error("the replica's node has reached its limit on clients")]
    Full,
    /// The service is private, and the node knows no valid permit of the client's node. It has
    /// requested one, so a later attempt may succeed.
    #[error("the replica's node has no valid permit of the client's node")]
    Denied,
}
