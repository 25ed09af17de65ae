//! A replicated key-value store in which every replica accepts reads and writes.
//!
//! [`Store`] holds one replica's data and resolves conflicts by last writer wins.
//! [`serve`](mod@serve) connects it to clients over TCP and to the other replicas over Opus.
//!
//! Frames between replicas are timed and may be lost. Each replica therefore periodically sends a
//! digest with its write counts and a hash for each of sixteen partitions. Replicas reply with the
//! partitions that differ. The counts also show how far a replica lags, so it can refuse clients
//! before it violates the staleness bound.

pub mod serve;

use std::collections::BTreeMap;

use opus_apps::{Spec, SpecError};
use opus_core::NodeId;
use serde::{Deserialize, Serialize};

/// The application's unsigned spec.
pub const APP_TOML: &str = include_str!("../kv/app.toml");

/// Maximum length of a key or value in bytes, chosen so that a message always fits a frame.
pub const TEXT_MAX: usize = 2 << 10;
/// Maximum keys per store. Further keys are refused.
const KEYS_MAX: usize = 100_000;
/// Maximum writers tracked. Writes from further writers do not count towards the lag.
const WRITERS_MAX: usize = 1_024;
/// Number of partitions in a digest.
const PARTS: usize = 16;
/// Maximum entries per message.
const ENTRIES_MAX: usize = 8;

/// Parses the application's spec. This cannot fail for the bundled file.
pub fn spec() -> Result<Spec, SpecError> {
    Spec::from_toml(APP_TOML)
}

/// A Lamport timestamp and the writer's id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Stamp(pub u64, pub NodeId);

/// The newest write of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The key.
    pub key: String,
    /// The value, or `None` for a deletion.
    pub value: Option<String>,
    /// The timestamp of the write.
    pub stamp: Stamp,
    /// The writer's sequence number for this write.
    pub number: u64,
}

/// A message between replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// Writes, new or repeated.
    Entries(Vec<Entry>),
    /// A summary of the sender's data.
    Digest {
        /// The highest known sequence number of each writer.
        writes: Vec<(NodeId, u64)>,
        /// A hash of each partition.
        parts: Vec<u64>,
    },
}

/// The data of one replica.
#[derive(Clone, Debug)]
pub struct Store {
    me: NodeId,
    entries: BTreeMap<String, Entry>,
    clock: u64,
    /// For each writer, the number of writes received and the number known to exist.
    writes: BTreeMap<NodeId, (u64, u64)>,
}

impl Store {
    /// An empty store of the replica at node `me`.
    pub fn new(me: NodeId) -> Self {
        Self {
            me,
            entries: BTreeMap::new(),
            clock: 0,
            writes: BTreeMap::new(),
        }
    }

    /// Returns the value of `key`.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.entries.get(key)?.value.as_deref()
    }

    /// Writes a key, and returns the message to broadcast, or `None` if the store is full.
    pub fn put(&mut self, key: &str, value: Option<&str>) -> Option<Message> {
        let number = self.writes.get(&self.me).map_or(0, |(_, all)| *all) + 1;
        let entry = Entry {
            key: key.to_owned(),
            value: value.map(str::to_owned),
            stamp: Stamp(self.clock + 1, self.me),
            number,
        };
        self.take(entry.clone())
            .then(|| Message::Entries(vec![entry]))
    }

    /// Returns the number of known writes that have not arrived yet.
    pub fn lag(&self) -> u64 {
        let missing = self.writes.values().map(|(here, all)| all - here);
        missing.sum()
    }

    /// Returns a digest for anti-entropy.
    pub fn digest(&self) -> Message {
        let writes = self.writes.iter().map(|(&writer, &(_, all))| (writer, all));
        Message::Digest {
            writes: writes.collect(),
            parts: self.parts().into(),
        }
    }

    /// Handles a message from another replica, and returns the entries that it may lack.
    pub fn handle(&mut self, message: Message) -> Vec<Message> {
        match message {
            Message::Entries(entries) => {
                for entry in entries {
                    self.take(entry);
                }
                Vec::new()
            }
            Message::Digest { writes, parts } => self.compare(&writes, &parts),
        }
    }

    /// Applies a write. Returns false if the store is full.
    fn take(&mut self, entry: Entry) -> bool {
        let known = self.entries.get(&entry.key);
        if known.is_none() && self.entries.len() >= KEYS_MAX {
            return false;
        }
        self.clock = self.clock.max(entry.stamp.0);
        let Stamp(_, writer) = entry.stamp;
        if self.writes.len() < WRITERS_MAX || self.writes.contains_key(&writer) {
            let (here, all) = self.writes.entry(writer).or_default();
            *all = entry.number.max(*all);
            // Only consecutive writes advance the count. A gap remains until the digests match.
            if entry.number == *here + 1 {
                *here = entry.number;
            }
        }
        if known.is_none_or(|known| known.stamp < entry.stamp) {
            self.entries.insert(entry.key.clone(), entry);
        }
        true
    }

    fn compare(&mut self, writes: &[(NodeId, u64)], parts: &[u64]) -> Vec<Message> {
        for &(writer, number) in writes.iter().take(WRITERS_MAX) {
            if self.writes.len() < WRITERS_MAX || self.writes.contains_key(&writer) {
                let (_, all) = self.writes.entry(writer).or_default();
                *all = number.max(*all);
            }
        }
        let own = self.parts();
        if own[..] == *parts {
            // The data is equal, so any missed writes were overwritten.
            for (writer, number) in writes {
                if let Some((here, _)) = self.writes.get_mut(writer) {
                    *here = (*here).max(*number);
                }
            }
            return Vec::new();
        }
        let differs = |entry: &&Entry| {
            let part = part_of(&entry.key);
            parts.get(part) != Some(&own[part])
        };
        let entries: Vec<Entry> = self.entries.values().filter(differs).cloned().collect();
        let chunks = entries.chunks(ENTRIES_MAX);
        chunks
            .map(|chunk| Message::Entries(chunk.to_vec()))
            .collect()
    }

    /// Returns an order-independent hash of each partition.
    fn parts(&self) -> [u64; PARTS] {
        let mut parts = [0; PARTS];
        for entry in self.entries.values() {
            let Stamp(clock, writer) = entry.stamp;
            let mark = hash(&[entry.key.as_bytes(), &clock.to_le_bytes(), &writer.0]);
            parts[part_of(&entry.key)] ^= mark;
        }
        parts
    }
}

fn part_of(key: &str) -> usize {
    usize::try_from(hash(&[key.as_bytes()]) % PARTS as u64).expect("less than sixteen")
}

/// FNV-1a, which suffices because the replicas of an application trust each other.
fn hash(parts: &[&[u8]]) -> u64 {
    let bytes = parts.iter().flat_map(|part| part.iter());
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, &byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

#[cfg(test)]
mod tests {
    use opus_core::{Seed, seed::test_seed};
    use rand::{RngExt, seq::SliceRandom};

    use super::*;

    #[test]
    fn bundled_spec_is_valid() {
        assert_eq!(spec().unwrap().name, "kv");
    }

    /// Replicas write at random, lose a third of their messages, and then exchange digests.
    #[test]
    fn replicas_converge_despite_loss_and_reordering() {
        let seed = test_seed(3);
        let mut rng = Seed::new(seed).rng();
        let mut stores: Vec<Store> = (0..4).map(|n| Store::new(NodeId::from_index(n))).collect();
        let mut messages = Vec::new();
        for step in 0..400 {
            let at = rng.random_range(0..4);
            let key = format!("k{}", rng.random_range(0..40));
            let value = rng.random_bool(0.8).then(|| step.to_string());
            messages.push((at, stores[at].put(&key, value.as_deref()).unwrap()));
        }
        messages.shuffle(&mut rng);
        for (from, message) in messages {
            for (at, store) in stores.iter_mut().enumerate() {
                if at != from && rng.random_bool(0.67) {
                    store.handle(message.clone());
                }
            }
        }
        assert!(stores.iter().any(|store| store.lag() > 0), "seed {seed}");
        for _ in 0..4 {
            for from in 0..4 {
                let digest = stores[from].digest();
                for at in (0..4).filter(|&at| at != from) {
                    for message in stores[at].handle(digest.clone()) {
                        stores[from].handle(message);
                    }
                }
            }
        }
        for store in &stores {
            assert_eq!(store.entries, stores[0].entries, "seed {seed}");
            assert_eq!(store.lag(), 0, "seed {seed}");
        }
    }

    #[test]
    fn newest_write_wins_and_full_store_refuses_keys() {
        let (a, b) = (NodeId::from_index(1), NodeId::from_index(2));
        let (mut one, mut other) = (Store::new(a), Store::new(b));
        let first = one.put("x", Some("1")).unwrap();
        other.handle(first.clone());
        let second = other.put("x", Some("2")).unwrap();
        one.handle(second);
        one.handle(first);
        assert_eq!(one.get("x"), Some("2"));
        for key in 0..KEYS_MAX {
            one.put(&key.to_string(), Some(""));
        }
        assert!(one.put("more", Some("")).is_none());
        assert!(one.put("x", None).is_some());
        assert_eq!(one.get("x"), None);
    }
}
