//! Commands and events of the site manager.
//!
//! Both enums also carry the traffic between the site manager and the other machines. The driver
//! passes each machine's events in as commands, and forwards each wrapped command to its machine.

use std::time::Duration;

use opus_apps::{AppRef, Spec};
use opus_core::{Contact, Hint, NodeId, OverlayId};
use opus_model::utility::Curve;

use crate::{
    access,
    apps::DirectoryCommand,
    help,
    plans::{Job, LinkTransport, Planned},
    policy::Lending,
    routes::{Page, Replica, Serving},
    uplink::Traffic,
    wire::{MemberState, NAME_BYTES_MAX, Role, SENDERS_MAX},
};

/// A request from the node, or an event from another machine.
#[derive(Clone, Debug)]
pub enum Command {
    /// Updates this node's address hint.
    Hint(Hint),
    /// The connected public nodes that can pass a join on, in order of preference.
    Helpers(Vec<Contact>),
    /// The state of the path to one of [`crate::Site::monitored`]. Send it once a second.
    Path {
        /// The far end.
        peer: NodeId,
        /// The measurement of the connection that carries frames, if its transport has one.
        sample: Option<(LinkTransport, opus_probe::TransportSample)>,
        /// Whether there is a connection through a circuit relay.
        has_circuit: bool,
    },
    /// Deploys, updates or retires an application from its signed spec.
    Deploy {
        /// Request id, chosen by the caller.
        id: u64,
        /// The `signed-app` encoding of `docs/reference/ipc.md`.
        signed: Vec<u8>,
        /// Validate the spec without storing it.
        dry_run: bool,
    },
    /// Uses or changes local names, or restores the directory.
    Directory(DirectoryCommand),
    /// Sets the utility of an application after its grant was applied.
    ///
    /// Send it after each new version of the spec. Until then, the limits of a network without an
    /// authority apply.
    Utility {
        /// The application's overlay.
        overlay: OverlayId,
        /// The utility curve, within the limits of the grant.
        curve: Box<Curve>,
    },
    /// Attaches a local program to an application.
    Attach {
        /// Attachment id, chosen by the caller. Must be unique while the node runs.
        att: u32,
        /// The application.
        app: AppRef,
        /// The program's role.
        role: Role,
        /// The program's name, start position and permits.
        options: AttachOptions,
    },
    /// Marks an attached program as a component that runs in one of the node's slots.
    InSlot {
        /// Attachment id.
        att: u32,
    },
    /// Detaches a local program, at its request or because its connection closed.
    Detach {
        /// Attachment id.
        att: u32,
    },
    /// Subscribes to the replicas of a service. Repeat it about once a second while clients use the
    /// service.
    ///
    /// [`Event::Replicas`] is emitted at once and after each change.
    Subscribe {
        /// The service's overlay.
        overlay: OverlayId,
        /// Lookups per second by this node's clients.
        asks: f32,
    },
    /// Requests a page of all replicas of a subscribed service. Repeat it until
    /// [`Event::ReplicaPage`] is emitted.
    ListReplicas {
        /// The service's overlay.
        overlay: OverlayId,
        /// The last node of the previous page.
        after: Option<NodeId>,
    },
    /// Reports that no listed replica of this service accepts a client.
    Unserved(OverlayId),
    /// Ends a subscription at once.
    Unsubscribe(OverlayId),
    /// Reports the status of this node's replica of a service.
    Serving {
        /// The service's overlay.
        overlay: OverlayId,
        /// The status, repeated every few seconds, or `None` if the replica has stopped accepting
        /// clients.
        serving: Option<Serving>,
    },
    /// At the root of a site: the entries of all other holders, from `fetch`. Repeat it every few
    /// seconds.
    Entries {
        /// The site's overlay.
        overlay: OverlayId,
        /// Each holder, with its last [`Event::Entry`].
        entries: Vec<(NodeId, Vec<u8>)>,
    },
    /// Reports that the root of a held site has left a report of `fetch` unanswered.
    Unanswered {
        /// The site's overlay.
        overlay: OverlayId,
        /// The node that got the report.
        root: NodeId,
    },
    /// Asks a replica that this node cannot dial to dial this node instead. Requires a subscription
    /// to the service.
    DialBack {
        /// The service's overlay.
        overlay: OverlayId,
        /// The replica's node.
        replica: NodeId,
    },
    /// Reports the owner's policy and limits. Send it at startup, about once a second, and after
    /// each change.
    Lend {
        /// The policy, the limits and their use.
        lending: Box<Lending>,
        /// The counters of the forwarding core, from which the rates of streams follow.
        traffic: Traffic,
    },
    /// A change in this node's cell, from dicast.
    Cell(CellEvent),
    /// Leaves every overlay and hands the children over, before the node stops.
    Drain,
    /// An event from the probe.
    Probe(opus_probe::Event),
    /// An event from the overlay machine.
    Overlay(opus_overlay::Event),
    /// An event from the relay's forwarding core.
    Relay(opus_relay::Event),
    /// An event from the helper protocol.
    Help(help::Event),
    /// An input that concerns permits.
    Access(access::Input),
    /// The result of the job in an [`Event::Plan`].
    Planned {
        /// The job's overlay.
        overlay: OverlayId,
        /// The plan, or `None` if too few links are known.
        planned: Option<Box<Planned>>,
    },
}

/// The optional parts of [`Command::Attach`].
#[derive(Clone, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct AttachOptions {
    /// For sinks of the complete class: the source and sequence number after which to resume.
    pub resume: Option<(NodeId, u64)>,
    /// Like `resume`, for each of many senders.
    pub positions: Vec<(NodeId, u64)>,
    /// For sinks that attach again: the time since they first attached. Frames sent since then are
    /// due, unless a position says otherwise.
    pub since: Duration,
    /// For sinks: the number of kept frames to start with.
    pub last: u32,
    /// For sinks: see [`opus_relay::SinkStart::whole`].
    pub whole: bool,
    /// For the sinks of a single source: see [`opus_relay::SinkStart::confirms`].
    pub confirms: bool,
    /// The name in member lists: at most [`NAME_BYTES_MAX`] bytes, without control characters.
    pub name: Option<String>,
    /// For senders: wait until the application has no source, instead of being refused as busy.
    pub standby: bool,
    /// Encoded permits, of which one must be valid if the spec requires a permit for the role.
    pub permits: Vec<Vec<u8>>,
    /// For replicas: clients need a permit at this node, whatever the spec.
    pub private: bool,
    /// For the node's own replica of hosted content: it uses no frames, so a site needs no tree.
    pub holder: bool,
}

/// An event for the node, or a command for another machine.
#[derive(Clone, Debug)]
pub enum Event {
    /// A deployment succeeded.
    Deployed {
        /// The command's id.
        id: u64,
        /// Full name of the application.
        app: AppRef,
        /// The version in force.
        version: u64,
    },
    /// A local program was attached.
    Attached {
        /// Attachment id.
        att: u32,
        /// Full name of the application.
        app: AppRef,
        /// Its overlay.
        overlay: OverlayId,
        /// The spec in force, which determines the delivery class and limits.
        spec: Box<Spec>,
        /// The source id of the program's frames. Sinks, single sources and the first of several
        /// senders at a node have the node's id.
        id: NodeId,
    },
    /// A deployment or attachment was refused. State is unchanged.
    Refused {
        /// The command's id, or the attachment id.
        id: u64,
        /// The reason.
        reason: Refusal,
    },
    /// The site ended an attachment, for example because the application was retired, another
    /// source took over, or the sink was too slow.
    Ended {
        /// Attachment id.
        att: u32,
        /// The reason.
        why: Ending,
    },
    /// A member changed state in an overlay that this node roots.
    Member {
        /// The overlay.
        overlay: OverlayId,
        /// The member.
        member: NodeId,
        /// Its role.
        role: Role,
        /// Its new state.
        state: MemberState,
    },
    /// The result of [`crate::Site::member_list`] may have changed.
    Members {
        /// The overlay.
        overlay: OverlayId,
    },
    /// The current replicas of a subscribed service.
    Replicas {
        /// The service's overlay.
        overlay: OverlayId,
        /// The best replicas for this node, at most [`crate::routes::REPLICAS_MAX`].
        replicas: Vec<Replica>,
        /// Slots needed for one lookup per second.
        need: f32,
    },
    /// This holder's entry in the replica list of a site, for the reports of `fetch`.
    Entry {
        /// The site's overlay.
        overlay: OverlayId,
        /// `None` if the replica takes no clients.
        entry: Option<Vec<u8>>,
        /// Whether more than the node's position has changed.
        is_urgent: bool,
    },
    /// The reply to [`Command::ListReplicas`].
    ReplicaPage {
        /// The service's overlay.
        overlay: OverlayId,
        /// The replicas, ordered by node.
        replicas: Vec<Replica>,
        /// The bounds of the page.
        page: Page,
    },
    /// An entry for the address book. It must be stored before the next output is handled.
    Contact(Contact),
    /// An entry for the operator's event log, `node.events`.
    Log {
        /// "info" or "warn".
        level: &'static str,
        /// The subject: "app", "overlay", "member" or "relay".
        kind: &'static str,
        /// The message.
        msg: String,
    },
    /// A command for the probe.
    Probe(opus_probe::Command),
    /// A command for the overlay machine.
    Overlay(opus_overlay::Command),
    /// A command for the relay's forwarding core.
    Relay(opus_relay::Command),
    /// A command for the helper protocol.
    Help(help::Command),
    /// A command for the exchange of permits.
    Access(access::Command),
    /// A plan to compute. Run [`Job::answer`] off the main task, and pass the result back as a
    /// command.
    ///
    /// A job takes a few milliseconds, or up to a second with many sinks.
    Plan(Box<Job>),
    /// The direct path between a root and a sink of its plan is dead. The driver should close the
    /// silent connections, and connect again, through a circuit relay if necessary. It repeats each
    /// second.
    Unreachable(NodeId),
}

impl Job {
    /// Computes the plan, and wraps it in a command for the site manager.
    pub fn answer(&self) -> Command {
        Command::Planned {
            overlay: self.overlay,
            planned: self.run().map(Box::new),
        }
    }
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

/// A change in this node's cell, which is its level 1 cluster in dicast. See [`crate::cell`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CellEvent {
    /// The cell's agent, which may be this node. May be repeated.
    Agent(Contact),
    /// A node joined the cell, or was a member when this node joined.
    Up(Contact),
    /// A node is in a different cell because this node moved.
    Apart(NodeId),
    /// A node crashed or moved to another cell. dicast does not distinguish the two.
    Gone(NodeId),
    /// This node is in no cell.
    Alone,
}

/// The reason why the node ended an attachment. The messages are shown to users.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Ending {
    /// The owner has retired the application.
    #[error("the application is retired")]
    Retired,
    /// The program has no valid permit any more.
    #[error("{0}")]
    Denied(String),
    /// A sink has stopped reading.
    #[error("slow_consumer: took no frame for too long")]
    Slow,
    /// The node may receive no more traffic in this month.
    #[error("limits.month of this node is used up")]
    MonthUsedUp,
    /// The program has detached.
    #[error("detached")]
    Detached,
    /// The sender list has no space for the program.
    #[error("the application has {SENDERS_MAX} other senders")]
    Senders,
    /// Another cause, after which a new attachment may succeed.
    #[error("{0}")]
    Other(&'static str),
}

/// The reason why a command was refused. The messages are shown to users.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The signed spec is invalid.
    #[error("the signed spec is refused: {0}")]
    Spec(String),
    /// The spec has a lower version than the known one, or the same version with different bytes.
    #[error("version {have} of this application is known already; sign a higher one")]
    Version {
        /// The version in force.
        have: u64,
    },
    /// The application is unknown at this node.
    #[error("application {0} is not known here yet; deploy it, or wait until its spec arrives")]
    NotFound(String),
    /// The short name is not pinned, and several owners use it. Lists up to eight full names.
    #[error("more than one owner has an application of this name: {}", .0.join(", "))]
    Ambiguous(Vec<String>),
    /// Another node or program is the source.
    #[error("application {0} has a source already")]
    Busy(String),
    /// The application's kind does not support the role.
    #[error("a {0} application does not support this role")]
    Role(&'static str),
    /// A table is full.
    #[error("this node has reached its limit of {0}")]
    Full(&'static str),
    /// The owner has retired the application.
    #[error("application {0} is retired by its owner")]
    Retired(String),
    /// The attachment ended before it was confirmed.
    #[error("the attachment ended before it began: {0}")]
    Ended(Ending),
    /// This node is about to stop.
    #[error("this node is draining; attach to another one")]
    Draining,
    /// The application has the maximum number of senders.
    #[error("application {0} has {SENDERS_MAX} senders already; attach as a sink, or try later")]
    Senders(String),
    /// The program's name is invalid.
    #[error("a name has at most {NAME_BYTES_MAX} bytes and no control characters")]
    Name,
    /// The spec requires a permit for the role, and this node has no valid one.
    #[error("{0}")]
    Denied(String),
}
