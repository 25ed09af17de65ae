//! Names of the libp2p protocols whose streams the layers above this one handle.

/// Tunnels from clients to replicas.
pub const TUNNEL_PROTOCOL: &str = opus_core::protocol!("tunnel");

/// Messages to one member of a group.
pub const DIRECT_PROTOCOL: &str = opus_core::protocol!("direct");

/// Requests for the tree of an overlay.
pub const SURVEY_PROTOCOL: &str = opus_core::protocol!("survey");

/// The states of gateways that serve the same names.
pub const GATEWAY_PROTOCOL: &str = opus_core::protocol!("gateway");

/// The messages of replicated stores.
pub const STATE_PROTOCOL: &str = opus_core::protocol!("state");
