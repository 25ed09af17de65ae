//! The state that all parts of the site manager share.
//!
//! Every part draws from the one random generator and pushes to the one output queue here, which
//! keeps runs deterministic.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use opus_core::{
    BoundedMap, Bucket, Contact, Lane, NodeId, Offence, Output, OverlayId, Rng, Seed, Time, Timers,
};
use opus_model::Position;
use rand::RngExt;

use crate::{
    access::Permits,
    apps::{Attachments, Directory},
    command::Event,
    config::{self, Config},
    election::Elections,
    policy::{Carry, Lending, LineRate, Restraint},
    timer::Timer,
    wire::{EPOCH_SHIFT, Message},
};

/// Bits of a sequence number below the boot count (`docs/reference/ipc.md`, "Delivery").
const SEQUENCE_SHIFT: u32 = 40;

/// The local node: its identity, connections, applications and outputs.
#[derive(Debug)]
pub(crate) struct Ctx {
    pub(crate) config: Config,
    pub(crate) rng: Rng,
    pub(crate) timers: Timers<Timer>,
    outputs: VecDeque<Output<Message, Event>>,
    pub(crate) me: Contact,
    /// This node's position, as the probe estimates it.
    pub(crate) position: Option<Position>,
    pub(crate) draining: bool,
    pub(crate) directory: Directory,
    pub(crate) attachments: Attachments,
    pub(crate) access: Permits,
    pub(crate) elections: Elections,
    /// The owner's policy and limits, as the driver last reported them.
    pub(crate) policy: Lending,
    /// `None` while no peer is beyond this node's line.
    pub(crate) line: Option<LineRate>,
    links: ConnectedPeers,
    counters: Counters,
}

#[derive(Debug)]
struct ConnectedPeers {
    /// The rate limit of each peer. Overflow: a further peer counts as not connected.
    allowances: BoundedMap<NodeId, Bucket>,
    /// See [`crate::Command::Helpers`].
    helpers: Vec<Contact>,
    /// The reasons for keeping each dialled peer. Bounded by the parts that hold them.
    interests: BTreeMap<NodeId, BTreeSet<(OverlayId, Interest)>>,
}

/// The sources of ids, generations and epochs.
#[derive(Debug, Default)]
struct Counters {
    /// Number of times that this node has started.
    boots: u64,
    /// The last id used in a command to another machine.
    last_id: u64,
    /// Number of epochs and generations issued since the start.
    issued: u64,
}

/// A reason to keep a connection to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Interest {
    /// We are joining its overlay.
    Join,
    /// We are asking whether it has a live source.
    Claim,
    /// It is a relay node in our plan.
    RelayNode,
    /// A plan may use our link to it.
    Link,
    /// It roots an overlay in which our sinks miss too many frames.
    Complaint,
    /// It roots a service of which we run a replica.
    Serve,
    /// It roots a service that we subscribe to.
    Route,
    /// It has clients for our replica, and cannot dial us.
    DialBack,
    /// It roots an overlay, and must learn that our limits changed.
    Uplink,
    /// It roots an overlay, and receives our heartbeats.
    Watch,
    /// Its replica confirms the list from our agent.
    Witness,
    /// It exchanges pieces with us, or is asked to.
    Partner,
}

impl Ctx {
    pub(crate) fn new(config: Config, me: Contact, boots: u64, seed: Seed) -> Self {
        Self {
            rng: seed.derive("site", 0).rng(),
            timers: Timers::new(Timer::capacity(config.overlays_max)),
            outputs: VecDeque::new(),
            access: Permits::new(me.id, &config.network, &config.access),
            me,
            elections: Elections::default(),
            position: None,
            draining: false,
            directory: Directory::new(&config.network, config.apps_max, config.charter.clone()),
            attachments: Attachments::new(config::ATTACHMENTS_MAX),
            policy: Lending::default(),
            line: None,
            links: ConnectedPeers {
                interests: BTreeMap::new(),
                allowances: BoundedMap::new(config::PEERS_MAX),
                helpers: Vec::new(),
            },
            counters: Counters {
                boots,
                ..Counters::default()
            },
            config,
        }
    }

    pub(crate) fn poll_output(&mut self) -> Option<Output<Message, Event>> {
        self.outputs.pop_front()
    }

    pub(crate) fn emit(&mut self, event: Event) {
        self.outputs.push_back(Output::Event(event));
    }

    pub(crate) fn probe(&mut self, command: opus_probe::Command) {
        self.emit(Event::Probe(command));
    }

    pub(crate) fn overlay(&mut self, command: opus_overlay::Command) {
        self.emit(Event::Overlay(command));
    }

    pub(crate) fn relay(&mut self, command: opus_relay::Command) {
        self.emit(Event::Relay(command));
    }

    /// Adds an entry to the operator's event log.
    pub(crate) fn log(&mut self, level: &'static str, kind: &'static str, msg: String) {
        self.emit(Event::Log { level, kind, msg });
    }

    /// Sends a message with control priority.
    pub(crate) fn send(&mut self, to: NodeId, message: Message) {
        let lane = Lane::Control;
        self.outputs.push_back(Output::Send { to, message, lane });
    }

    /// Sends a message with bulk priority.
    pub(crate) fn send_bulk(&mut self, to: NodeId, message: Message) {
        let lane = Lane::Bulk;
        self.outputs.push_back(Output::Send { to, message, lane });
    }

    pub(crate) fn penalise(&mut self, peer: NodeId, offence: Offence) {
        self.outputs.push_back(Output::Penalise(peer, offence));
    }

    /// Registers a connection. Returns `false` if it was already known or the table is full.
    pub(crate) fn connect(&mut self, peer: NodeId) -> bool {
        let allowance = Bucket::new(config::MESSAGES_PER_S, config::MESSAGES_BURST);
        // A dial of a peer that is already connected also reports a connection.
        !self.is_connected(peer) && self.links.allowances.insert(peer, allowance).is_ok()
    }

    pub(crate) fn disconnect(&mut self, peer: NodeId) {
        self.links.allowances.remove(&peer);
    }

    /// Charges a message to its sender's rate limit. Returns whether to handle the message.
    pub(crate) fn admit(&mut self, now: Time, from: NodeId, message: &Message) -> bool {
        // Peers beyond `peers_max` are ignored without a penalty.
        let Some(allowance) = self.links.allowances.get_mut(&from) else {
            return false;
        };
        let admitted = allowance.take_many(now, message.cost());
        if !admitted {
            self.penalise(from, Offence::Flood);
        }
        admitted
    }

    pub(crate) fn is_connected(&self, peer: NodeId) -> bool {
        self.links.allowances.contains_key(&peer)
    }

    /// Decides by chance whether to open a circuit to a root now, for a need that recurs each
    /// second. One stall of a helper hits all its guests, so only a lasting need should.
    pub(crate) fn draws_circuit(&mut self) -> bool {
        self.rng.random_bool(config::CIRCUIT_CHANCE)
    }

    /// Returns whether a message to `peer` would first take a circuit between two homes.
    pub(crate) fn needs_circuit(&self, peer: &Contact) -> bool {
        self.me.is_behind_router() && peer.is_behind_router() && !self.is_connected(peer.id)
    }

    pub(crate) fn set_helpers(&mut self, helpers: Vec<Contact>) {
        self.links.helpers = helpers;
    }

    /// Returns the preferred public node among the connected ones.
    pub(crate) fn helper(&self) -> Option<&Contact> {
        self.links
            .helpers
            .iter()
            .find(|helper| self.is_connected(helper.id))
    }

    pub(crate) fn is_helper(&self, peer: NodeId) -> bool {
        self.links.helpers.iter().any(|helper| helper.id == peer)
    }

    /// Returns all connected peers.
    pub(crate) fn peers(&self) -> Vec<NodeId> {
        self.links.allowances.keys().copied().collect()
    }

    /// Returns a random connected peer.
    pub(crate) fn random_peer(&mut self) -> Option<NodeId> {
        let count = self.links.allowances.len();
        (count > 0)
            .then(|| self.rng.random_range(0..count))
            .and_then(|index| self.links.allowances.keys().nth(index).copied())
    }

    /// Adds an interest in a peer, and dials it if the interest is new or the peer is not
    /// connected.
    pub(crate) fn want(&mut self, peer: &Contact, overlay: OverlayId, interest: Interest) {
        let new = self
            .links
            .interests
            .entry(peer.id)
            .or_default()
            .insert((overlay, interest));
        if new || !self.is_connected(peer.id) {
            self.emit(Event::Contact(peer.clone()));
            self.outputs.push_back(Output::Dial(peer.id));
        }
    }

    /// Removes an interest in a peer, and releases the connection after the last one.
    pub(crate) fn unwant(&mut self, peer: NodeId, overlay: OverlayId, interest: Interest) {
        let Some(kept) = self.links.interests.get_mut(&peer) else {
            return;
        };
        if kept.remove(&(overlay, interest)) && kept.is_empty() {
            self.links.interests.remove(&peer);
            self.outputs.push_back(Output::Release(peer));
        }
    }

    pub(crate) const fn interests(&self) -> &BTreeMap<NodeId, BTreeSet<(OverlayId, Interest)>> {
        &self.links.interests
    }

    /// Returns a new id for a command to another machine.
    pub(crate) fn next_id(&mut self) -> u64 {
        self.counters.last_id += 1;
        self.counters.last_id
    }

    /// Returns a new generation. Generations increase across restarts.
    pub(crate) fn next_generation(&mut self) -> u64 {
        self.counters.issued += 1;
        (self.counters.boots << 32) | self.counters.issued
    }

    /// Returns this node's count of starts, unless `epoch` shows it.
    pub(crate) fn boots_beside(&self, epoch: u64) -> Option<u64> {
        Some(self.counters.boots).filter(|&boots| boots != epoch >> EPOCH_SHIFT)
    }

    /// Returns a new root epoch. Epochs increase across restarts.
    pub(crate) fn next_root_epoch(&mut self) -> u64 {
        self.counters.issued += 1;
        (self.counters.boots << EPOCH_SHIFT) | self.counters.issued
    }

    /// Returns a new plan epoch. Epochs increase across restarts.
    ///
    /// Frames carry the low 16 bits, where 0 means no plan. These bits start at a different value
    /// after each restart, because other nodes still hold the previous plans.
    pub(crate) fn next_plan_epoch(&mut self) -> u64 {
        let first = self.counters.boots.wrapping_mul(0x9e37) & 0xffff;
        loop {
            let epoch = self.next_generation() + first;
            if epoch & 0xffff != 0 {
                return epoch;
            }
        }
    }

    /// Returns the first sequence number of local sources, which increases across restarts.
    pub(crate) const fn first_sequence(&self) -> u64 {
        (self.counters.boots << SEQUENCE_SHIFT) | 1
    }

    pub(crate) fn is_guest(&self, node: NodeId) -> bool {
        self.directory.roster().guests.contains(&node)
    }

    /// Returns whether the spec of `overlay` lets `node` send.
    pub(crate) fn may_send(&self, overlay: OverlayId, node: NodeId) -> bool {
        self.access.may_send(&self.directory, overlay, node)
    }

    /// Returns whether the owner's policy lets this node work for other nodes in `overlay`.
    pub(crate) fn carries(&self, overlay: OverlayId) -> bool {
        self.policy_covers(overlay)
            && (self.policy.carry == Carry::All || self.attachments.has_own_program(overlay))
    }

    /// Returns whether the policy allows any work for the application of `overlay`.
    pub(crate) fn policy_covers(&self, overlay: OverlayId) -> bool {
        let is_own = || {
            let known = self.directory.get(overlay);
            known.is_some_and(|known| self.policy.owners.contains(known.app.signed.owner()))
        };
        self.policy.restraint != Restraint::Shed
            && match self.policy.carry {
                Carry::Nothing => false,
                Carry::Own => is_own(),
                Carry::Attached | Carry::All => true,
            }
    }
}
