//! A node's tunnel sessions, whose substreams are messages on the simulated connections.
//!
//! Limits: a peer has one connection at a time, and a substream opens at once. A refused dial looks
//! like any failed one, so a session learns of its peer's stop only after the restart.

use std::collections::{BTreeMap, VecDeque};

use opus_core::{Lane, Limits, NodeId, Output, Rng, Time};
use opus_stack::NodeEvent;
use opus_tunnel::{
    Budget, Carrier, Connection, Cut, HEADER, Hello, PathAction, Paths, Session, SessionTask, Side,
    Slot, SubstreamId, unknown_session,
};
use rand::RngExt;
use serde::{Deserialize, Serialize};

use super::PlantedDefect;

/// Maximum bytes in one message. A connection can thus end in the middle of a frame.
const SEGMENT_BYTES: usize = 4_000;
/// Bounds on a [`TunnelMessage`].
pub(super) const LIMITS: Limits = Limits {
    bytes: 2 * SEGMENT_BYTES,
    text_keys: true,
    ..Limits::STRICT
};

/// The sessions of one node: for each peer, at most one on each side.
#[derive(Debug)]
pub(crate) struct TunnelEnds {
    ends: BTreeMap<SessionKey, SessionEnd>,
    budget: Budget,
    ctx: TunnelCtx,
    defect: Option<PlantedDefect>,
}

/// Names a session within its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SessionKey {
    pub(crate) peer: NodeId,
    pub(crate) side: Side,
}

/// Bytes of a substream.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct TunnelMessage {
    /// A random number, which both ends use.
    substream: u64,
    /// Whether it opens the substream, and so begins with a [`Hello`].
    is_first: bool,
    #[serde(with = "serde_bytes")]
    bytes: Vec<u8>,
}

/// The state that all sessions share.
#[derive(Debug)]
struct TunnelCtx {
    connections: BTreeMap<NodeId, Connection<u64>>,
    rng: Rng,
    /// Holds the outputs of one mutation.
    outputs: VecDeque<Output<TunnelMessage, NodeEvent>>,
}

#[derive(Debug)]
struct SessionEnd {
    peer: NodeId,
    session: Session,
    paths: Paths<u64>,
    /// At most one for each slot.
    substreams: BTreeMap<u64, SubstreamEnd>,
}

#[derive(Debug)]
struct SubstreamEnd {
    id: SubstreamId,
    is_known_to_peer: bool,
    /// Received bytes that the session has not taken. Bounded by its windows.
    unread: Vec<u8>,
}

impl TunnelEnds {
    pub(crate) fn new(rng: Rng, defect: Option<PlantedDefect>) -> Self {
        Self {
            ends: BTreeMap::new(),
            budget: Budget::default(),
            ctx: TunnelCtx {
                connections: BTreeMap::new(),
                rng,
                outputs: VecDeque::new(),
            },
            defect,
        }
    }

    pub(super) fn on_connected(&mut self, peer: NodeId, carrier: Carrier) {
        let id = self.ctx.rng.random();
        self.ctx
            .connections
            .insert(peer, Connection { id, carrier });
    }

    pub(super) fn on_disconnected(&mut self, now: Time, peer: NodeId) {
        self.ctx.connections.remove(&peer);
        for end in self.ends.values_mut().filter(|end| end.peer == peer) {
            for substream in std::mem::take(&mut end.substreams).into_values() {
                end.session.detach(substream.id);
            }
            if self.defect == Some(PlantedDefect::NeverResumes) {
                end.session.close(Cut::NoPath);
            }
            end.run_tasks(now, &mut self.ctx);
        }
    }

    pub(super) fn on_message(&mut self, now: Time, peer: NodeId, message: &TunnelMessage) {
        let mut bytes = &message.bytes[..];
        if message.is_first {
            let hello = bytes.first_chunk().copied().and_then(Hello::decode);
            self.on_hello(
                now,
                peer,
                message.substream,
                hello.expect("peers are honest"),
            );
            bytes = &bytes[HEADER..];
        }

        for end in self.ends.values_mut() {
            if let Some(substream) = end.substreams.get_mut(&message.substream) {
                substream.unread.extend_from_slice(bytes);
                let slot = substream.id.slot;
                end.exchange(now, slot, &mut self.ctx);
                end.run_tasks(now, &mut self.ctx);
            }
        }
    }

    pub(super) fn poll_output(&mut self) -> Option<Output<TunnelMessage, NodeEvent>> {
        self.ctx.outputs.pop_front()
    }

    /// Keeps each session on a path, and removes those that have ended.
    pub(crate) fn poll(&mut self, now: Time) {
        for end in self.ends.values_mut() {
            end.poll_paths(now, &mut self.ctx);
            end.run_tasks(now, &mut self.ctx);
        }

        let peers: Vec<NodeId> = self.ends.keys().map(|key| key.peer).collect();
        self.ends.retain(|_, end| end.session.end().is_none());
        for peer in peers {
            if self.ends.keys().all(|key| key.peer != peer) {
                self.ctx.outputs.push_back(Output::Release(peer));
            }
        }
    }

    /// Starts a session for this node's clients, unless it exists.
    pub(crate) fn dial(&mut self, now: Time, key: SessionKey) {
        if !self.ends.contains_key(&key) {
            let id = self.ctx.rng.random();
            self.start(now, key, id);
        }
    }

    /// Lets a program use a session, if that exists.
    pub(crate) fn with<T>(
        &mut self,
        now: Time,
        key: SessionKey,
        act: impl FnOnce(&mut Session) -> T,
    ) -> Option<T> {
        let end = self.ends.get_mut(&key)?;
        let result = act(&mut end.session);
        end.run_tasks(now, &mut self.ctx);
        Some(result)
    }

    /// A new session replaces its predecessor, which the peer has lost.
    fn start(&mut self, now: Time, key: SessionKey, id: u64) {
        let end = SessionEnd {
            peer: key.peer,
            session: Session::new(now, key.side, id, &self.budget),
            paths: Paths::default(),
            substreams: BTreeMap::new(),
        };
        self.ends.insert(key, end);
        self.ctx.outputs.push_back(Output::Dial(key.peer));
    }

    fn on_hello(&mut self, now: Time, peer: NodeId, number: u64, hello: Hello) {
        let side = if hello.slot == Slot::QUERY {
            Side::Dialler
        } else {
            Side::Listener
        };
        let key = SessionKey { peer, side };
        let is_known = self
            .ends
            .get(&key)
            .is_some_and(|end| end.session.id() == hello.session && end.session.end().is_none());
        if !is_known {
            if !hello.is_new || side == Side::Dialler {
                return self.ctx.send(peer, number, false, &unknown_session());
            }
            self.start(now, key, hello.session);
        }

        let end = self.ends.get_mut(&key).expect("it is known or new");
        if let Some(id) = end.session.accept(hello) {
            end.add_substream(number, id, true);
        }
    }
}

impl SessionEnd {
    fn run_tasks(&mut self, now: Time, ctx: &mut TunnelCtx) {
        while let Some(task) = self.session.poll_wake() {
            match task {
                SessionTask::Paths => self.poll_paths(now, ctx),
                SessionTask::Substream(slot) => self.exchange(now, slot, ctx),
                // Programs poll their channels, and send no datagrams.
                SessionTask::Channel(_) | SessionTask::Datagrams => {}
            }
        }
    }

    fn poll_paths(&mut self, now: Time, ctx: &mut TunnelCtx) {
        let connection = ctx.connections.get(&self.peer).copied();
        let actions = self
            .paths
            .poll(now, &mut self.session, connection.as_slice(), None);
        if self.session.end().is_some() {
            return;
        }

        for action in actions {
            match action {
                PathAction::Open(slot, on) => {
                    if let Some(id) = self.paths.on_opened(now, &mut self.session, slot, on) {
                        self.add_substream(ctx.rng.random(), id, false);
                    }
                }
                PathAction::Search => ctx.outputs.push_back(Output::Dial(self.peer)),
                // The driver closes silent connections and punches holes by itself.
                PathAction::Check
                | PathAction::Punch(_)
                | PathAction::Reserve
                | PathAction::Detour
                | PathAction::CloseLossy
                | PathAction::Add(_) => {}
            }
        }
    }

    fn add_substream(&mut self, number: u64, id: SubstreamId, is_known_to_peer: bool) {
        self.substreams.retain(|_, older| older.id.slot != id.slot);
        let substream = SubstreamEnd {
            id,
            is_known_to_peer,
            unread: Vec::new(),
        };
        self.substreams.insert(number, substream);
    }

    /// Passes the received bytes of a slot to the session, and sends its new ones.
    fn exchange(&mut self, now: Time, slot: Slot, ctx: &mut TunnelCtx) {
        let mut substreams = self.substreams.iter_mut();
        let Some((&number, substream)) = substreams.find(|(_, end)| end.id.slot == slot) else {
            return;
        };

        if !substream.unread.is_empty() {
            let taken = self.session.receive(now, substream.id, &substream.unread);
            substream.unread.drain(..taken);
        }

        loop {
            let bytes = self.session.transmit(now, substream.id);
            if bytes.is_empty() {
                return;
            }
            for segment in bytes.chunks(SEGMENT_BYTES) {
                ctx.send(self.peer, number, !substream.is_known_to_peer, segment);
                substream.is_known_to_peer = true;
            }
        }
    }
}

impl TunnelCtx {
    fn send(&mut self, to: NodeId, substream: u64, is_first: bool, bytes: &[u8]) {
        let message = TunnelMessage {
            substream,
            is_first,
            bytes: bytes.to_vec(),
        };
        self.outputs.push_back(Output::Send {
            to,
            message,
            lane: Lane::Bulk,
        });
    }
}
