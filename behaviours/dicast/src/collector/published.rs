//! The records that an agent publishes to its members, numbered for cumulative acknowledgement.

use std::time::Duration;

use opus_core::{FlatMap, Time};

use crate::aggregate::{KeyId, Origin, PushedRecord};

/// The latest published record for each key and origin.
#[derive(Clone, Debug, Default)]
pub(crate) struct Published {
    /// Number of the latest record.
    pushed: u32,
    table: FlatMap<(KeyId, Origin), SentRecord>,
    /// First record number after the last removal. A member with an older acknowledgement must
    /// replace all its records.
    reset_at: u32,
    /// When the sibling records were last refreshed.
    siblings_refreshed_at: Time,
    /// Published siblings that had no record at that time.
    unknown: Vec<(KeyId, Origin)>,
}

impl Published {
    /// Returns the number of the latest record.
    pub(crate) const fn latest(&self) -> u32 {
        self.pushed
    }

    /// Whether the sibling records were last refreshed at least `interval` ago. If so, the
    /// interval restarts.
    pub(crate) fn start_sibling_refresh(&mut self, now: Time, interval: Duration) -> bool {
        let due = now.since(self.siblings_refreshed_at) >= interval;
        if due {
            self.siblings_refreshed_at = now;
        }
        due
    }

    /// Stores the published siblings that have no record, and returns the previous list.
    pub(crate) fn replace_absent(&mut self, absent: Vec<(KeyId, Origin)>) -> Vec<(KeyId, Origin)> {
        std::mem::replace(&mut self.unknown, absent)
    }

    /// Returns the last published record for a key and origin, and its publication time.
    pub(crate) fn sent(&self, at: (KeyId, Origin)) -> Option<(&PushedRecord, Time)> {
        self.table.get(&at).map(|sent| (&sent.down, sent.at))
    }

    /// Returns the highest record number among the selected keys, or 0.
    pub(crate) fn newest(&self, meant: impl Fn(KeyId) -> bool) -> u32 {
        let mut newest = 0;
        for ((key, _), sent) in &self.table {
            if sent.number > newest && meant(*key) {
                newest = sent.number;
            }
        }
        newest
    }

    /// Publishes a record to the members.
    pub(crate) fn publish(&mut self, now: Time, down: PushedRecord) {
        self.pushed = self.pushed.saturating_add(1);
        let (at, number) = (now, self.pushed);
        let key_and_origin = (down.key(), down.origin());
        self.table
            .insert(key_and_origin, SentRecord { number, at, down });
    }

    /// Keeps only the selected records. If any is removed, all others are published again.
    pub(crate) fn retain(&mut self, keep: impl Fn(&(KeyId, Origin)) -> bool) {
        let before = self.table.len();
        self.table.retain(|at, _| keep(at));
        if self.table.len() == before {
            return;
        }
        // New numbers ensure that no member has acknowledged them.
        self.reset_at = self.pushed.saturating_add(1);
        for sent in self.table.values_mut() {
            self.pushed = self.pushed.saturating_add(1);
            sent.number = self.pushed;
        }
    }

    /// Returns the base of a push to a member that acknowledged `acked`; base 0 replaces all its
    /// records. Acknowledgements from before the last removal are void.
    pub(crate) const fn base(&self, acked: u32) -> u32 {
        if acked < self.reset_at { 0 } else { acked }
    }

    /// Returns the records after `base`, oldest first, with their current ages.
    pub(crate) fn since(&self, now: Time, base: u32) -> Vec<(u32, PushedRecord)> {
        // A complete replacement needs no tombstones.
        let meant = |sent: &&SentRecord| sent.number > base && (base > 0 || !sent.down.is_gone());
        let newer = self.table.values().filter(meant);
        let mut records: Vec<_> = newer.map(|sent| (sent.number, sent.aged(now))).collect();
        records.sort_unstable_by_key(|(number, _)| *number);
        records
    }

    /// Iterates over the published sibling records.
    pub(crate) fn all_siblings(&self) -> impl Iterator<Item = &PushedRecord> {
        let siblings = |sent: &&SentRecord| sent.down.origin().is_sibling;
        self.table.values().filter(siblings).map(|sent| &sent.down)
    }

    /// Iterates over the published records, each with the age that it has without confirmation.
    pub(crate) fn all_sent(&self, now: Time) -> impl Iterator<Item = (&PushedRecord, Duration)> {
        self.table
            .values()
            .map(move |sent| (&sent.down, sent.age(now)))
    }

    pub(crate) fn prefetch(&self) {
        self.table.prefetch();
    }
}

/// A record published to the members.
#[derive(Clone, Debug)]
struct SentRecord {
    number: u32,
    at: Time,
    down: PushedRecord,
}

impl SentRecord {
    fn age(&self, now: Time) -> Duration {
        self.down.age().saturating_add(now.since(self.at))
    }

    fn aged(&self, now: Time) -> PushedRecord {
        let mut down = self.down.clone();
        down.freshen(self.age(now));
        down
    }
}
