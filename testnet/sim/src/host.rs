//! The interface between the driver and a simulated node.

use std::fmt;

use bytes::{Bytes, BytesMut};
use opus_core::{
    Deadline, Input, Machine, Malformed, NodeId, Output, Time, cache::Upcoming, codec,
};
use opus_dicast as dicast;
use opus_probe as probe;
use opus_stack::{
    DicastEnvelope, Envelope, MachineCommand, MarketEnvelope, Message, Node, NodeEvent,
    OverlayEnvelope,
};

/// A node without its network. The methods up to `poll_output` follow the contract of
/// [`opus_core::Machine`]: *one mutation, then drain*.
pub trait Host: fmt::Debug {
    /// A request from a program or the driver.
    type Command: fmt::Debug;
    /// A message between nodes.
    type Message: Clone + fmt::Debug;
    /// An event for the node's programs.
    type Event;

    /// Handles one input.
    fn handle(&mut self, now: Time, input: Input<Self::Command, Self::Message>);
    /// Fires every timer that is due.
    fn handle_timeout(&mut self, now: Time);
    /// When `handle_timeout` is due next.
    fn poll_timeout(&self) -> Option<Deadline>;
    /// The next output, until `None`.
    fn poll_output(&mut self) -> Option<Output<Self::Message, Self::Event>>;

    /// Reports that a connection through a circuit relay is up or down. By default it counts as a
    /// direct connection. After a hole punch, [`Input::Connected`] replaces the circuit.
    fn circuit(&mut self, now: Time, peer: NodeId, is_up: bool) {
        let input = if is_up {
            Input::Connected(peer)
        } else {
            Input::Disconnected(peer)
        };
        self.handle(now, input);
    }

    /// The next peer for which frames were queued since `fill` last returned `false`.
    fn poll_wake(&mut self) -> Option<NodeId>;
    /// Appends whole frames with their length fields for `peer`, until `out` holds `budget` bytes
    /// or the queue is empty. Returns whether more frames are queued.
    fn fill(&mut self, now: Time, peer: NodeId, out: &mut BytesMut, budget: usize) -> bool;
    /// Handles a frame, without its length field. Returns `false` on a protocol violation.
    fn received(&mut self, now: Time, peer: NodeId, frame: Bytes) -> bool;

    /// The part of a batch of frames that enters the trace. Override this if payloads are large.
    fn traced(frames: &[u8]) -> &[u8] {
        frames
    }

    /// Whether the node wants this peer connected only to measure its delay.
    fn only_measures(&self, _peer: NodeId) -> bool {
        false
    }

    /// Starts loading the state that an input will need; see [`opus_core::cache`].
    fn prefetch(&self, _depth: u8, _upcoming: &Upcoming<'_, Self::Message>) {}

    /// Encodes a message.
    fn encode(message: &Self::Message) -> Vec<u8>;
    /// Appends the encoded message to `out`. Override this to avoid an allocation per message.
    fn encode_into(message: &Self::Message, out: &mut Vec<u8>) {
        out.extend_from_slice(&Self::encode(message));
    }
    /// Decodes and checks a message. Errors: [`Malformed`].
    fn decode(bytes: &[u8]) -> Result<Self::Message, Malformed>;
    /// The counter that the message belongs to.
    fn tally(message: &Self::Message) -> Tally;
    /// Describes an event for the history that a failure prints; `None` for frequent events.
    fn note(event: &Self::Event) -> Option<String>;
}

/// A host that runs a [`Node`], whose machines the checks read.
pub trait StackHost: Host {
    /// The node's envelope.
    type Envelope: SimEnvelope;

    /// The node.
    fn stack(&self) -> &Node<Self::Envelope>;
}

/// The categories in which messages are counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tally {
    /// A probe request.
    Ping,
    /// A probe reply.
    Pong,
    /// An overlay message.
    Overlay,
    /// Anything else.
    Other,
}

/// How the simulator encodes and counts the messages of a [`Node`].
pub trait SimEnvelope: Envelope + Clone + fmt::Debug {
    /// See [`Host::encode_into`].
    fn encode_into(&self, out: &mut Vec<u8>) {
        codec::encode_into(self, out);
    }

    /// See [`Host::decode`].
    fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        codec::decode_wire(bytes)
    }

    /// See [`Host::tally`].
    fn tally(&self) -> Tally;
}

impl SimEnvelope for Message {
    fn tally(&self) -> Tally {
        match self {
            Self::Probe(message) => tally_of_probe(message),
            Self::Overlay(_) => Tally::Overlay,
            Self::Dicast(_) | Self::Trader(_) | Self::Site(_) | Self::Help(_) | Self::Access(_) => {
                Tally::Other
            }
        }
    }
}

impl SimEnvelope for OverlayEnvelope {
    fn tally(&self) -> Tally {
        match self {
            Self::Probe(message) => tally_of_probe(message),
            Self::Overlay(_) => Tally::Overlay,
            Self::Site(_) | Self::Help(_) | Self::Access(_) => Tally::Other,
        }
    }
}

impl SimEnvelope for DicastEnvelope {
    /// Omits the tag, as in the daemon, where the substream identifies the machine.
    fn encode_into(&self, out: &mut Vec<u8>) {
        match self {
            Self::Probe(message) => codec::encode_into(message, out),
            Self::Dicast(message) => codec::encode_into(message.as_ref(), out),
        }
    }

    /// Probe messages are CBOR maps, and dicast messages are byte strings.
    fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        const MAJOR_BYTES: u8 = 2;
        if bytes.first().is_some_and(|head| head >> 5 == MAJOR_BYTES) {
            codec::decode_wire(bytes).map(|message| Self::Dicast(Box::new(message)))
        } else {
            codec::decode_wire(bytes).map(Self::Probe)
        }
    }

    fn tally(&self) -> Tally {
        match self {
            Self::Probe(message) => tally_of_probe(message),
            Self::Dicast(_) => Tally::Other,
        }
    }
}

impl SimEnvelope for MarketEnvelope {
    fn tally(&self) -> Tally {
        match self {
            Self::Hierarchy(envelope) => envelope.tally(),
            Self::Trader(_) => Tally::Other,
        }
    }
}

impl<E: SimEnvelope> Host for Node<E> {
    type Command = MachineCommand;
    type Message = E;
    type Event = NodeEvent;

    fn handle(&mut self, now: Time, input: Input<MachineCommand, E>) {
        Machine::handle(self, now, input);
    }

    fn handle_timeout(&mut self, now: Time) {
        Machine::handle_timeout(self, now);
    }

    fn poll_timeout(&self) -> Option<Deadline> {
        Machine::poll_timeout(self)
    }

    fn poll_output(&mut self) -> Option<Output<E, NodeEvent>> {
        Machine::poll_output(self)
    }

    fn circuit(&mut self, now: Time, peer: NodeId, is_up: bool) {
        Self::circuit(self, now, peer, is_up);
    }

    fn poll_wake(&mut self) -> Option<NodeId> {
        Self::poll_wake(self)
    }

    fn fill(&mut self, now: Time, peer: NodeId, out: &mut BytesMut, budget: usize) -> bool {
        Self::fill(self, now, peer, out, budget)
    }

    fn received(&mut self, now: Time, peer: NodeId, frame: Bytes) -> bool {
        Self::received(self, now, peer, frame)
    }

    fn only_measures(&self, peer: NodeId) -> bool {
        Self::only_measures(self, peer)
    }

    fn prefetch(&self, depth: u8, upcoming: &Upcoming<'_, E>) {
        Self::prefetch(self, depth, upcoming);
    }

    fn encode(message: &E) -> Vec<u8> {
        let mut bytes = Vec::new();
        message.encode_into(&mut bytes);
        bytes
    }

    fn encode_into(message: &E, out: &mut Vec<u8>) {
        message.encode_into(out);
    }

    fn decode(bytes: &[u8]) -> Result<E, Malformed> {
        <E as SimEnvelope>::decode(bytes)
    }

    fn tally(message: &E) -> Tally {
        message.tally()
    }

    fn note(event: &NodeEvent) -> Option<String> {
        match event {
            NodeEvent::Dicast(
                event @ (dicast::Event::Joined(_)
                | dicast::Event::Left
                | dicast::Event::AgentChanged(_)),
            ) => Some(format!("{event:?}")),
            NodeEvent::Dicast(_)
            | NodeEvent::Site(opus_site::Event::Contact(_))
            | NodeEvent::Relay(opus_relay::Event::Progress { .. })
            | NodeEvent::Delivery(_) => None,
            NodeEvent::Trader(event) => Some(format!("{event:?}")),
            NodeEvent::Site(event) => Some(format!("{event:?}")),
            NodeEvent::Relay(event) => Some(format!("{event:?}")),
        }
    }
}

impl<E: SimEnvelope> StackHost for Node<E> {
    type Envelope = E;

    fn stack(&self) -> &Self {
        self
    }
}

const fn tally_of_probe(message: &probe::Message) -> Tally {
    if message.is_request() {
        Tally::Ping
    } else {
        Tally::Pong
    }
}
