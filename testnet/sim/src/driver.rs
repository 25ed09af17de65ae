//! The discrete-event driver, which runs hosts, connections and the network in virtual time.
//!
//! Events wait in a queue ordered by time. Each event is one input to one host, whose outputs are
//! drained before the next event. Ties are broken in scheduling order, so equal seeds give equal
//! runs. Applications run outside the driver: they call [`Driver::command`], and call
//! [`Driver::poll_event`] after each [`Driver::step`]. An application that acts only at fixed times
//! calls [`Driver::run_until`], which can use several threads ([`Driver::use_threads`]).

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt::Write as _,
};

use opus_core::{NodeId, Rng, Time};
use opus_net::Network;

pub mod account;
mod ahead;
mod batch;
mod circuits;
mod clock;
mod connection_table;
mod connections;
mod datagrams;
mod drain;
mod faults;
pub(crate) mod misconduct;
mod nat_and_tampering;
mod packets;
mod prefetch;
mod relay_table;
mod settings;
mod stall;
mod state;
mod traffic;

pub use self::{
    account::{Snapshot, Traffic, Usage},
    clock::SKEW_PPM_MAX,
    nat_and_tampering::Tamper,
    settings::{Defect, DriverCounts, DriverOptions, SendCounters, Transport},
    stall::{STALLED_MAX, Wake},
};
use self::{
    ahead::{AheadWindow, Lender},
    packets::PacketSlab,
    relay_table::RelayTable,
    stall::Stalls,
    state::{NodeState, Scheduled},
    traffic::HeldPackets,
};
use crate::{
    host::Host,
    queue::Queue,
    threads::Threads,
    trace::{Trace, TraceKind},
};

/// Maximum number of defects kept. Overflow: later defects are dropped.
const DEFECTS_MAX: usize = 64;

/// Returns whether the application reads an event.
pub type EventFilter<E> = fn(&E) -> bool;

/// Runs a set of hosts on an emulated network in virtual time.
#[derive(Debug)]
pub struct Driver<H: Host> {
    options: DriverOptions,
    now: Time,
    queue: Queue<Scheduled>,
    window: AheadWindow,
    threads: Threads,
    /// Present if hosts can run ahead on other threads.
    lender: Option<Lender<H>>,
    network: Network,
    nodes: Vec<NodeState<H>>,
    packets: PacketSlab<H::Message>,
    /// Dials in progress, as (from, to).
    dialling: BTreeSet<(usize, usize)>,
    /// Packets held by a cut, in order, keyed by (from, to).
    held: BTreeMap<(usize, usize), HeldPackets>,
    /// Connected pairs that a cut or a pause has silenced, with the start time.
    silent_since: BTreeMap<(usize, usize), Time>,
    relays: RelayTable,
    stalls: Stalls<H::Command>,
    /// Nodes whose outgoing messages are modified.
    tampers: BTreeMap<usize, (Tamper<H::Message>, Rng)>,
    faulty: BTreeMap<usize, misconduct::FaultyNode<H>>,
    connections: u32,
    events: VecDeque<(usize, H::Event)>,
    keeps_event: EventFilter<H::Event>,
    /// The trace so far.
    pub trace: Trace,
    counts: DriverCounts,
    defects: Vec<Defect>,
    /// Reusable buffer for the debug text of a command.
    command_text: String,
}

impl<H: Host> Driver<H> {
    /// Creates a driver for `network` with no running hosts.
    pub fn new(network: Network, options: DriverOptions) -> Self {
        Self {
            nodes: (0..network.len()).map(|_| NodeState::new()).collect(),
            trace: Trace::new(network.len(), options.recent, options.record),
            options,
            now: Time::ZERO,
            queue: Queue::new(),
            window: AheadWindow::default(),
            threads: Threads::ONE,
            lender: None,
            network,
            packets: PacketSlab::new(),
            dialling: BTreeSet::new(),
            held: BTreeMap::new(),
            silent_since: BTreeMap::new(),
            relays: RelayTable::default(),
            stalls: Stalls::default(),
            tampers: BTreeMap::new(),
            faulty: BTreeMap::new(),
            connections: 0,
            events: VecDeque::new(),
            keeps_event: |_| true,
            counts: DriverCounts::default(),
            defects: Vec::new(),
            command_text: String::new(),
        }
    }

    /// Starts `host` at `node` and dials its bootstrap contacts. Panics if the node is already
    /// running.
    pub fn start(&mut self, node: usize, host: H) {
        assert!(
            self.nodes[node].host.is_none(),
            "node {node} is already running"
        );
        assert!(self.network.is_up(node), "node {node} is down; restart it");
        self.nodes[node].host = Some(Box::new(host));
        self.trace_event(node, TraceKind::Started, None, &[]);
        self.drain(node);
        for peer in self.nodes[node].kept.clone() {
            self.dial(node, peer);
        }
    }

    /// Adds a bootstrap contact. The node stays connected to it regardless of its machines.
    pub fn keep(&mut self, node: usize, peer: usize) {
        if node != peer && self.nodes[node].kept.insert(peer) && self.is_running(node) {
            self.dial(node, peer);
        }
    }

    /// Returns the bootstrap contacts of a node in ascending order.
    pub fn kept(&self, node: usize) -> impl Iterator<Item = usize> {
        self.nodes[node].kept.iter().copied()
    }

    /// Delivers a command to a running host. A stalled host receives it when it resumes. Returns
    /// false if the host is not running or its stall buffer is full.
    pub fn command(&mut self, node: usize, command: impl Into<H::Command>) -> bool {
        let command = command.into();
        if !self.is_running(node) {
            return false;
        }
        if self.nodes[node].stalled {
            return self.defer_command(node, command);
        }
        let mut words = std::mem::take(&mut self.command_text);
        words.clear();
        if self.trace.keeps_text() {
            write!(words, "{command:?}").expect("writing into a string cannot fail");
        }
        self.trace_event(node, TraceKind::Command, None, words.as_bytes());
        self.command_text = words;
        self.input(node, opus_core::Input::Command(command));
        true
    }

    /// Runs `act` on a running host with its local time, for calls outside [`Host`]. The outputs
    /// are drained afterwards, or on resume if the host is stalled.
    pub fn mutate<T>(&mut self, node: usize, act: impl FnOnce(&mut H, Time) -> T) -> Option<T> {
        let now = self.local_time(node);
        let result = act(self.host_mut(node)?, now);
        self.drain(node);
        Some(result)
    }

    /// Processes the next event at or before `until`. If there is none, advances the time to
    /// `until` and returns false.
    pub fn step(&mut self, until: Time) -> bool {
        let Some((at, what)) = self.queue.pop(until) else {
            self.now = self.now.max(until);
            return false;
        };
        self.now = at;
        self.dispatch(what);
        true
    }

    /// Drops all later events that `keeps` rejects. This saves memory if events are polled rarely.
    pub fn filter_events(&mut self, keeps: EventFilter<H::Event>) {
        self.keeps_event = keeps;
    }

    /// Returns the next event that a host emitted.
    pub fn poll_event(&mut self) -> Option<(usize, H::Event)> {
        self.events.pop_front()
    }

    /// The current virtual time.
    pub const fn now(&self) -> Time {
        self.now
    }

    /// Returns the host of `node`, if it is running.
    pub fn host(&self, node: usize) -> Option<&H> {
        self.nodes[node].host.as_deref()
    }

    /// Returns all running nodes with their hosts, in ascending order.
    pub fn hosts(&self) -> impl Iterator<Item = (usize, &H)> {
        let nodes = self.nodes.iter().enumerate();
        nodes.filter_map(|(node, state)| Some((node, state.host.as_deref()?)))
    }

    /// Ends the run and returns the running hosts for inspection.
    pub fn into_hosts(self) -> impl Iterator<Item = (usize, H)> {
        let nodes = self.nodes.into_iter().enumerate();
        nodes.filter_map(|(node, state)| Some((node, *state.host?)))
    }

    /// Whether a host runs at `node`.
    pub fn is_running(&self, node: usize) -> bool {
        let state = &self.nodes[node];
        state.host.is_some() || state.lent
    }

    /// Number of nodes, running or not.
    #[expect(
        clippy::len_without_is_empty,
        reason = "a network has at least two nodes"
    )]
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// The emulated network.
    pub const fn network(&self) -> &Network {
        &self.network
    }

    /// Message counters of `node`, summed over all its incarnations.
    pub fn tallies_of(&self, node: usize) -> SendCounters {
        self.nodes[node].tallies
    }

    /// Bytes that `node` sent and received, summed over all its incarnations.
    pub fn traffic_of(&self, node: usize) -> Traffic {
        self.nodes[node].traffic
    }

    /// Frame bytes that `node` sent and received together, summed over all its incarnations.
    pub fn frame_bytes_of(&self, node: usize) -> u64 {
        self.nodes[node].frame_bytes
    }

    /// Returns the current traffic totals of all nodes.
    pub fn traffic(&self) -> Snapshot {
        Snapshot {
            at: self.now,
            nodes: self.nodes.iter().map(|node| node.traffic).collect(),
        }
    }

    /// Counts over all nodes.
    pub const fn counts(&self) -> DriverCounts {
        self.counts
    }

    /// Defects seen so far.
    pub fn defects(&self) -> &[Defect] {
        &self.defects
    }

    fn dispatch(&mut self, what: Scheduled) {
        if let Some(node) = self.stalled_for(&what) {
            self.defer(node, what);
            return;
        }
        match what {
            Scheduled::Timeout { node } => self.on_timeout(node.get()),
            Scheduled::Arrival {
                from,
                to,
                connection,
                packet,
            } => self.on_arrival(from.get(), to.get(), connection, packet),
            Scheduled::Dialled {
                from,
                to,
                incarnations,
            } => self.on_dialled(from.get(), to.get(), incarnations),
            Scheduled::DialFailed {
                from,
                to,
                incarnation,
            } => {
                if self.network.incarnation(from.get()) == incarnation {
                    self.dial_failed(from.get(), to.get());
                }
            }
            Scheduled::Closed {
                node,
                peer,
                connection,
            } => self.disconnected(node.get(), peer.get(), connection),
            Scheduled::Punched {
                one,
                other,
                connection,
            } => self.on_punched(one.get(), other.get(), connection),
            Scheduled::Silence {
                one,
                other,
                connection,
            } => self.on_silence(one, other, connection),
            Scheduled::Idle {
                one,
                other,
                connection,
            } => self.on_idle(one.get(), other.get(), connection),
            Scheduled::Redial {
                from,
                to,
                incarnation,
            } => self.on_redial(from.get(), to.get(), incarnation),
            Scheduled::Writable {
                from,
                to,
                connection,
            } => self.on_writable(from.get(), to.get(), connection),
            Scheduled::Resume { node, pause } => self.on_resume(node.get(), pause),
        }
    }

    pub(crate) fn index_of(&self, id: NodeId) -> Option<usize> {
        index_among(id, self.nodes.len())
    }

    fn trace_event(&mut self, node: usize, kind: TraceKind, peer: Option<usize>, bytes: &[u8]) {
        let peer = peer.and_then(|peer| u32::try_from(peer).ok());
        self.trace.note(self.now, node, kind, peer, bytes);
    }

    fn defect(&mut self, node: usize, sentence: &'static str, got: String) {
        if self.defects.len() < DEFECTS_MAX {
            self.defects.push(Defect {
                at: self.now,
                node,
                sentence,
                got,
            });
        }
    }
}

/// The identity of node `index`.
pub fn id_of(index: usize) -> NodeId {
    NodeId::from_index(u32::try_from(index).expect("a topology is far below 2^32 nodes"))
}

/// The inverse of [`id_of`].
pub(crate) fn node_of(id: NodeId) -> usize {
    id.index() as usize
}

/// The index of the node with this identity, in a network of `nodes` nodes.
fn index_among(id: NodeId, nodes: usize) -> Option<usize> {
    let index = usize::try_from(id.index()).ok()?;
    (index < nodes && id == id_of(index)).then_some(index)
}

#[cfg(test)]
mod tests;
