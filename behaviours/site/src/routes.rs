//! Discovery of the replicas of a service, for the nodes whose clients use it.
//!
//! Replicas are members of the service's overlay. Each *registers* its ports, slots and load with
//! the root, whose table is authoritative. A node with clients *subscribes* at the agent of its
//! cell, which subscribes at the root for the whole cell. Changes are then pushed to both. A dead
//! replica is thus removed as soon as the root loses its connection, and the root serves cells
//! rather than nodes. A node whose agent fails subscribes at the root (`bypass.rs`).
//!
//! Subscribers report how often their clients look the service up. From that and the replicas'
//! request rates, the root estimates the slots needed for one lookup per second. Each node derives
//! its demand in the market from this estimate ([`crate::Event::Replicas`]). The estimate falls
//! only while no replica is overloaded, because overloaded replicas serve less than clients want.
//!
//! The two ends are parts outside the site manager, which the driver feeds: [`Subscriptions`] and
//! [`Failover`] at a client's node, and [`HostedReplicas`] at a replica's node.
//!
//! Replicas may state a capacity and a URL (`offer.rs`). The root then sends each subscriber a
//! weighted sample (`sample.rs`). Any node can also read the whole table (`pages.rs`).
//!
//! If the spec restricts `serve`, each entry carries its node's permit and signature, and every
//! node that receives the entry verifies both. Roots and agents can then only omit replicas or
//! their offers, and change weights.
//!
//! Limitations: otherwise, roots and agents are trusted with the replica list. Each node is trusted
//! with its own address. The table is lost when the root fails, and nodes use their cached lists
//! until a new root has rebuilt it.
//!
//! Source: Opus 2 (request routing) and 3.4.

pub(crate) use self::router::{Router, Services};
pub use self::{
    clients::{Subscriptions, latency_ms, source_of, weights_at},
    exposure::{Accepted, Exposure, NodeAddresses, ProbeAddress, unique},
    failover::{Failover, SilentNodes},
    hosted::{HostedChoice, HostedReplicas, NewReplica, ReplicaReport},
    listing::{ListedPort, Listing, Port},
    offer::{Offer, Offers, split},
    replica::{PORTS_MAX, REPLICAS_MAX, Replica, ReplicaSource, Serving, draw, weigh},
    sticky::{ClientKey, LastReplicas},
    target::{Target, Unreached},
    vicinity::{affinity, locate},
    wire::{Cursor, Page, RouteMessage},
};

mod balance;
mod bypass;
mod clients;
mod demand;
mod dial_back;
mod estimate;
mod exposure;
mod failover;
mod held;
pub(crate) mod holders;
mod hosted;
mod listing;
mod offer;
mod pages;
mod register;
mod replica;
mod route;
mod router;
mod sample;
mod sticky;
mod subscribe;
mod target;
#[cfg(test)]
mod tests;
mod turns;
mod vicinity;
mod wire;
