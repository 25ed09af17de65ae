//! Benchmarks that compare dicast with two other membership protocols on the same workloads.
//!
//! [`drive`] runs a [`side::Side`] through one of two workloads. In W1, every node tracks the mean
//! of values that change each second. W2 covers membership only, before and after a tenth of the
//! nodes crash.
//!
//! The sides are dicast in the simulator ([`dicast`]), the SWIM crate `foca` ([`swim`]), and the
//! gossip crate `chitchat` ([`gossip`]). All use the same topology, values, loss rate and crash
//! ([`world`], [`walk`]), and the same header costs ([`opus_sim::driver::account`]).
//!
//! The sides offer different guarantees, which [`report`] prints with the tables. Foca and chitchat
//! give every node the full member list, and chitchat also every value. Dicast gives a node its
//! region's list and aggregates of the rest. A byte ratio therefore compares two different services
//! that both satisfy the workload.
//!
//! Results are deterministic for dicast and foca. Chitchat picks peers with the system's random
//! generator, so its results vary slightly.
//!
//! The membership benchmarks do not open sockets or measure CPU or memory. They only use settings
//! from each crate's defaults or documentation.
//!
//! Limitations: datagram loss is independent of size, which favours large datagrams. Computation
//! takes no time, and samples are one second apart.
//!
//! [`relay`] is a separate benchmark that compares forwarding over real connections with other
//! systems. [`tunnel`] does the same for port forwarding, and `lossy` for lines that lose packets.
//!
//! Source: design page dicast, section 10.

#![forbid(unsafe_code)]

pub mod dicast;
pub mod drive;
pub mod figures;
pub mod gossip;
#[cfg(target_os = "linux")]
pub mod lines;
pub mod relay;
pub mod report;
mod server;
pub mod side;
pub mod swim;
pub mod tunnel;
pub mod walk;
mod wire;
pub mod world;
