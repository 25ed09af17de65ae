//! The state of a join search: its remaining and its failed contacts.

use std::time::Duration;

use opus_core::{Contact, NodeId, Time};

/// Capacity of each contact list of a search. Overflow: the oldest is dropped.
pub(crate) const SEARCH_CONTACTS_MAX: usize = 64;

/// Time for which a search skips a peer that timed out.
const SKIP_FOR: Duration = Duration::from_secs(5);

/// A join search in progress.
#[derive(Clone, Debug, Default)]
pub(crate) struct JoinSearch {
    /// When a member of a tree last replied.
    pub(crate) silent_since: Time,
    /// When the last redirect arrived.
    pub(crate) redirected_at: Option<Time>,
    /// Stack of contacts to ask, each with the level of its cluster.
    pub(crate) next: Vec<(Contact, u8)>,
    /// The peer whose reply is pending.
    pub(crate) asked: Option<NodeId>,
    /// The last contact and level asked while this node had no coordinate.
    pub(crate) asked_without_position: Option<(Contact, u8)>,
    pub(crate) hops: u8,
    /// Number of external hints that have extended the search.
    pub(crate) named: u8,
    /// Whether the search was already extended to wait for the directory.
    pub(crate) waited: bool,
    /// Contacts set aside by a redirect, as a fallback if it leads to silent peers. At most
    /// [`SEARCH_CONTACTS_MAX`].
    pub(crate) rest: Vec<(Contact, u8)>,
    /// Peers that timed out, with the time. At most [`SEARCH_CONTACTS_MAX`].
    pub(crate) silent: Vec<(NodeId, Time)>,
}

impl JoinSearch {
    /// Starts a search with a stack of contacts.
    pub(crate) fn new(now: Time, next: Vec<(Contact, u8)>) -> Self {
        Self {
            silent_since: now,
            next,
            ..Self::default()
        }
    }

    /// Marks the pending peer as silent and returns it, if there is one.
    pub(crate) fn give_up(&mut self, now: Time) -> Option<NodeId> {
        let asked = self.asked.take()?;
        self.silent.retain(|(peer, _)| *peer != asked);
        if self.silent.len() >= SEARCH_CONTACTS_MAX {
            self.silent.remove(0);
        }
        self.silent.push((asked, now));
        Some(asked)
    }

    /// Whether `peer` has ever timed out in this search.
    pub(crate) fn was_silent(&self, peer: NodeId) -> bool {
        self.silent.iter().any(|(silent, _)| *silent == peer)
    }

    /// Whether `peer` timed out recently.
    pub(crate) fn skips(&self, now: Time, peer: NodeId) -> bool {
        let mut silent = self.silent.iter();
        silent.any(|(id, at)| *id == peer && now.since(*at) < SKIP_FOR)
    }

    /// Takes the next contact to ask. Each dead contact costs seconds, so connected peers come
    /// first if the order is arbitrary or the last request `failed`.
    pub(crate) fn take_next(
        &mut self,
        now: Time,
        failed: bool,
        is_connected: impl Fn(NodeId) -> bool,
    ) -> Option<(Contact, u8)> {
        if failed && self.next.iter().all(|it| self.skips(now, it.0.id)) {
            self.next = std::mem::take(&mut self.rest);
            self.hops = 0;
        }
        let mut next = std::mem::take(&mut self.next);
        next.retain(|(contact, _)| !self.skips(now, contact.id));
        let by_chance = next.last().is_some_and(|(_, at)| *at == 0);
        let connected = next
            .iter()
            .rposition(|(contact, _)| is_connected(contact.id));
        let connected = connected.filter(|_| failed || by_chance);
        if let Some(at) = connected {
            let taken = next.remove(at);
            self.next = next;
            return Some(taken);
        }
        let skips = |peer| self.skips(now, peer);
        let mut rest = self.rest.iter();
        let known = rest.rposition(|(it, _)| is_connected(it.id) && !skips(it.id));
        let taken = match known.filter(|_| failed) {
            Some(at) => Some(self.rest.remove(at)),
            None => next.pop(),
        };
        self.next = next;
        taken
    }

    /// Follows a redirect: `peer` becomes the stack of contacts.
    pub(crate) fn follow(&mut self, peer: Vec<(Contact, u8)>) {
        let left = std::mem::replace(&mut self.next, peer);
        self.rest.extend(left);
        let over = self.rest.len().saturating_sub(SEARCH_CONTACTS_MAX);
        self.rest.drain(..over);
    }

    /// Adds connected peers as fallback contacts.
    pub(crate) fn note(&mut self, contacts: &[Contact]) {
        for contact in contacts {
            self.rest.retain(|(known, _)| known.id != contact.id);
            self.rest.push((contact.clone(), 0));
        }
        let over = self.rest.len().saturating_sub(SEARCH_CONTACTS_MAX);
        self.rest.drain(..over);
    }
}
