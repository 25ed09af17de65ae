//! The boxed transport, which each layer of the node's transport wraps and returns.

use libp2p::{
    PeerId,
    core::{Transport, muxing::StreamMuxerBox, transport::Boxed},
};

/// Transport of authenticated, multiplexed connections.
pub type Connections = Boxed<(PeerId, StreamMuxerBox)>;

pub(super) type Dial = <Connections as Transport>::Dial;
