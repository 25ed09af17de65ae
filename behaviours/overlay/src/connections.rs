//! Connection tracking: connected peers, held connections, and messages that wait for a dial.

use std::collections::{BTreeMap, BTreeSet};

use opus_core::{NodeId, Time};

use crate::{punches::Punches, wire::Message};

/// Maximum number of messages that wait for one dial. Overflow: the newest is dropped.
const WAITING_MAX: usize = 4;

/// The open connections, and the holds with which this machine keeps them open.
#[derive(Debug)]
pub(crate) struct Connections {
    max: usize,
    /// Bounded by the driver's connection limit.
    connected: BTreeSet<NodeId>,
    held: BTreeMap<NodeId, Hold>,
    pub(crate) punches: Punches,
}

#[derive(Debug)]
struct Hold {
    until: Time,
    waiting: Vec<Message>,
}

/// Outcome of an attempt to send.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum SendOutcome {
    /// The peer is connected, so the message can go out.
    Now(Message),
    /// The message waits for a connection. If `true`, the caller must dial the peer.
    Later(bool),
}

impl Connections {
    /// Creates a table for at most `max` holds. Overflow: the new hold is refused.
    pub(crate) fn new(max: usize) -> Self {
        Self {
            max,
            connected: BTreeSet::new(),
            held: BTreeMap::new(),
            punches: Punches::new(),
        }
    }

    /// Holds the connection to `peer` until at least `until`. Returns whether the hold is new.
    pub(crate) fn hold(&mut self, peer: NodeId, until: Time) -> bool {
        if let Some(held) = self.held.get_mut(&peer) {
            held.until = held.until.max(until);
            return false;
        }
        if self.held.len() >= self.max {
            return false;
        }
        let waiting = Vec::new();
        self.held.insert(peer, Hold { until, waiting });
        true
    }

    /// Returns the message if `peer` is connected, and queues it otherwise.
    pub(crate) fn send(&mut self, peer: NodeId, message: Message, until: Time) -> SendOutcome {
        if self.connected.contains(&peer) {
            return SendOutcome::Now(message);
        }
        let dial = self.hold(peer, until);
        if let Some(held) = self.held.get_mut(&peer)
            && held.waiting.len() < WAITING_MAX
        {
            held.waiting.push(message);
        }
        SendOutcome::Later(dial)
    }

    /// Marks `peer` as connected, and returns the messages queued for it.
    pub(crate) fn on_connected(&mut self, peer: NodeId) -> Vec<Message> {
        self.connected.insert(peer);
        self.held
            .get_mut(&peer)
            .map_or_default(|held| std::mem::take(&mut held.waiting))
    }

    /// Handles a disconnect or a failed dial. Returns whether this ended a hold.
    pub(crate) fn on_disconnected(&mut self, peer: NodeId) -> bool {
        self.connected.remove(&peer);
        self.held.remove(&peer).is_some()
    }

    /// Ends expired holds on peers that are not `needed`, and returns these peers.
    pub(crate) fn sweep(&mut self, now: Time, needed: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
        let expired =
            |(&peer, held): (&NodeId, &Hold)| (held.until <= now && !needed(peer)).then_some(peer);
        let released: Vec<NodeId> = self.held.iter().filter_map(expired).collect();
        for peer in &released {
            self.held.remove(peer);
        }
        released
    }

    /// Whether there are no holds, so that no sweep is necessary.
    pub(crate) fn idle(&self) -> bool {
        self.held.is_empty()
    }

    pub(crate) fn connected(&self, peer: NodeId) -> bool {
        self.connected.contains(&peer)
    }
}

#[cfg(test)]
impl Connections {
    pub(crate) fn state_len(&self) -> usize {
        let waiting = self
            .held
            .values()
            .map(|held| held.waiting.len())
            .sum::<usize>();
        self.connected.len() + self.held.len() + waiting
    }
}
