//! The node's network layer: transports, addresses, limits, neighbours and the composed behaviour.

pub mod addr;
mod ahead;
pub mod behaviour;
pub mod book;
mod circuit_dials;
mod connections;
pub mod contacts;
pub mod contain;
mod corrected;
pub mod datagrams;
pub mod endpoint;
pub(crate) mod expiry;
mod gather;
pub mod greeting;
pub(crate) mod keep;
pub(crate) mod layers;
pub mod limits;
pub mod own_device;
pub mod peers;
pub mod protocols;
pub mod quic;
pub mod record;
pub mod repoll;
mod security;
pub mod shared_port;
pub mod tcp_paths;
mod tls;
pub mod transport;
pub mod twins;
pub mod upnp;

pub use self::{
    behaviour::{
        Behaviour, BehaviourEvent, ControlEvent, KAD_RECORD_TTL, KAD_RECORDS_MAX, LinksEvent,
        Machines, NetOptions, OpusEvent, ReachEvent,
    },
    connections::Connections,
    corrected::RelayLoad,
    transport::Guard,
};
