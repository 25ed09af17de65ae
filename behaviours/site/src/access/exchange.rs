//! The transport of the protocol `permit`: dials peers, limits their rate, and passes their
//! messages to the site manager, which decides what to request and what to reply.

use std::{
    collections::{BTreeMap, VecDeque, btree_map::Entry},
    time::Duration,
};

use opus_core::{
    BoundedMap, Bucket, Deadline, Input, Lane, Machine, NodeId, Offence, Output, Time, Timers,
};

use super::wire::Message;

/// Maximum number of peers that are dialled or kept for replies. Overflow: the request is dropped,
/// and the site repeats it.
const DIALLED_MAX: usize = 64;
/// Maximum number of requests that wait for one connection: one for each sender of a group.
/// Overflow: as above.
const QUEUED_MAX: usize = 64;
/// Time for which a connection is kept after a request. It covers the dial and the reply.
const KEEP_FOR: Duration = Duration::from_secs(10);
/// Maximum number of connected peers. Overflow: messages from further peers are dropped.
const PEERS_MAX: usize = 16_384;
/// Burst size and rate limit of messages, per peer. The burst covers all open requests of a node,
/// and the first repetition of each.
const MESSAGES_BURST: u32 = 1_024;
const MESSAGES_PER_S: u32 = 128;

/// A message from the site manager for a peer. A request dials the peer if necessary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    /// The peer.
    pub to: NodeId,
    /// The message.
    pub message: Message,
}

/// A message from a peer for the site manager.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The peer.
    pub from: NodeId,
    /// The message.
    pub message: Message,
}

/// The state machine of the permit protocol. See the [module documentation](crate::access).
#[derive(Debug)]
pub struct Exchange {
    /// The release of each dialled peer.
    timers: Timers<NodeId>,
    /// Drained after each input, which bounds its length.
    outputs: VecDeque<Output<Message, Event>>,
    links: BoundedMap<NodeId, Bucket>,
    /// The dialled peers, with the requests that wait for their connections.
    dialled: BTreeMap<NodeId, Vec<Message>>,
}

impl Exchange {
    fn on_command(&mut self, now: Time, Command { to, message }: Command) {
        let has_room = self.dialled.len() < DIALLED_MAX || self.dialled.contains_key(&to);
        if message.is_request() && has_room {
            if let Entry::Vacant(entry) = self.dialled.entry(to) {
                entry.insert(Vec::new());
                self.timers.set(to, now + KEEP_FOR);
                self.outputs.push_back(Output::Dial(to));
            } else if self.links.contains_key(&to) {
                self.timers.set(to, now + KEEP_FOR);
            }
        }
        if self.links.contains_key(&to) {
            self.send(to, message);
        } else if let Some(queue) = self.dialled.get_mut(&to)
            && queue.len() < QUEUED_MAX
            && !queue.contains(&message)
        {
            queue.push(message);
        }
    }

    fn on_connected(&mut self, peer: NodeId) {
        let allowance = || Bucket::new(MESSAGES_PER_S, MESSAGES_BURST);
        if self.links.get_or_insert_with(peer, allowance).is_some() {
            let queued = self.dialled.get_mut(&peer).map(std::mem::take);
            for message in queued.unwrap_or_default() {
                self.send(peer, message);
            }
        }
    }

    fn on_message(&mut self, now: Time, from: NodeId, message: Message) {
        // Peers beyond `PEERS_MAX` are ignored without a penalty.
        if let Some(allowance) = self.links.get_mut(&from) {
            self.outputs.push_back(if allowance.take(now) {
                Output::Event(Event { from, message })
            } else {
                Output::Penalise(from, Offence::Flood)
            });
        }
    }

    fn send(&mut self, to: NodeId, message: Message) {
        let lane = Lane::Control;
        self.outputs.push_back(Output::Send { to, message, lane });
    }

    fn release(&mut self, peer: NodeId) {
        if self.dialled.remove(&peer).is_some() {
            self.timers.clear(peer);
            self.outputs.push_back(Output::Release(peer));
        }
    }
}

impl Default for Exchange {
    fn default() -> Self {
        Self {
            timers: Timers::new(DIALLED_MAX),
            outputs: VecDeque::new(),
            links: BoundedMap::new(PEERS_MAX),
            dialled: BTreeMap::new(),
        }
    }
}

impl Machine for Exchange {
    const PROTOCOL: &'static str = opus_core::protocol!("permit");
    type Command = Command;
    type Message = Message;
    type Event = Event;

    fn handle(&mut self, now: Time, input: Input<Command, Message>) {
        match input {
            Input::Command(command) => self.on_command(now, command),
            Input::Connected(peer) => self.on_connected(peer),
            Input::Disconnected(peer) => {
                self.links.remove(&peer);
                self.release(peer);
            }
            Input::DialFailed(peer) => self.release(peer),
            Input::Received { from, message } => self.on_message(now, from, message),
        }
    }

    fn handle_timeout(&mut self, now: Time) {
        while let Some(peer) = self.timers.pop_due(now) {
            self.release(peer);
        }
    }

    fn poll_timeout(&self) -> Option<Deadline> {
        self.timers.next(|_| "permit reply")
    }

    fn poll_output(&mut self) -> Option<Output<Message, Event>> {
        self.outputs.pop_front()
    }
}
