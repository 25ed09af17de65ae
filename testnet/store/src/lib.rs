//! The lab of replicated stores: the code of [`opus_store`] on a paused clock.
//!
//! A [`StoreWorld`] has nodes, links that lose and delay messages, and disks that drop what was not
//! synced. [`drawn`] applies random faults to it, and `porcupine-rs` judges the history.
//!
//! Limitations: there is no libp2p here. The cases of `opus-testnet internet` cover real links.

#[cfg(test)]
mod cases;
mod disk;
pub mod drawn;
mod history;
mod node;
pub mod sweep;
mod world;

pub use self::world::{StoreWorld, run};
