//! Incoming requests. Each is executed at most once, and duplicates get the stored reply.

use std::collections::BTreeMap;

use opus_core::NodeId;

use super::{
    buyers::concession::Concession, calls::Key, config, seller::sale::Sale, wire::Payload,
};
use crate::Bidder;

/// Incoming requests that are in progress or may be repeated.
#[derive(Debug, Default)]
pub(crate) struct Tasks {
    /// At most `config::TASKS_MAX` in total and `config::TASKS_OF_PEER_MAX` per peer.
    by: BTreeMap<Key, Task>,
    /// The floor of each known agent.
    floors: BTreeMap<NodeId, u64>,
}

/// The state of an incoming request.
#[derive(Debug)]
pub(crate) enum Task {
    /// This cell sells slots.
    Sale(Box<Sale>),
    /// A local bidder is asked to release slots.
    Concession(Box<Concession>),
    /// The request is finished; duplicates get this reply.
    Finished(Payload),
}

impl Tasks {
    /// Returns `false` for a late duplicate of a request below the sender's floor.
    pub(crate) fn is_new(&self, key: Key) -> bool {
        self.floors.get(&key.0).is_none_or(|&floor| key.1 >= floor)
    }

    /// Raises the floor of `peer`. Returns the requests below it that are still in progress.
    pub(crate) fn raise(&mut self, peer: NodeId, floor: u64) -> Vec<Key> {
        let known = self.floors.entry(peer).or_default();
        if floor <= *known {
            return Vec::new();
        }
        *known = floor;
        let below = self.by.range((peer, 0)..(peer, floor));
        let keys: Vec<_> = below.map(|(&key, _)| key).collect();
        let mut left = Vec::new();
        for key in keys {
            if matches!(self.by.get(&key), Some(Task::Finished(_))) {
                self.by.remove(&key);
            } else {
                left.push(key);
            }
        }
        left
    }

    /// Returns whether another request of `peer` fits.
    pub(crate) fn has_room(&self, peer: NodeId) -> bool {
        self.by.len() < config::TASKS_MAX
            && self.by.range((peer, 0)..=(peer, u64::MAX)).count() < config::TASKS_OF_PEER_MAX
    }

    pub(crate) fn get(&self, key: Key) -> Option<&Task> {
        self.by.get(&key)
    }

    pub(crate) fn insert(&mut self, key: Key, task: Task) {
        self.by.insert(key, task);
    }

    pub(crate) fn remove(&mut self, key: Key) -> Option<Task> {
        self.by.remove(&key)
    }

    pub(crate) fn sale(&mut self, key: Key) -> Option<&mut Sale> {
        match self.by.get_mut(&key)? {
            Task::Sale(sale) => Some(sale),
            Task::Concession(_) | Task::Finished(_) => None,
        }
    }

    pub(crate) fn concession(&mut self, key: Key) -> Option<&mut Concession> {
        match self.by.get_mut(&key)? {
            Task::Concession(concession) => Some(concession),
            Task::Sale(_) | Task::Finished(_) => None,
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Key, &Task)> {
        self.by.iter().map(|(&key, task)| (key, task))
    }

    /// Removes the floors and finished requests of peers that are no longer agents.
    pub(crate) fn forget(&mut self, known: impl Fn(NodeId) -> bool) {
        self.floors.retain(|&peer, _| known(peer));
        self.by
            .retain(|&(peer, _), task| known(peer) || !matches!(task, Task::Finished(_)));
    }

    /// Drops all requests but keeps the floors.
    pub(crate) fn clear(&mut self) {
        self.by.clear();
    }
}

impl Task {
    /// The number of slots that this request may make `bidder` give up.
    pub(crate) fn drops(&self, bidder: Bidder) -> Option<u32> {
        match self {
            Self::Concession(of) => of.drops(bidder),
            Self::Sale(_) | Self::Finished(_) => None,
        }
    }
}
