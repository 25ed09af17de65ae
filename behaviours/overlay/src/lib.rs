//! Builds overlay topologies from measured delays, without global knowledge.
//!
//! An overlay with one sender is a light approximate shortest-path tree (LAST). An overlay with
//! many senders is a k-spanner; see [`spanner`].
//!
//! In a LAST, each member's delay along the tree is at most alpha times its direct delay to the
//! root, and the total edge cost is low. Each member knows only `O(log n)` others, and switches
//! step by step to the cheapest parent that the bound allows. Delays are round-trip times (RTTs).
//! The cost of an edge is its RTT, unless operators set a [`price`].
//!
//! # Terms
//!
//! - *Knob*: alpha of a LAST, or k of a spanner. The root sets it, and each change starts an
//!   *epoch*.
//! - *Branch*: a member and all its descendants.
//! - *Slack*: the extra delay that a branch tolerates before one of its members exceeds its bound.
//! - *Violator*: a member that is over its delay bound.
//! - *Orphan*: a member without a parent, other than the root.
//!
//! # How it works
//!
//! - **Joining** (`search.rs`). A new member sends an offer to the root. A full member refuses and
//!   names children with free slots, so the search walks down the tree. An orphan tries its nearest
//!   ancestors first.
//! - **Discovery** (`discovery.rs`). All members measure a few landmarks, which lets any two
//!   estimate their RTT. Members gossip with close peers, and spend a small probe budget on the
//!   most promising ones.
//! - **Ticks** (`schedule.rs`). A tick runs gossip, probes and at most one parent switch. The
//!   interval is 5 s, or 0.5 s for new members and violators.
//! - **Parent choice** (`drift.rs`). A member picks the cheapest candidate that keeps its own
//!   bound, saves at least 0.5 %, and adds no more delay than the slack of its branch.
//! - **Edge reversal** (`reversal.rs`). If no switch helps, a member can reverse the path to an
//!   ancestor, which removes an expensive edge higher up.
//! - **Parent switch** (`switch.rs`). The new parent sends a claim up to the root. Each hop can
//!   refuse it because of a loop, a concurrent switch or outdated delays. No member takes a lock.
//! - **Heartbeats** (`member/heartbeat.rs`). Every 2 s they carry knob, delay and path down, and
//!   slack and sums up. An edge closes after three missed heartbeats, or with its connection.
//! - **Failover** (`failover.rs`). A member whose parent is reported as silent switches to a backup
//!   parent, which it knows in advance.
//! - **Slots** (`tree/slots.rs`, `crowding.rs`). An eighth of a member's child slots is reserved
//!   for orphans and violators. When slots run out, closer children take precedence. A root
//!   first gives violators up to a quarter more slots.
//! - **Capacity** (`tree/capacity.rs`). The node can lower a member's number of children at any
//!   time, down to 0. Surplus children find a new parent before they leave.
//! - **Limited senders** (`tree/senders.rs`). With a [`SenderLimit`], the root and each sending
//!   member have a fixed number of neighbours. Other members replace a child that cannot forward.
//! - **Sums** (`census.rs`). The root learns the size, cost and delay penalty of the whole tree,
//!   and a lower bound on the cost of the best tree.
//!
//! The node performs the measurements ([`Event::Measure`], [`Command::Measured`]) and forwards
//! frames along [`Event::Edges`]. It can report failures early with [`Command::Suspect`] and
//! [`Command::Retire`], and read [`Overlay::status`] at any time.
//!
//! # Structure
//!
//! [`Overlay`] dispatches inputs to one `Member` per overlay. A member consists of parts with
//! private state. The parts share the node's `Local` and the member's `TreeState` through a `Ctx`.
//! A part that needs another part returns a value, on which the member acts.
//!
//! # Non-goals
//!
//! The crate does not measure delays or forward frames, and it depends on no other protocol.
//! Spanner edges are chosen by RTT alone; only the underlying tree follows prices.
//!
//! # Weaknesses
//!
//! - Delays and slack are not verified. A member that misreports them misplaces its neighbours.
//! - A new member without children is accepted without a claim, so a concurrent switch of an
//!   ancestor can briefly push it over its bound. An attacker with many identities can occupy a
//!   slot with each for three heartbeats.
//! - With few slots, no tree within the bound may exist. Members then keep the best parent found
//!   and emit [`Event::BoundMissed`]. Making room at the root for a violator pushes other members
//!   over their bounds for a few ticks.
//! - Every claim travels to the root, which costs one message per level. It cannot stop at the
//!   first common ancestor, because known paths may be outdated.
//! - The sums at the root lag by one heartbeat per level of the tree.
//! - All members contact the landmarks as soon as they are chosen. If 10,000 members join together,
//!   each landmark receives all their probes within seconds.
//! - This crate does not elect a root. After a crash of the root, its children wait for it to
//!   return or for [`Command::Reroot`].
//!
//! Source: Opus 3.1; Khuller, Raghavachari, Young 1995, "Balancing minimum spanning trees and
//! shortest-path trees"; Kostic, Vahdat 2001, "Latency versus cost optimizations in hierarchical
//! overlay networks".

#![forbid(unsafe_code)]

mod broken;
mod census;
mod command;
mod config;
mod connections;
mod crowding;
mod ctx;
mod discovery;
mod drift;
mod failover;
mod local;
mod machine;
mod member;
pub mod price;
mod punches;
mod reversal;
mod rtt;
mod schedule;
mod search;
pub mod spanner;
mod starvation;
mod sums;
mod switch;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod tree;
pub mod wire;

pub use crate::{
    command::{
        AvoidReason, Avoided, Capacity, Command, EdgeStatus, Event, Exploration, FlowProgress,
        MeshStatus, OverlayKind, Refusal, SampledMember, SenderLimit, StarvationStatus, Status,
    },
    config::Config,
    machine::Overlay,
    price::Provider,
    spanner::MeshSums,
    sums::BranchSums,
    wire::{Message, Rate},
};
