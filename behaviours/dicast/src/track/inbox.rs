//! The pushed records that a member has received, with their ages.

use std::time::Duration;

use opus_core::Time;

use crate::aggregate::{Beside, Down, KeyId, Origin};

/// Capacity: one record per level and key. Overflow: new records are dropped.
const INBOX_MAX: usize = 64 * 7;

/// A member's copy of the records that its agent published.
#[derive(Clone, Debug, Default)]
pub(crate) struct Inbox {
    /// Cumulative acknowledgement: all records up to this number are known.
    pub(crate) pushed: u32,
    /// Sorted by key and origin. Every member stores all records, and a list is the most compact
    /// form.
    records: Vec<Held>,
    /// Records of the siblings of this node's clusters.
    pub(crate) beside: Beside,
}

/// Maximum value ages of the published records: of the own cluster, of its ancestors, and of
/// siblings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Ages {
    pub(crate) own: Duration,
    pub(crate) above: Duration,
    pub(crate) beside: Duration,
}

/// A received record.
#[derive(Clone, Debug)]
pub(crate) struct Held {
    pub(crate) down: Down,
    /// The time to which the record's age refers.
    pub(crate) at: Time,
}

impl Inbox {
    /// Applies a push that builds on record `base`; base 0 replaces all records. Returns false if
    /// there is a gap.
    pub(crate) fn take(
        &mut self,
        now: Time,
        (base, number): (u32, u32),
        records: Vec<Down>,
        transit: Duration,
    ) -> bool {
        if base > self.pushed {
            return false;
        }
        if number <= self.pushed {
            return true;
        }
        if base == 0 {
            self.records = Vec::new();
            self.beside.clear();
        }
        self.pushed = number;
        for mut down in records {
            down.freshen(down.age().saturating_add(transit));
            if down.origin().beside {
                self.beside.take(now, &down);
            } else {
                self.put(Held { down, at: now });
            }
        }
        true
    }

    fn put(&mut self, held: Held) {
        match self.position(held.whose()) {
            Ok(at) => self.records[at] = held,
            Err(at) if self.records.len() < INBOX_MAX => {
                self.records.reserve_exact(1);
                self.records.insert(at, held);
            }
            Err(_) => {}
        }
    }

    /// Returns the index of a record, or its insertion point.
    fn position(&self, whose: (KeyId, Origin)) -> Result<usize, usize> {
        self.records.binary_search_by_key(&whose, Held::whose)
    }

    /// Drops the records of redefined keys.
    pub(crate) fn forget(&mut self, keys: &[KeyId]) {
        self.records.retain(|held| !keys.contains(&held.down.key()));
        self.beside.forget(keys);
    }

    /// Lowers the ages after the agent of the cluster at `level` confirmed all records up to
    /// `pushed`.
    pub(crate) fn vouch(&mut self, now: Time, pushed: u32, level: u8, ages: Ages) {
        if pushed != self.pushed || pushed == 0 {
            return;
        }
        for held in &mut self.records {
            let age = if held.down.origin().level > level {
                ages.above
            } else {
                ages.own
            };
            if age < held.age(now) {
                held.down.freshen(age);
                held.at = now;
            }
        }
        self.beside.vouch(now, ages.beside);
    }

    /// The record of the cluster at `level`, or of the whole tree.
    pub(crate) fn get(&self, key: KeyId, level: Option<u8>) -> Option<&Held> {
        let mut of_key = self.records.iter().filter(|held| held.down.key() == key);
        let is_it = |origin: Origin| match level {
            Some(level) => origin.level == level,
            None => origin.is_root(),
        };
        of_key.find(|held| is_it(held.down.origin()))
    }

    pub(crate) fn held(&self, whose: (KeyId, Origin)) -> Option<&Held> {
        let at = self.position(whose).ok()?;
        Some(&self.records[at])
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Held> {
        self.records.iter()
    }
}

impl Held {
    /// The record's key and origin.
    pub(crate) fn whose(&self) -> (KeyId, Origin) {
        (self.down.key(), self.down.origin())
    }

    pub(crate) fn age(&self, now: Time) -> Duration {
        self.down.age().saturating_add(now.since(self.at))
    }
}
