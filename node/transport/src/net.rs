//! The node's network layer: transports, addresses, limits, neighbours and the composed behaviour.

pub mod addr;
mod ahead;
pub mod behaviour;
pub mod book;
pub mod contain;
pub mod datagrams;
pub mod endpoint;
mod filtered;
mod gather;
mod keep;
pub mod limits;
pub mod peers;
pub mod protocols;
pub mod record;
pub mod repoll;
mod security;
mod tls;
pub mod transport;
pub mod twins;

pub use self::{
    behaviour::{
        Behaviour, BehaviourEvent, ControlEvent, KAD_RECORD_TTL, KAD_RECORDS_MAX, LinksEvent,
        Machines, NetOptions, OpusEvent, PublicQuota, ReachEvent,
    },
    transport::{Connections, Guard},
};
