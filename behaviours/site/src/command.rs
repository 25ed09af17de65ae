//! What the node asks of the site manager, and what the site manager tells it.
//!
//! Both enums also carry the traffic between the site manager and the other machines: the driver
//! hands each machine's events in as commands, and each wrapped command on to its machine.

use opus_apps::{AppRef, Spec};
use opus_core::{Contact, Hint, NodeId, OverlayId};
use opus_model::utility::Curve;

use crate::{
    help,
    lending::Lending,
    plans::{Job, Planned},
    routes::{Replica, Serving},
    uplink::Traffic,
};

/// A wish of the node, or news of another machine.
#[derive(Clone, Debug)]
pub enum Command {
    /// Our own address hint, whenever the node learns a better one.
    Hint(Hint),
    /// Deploy or update an application by its signed spec; retire it if the spec says so.
    Deploy {
        /// Chosen by the caller.
        id: u64,
        /// `signed-app` of ipc.md, byte for byte.
        signed: Vec<u8>,
        /// Check only; change nothing.
        dry_run: bool,
    },
    /// How much of an application's claims counts in this network. To be said after each new
    /// version of its spec; until then it is what counts in one without an authority.
    Worth {
        /// Which application.
        overlay: OverlayId,
        /// What service is worth, within the application's grant.
        curve: Box<Curve>,
    },
    /// A local program attaches.
    Attach {
        /// Chosen by the caller; unique while the node runs; names the attachment.
        att: u32,
        /// Which application.
        app: AppRef,
        /// In which role.
        role: Role,
        /// Complete class, sinks: continue after this sequence of this source.
        resume: Option<(NodeId, u64)>,
    },
    /// The attached program is a component that the node runs in a slot.
    InSlot {
        /// The attachment.
        att: u32,
    },
    /// A local program detached, or its connection is gone.
    Detach {
        /// Which attachment.
        att: u32,
    },
    /// Clients of this node ask where a service is. To be said again each second or so while they
    /// do; answered by [`Event::Replicas`], then and whenever something changes.
    Follow {
        /// Which service.
        overlay: OverlayId,
        /// How often they ask, a second.
        asks: f32,
    },
    /// How the replica of a service at this node stands; `None`: it takes no clients any more.
    Serving {
        /// Which service.
        overlay: OverlayId,
        /// To be said again each few seconds.
        serving: Option<Serving>,
    },
    /// Clients of this node go to a replica that has no connection to it: one that can dial us
    /// does so, if we follow its service.
    Meet {
        /// Which service.
        overlay: OverlayId,
        /// Where the replica is.
        replica: NodeId,
    },
    /// The owner's policy and limits. To be sent at the start, about once a second, and at each
    /// change.
    Lend {
        /// The policy, the limits and their use.
        lending: Box<Lending>,
        /// The counters of the forwarding core, from which the rates of streams follow.
        traffic: Traffic,
    },
    /// From dicast: news of our cell.
    Cell(CellNews),
    /// The node is draining: leave every overlay, hand the children over.
    Drain,
    /// From the probe.
    Probe(opus_probe::Event),
    /// From the overlay.
    Overlay(opus_overlay::Event),
    /// From the relay's forwarding core.
    Relay(opus_relay::Event),
    /// From the conversation with helpers.
    Help(help::Event),
    /// What came of [`Event::Plan`].
    Planned {
        /// The job's overlay.
        overlay: OverlayId,
        /// `None`: too little is known yet.
        planned: Option<Box<Planned>>,
    },
}

/// What the node is told, or what another machine is asked.
#[derive(Clone, Debug)]
pub enum Event {
    /// The application is known, in this version.
    Deployed {
        /// The command's id.
        id: u64,
        /// `name.owner`.
        app: AppRef,
        /// The version now in force.
        version: u64,
    },
    /// The local program is attached.
    Attached {
        /// Which attachment.
        att: u32,
        /// Which application.
        app: AppRef,
        /// Its overlay.
        overlay: OverlayId,
        /// The class of its frames and the spec's limits.
        spec: Box<Spec>,
    },
    /// A command with an `id` or an `att` was refused. State is unchanged.
    Refused {
        /// The command's id, or the attachment.
        id: u64,
        /// Why.
        reason: Refusal,
    },
    /// The attachment ended without the program's wish: retired, busy elsewhere, slow.
    Ended {
        /// Which attachment.
        att: u32,
        /// Why.
        why: String,
    },
    /// The member set of an overlay that this node roots changed.
    Member {
        /// Which overlay.
        overlay: OverlayId,
        /// Who.
        member: NodeId,
        /// In which role.
        role: Role,
        /// What happened.
        state: MemberState,
    },
    /// Who serves the clients of this node that ask for a service.
    Replicas {
        /// Which service.
        overlay: OverlayId,
        /// The best for us, at most [`crate::routes::REPLICAS_MAX`].
        replicas: Vec<Replica>,
        /// Slots that one ask a second needs.
        need: f32,
    },
    /// A node and where it may be reached: for the address book, before the next command.
    Contact(Contact),
    /// Something an operator wants to see: `node.events`.
    Told {
        /// "info" or "warn".
        level: &'static str,
        /// A word: app, overlay, member, relay.
        kind: &'static str,
        /// One sentence.
        msg: String,
    },
    /// To the probe.
    Probe(opus_probe::Command),
    /// To the overlay.
    Overlay(opus_overlay::Command),
    /// To the relay's forwarding core.
    Relay(opus_relay::Command),
    /// To the conversation with helpers.
    Help(help::Command),
    /// To be reckoned, by [`Job::answer`], where it holds nobody up: it takes some milliseconds,
    /// for many sinks up to a second. The answer is a command.
    Plan(Box<Job>),
}

impl From<opus_probe::Event> for Command {
    fn from(event: opus_probe::Event) -> Self {
        Self::Probe(event)
    }
}

impl From<opus_overlay::Event> for Command {
    fn from(event: opus_overlay::Event) -> Self {
        Self::Overlay(event)
    }
}

impl From<help::Event> for Command {
    fn from(event: help::Event) -> Self {
        Self::Help(event)
    }
}

impl From<opus_relay::Event> for Command {
    fn from(event: opus_relay::Event) -> Self {
        Self::Relay(event)
    }
}

/// News of our cell, the cluster of level 1 in which dicast has seated us; see [`crate::cell`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CellNews {
    /// Who is its agent; perhaps this node. May be said again.
    Agent(Contact),
    /// A node has come, or was there when we came.
    Up(Contact),
    /// A node is in another cell than ours since we took another seat.
    Apart(NodeId),
    /// A node has gone: it died, or has a seat elsewhere. dicast does not say which.
    Gone(NodeId),
    /// We have no seat.
    Alone,
}

/// In which role a program attaches (`as` of ipc.md).
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
pub enum Role {
    /// The one sender of a multicast application.
    Source,
    /// A receiver.
    Sink,
    /// Both, where many send: a peer, or a replica of a service. Among nodes it counts as a source.
    #[serde(skip)]
    Peer,
}

/// What happened to a member.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
pub enum MemberState {
    /// Known, not attached to the tree yet.
    Joining,
    /// Attached: each frame sent from here on is due to it.
    Joined,
    /// Said goodbye.
    Leaving,
    /// Not heard of any more.
    Gone,
}

/// Why a command was refused. Displayed to people: says what to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The signed spec is not acceptable.
    #[error("the signed spec is refused: {0}")]
    Spec(String),
    /// The same version was signed with other bytes, or a lower version.
    #[error("version {have} of this application is known already; sign a higher one")]
    Version {
        /// In force.
        have: u64,
    },
    /// No such application here (yet).
    #[error("application {0} is not known here yet; deploy it, or wait until its spec arrives")]
    NotFound(String),
    /// Two owners have an application of this name.
    #[error("more than one owner has an application {0}; say name.owner")]
    Ambiguous(String),
    /// Another node or program is the source.
    #[error("application {0} has a source already")]
    Busy(String),
    /// The role does not fit the kind.
    #[error("a {0} application takes no such role")]
    Role(&'static str),
    /// A table is full.
    #[error("this node carries as many {0} as it may")]
    Full(&'static str),
    /// Its owner ended the application.
    #[error("application {0} is retired by its owner")]
    Retired(String),
    /// It ended before it began.
    #[error("the attachment ended before it began: {0}")]
    Ended(String),
    /// This node is about to stop.
    #[error("this node is draining; attach to another one")]
    Draining,
}
