//! A whole node: the stack, and the protocols that the daemon runs next to it.
//!
//! All parts share the node's connections. In a closed network, the [`Gate`] decides on each
//! connection before the others see it. A part without work leaves the stack's trace unchanged.

mod gate;
mod store;
mod tunnels;

use std::{
    collections::{BTreeSet, VecDeque},
    ops::{Deref, DerefMut},
};

use bytes::{Bytes, BytesMut};
use opus_core::{Deadline, Input, Lane, Malformed, NodeId, Output, Time, codec};
use opus_fetch::HostingRole;
use opus_stack::{MachineCommand, Message, Node, NodeEvent};
use opus_tunnel::Carrier;

use self::{gate::GateMessage, tunnels::TunnelMessage};
pub(super) use self::{
    gate::{Gate, NetworkKeys, StoredGate},
    store::{MemoryStore, PieceDisk, StoreConditions},
    tunnels::{SessionKey, TunnelEnds},
};
use crate::host::{Host, StackHost, Tally};

/// First bytes of the encoded messages. One of the stack is a CBOR map, and has no such prefix.
const TAG_FETCH: u8 = 0;
const TAG_TUNNEL: u8 = 1;
const TAG_MEMBER: u8 = 2;
const TAG_ROSTER: u8 = 3;

/// The host of the kinds `whole` and `town`. It dereferences to its stack.
#[derive(Debug)]
pub(super) struct WholeNode {
    stack: Node,
    /// Present in a closed network.
    pub(super) gate: Option<Gate>,
    /// Present if the node is willing to host.
    pub(super) store: Option<MemoryStore>,
    pub(super) tunnels: TunnelEnds,
    /// The peers that each part keeps connected. Bounded by the network.
    wanted: BTreeSet<(NodeId, NodePart)>,
    /// The gate's messages, which precede all others on their connection.
    greetings: VecDeque<(NodeId, GateMessage)>,
}

/// A message of any protocol.
#[derive(Clone, Debug)]
pub(super) enum WholeMessage {
    Stack(Message),
    Fetch(Box<opus_fetch::Message>),
    Tunnel(TunnelMessage),
    Member(Box<GateMessage>),
    Roster(Box<opus_member::RosterMessage>),
}

/// A defect that a test plants in a part which has no configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PlantedDefect {
    /// A holder does not report its full disk to the root.
    HidesFullDisk,
    /// A node takes a lease, but no copy for it.
    IgnoresLease,
    /// A session ends with its connection.
    NeverResumes,
    /// An expulsion affects only new connections.
    KeepsExpelledPeers,
    /// A group only grows.
    KeepsFormerGroupMembers,
}

/// The parts that dial.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum NodePart {
    Stack,
    Store,
    Tunnels,
}

type WholeOutput = Output<WholeMessage, NodeEvent>;

impl WholeNode {
    pub(super) const fn new(stack: Node, tunnels: TunnelEnds) -> Self {
        Self {
            stack,
            gate: None,
            store: None,
            tunnels,
            wanted: BTreeSet::new(),
            greetings: VecDeque::new(),
        }
    }

    /// Spreads and enforces the charter and the roster. Returns the peers to disconnect.
    pub(super) fn poll_gate(&mut self, now: Time) -> Vec<NodeId> {
        let Some(gate) = &mut self.gate else {
            return Vec::new();
        };
        gate.sync_charter(now, &mut self.stack);
        gate.sync_roster(now, &mut self.stack);
        gate.unwelcome_peers()
    }

    /// Advances the copy of the hosted site. Returns the node's role, once it has the spec.
    pub(super) fn poll_store(
        &mut self,
        now: Time,
        conditions: StoreConditions,
    ) -> Option<HostingRole> {
        self.store.as_mut()?.poll(now, &mut self.stack, conditions)
    }

    /// Whether the protocols may use a connection to `peer`.
    pub(super) fn admits(&self, peer: NodeId) -> bool {
        self.gate.as_ref().is_none_or(|gate| gate.admits(peer))
    }

    fn on_connected(&mut self, now: Time, peer: NodeId, carrier: Carrier) {
        if let Some(gate) = self.gate.as_mut().filter(|gate| !gate.admits(peer)) {
            let hello = gate.on_connected(peer, carrier);
            self.greetings.extend(hello.map(|hello| (peer, hello)));
            return;
        }

        if carrier == Carrier::Circuit {
            self.stack.circuit(now, peer, true);
        } else {
            self.stack.handle(now, Input::Connected(peer));
            self.gossip(now, Input::Connected(peer));
        }
        if let Some(store) = &mut self.store {
            store.handle(now, Input::Connected(peer));
        }
        self.tunnels.on_connected(peer, carrier);
    }

    fn on_disconnected(&mut self, now: Time, peer: NodeId, carrier: Carrier) {
        let was_admitted = self.admits(peer);
        if let Some(gate) = &mut self.gate {
            gate.on_disconnected(peer);
        }
        if !was_admitted {
            return self.stack.handle(now, Input::DialFailed(peer));
        }

        if carrier == Carrier::Circuit {
            self.stack.circuit(now, peer, false);
        } else {
            self.stack.handle(now, Input::Disconnected(peer));
            self.gossip(now, Input::Disconnected(peer));
        }
        if let Some(store) = &mut self.store {
            store.handle(now, Input::Disconnected(peer));
        }
        self.tunnels.on_disconnected(now, peer);
    }

    fn on_message(&mut self, now: Time, from: NodeId, message: WholeMessage) {
        // The probe's datagrams need no connection.
        let is_probe = matches!(message, WholeMessage::Stack(Message::Probe(_)));
        match message {
            WholeMessage::Member(message) => self.on_greeting(now, from, *message),
            _ if !is_probe && !self.admits(from) => {}
            WholeMessage::Stack(message) => {
                self.stack.handle(now, Input::Received { from, message });
            }
            WholeMessage::Fetch(message) => {
                if let Some(store) = &mut self.store {
                    store.handle(
                        now,
                        Input::Received {
                            from,
                            message: *message,
                        },
                    );
                    store.inform_site(now, &mut self.stack);
                }
            }
            WholeMessage::Tunnel(message) => self.tunnels.on_message(now, from, &message),
            WholeMessage::Roster(message) => {
                let message = *message;
                self.gossip(now, Input::Received { from, message });
            }
        }
    }

    fn gossip(&mut self, now: Time, input: gate::GossipInput) {
        if let Some(gate) = &mut self.gate {
            gate.gossip(now, input);
        }
    }

    fn on_greeting(&mut self, now: Time, from: NodeId, message: GateMessage) {
        let gate = self.gate.as_mut().expect("all nodes have a gate, or none");
        match message {
            GateMessage::Hello(hello) => {
                self.greetings.push_back((from, gate.on_hello(from, hello)));
            }
            GateMessage::Reply(reply) => {
                if let Some(carrier) = gate.on_reply(from, reply) {
                    self.on_connected(now, from, carrier);
                }
            }
        }
    }

    fn poll_parts(&mut self) -> Option<(NodePart, WholeOutput)> {
        if let Some(output) = self.stack.poll_output() {
            return Some((NodePart::Stack, output.map_message(WholeMessage::Stack)));
        }
        if let Some(output) = self.store.as_mut().and_then(MemoryStore::poll_output) {
            let wrap = |message| WholeMessage::Fetch(Box::new(message));
            return Some((NodePart::Store, output.map_message(wrap)));
        }
        // The gossip never dials.
        if let Some(output) = self.gate.as_mut().and_then(Gate::poll_output) {
            let wrap = |message| WholeMessage::Roster(Box::new(message));
            return Some((NodePart::Stack, output.map_message(wrap)));
        }
        let output = self.tunnels.poll_output()?;
        Some((NodePart::Tunnels, output.map_message(WholeMessage::Tunnel)))
    }

    /// Returns whether an output reaches the driver. Only the last release of a peer does.
    fn passes(&mut self, part: NodePart, output: &WholeOutput) -> bool {
        match *output {
            Output::Send { to, lane, .. } => lane == Lane::Datagram || self.admits(to),
            Output::Dial(peer) => {
                self.wanted.insert((peer, part));
                true
            }
            Output::Release(peer) => {
                self.wanted.remove(&(peer, part));
                let all_parts = (peer, NodePart::Stack)..=(peer, NodePart::Tunnels);
                self.wanted.range(all_parts).next().is_none()
            }
            Output::Penalise(..) | Output::Event(_) => true,
        }
    }
}

impl Host for WholeNode {
    type Command = MachineCommand;
    type Message = WholeMessage;
    type Event = NodeEvent;

    fn handle(&mut self, now: Time, input: Input<MachineCommand, WholeMessage>) {
        match input {
            Input::Command(command) => self.stack.handle(now, Input::Command(command)),
            Input::Connected(peer) => self.on_connected(now, peer, Carrier::Tcp),
            Input::Disconnected(peer) => self.on_disconnected(now, peer, Carrier::Tcp),
            Input::DialFailed(peer) => self.stack.handle(now, Input::DialFailed(peer)),
            Input::Received { from, message } => self.on_message(now, from, message),
        }
    }

    fn handle_timeout(&mut self, now: Time) {
        self.stack.handle_timeout(now);
        if let Some(store) = &mut self.store {
            store.handle_timeout(now);
            store.inform_site(now, &mut self.stack);
        }
        if let Some(gate) = &mut self.gate {
            gate.handle_timeout(now);
        }
    }

    fn poll_timeout(&self) -> Option<Deadline> {
        let store = self.store.as_ref().and_then(MemoryStore::poll_timeout);
        let roster = self.gate.as_ref().and_then(Gate::poll_timeout);
        let all = [self.stack.poll_timeout(), store, roster];
        all.into_iter().flatten().min_by_key(|deadline| deadline.at)
    }

    fn poll_output(&mut self) -> Option<WholeOutput> {
        if let Some((to, greeting)) = self.greetings.pop_front() {
            let message = WholeMessage::Member(Box::new(greeting));
            return Some(Output::Send {
                to,
                message,
                lane: Lane::Control,
            });
        }

        loop {
            let (part, output) = self.poll_parts()?;
            if self.passes(part, &output) {
                return Some(output);
            }
        }
    }

    fn circuit(&mut self, now: Time, peer: NodeId, is_up: bool) {
        if is_up {
            self.on_connected(now, peer, Carrier::Circuit);
        } else {
            self.on_disconnected(now, peer, Carrier::Circuit);
        }
    }

    fn poll_wake(&mut self) -> Option<NodeId> {
        self.stack.poll_wake()
    }

    fn fill(&mut self, now: Time, peer: NodeId, out: &mut BytesMut, budget: usize) -> bool {
        self.stack.fill(now, peer, out, budget)
    }

    fn received(&mut self, now: Time, peer: NodeId, frame: Bytes) -> bool {
        !self.admits(peer) || self.stack.received(now, peer, frame)
    }

    fn only_measures(&self, peer: NodeId) -> bool {
        self.stack.only_measures(peer)
    }

    fn encode(message: &WholeMessage) -> Vec<u8> {
        let mut bytes = Vec::new();
        Self::encode_into(message, &mut bytes);
        bytes
    }

    fn encode_into(message: &WholeMessage, out: &mut Vec<u8>) {
        match message {
            WholeMessage::Stack(message) => Node::encode_into(message, out),
            WholeMessage::Fetch(message) => {
                out.push(TAG_FETCH);
                codec::encode_into(message, out);
            }
            WholeMessage::Tunnel(message) => {
                out.push(TAG_TUNNEL);
                codec::encode_into(message, out);
            }
            WholeMessage::Member(message) => {
                out.push(TAG_MEMBER);
                codec::encode_into(message, out);
            }
            WholeMessage::Roster(message) => {
                out.push(TAG_ROSTER);
                codec::encode_into(message, out);
            }
        }
    }

    fn decode(bytes: &[u8]) -> Result<WholeMessage, Malformed> {
        Ok(match bytes {
            [TAG_FETCH, rest @ ..] => WholeMessage::Fetch(Box::new(codec::decode_wire(rest)?)),
            [TAG_TUNNEL, rest @ ..] => WholeMessage::Tunnel(codec::decode(rest, tunnels::LIMITS)?),
            [TAG_MEMBER, rest @ ..] => WholeMessage::Member(codec::decode(rest, gate::LIMITS)?),
            [TAG_ROSTER, rest @ ..] => WholeMessage::Roster(Box::new(codec::decode_wire(rest)?)),
            _ => WholeMessage::Stack(Node::decode(bytes)?),
        })
    }

    fn tally(message: &WholeMessage) -> Tally {
        match message {
            WholeMessage::Stack(message) => Node::tally(message),
            WholeMessage::Fetch(_)
            | WholeMessage::Tunnel(_)
            | WholeMessage::Member(_)
            | WholeMessage::Roster(_) => Tally::Other,
        }
    }

    fn note(event: &NodeEvent) -> Option<String> {
        <Node>::note(event)
    }
}

impl StackHost for WholeNode {
    type Envelope = Message;

    fn stack(&self) -> &Node {
        &self.stack
    }
}

impl Deref for WholeNode {
    type Target = Node;

    fn deref(&self) -> &Node {
        &self.stack
    }
}

impl DerefMut for WholeNode {
    fn deref_mut(&mut self) -> &mut Node {
        &mut self.stack
    }
}
