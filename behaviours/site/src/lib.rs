//! The site manager, which makes every decision that spans two protocols.
//!
//! A node measures paths (`probe`), negotiates edges (`overlay`) and forwards frames (`relay`).
//! These machines know neither each other nor applications. The [`Site`] receives the events of all
//! three and the requests of local programs, and issues their commands. Its driver only delivers:
//! another machine's event arrives as a [`Command`], and each [`Event`] that wraps a command goes
//! to its machine.
//!
//! # Design
//!
//! An owner signs a spec, and sites replicate it by anti-entropy. Each application has one overlay,
//! which is rooted at the node of its source. The root announces itself, and the announcement with
//! the highest epoch wins. A node with a local sink asks the root for admission, and receives the
//! key of the frame tags and a sample of members. Members report their state up the tree, so the
//! root knows to which members each frame is due.
//!
//! With many senders, each sending program has its own id, which is derived from its node's id. A
//! node declares its programs when it joins. The root sends the list of all senders down the tree,
//! with a *census* of their nodes and names and the number of sinks. Senders and standby sources
//! send heartbeats to the root, so that each side notices a crash of the other within four seconds.
//! A node stays in the overlay after its senders have ended, for as long as it keeps their frames.
//!
//! | module | responsibility |
//! |---|---|
//! | `machine` | dispatch, and operations that involve several parts |
//! | `ctx` | state that all parts share: outputs, timers, connections, applications |
//! | `apps` | the directory of specs and roots, its replication, local attachments |
//! | `membership` | this node's state in one overlay: programs, joins, reports, senders, helpers |
//! | `election` | which node is the root of an overlay |
//! | `root` | the root's roster and senders, and its choice of knob and redundancy |
//! | [`access`] | permits of local programs, roots, senders, replicas and receivers |
//! | [`plans`] | redundant paths for timed overlays whose tree misses too many frames |
//! | [`routes`] | discovery and load balancing of the replicas of services |
//! | `policy`, `uplink` | the owner's limits, and the number of children that they allow |
//! | [`lending`] | the inputs that follow from these limits, for the site manager and the market |
//! | [`help`] | public nodes that forward between members behind routers |
//! | [`circuits`] | the members and circuits that a relay takes |
//! | [`cell`] | introductions between nearby members of an overlay |
//! | `measurements` | requests to the probe, and liveness checks of suspected peers |
//! | [`summary`], [`keys`] | built-in and program-defined dicast keys |
//!
//! The site manager does not start components.
//!
//! # Limitations
//!
//! - Unless the spec requires a permit, root announcements are unsigned and accepted from any peer.
//!   A malicious peer can then point an overlay at the wrong node until a live source contests it.
//!   An announcement with the maximum epoch cannot be overridden.
//! - Reports from children are trusted. An inner node can hide its branch, and a node that passes
//!   joins on can invent receivers, unless they need permits.
//! - If two sources attach before either announcement has spread, both send until one yields.
//!   So do standby sources on two sides of a partition.
//! - The directory stores any validly signed spec. A flood from many owners can keep an idle
//!   application from spreading, but displaces none that is in use.
//! - The root lists every member, up to [`Config::members_max`].
//!
//! Source: Opus sections 2 and 3.1; `docs/reference/ipc.md`, "Applications" and "Delivery".

#![forbid(unsafe_code)]

pub mod access;
mod apps;
pub mod cell;
pub mod circuits;
mod command;
mod config;
mod ctx;
mod election;
pub mod gateways;
#[cfg(test)]
mod golden;
pub mod help;
pub mod keys;
pub mod lending;
mod machine;
mod measurements;
mod membership;
pub mod plans;
mod policy;
mod root;
pub mod routes;
pub mod summary;
mod timer;
mod uplink;
mod view;
mod wire;

pub use crate::{
    apps::{DirectoryCommand, LocalDirectory, RefreshProgress},
    command::{AttachOptions, CellEvent, Command, Ending, Event, Refusal},
    config::{CellConfig, Config},
    machine::Site,
    policy::{Carry, Lending, Participation, Restraint},
    root::KnobChoice,
    uplink::{Shortage, Traffic},
    view::{AppRow, AppState, AttachmentRow, MemberList, MemberView, Obstacle, SenderView},
    wire::{
        Census, DigestEntry, Edition, FormerSource, JoinRefusal, MemberRow, MemberState, Message,
        NAME_BYTES_MAX, Program, Programs, Rank, Role, RootAnnouncement, SenderRow, Uplink,
    },
};
