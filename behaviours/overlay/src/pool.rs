//! A random sample of members beyond the view, for parent searches and random probes.
//!
//! On a landmark, the pool also serves as a directory. Members contact their nearest landmarks, so
//! a landmark learns the members around it. The pool stores their bearings, which lets the landmark
//! name each visitor's neighbours.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{Contact, NodeId, Rng, Time};
use opus_model::Bearings;
use rand::RngExt;

use crate::clip::Interval;

/// A member in the pool.
#[derive(Clone, Debug)]
pub(crate) struct Stranger {
    pub(crate) contact: Contact,
    pub(crate) direct_us: Option<u32>,
    pub(crate) bearings: Option<Bearings>,
    heard: Time,
}

/// At most `max` members. Overflow: a random one is replaced.
#[derive(Debug)]
pub(crate) struct Pool {
    max: usize,
    strangers: Vec<Stranger>,
    index: BTreeMap<NodeId, usize>,
}

impl Pool {
    /// Creates an empty pool.
    pub(crate) fn new(max: usize) -> Self {
        Self {
            max,
            strangers: Vec::new(),
            index: BTreeMap::new(),
        }
    }

    /// Sets the capacity. It never falls below the current number of entries.
    pub(crate) fn resize(&mut self, max: usize) {
        self.max = max.max(self.strangers.len());
    }

    pub(crate) fn insert(
        &mut self,
        rng: &mut Rng,
        now: Time,
        contact: &Contact,
        (direct_us, bearings): (Option<u32>, Option<&Bearings>),
    ) {
        if let Some(&at) = self.index.get(&contact.id) {
            let known = &mut self.strangers[at];
            if !contact.hint.0.is_empty() {
                known.contact.hint.clone_from(&contact.hint);
            }
            known.direct_us = direct_us.or(known.direct_us);
            if let Some(bearings) = bearings {
                known.bearings = Some(bearings.clone());
            }
            known.heard = now;
            return;
        }
        let stranger = Stranger {
            contact: contact.clone(),
            direct_us,
            bearings: bearings.cloned(),
            heard: now,
        };
        let at = if self.strangers.len() < self.max {
            self.strangers.push(stranger);
            self.strangers.len() - 1
        } else {
            let at = rng.random_range(0..self.strangers.len());
            self.index.remove(&self.strangers[at].contact.id);
            self.strangers[at] = stranger;
            at
        };
        self.index.insert(contact.id, at);
    }

    pub(crate) fn contains(&self, id: NodeId) -> bool {
        self.index.contains_key(&id)
    }

    pub(crate) fn get(&self, id: NodeId) -> Option<&Stranger> {
        self.strangers.get(*self.index.get(&id)?)
    }

    pub(crate) fn remove(&mut self, id: NodeId) {
        if let Some(at) = self.index.remove(&id) {
            self.strangers.swap_remove(at);
            if let Some(moved) = self.strangers.get(at) {
                self.index.insert(moved.contact.id, at);
            }
        }
    }

    /// Removes the entries that were last refreshed more than `age` ago.
    pub(crate) fn expire(&mut self, now: Time, age: Duration) {
        let old = self.strangers.iter().filter(|it| it.heard + age < now);
        let old: Vec<NodeId> = old.map(|it| it.contact.id).collect();
        for id in old {
            self.remove(id);
        }
    }

    /// Picks a random entry.
    pub(crate) fn draw(&self, rng: &mut Rng) -> Option<&Contact> {
        if self.strangers.is_empty() {
            return None;
        }
        let at = rng.random_range(0..self.strangers.len());
        self.strangers.get(at).map(|stranger| &stranger.contact)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Stranger> {
        self.strangers.iter()
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.strangers.len()
    }
}

/// Estimates the RTT between two members from their bearings, for ranking. `None` if the bearings
/// are missing or inconclusive.
pub(crate) fn apart_us(one: Option<&Bearings>, other: Option<&Bearings>) -> Option<u32> {
    let between = one?.between_us(other?)?;
    Some(Interval::of_landmarks(between)?.quarter())
}
