//! Building blocks of all Opus protocols: the [`Machine`] trait, time, identities, timers, a
//! bounded CBOR codec, bounded collections, token buckets, backoff, seeds, cache hints, and units
//! of sizes and rates.
//!
//! A protocol is a sans-I/O state machine. It takes inputs and the current time, and returns
//! outputs and its next deadline. The same code therefore runs in the simulator, the lab and the
//! node. [`machine`] defines the contract. The `testing` feature adds drivers that check it for any
//! machine in virtual time.
//!
//! This crate contains no protocol, transport, clock or system randomness.
//!
//! Weakness: outside the codec, bounds count items rather than bytes. A machine that stores large
//! values must choose its capacities accordingly.

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod backoff;
pub mod bounded;
pub mod bucket;
pub mod cache;
mod cluster;
pub mod codec;
pub mod contact;
pub mod datagram;
pub mod flat;
mod hybrid;
pub mod id;
pub mod machine;
mod output_queue;
pub mod pack;
pub mod seed;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod time;
pub mod timers;
pub mod units;
pub mod wire;

pub use crate::{
    backoff::Backoff,
    bounded::{BoundedMap, BoundedQueue},
    bucket::Bucket,
    cluster::{ClusterRef, LEVELS_MAX},
    codec::{Limits, Malformed, Wire},
    contact::{Contact, Hint, HomeRouter},
    flat::FlatMap,
    hybrid::HybridMap,
    id::{NodeId, OverlayId},
    machine::{Input, Lane, Machine, Offence, Output},
    output_queue::OutputQueue,
    seed::{Draws, Rng, Seed},
    time::{Deadline, Time},
    timers::Timers,
};
