//! The state that all applications share: connections, randomness and outputs.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use opus_core::{Contact, Lane, NodeId, Output, OverlayId, Rng, Time};

use crate::{
    command::Event,
    turns::ReportTurns,
    wire::{Message, Subject, TransferStep},
};

/// A dial is repeated after this time, and a connection is released if it has not been used since.
const HOLD: Duration = Duration::from_secs(6);
/// Maximum number of peers that receive pieces at once, each with a queue. Overflow: refused.
const RECEIVERS_MAX: usize = 32;

#[derive(Debug)]
pub(crate) struct SpreadCtx {
    pub(crate) me: Contact,
    pub(crate) now: Time,
    pub(crate) rng: Rng,
    pub(crate) outputs: VecDeque<Output<Message, Event>>,
    /// Bounded by the node's limit on connections.
    pub(crate) connected: BTreeSet<NodeId>,
    /// Dialled peers, and when they are released. Bounded by the rosters.
    dialled: BTreeMap<NodeId, Time>,
    receivers: BTreeMap<NodeId, Time>,
    pub(crate) turns: ReportTurns,
    /// This node's entries. Bounded by its replicas.
    pub(crate) entries: BTreeMap<OverlayId, Bytes>,
}

impl SpreadCtx {
    pub(crate) fn new(me: NodeId, rng: Rng) -> Self {
        Self {
            me: Contact::bare(me),
            now: Time::ZERO,
            rng,
            outputs: VecDeque::new(),
            connected: BTreeSet::new(),
            dialled: BTreeMap::new(),
            receivers: BTreeMap::new(),
            turns: ReportTurns::new(),
            entries: BTreeMap::new(),
        }
    }

    pub(crate) fn emit(&mut self, event: Event) {
        self.outputs.push_back(Output::Event(event));
    }

    pub(crate) fn send(&mut self, to: NodeId, app: OverlayId, subject: Subject) {
        let is_part = matches!(subject, Subject::Transfer(_, TransferStep::Part(..)));
        let lane = if is_part { Lane::Bulk } else { Lane::Control };
        if self.connected.contains(&to) {
            let message = Message(app, subject);
            self.outputs.push_back(Output::Send { to, message, lane });
        }
    }

    /// Dials a peer or keeps its connection. Returns whether it is connected.
    pub(crate) fn reach(&mut self, peer: &Contact) -> bool {
        let is_connected = self.connected.contains(&peer.id);
        let is_new = !self.dialled.contains_key(&peer.id);
        if is_new {
            self.emit(Event::Address(peer.clone()));
            self.outputs.push_back(Output::Dial(peer.id));
        }
        if is_new || is_connected {
            self.dialled.insert(peer.id, self.now + HOLD);
        }
        is_connected
    }

    /// Returns whether `peer` may receive a piece now.
    pub(crate) fn admit_receiver(&mut self, peer: NodeId) -> bool {
        let has_room = self.receivers.len() < RECEIVERS_MAX || self.receivers.contains_key(&peer);
        if has_room {
            self.receivers.insert(peer, self.now + HOLD);
        }
        has_room
    }

    /// Releases unused connections. Returns whether any is left.
    pub(crate) fn expire(&mut self) -> bool {
        self.receivers.retain(|_, until| *until > self.now);
        self.dialled.retain(|&peer, until| {
            self.outputs
                .extend((*until <= self.now).then_some(Output::Release(peer)));
            *until > self.now
        });
        !self.dialled.is_empty()
    }
}
