//! A random sample of members beyond the view, for parent searches and random probes.
//!
//! On a landmark, the pool also serves as a directory. Members contact their nearest landmarks, so
//! a landmark learns the members around it. The pool stores their bearings, which lets the landmark
//! name each visitor's neighbours.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{Contact, NodeId, Rng, Time};
use opus_model::Bearings;
use rand::RngExt;

use super::triangle::Interval;

/// A member in the pool.
#[derive(Clone, Debug)]
pub(crate) struct PoolEntry {
    pub(crate) contact: Contact,
    pub(crate) direct_us: Option<u32>,
    pub(crate) bearings: Option<Bearings>,
    refreshed: Time,
}

/// At most `max` members. Overflow: a random one is replaced.
#[derive(Debug)]
pub(crate) struct Pool {
    max: usize,
    entries: Vec<PoolEntry>,
    index: BTreeMap<NodeId, usize>,
}

impl Pool {
    /// Creates an empty pool.
    pub(crate) fn new(max: usize) -> Self {
        Self {
            max,
            entries: Vec::new(),
            index: BTreeMap::new(),
        }
    }

    /// Sets the capacity. It never falls below the current number of entries.
    pub(crate) fn resize(&mut self, max: usize) {
        self.max = max.max(self.entries.len());
    }

    pub(crate) fn insert(
        &mut self,
        rng: &mut Rng,
        now: Time,
        contact: &Contact,
        (direct_us, bearings): (Option<u32>, Option<&Bearings>),
    ) {
        if let Some(&at) = self.index.get(&contact.id) {
            let known = &mut self.entries[at];
            if !contact.hint.0.is_empty() {
                known.contact.hint.clone_from(&contact.hint);
            }
            known.direct_us = direct_us.or(known.direct_us);
            if let Some(bearings) = bearings {
                known.bearings = Some(bearings.clone());
            }
            known.refreshed = now;
            return;
        }
        let entry = PoolEntry {
            contact: contact.clone(),
            direct_us,
            bearings: bearings.cloned(),
            refreshed: now,
        };
        let at = if self.entries.len() < self.max {
            self.entries.push(entry);
            self.entries.len() - 1
        } else {
            let at = rng.random_range(0..self.entries.len());
            self.index.remove(&self.entries[at].contact.id);
            self.entries[at] = entry;
            at
        };
        self.index.insert(contact.id, at);
    }

    pub(crate) fn contains(&self, id: NodeId) -> bool {
        self.index.contains_key(&id)
    }

    pub(crate) fn get(&self, id: NodeId) -> Option<&PoolEntry> {
        self.entries.get(*self.index.get(&id)?)
    }

    pub(crate) fn remove(&mut self, id: NodeId) {
        if let Some(at) = self.index.remove(&id) {
            self.entries.swap_remove(at);
            if let Some(moved) = self.entries.get(at) {
                self.index.insert(moved.contact.id, at);
            }
        }
    }

    /// Removes the entries that were last refreshed more than `age` ago.
    pub(crate) fn expire(&mut self, now: Time, age: Duration) {
        let old = self.entries.iter().filter(|it| it.refreshed + age < now);
        let old: Vec<NodeId> = old.map(|it| it.contact.id).collect();
        for id in old {
            self.remove(id);
        }
    }

    /// Picks a random entry.
    pub(crate) fn draw(&self, rng: &mut Rng) -> Option<&Contact> {
        if self.entries.is_empty() {
            return None;
        }
        let at = rng.random_range(0..self.entries.len());
        self.entries.get(at).map(|entry| &entry.contact)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &PoolEntry> {
        self.entries.iter()
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }
}

/// Estimates the RTT between two members from their bearings, for ranking. `None` if the bearings
/// are missing or inconclusive.
pub(crate) fn distance_us(one: Option<&Bearings>, other: Option<&Bearings>) -> Option<u32> {
    let between = one?.between_us(other?)?;
    Some(Interval::of_landmarks(between)?.quarter())
}
