//! dicast: cluster membership and aggregates with error bounds. Nodes form a hierarchy of clusters
//! with elected agents. Each node knows its own cluster exactly and the whole tree approximately,
//! at a cost that does not grow with the tree.
//!
//! # Membership
//!
//! - **Clusters.** The members of a level-1 cluster are nodes; a level `l` cluster consists of
//!   clusters of level `l - 1`. Sizes range from d to 3d - 1. Each cluster has one agent, which
//!   holds the authoritative roster.
//! - **Join.** A new node asks any member for the root, descends to the nearest child on each
//!   level, and joins a level-1 cluster.
//! - **Heartbeats.** Members send a heartbeat to the agent in every interval. The agent sends its
//!   own to deputies in every interval, and to leaves in every fifth. It carries digests of the
//!   roster and the path, and a member with different digests requests an update. Single changes
//!   are sent immediately.
//! - **Takeover.** A deputy whose pings to the agent fail claims the role from the parent, which
//!   must have lost contact too. A parent grants each epoch once, and only for clusters that it
//!   named. A deputy that acts without a grant renames the cluster. Two agents therefore never hold
//!   the same cluster and epoch. No quorum is needed, so both sides of a partition keep working.
//! - **Lease.** An entry lasts only while the member renews it: by heartbeats, or by naming the
//!   cluster when the agent or a witness pings it.
//! - **Local health.** A slow node waits longer before it suspects peers, and holds no agent role.
//!   Its own stalls never count as silence of its peers.
//! - **Split and merge.** Above 3d - 1 members, a cluster splits by the members' delays to two
//!   poles. Below d, it merges into the nearest sibling. The parent updates both clusters in one
//!   step.
//! - **One role per node.** An agent that is elected on a higher level transfers its lower role to
//!   a deputy.
//! - **Tree merge.** A cluster that lost its parent asks its former ancestors, then all known
//!   contacts, and finally becomes a root. Agents contact other subtrees, and the smaller of two
//!   trees joins the larger. Roots publish themselves in a directory, which roots and isolated
//!   nodes query.
//!
//! - **Audit.** Level-1 members compare the agent's snapshots with their own values. Deputies also
//!   compare them with the parent's record and with other members' values. Two accusations remove
//!   the agent.
//!
//! # Aggregation
//!
//! [`aggregate`] contains the computation, as plain data and functions. A key defines an accuracy
//! target and a function over all nodes: count, sum, mean, variance, extremes, top-k, quantiles or
//! distinct count. Values travel up the tree as mergeable records. A sender stays silent while its
//! value is within a filter, whose width the parent grants from the key's accuracy budget.
//!
//! Each result states its node count, its maximum age and bounds for the true value. The bounds
//! derive from the widths in force, so they hold while budgets shift, reports are lost and agents
//! change. Reports ride on heartbeats, results return in pushes, and agent heartbeats confirm them.
//! A node queries them with [`Dicast::view`].
//!
//! # Code
//!
//! `machine` holds the parts and routes inputs to them. They share `ctx`, which contains the
//! outputs and this node's position in the `tree`. The protocol steps are grouped by side:
//! `membership` for members, `agent` for agents, `values` for aggregation, and `discovery`,
//! `colocation` and `audit`. The types in [`cluster`], [`wire`] and [`aggregate`] are plain data.
//!
//! # Non-goals
//!
//! dicast provides no consensus, keeps no history, and reports only aggregates of remote clusters.
//! It does not depend on the probe: the node measures delays on request ([`Event::Measure`]).
//!
//! # Weaknesses
//!
//! - A misreporting node shifts a sum by up to the key's range for each slot that it holds. Claims,
//!   grants and values are unsigned. An agent that colludes with its deputies controls its cluster,
//!   and two colluding members can remove an honest agent. Agents above level 1 are not audited.
//! - The bounds cover filters, rounding and duplicates. Missing nodes are only counted. Ages assume
//!   a full round trip of transit time, so they err on the high side.
//! - Sketches are sent whole instead of as deltas. Distinct counts are estimates with statistical
//!   bounds.
//! - If a root and all its deputies crash together, the subtrees need tens of seconds to find each
//!   other.
//!
//! Source: Opus 3.3, "Scalable tracking of system characteristics".

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod agent;
pub mod aggregate;
mod audit;
pub mod cluster;
mod collector;
mod colocation;
mod config;
mod connections;
mod contacts;
mod ctx;
mod decide;
mod discovery;
mod event;
mod health;
mod keys;
pub mod label;
mod machine;
mod membership;
#[cfg(test)]
mod misreport;
mod requests;
mod slot_map;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod timer;
mod tree;
mod values;
pub mod wire;

pub use crate::{
    collector::Echo,
    config::{Config, LivenessConfig},
    event::{Command, DirectoryName, Event, Refusal},
    keys::Definition,
    machine::Dicast,
    values::query::Scope,
    wire::Message,
};
