//! Names of the libp2p protocols whose streams the layers above this one handle.

/// Version 1 of tunnels to replicas, the only one of `a2768d6`.
pub const TUNNEL_PROTOCOL: &str = "/opus/tunnel/1";

/// Version 2 of tunnels to replicas, the newest one of `79caafd0`.
pub const TUNNEL_PROTOCOL_2: &str = "/opus/tunnel/2";

/// Version 3, whose sessions outlive their connections. Nodes try it first.
pub const TUNNEL_PROTOCOL_3: &str = opus_core::protocol!("tunnel");

/// Messages to one member of a group.
pub const DIRECT_PROTOCOL: &str = opus_core::protocol!("direct");

/// Requests for the tree of an overlay.
pub const SURVEY_PROTOCOL: &str = opus_core::protocol!("survey");

/// The states of gateways that serve the same names.
pub const GATEWAY_PROTOCOL: &str = opus_core::protocol!("gateway");

/// The messages of replicated stores.
pub const STATE_PROTOCOL: &str = opus_core::protocol!("state");
