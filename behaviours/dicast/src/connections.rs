//! Connection tracking: connected peers, requested connections, and messages that wait for a dial.
//!
//! A member keeps the connection to its agent open. Other connections are opened on demand and
//! released a few seconds after their last message.

use std::{collections::BTreeSet, time::Duration};

use opus_core::{Bucket, FlatMap, HybridMap, NodeId, OutputQueue, Time, cache::prefetch};

use crate::wire::Message;

/// Messages that wait for one dial. Overflow: the oldest is dropped, as the network might.
const WAITING_MAX: usize = 4;

/// Maximum number of requested connections: enough to ping all members of two clusters, and as many
/// other peers. Overflow: the message is dropped.
const WANTED_MAX: usize = 256;

/// Idle time after which an on-demand connection is released.
const IDLE_MAX: Duration = Duration::from_secs(8);

/// An action for the driver.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum LinkAction {
    Dial(NodeId),
    Release(NodeId),
    Send(NodeId, Box<Message>),
}

/// The connection state of one machine.
#[derive(Clone, Debug)]
pub(crate) struct Connections {
    /// Connected peers and their rate limits.
    connected: HybridMap<NodeId, Bucket>,
    /// Rate and burst of each peer's token bucket.
    allowed: (u32, u32),
    wanted: FlatMap<NodeId, WantedConnection>,
    /// The few permanent connections: to this node's agents, and to the parent used for audits.
    kept: Vec<NodeId>,
    actions: OutputQueue<LinkAction>,
}

#[derive(Clone, Debug)]
struct WantedConnection {
    used_at: Time,
    /// Usually empty.
    waiting: Vec<Message>,
}

impl Connections {
    /// Creates a table without connections. `allowed` is the message rate per second and the burst,
    /// per peer.
    pub(crate) fn new(allowed: (u32, u32)) -> Self {
        Self {
            connected: HybridMap::default(),
            allowed,
            wanted: FlatMap::new(),
            kept: Vec::new(),
            actions: OutputQueue::new(),
        }
    }

    /// Charges one message to a peer's rate limit. The driver delivers messages only from connected
    /// peers.
    pub(crate) fn admit(&mut self, now: Time, peer: NodeId) -> bool {
        let bucket = self.connected.get_mut(&peer);
        bucket.is_none_or(|bucket| bucket.take(now))
    }

    /// Whether a peer has used half of its burst of messages.
    pub(crate) fn is_near_limit(&self, now: Time, peer: NodeId) -> bool {
        let (_, burst) = self.allowed;
        self.connected
            .get(&peer)
            .is_some_and(|bucket| bucket.tokens(now) < i64::from(burst / 2))
    }

    /// Sends, or dials first.
    pub(crate) fn send(&mut self, now: Time, to: NodeId, message: Message) {
        if let Some(request) = self.wanted.get_mut(&to) {
            request.used_at = now;
        }
        if self.connected.contains_key(&to) {
            self.actions
                .push_back(LinkAction::Send(to, Box::new(message)));
            return;
        }
        if !self.want(now, to) {
            return;
        }
        if let Some(request) = self.wanted.get_mut(&to) {
            if request.waiting.len() >= WAITING_MAX {
                request.waiting.remove(0);
            }
            request.waiting.push(message);
        }
    }

    /// Whether exactly these peers are the permanent connections.
    pub(crate) fn keeps(&self, mut peers: impl Iterator<Item = NodeId> + Clone) -> bool {
        if peers.clone().eq(self.kept.iter().copied()) {
            return true;
        }
        let named = |kept: &NodeId| peers.clone().any(|peer| peer == *kept);
        self.kept.iter().all(named) && peers.all(|peer| self.is_kept(peer))
    }

    /// Whether the connection to `peer` is permanent.
    pub(crate) fn is_kept(&self, peer: NodeId) -> bool {
        self.kept.contains(&peer)
    }

    /// Sets the permanent connections.
    pub(crate) fn keep(&mut self, now: Time, peers: BTreeSet<NodeId>) {
        for &peer in &peers {
            self.want(now, peer);
        }
        self.kept = peers.into_iter().collect();
    }

    pub(crate) fn on_connected(&mut self, now: Time, peer: NodeId) {
        let (per_s, burst) = self.allowed;
        self.connected.insert(peer, Bucket::new(per_s, burst));
        if let Some(request) = self.wanted.get_mut(&peer) {
            request.used_at = now;
            for message in std::mem::take(&mut request.waiting) {
                self.actions
                    .push_back(LinkAction::Send(peer, Box::new(message)));
            }
        }
    }

    /// Handles a closed connection or a failed dial, dropping the queued messages.
    pub(crate) fn on_gone(&mut self, peer: NodeId) {
        self.connected.remove(&peer);
        if self.wanted.remove(&peer).is_some() {
            self.actions.push_back(LinkAction::Release(peer));
        }
    }

    /// Releases idle connections.
    pub(crate) fn sweep(&mut self, now: Time) {
        let (kept, actions) = (&self.kept, &mut self.actions);
        self.wanted.retain(|peer, request| {
            let holds = kept.contains(peer) || now.since(request.used_at) < IDLE_MAX;
            if !holds {
                actions.push_back(LinkAction::Release(*peer));
            }
            holds
        });
    }

    /// Iterates over all connected peers, including peers of other protocols.
    pub(crate) fn connected(&self) -> impl Iterator<Item = NodeId> {
        self.connected.iter().map(|(peer, _)| *peer)
    }

    pub(crate) fn is_connected(&self, peer: NodeId) -> bool {
        self.connected.contains_key(&peer)
    }

    pub(crate) fn poll(&mut self) -> Option<LinkAction> {
        self.actions.pop_front()
    }

    fn want(&mut self, now: Time, peer: NodeId) -> bool {
        if self.wanted.contains_key(&peer) {
            return true;
        }
        if self.wanted.len() >= WANTED_MAX {
            return false;
        }
        let request = WantedConnection {
            used_at: now,
            waiting: Vec::new(),
        };
        self.wanted.insert(peer, request);
        self.actions.push_back(LinkAction::Dial(peer));
        true
    }

    pub(crate) fn prefetch(&self) {
        self.connected.prefetch();
        self.wanted.prefetch();
        prefetch(self.kept.as_slice());
    }
}
