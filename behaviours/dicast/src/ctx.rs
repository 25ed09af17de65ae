//! The state that all parts of the machine share, and their means of sending messages and events.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use opus_core::{
    ClusterRef, Contact, Draws, FlatMap, Lane, NodeId, Offence, Output, OutputQueue, Rng, Time,
    Timers,
};
use opus_model::OptionalPosition;
use rand::RngExt;

#[cfg(test)]
use crate::misreport::Misreport;
use crate::{
    Config, DirectoryName, Event, Message, Refusal,
    audit::barred::BarredNodes,
    cluster::{EntryStatus, MemberEntry, Path},
    config,
    connections::{Connections, LinkAction},
    contacts::Contacts,
    decide,
    health::Health,
    keys::Keys,
    label::{self, Label, MemberFlags},
    timer::{PINGS_MAX, TIMERS_MAX, Timer},
    tree::TreePosition,
    values::own::OwnValues,
};

/// Minimum interval between two reports of the same unresponsive peer.
const UNRESPONSIVE_INTERVAL: Duration = Duration::from_secs(5);

/// The shared part of the machine. All parts draw from its generator and append to its outputs.
#[derive(Debug)]
pub(crate) struct Ctx {
    /// Shared by all machines of a simulation.
    pub(crate) config: Arc<Config>,
    pub(crate) rng: Draws,
    pub(crate) timers: Timers<Timer>,
    /// The outputs of one input; the driver drains them before the next.
    outputs: OutputQueue<Output<Box<Message>, Event>>,
    /// Messages to this node itself: an agent is an ordinary member of its level-1 cluster.
    loopback: VecDeque<Message>,
    pub(crate) links: Connections,
    /// When each peer was last reported as unresponsive.
    unresponsive: FlatMap<NodeId, Time>,
    pub(crate) me: LocalNode,
    pub(crate) health: Health,
    pub(crate) tree: TreePosition,
    pub(crate) contacts: Contacts,
    pub(crate) keys: Keys,
    pub(crate) values: OwnValues,
    pub(crate) barred: BarredNodes,
    #[cfg(test)]
    pub(crate) misreport: std::cell::Cell<Misreport>,
}

/// The identity and attributes of the local node.
#[derive(Clone, Debug)]
pub(crate) struct LocalNode {
    pub(crate) contact: Contact,
    pub(crate) incarnation: u64,
    pub(crate) place: OptionalPosition,
    /// Whether arbitrary peers can dial this node.
    pub(crate) reachable: bool,
    pub(crate) label: Option<Label>,
    /// Whether the machine has started and has not left since.
    pub(crate) running: bool,
    pub(crate) started: Time,
}

/// Lets the model checker branch from a state. The generator itself is not `Clone`, to prevent
/// drawing the same numbers by mistake.
#[cfg(test)]
impl Clone for Ctx {
    fn clone(&self) -> Self {
        Self {
            config: Arc::clone(&self.config),
            rng: self.rng.twin(),
            timers: self.timers.clone(),
            outputs: self.outputs.clone(),
            loopback: self.loopback.clone(),
            links: self.links.clone(),
            unresponsive: self.unresponsive.clone(),
            me: self.me.clone(),
            health: self.health.clone(),
            tree: self.tree.clone(),
            contacts: self.contacts.clone(),
            keys: self.keys.clone(),
            values: self.values.clone(),
            barred: self.barred.clone(),
            misreport: self.misreport.clone(),
        }
    }
}

impl Ctx {
    pub(crate) fn new(config: Arc<Config>, contact: Contact, incarnation: u64, rng: Rng) -> Self {
        Self {
            rng: rng.into(),
            timers: Timers::new(TIMERS_MAX),
            outputs: OutputQueue::new(),
            loopback: VecDeque::new(),
            links: Connections::new((config.messages_per_s, config.messages_burst)),
            unresponsive: FlatMap::new(),
            me: LocalNode {
                contact,
                incarnation,
                place: OptionalPosition::default(),
                reachable: true,
                label: None,
                running: false,
                started: Time::ZERO,
            },
            health: Health::default(),
            tree: TreePosition::new(),
            contacts: Contacts::new(config::SEEDS_MAX),
            keys: Keys::default(),
            values: OwnValues::default(),
            barred: BarredNodes::new(),
            #[cfg(test)]
            misreport: std::cell::Cell::default(),
            config,
        }
    }

    /// Leaves all clusters and cancels all timers.
    pub(crate) fn stop(&mut self) {
        self.me.running = false;
        self.tree.clear();
        self.barred = BarredNodes::new();
        self.timers = Timers::new(TIMERS_MAX);
    }

    /// Takes the next output.
    pub(crate) fn poll_output(&mut self) -> Option<Output<Box<Message>, Event>> {
        self.outputs.pop_front()
    }

    /// Takes the next message that this node sent to itself.
    pub(crate) fn poll_loopback(&mut self) -> Option<Message> {
        let message = self.loopback.pop_front();
        if message.is_none() {
            self.loopback = VecDeque::new();
        }
        message
    }

    /// Appends the pending dials, releases and messages to the outputs.
    pub(crate) fn flush_links(&mut self) {
        while let Some(action) = self.links.poll() {
            self.outputs.push_back(match action {
                LinkAction::Dial(peer) => Output::Dial(peer),
                LinkAction::Release(peer) => Output::Release(peer),
                LinkAction::Send(to, message) => Output::Send {
                    to,
                    lane: lane(&message),
                    message,
                },
            });
        }
    }

    /// Whether this node has sent itself a message that it has not handled yet.
    pub(crate) fn has_loopback(&self) -> bool {
        !self.loopback.is_empty()
    }

    pub(crate) fn penalise(&mut self, peer: NodeId, offence: Offence) {
        self.outputs.push_back(Output::Penalise(peer, offence));
    }

    #[cfg(test)]
    pub(crate) fn output_count(&self) -> usize {
        self.outputs.len()
    }

    #[cfg(test)]
    pub(crate) fn peek_loopback(&self) -> Option<&Message> {
        self.loopback.front()
    }

    /// Returns this node's id.
    pub(crate) const fn id(&self) -> NodeId {
        self.me.contact.id
    }

    /// Sends a message to a peer or to this node.
    pub(crate) fn send(&mut self, now: Time, to: NodeId, message: Message) {
        if to == self.id() {
            self.loopback.push_back(message);
        } else {
            self.links.send(now, to, message);
        }
    }

    /// Sends a message to a peer that may be unconnected, announcing its addresses to the driver
    /// first.
    pub(crate) fn send_to(&mut self, now: Time, to: &Contact, message: Message) {
        if to.id != self.id() && !to.hint.0.is_empty() && !self.links.is_connected(to.id) {
            self.emit(Event::Address(to.clone()));
        }
        self.send(now, to.id, message);
    }

    pub(crate) fn emit(&mut self, event: Event) {
        self.outputs.push_back(Output::Event(event));
    }

    pub(crate) fn refuse(&mut self, id: u64, reason: Refusal) {
        self.emit(Event::Refused { id, reason });
    }

    /// Draws a new random cluster name.
    pub(crate) fn new_name(&mut self) -> ClusterRef {
        ClusterRef {
            id: self.rng.random(),
            epoch: 1,
        }
    }

    /// Whether arbitrary peers can dial this node, and it is healthy.
    pub(crate) const fn is_fit(&self) -> bool {
        self.me.reachable && self.health.is_fit()
    }

    /// Whether the lease of `member` at `level` is about to end.
    pub(crate) fn is_suspected(&self, now: Time, level: u8, member: NodeId) -> bool {
        let role = self.tree.roles.get(&level);
        let child = role.and_then(|role| role.children.get(role.view.roster.find(member)?));
        child.is_some_and(|child| {
            child
                .lease
                .is_ending(now, &self.config, &self.health, level)
        })
    }

    /// Builds this node's member entry, as the agent of `child` if one is given.
    pub(crate) fn own_entry(&self, now: Time, child: Option<ClusterRef>, size: u32) -> MemberEntry {
        let up_s = now.since(self.me.started).as_secs();
        let up_s = u32::try_from(up_s).unwrap_or(u32::MAX);
        let flags = MemberFlags {
            label: self.me.label.filter(|_| child.is_none()),
            ..MemberFlags::of(self.is_fit())
        };
        MemberEntry {
            contact: self.me.contact.clone(),
            incarnation: self.me.incarnation,
            place: self.me.place,
            status: EntryStatus::of(flags, child).after(up_s),
            size,
        }
    }

    /// Builds the entry of the cluster that this node leads at `level`, for its parent.
    pub(crate) fn entry_of_role(&self, now: Time, level: u8) -> Option<MemberEntry> {
        let view = &self.tree.roles.get(&level)?.view;
        let mut entry = self.own_entry(now, Some(view.cluster), view.roster.size());
        let places = view.roster.iter().map(|(_, entry)| entry.place);
        entry.place = decide::centre(places);
        entry.set_flags(self.flags_of_role(level));
        Some(entry)
    }

    /// Returns the flags of the cluster that this node leads at `level`.
    pub(crate) fn flags_of_role(&self, level: u8) -> MemberFlags {
        let fit = MemberFlags::of(self.is_fit());
        let Some(role) = self.tree.roles.get(&level) else {
            return fit;
        };
        if level == 1 {
            let label = label::owner(&role.view.roster, self.config.size_min);
            let closed = label.is_some();
            return MemberFlags {
                label,
                closed,
                ..fit
            };
        }
        let mut entries = role.view.roster.iter();
        let closed = entries.all(|(_, entry)| entry.flags().closed);
        MemberFlags { closed, ..fit }
    }

    /// Stores a seed contact. Returns whether it is new.
    pub(crate) fn add_seed(&mut self, contact: Contact) -> bool {
        contact.id != self.id() && self.contacts.add_seed(contact)
    }

    /// Stores the root's agent and deputies from this path as remote contacts.
    pub(crate) fn note_root(&mut self, path: &Path) {
        self.contacts.note_root(path, self.me.contact.id);
    }

    /// Queries the directory, unless `name` was queried recently. Returns whether it did.
    pub(crate) fn query_directory(&mut self, now: Time, name: DirectoryName) -> bool {
        let allowed = self.contacts.allow_query(now, name, config::QUERY_INTERVAL);
        if allowed {
            self.emit(Event::Want(name));
        }
        allowed
    }

    /// Reports a connected peer that did not reply in time to the node.
    pub(crate) fn report_unresponsive(&mut self, now: Time, peer: NodeId) {
        let reported = &mut self.unresponsive;
        reported.retain(|_, at| now.since(*at) < UNRESPONSIVE_INTERVAL);
        let capacity = reported.len() < PINGS_MAX && !reported.contains_key(&peer);
        if capacity && self.links.is_connected(peer) {
            self.unresponsive.insert(peer, now);
            self.emit(Event::Unresponsive(peer));
        }
    }

    pub(crate) fn report_all_unresponsive(
        &mut self,
        now: Time,
        peers: impl IntoIterator<Item = NodeId>,
    ) {
        for peer in peers {
            self.report_unresponsive(now, peer);
        }
    }
}

/// Gives large roster messages a lower send priority than heartbeats and pings.
fn lane(message: &Message) -> Lane {
    let roster = matches!(
        message,
        Message::Welcome(_)
            | Message::Path(_)
            | Message::Redirect(_)
            | Message::RoleTransfer(_)
            | Message::Merge(_)
    );
    if roster { Lane::Bulk } else { Lane::Control }
}
