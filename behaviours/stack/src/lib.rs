//! The wiring between the machines of a node.

#![forbid(unsafe_code)]

pub mod measure;
mod outbox;
mod peer;
mod standing;
mod status;
mod trading;

pub use crate::{
    peer::{Peer, PeerCommand, PeerConfig, PeerEvent, PeerMessage},
    standing::{standing, traded},
    status::{Status, StatusMessage},
    trading::{Trading, TradingCommand, TradingEvent, TradingMessage},
};
