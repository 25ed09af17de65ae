//! The pushed records that a member has received, with their ages.

use std::time::Duration;

use opus_core::{Time, cache::prefetch};

use crate::aggregate::{KeyId, Origin, PushedRecord, SiblingRecords};

/// Capacity: one record per level and key. Overflow: new records are dropped.
const INBOX_MAX: usize = 64 * 7;

/// A member's copy of the records that its agent published.
#[derive(Clone, Debug, Default)]
pub(crate) struct Inbox {
    /// Cumulative acknowledgement: all records up to this number are known.
    pub(crate) pushed: u32,
    /// Sorted by key and origin. Every member stores all records, and a list is the most compact
    /// form.
    records: Vec<ReceivedRecord>,
    /// Records of the siblings of this node's clusters.
    pub(crate) siblings: SiblingRecords,
}

/// Maximum value ages of the published records: of the own cluster, of its ancestors, and of
/// siblings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Ages {
    pub(crate) own: Duration,
    pub(crate) above: Duration,
    pub(crate) siblings: Duration,
}

/// A received record.
#[derive(Clone, Debug)]
pub(crate) struct ReceivedRecord {
    pub(crate) down: PushedRecord,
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
        records: Vec<PushedRecord>,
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
            self.siblings.clear();
        }
        self.pushed = number;
        for mut down in records {
            down.freshen(down.age().saturating_add(transit));
            if down.origin().is_sibling {
                self.siblings.take(now, &down);
            } else {
                self.put(ReceivedRecord { down, at: now });
            }
        }
        true
    }

    fn put(&mut self, received: ReceivedRecord) {
        match self.position(received.key_and_origin()) {
            Ok(at) => self.records[at] = received,
            Err(at) if self.records.len() < INBOX_MAX => {
                self.records.reserve_exact(1);
                self.records.insert(at, received);
            }
            Err(_) => {}
        }
    }

    /// Returns the index of a record, or its insertion point.
    fn position(&self, key_and_origin: (KeyId, Origin)) -> Result<usize, usize> {
        self.records
            .binary_search_by_key(&key_and_origin, ReceivedRecord::key_and_origin)
    }

    /// Drops the records of redefined keys.
    pub(crate) fn forget(&mut self, keys: &[KeyId]) {
        self.records
            .retain(|received| !keys.contains(&received.down.key()));
        self.siblings.forget(keys);
    }

    /// Lowers the ages after the agent of the cluster at `level` confirmed all records up to
    /// `pushed`.
    pub(crate) fn confirm(&mut self, now: Time, pushed: u32, level: u8, ages: Ages) {
        if pushed != self.pushed || pushed == 0 {
            return;
        }
        for received in &mut self.records {
            let age = if received.down.origin().level > level {
                ages.above
            } else {
                ages.own
            };
            if age < received.age(now) {
                received.down.freshen(age);
                received.at = now;
            }
        }
        self.siblings.confirm(now, ages.siblings);
    }

    /// The record of the cluster at `level`, or of the whole tree.
    pub(crate) fn get(&self, key: KeyId, level: Option<u8>) -> Option<&ReceivedRecord> {
        let mut of_key = self
            .records
            .iter()
            .filter(|received| received.down.key() == key);
        let is_it = |origin: Origin| match level {
            Some(level) => origin.level == level,
            None => origin.is_root(),
        };
        of_key.find(|received| is_it(received.down.origin()))
    }

    pub(crate) fn received(&self, key_and_origin: (KeyId, Origin)) -> Option<&ReceivedRecord> {
        let at = self.position(key_and_origin).ok()?;
        Some(&self.records[at])
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &ReceivedRecord> {
        self.records.iter()
    }

    /// Starts loading the records of this cluster and its ancestors.
    pub(crate) fn prefetch(&self) {
        prefetch(self.records.as_slice());
    }
}

impl ReceivedRecord {
    /// The record's key and origin.
    pub(crate) fn key_and_origin(&self) -> (KeyId, Origin) {
        (self.down.key(), self.down.origin())
    }

    pub(crate) fn age(&self, now: Time) -> Duration {
        self.down.age().saturating_add(now.since(self.at))
    }
}
