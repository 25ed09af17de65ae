//! Contacts through which this node can find a tree, and the rate limit of directory queries.

use std::time::Duration;

use opus_core::{BoundedQueue, Contact, FlatMap, NodeId, Time};

use crate::{DirectoryName, cluster::Path};

/// Maximum number of contacts in other subtrees. Overflow: the oldest is dropped.
pub(crate) const REMOTE_MAX: usize = 8;

/// Nodes outside this node's clusters that may lead to a tree.
#[derive(Clone, Debug)]
pub(crate) struct Contacts {
    /// Configured and discovered contacts, newest last.
    seeds: BoundedQueue<Contact>,
    /// Recent agents and deputies of the root, newest last. They lead back after a partition.
    remote: BoundedQueue<Contact>,
    /// When each directory name was last queried.
    queried: FlatMap<DirectoryName, Time>,
}

impl Contacts {
    pub(crate) fn new(seeds_max: usize) -> Self {
        Self {
            seeds: BoundedQueue::new(seeds_max),
            remote: BoundedQueue::new(REMOTE_MAX),
            queried: FlatMap::new(),
        }
    }

    /// Stores a seed. Returns whether it is new.
    pub(crate) fn add_seed(&mut self, contact: Contact) -> bool {
        let known = self.seeds.iter().any(|seed| seed.id == contact.id);
        if !known {
            self.seeds.push(contact);
        }
        !known
    }

    /// Stores the agent and the deputies of the root of `path`, except `me`.
    pub(crate) fn note_root(&mut self, path: &Path, me: NodeId) {
        let Some(root) = path.0.last() else {
            return;
        };
        let listed: Vec<&Contact> = root.contacts().filter(|contact| contact.id != me).collect();
        let is_older = |old: &&Contact| listed.iter().all(|new| new.id != old.id);
        let older = self.remote.iter().filter(is_older);
        let mut remote = BoundedQueue::new(REMOTE_MAX);
        for contact in older.chain(listed.iter().copied()) {
            remote.push(contact.clone());
        }
        self.remote = remote;
    }

    /// Records a directory query, or returns false if `name` was queried within `interval`.
    pub(crate) fn allow_query(
        &mut self,
        now: Time,
        name: DirectoryName,
        interval: Duration,
    ) -> bool {
        self.queried.retain(|_, at| now.since(*at) < interval);
        if self.queried.contains_key(&name) {
            return false;
        }
        self.queried.insert(name, now);
        true
    }

    pub(crate) fn has_no_seeds(&self) -> bool {
        self.seeds.is_empty()
    }

    /// Iterates over the seeds, then the remote contacts, each oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Contact> {
        self.seeds.iter().chain(&self.remote)
    }

    /// Iterates over the seeds, then the remote contacts, each newest first.
    pub(crate) fn newest_first(&self) -> impl Iterator<Item = &Contact> {
        self.seeds.iter().rev().chain(self.remote.iter().rev())
    }

    #[cfg(test)]
    pub(crate) const fn seeds(&self) -> &BoundedQueue<Contact> {
        &self.seeds
    }

    #[cfg(test)]
    pub(crate) const fn remote(&self) -> &BoundedQueue<Contact> {
        &self.remote
    }
}
