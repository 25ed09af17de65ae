//! A replicated key-value store: every replica takes reads and writes, and tells the others.
//!
//! [`Store`] is the data of one replica: the newest write of a key wins, whatever the order in
//! which writes come. [`serve`](mod@serve) puts it between clients over TCP and the other replicas
//! over Opus.
//!
//! Frames between replicas are timed: one may be lost. So each replica says now and then how many
//! writes it knows of each writer and what its data is, in sixteen parts; who has another part
//! sends it. By these counts a replica knows how far behind it is, and refuses clients rather than
//! to break the bound of its application.

pub mod serve;

use std::collections::BTreeMap;

use opus_apps::{Spec, SpecError};
use opus_core::NodeId;
use serde::{Deserialize, Serialize};

/// The application's spec, as an owner would sign it.
pub const APP_TOML: &str = include_str!("../kv/app.toml");

/// Longest key and value, bytes: a write fits a frame, whatever the other values are.
pub const TEXT_MAX: usize = 2 << 10;
/// Keys of a store. Overflow: a new key is refused.
const KEYS_MAX: usize = 100_000;
/// Writers that are told apart. Overflow: the writes of further ones count for no lag.
const WRITERS_MAX: usize = 1_024;
/// Parts of the data that are compared.
const PARTS: usize = 16;
/// Entries of one message.
const ENTRIES_MAX: usize = 8;

/// The application's spec. Errors: never for the file that is shipped.
pub fn spec() -> Result<Spec, SpecError> {
    Spec::from_toml(APP_TOML)
}

/// When something was written: a clock that is ahead of all writes that its writer knew, and who it
/// was.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Stamp(pub u64, pub NodeId);

/// The newest write of a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Which key.
    pub key: String,
    /// `None`: it was deleted.
    pub value: Option<String>,
    /// When.
    pub stamp: Stamp,
    /// How many writes its writer has made with it.
    pub number: u64,
}

/// What replicas tell each other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Word {
    /// Writes, new or repeated.
    Entries(Vec<Entry>),
    /// What the sender has.
    Digest {
        /// Writes of each writer that it knows of.
        writes: Vec<(NodeId, u64)>,
        /// A hash of each part of its data.
        parts: Vec<u64>,
    },
}

/// The data of one replica.
#[derive(Clone, Debug)]
pub struct Store {
    me: NodeId,
    entries: BTreeMap<String, Entry>,
    clock: u64,
    /// Of each writer: writes that came here, and those that there are.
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

    /// What a key has.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.entries.get(key)?.value.as_deref()
    }

    /// Writes a key; gives what the others are to be told. `None`: the store is full.
    pub fn put(&mut self, key: &str, value: Option<&str>) -> Option<Word> {
        let number = self.writes.get(&self.me).map_or(0, |(_, all)| *all) + 1;
        let entry = Entry {
            key: key.to_owned(),
            value: value.map(str::to_owned),
            stamp: Stamp(self.clock + 1, self.me),
            number,
        };
        self.take(entry.clone()).then(|| Word::Entries(vec![entry]))
    }

    /// Writes that this replica has not heard yet, as far as it knows.
    pub fn lag(&self) -> u64 {
        let missing = self.writes.values().map(|(here, all)| all - here);
        missing.sum()
    }

    /// What others may compare theirs with.
    pub fn digest(&self) -> Word {
        let writes = self.writes.iter().map(|(&writer, &(_, all))| (writer, all));
        Word::Digest {
            writes: writes.collect(),
            parts: self.parts().into(),
        }
    }

    /// Takes what another replica says; gives what it lacks.
    pub fn hear(&mut self, word: Word) -> Vec<Word> {
        match word {
            Word::Entries(entries) => {
                for entry in entries {
                    self.take(entry);
                }
                Vec::new()
            }
            Word::Digest { writes, parts } => self.compare(&writes, &parts),
        }
    }

    /// `false`: there is no room for the key.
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
            // One that repeats an old write brings nothing new; a gap stays one until data agree.
            if entry.number == *here + 1 {
                *here = entry.number;
            }
        }
        if known.is_none_or(|known| known.stamp < entry.stamp) {
            self.entries.insert(entry.key.clone(), entry);
        }
        true
    }

    fn compare(&mut self, writes: &[(NodeId, u64)], parts: &[u64]) -> Vec<Word> {
        for &(writer, number) in writes.iter().take(WRITERS_MAX) {
            if self.writes.len() < WRITERS_MAX || self.writes.contains_key(&writer) {
                let (_, all) = self.writes.entry(writer).or_default();
                *all = number.max(*all);
            }
        }
        let own = self.parts();
        if own[..] == *parts {
            // Equal data: whatever was written over is not missing.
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
        chunks.map(|chunk| Word::Entries(chunk.to_vec())).collect()
    }

    /// A hash of each part, whatever the order in which it was written.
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

/// FNV-1a: replicas of one application trust each other.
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
    fn the_shipped_spec_is_lawful() {
        assert_eq!(spec().unwrap().name, "kv");
    }

    /// Replicas write at random, lose a third of what is said, and compare data in the end.
    #[test]
    fn replicas_agree_in_the_end_whatever_was_lost_and_whatever_came_first() {
        let seed = test_seed(3);
        let mut rng = Seed::new(seed).rng();
        let mut stores: Vec<Store> = (0..4).map(|n| Store::new(NodeId::from_index(n))).collect();
        let mut words = Vec::new();
        for step in 0..400 {
            let at = rng.random_range(0..4);
            let key = format!("k{}", rng.random_range(0..40));
            let value = rng.random_bool(0.8).then(|| step.to_string());
            words.push((at, stores[at].put(&key, value.as_deref()).unwrap()));
        }
        words.shuffle(&mut rng);
        for (from, word) in words {
            for (at, store) in stores.iter_mut().enumerate() {
                if at != from && rng.random_bool(0.67) {
                    store.hear(word.clone());
                }
            }
        }
        assert!(stores.iter().any(|store| store.lag() > 0), "seed {seed}");
        for _ in 0..4 {
            for from in 0..4 {
                let digest = stores[from].digest();
                for at in (0..4).filter(|&at| at != from) {
                    for word in stores[at].hear(digest.clone()) {
                        stores[from].hear(word);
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
    fn the_newest_write_wins_and_a_full_store_says_so() {
        let (a, b) = (NodeId::from_index(1), NodeId::from_index(2));
        let (mut one, mut other) = (Store::new(a), Store::new(b));
        let first = one.put("x", Some("1")).unwrap();
        other.hear(first.clone());
        let second = other.put("x", Some("2")).unwrap();
        one.hear(second);
        one.hear(first);
        assert_eq!(one.get("x"), Some("2"));
        for key in 0..KEYS_MAX {
            one.put(&key.to_string(), Some(""));
        }
        assert!(one.put("more", Some("")).is_none());
        assert!(one.put("x", None).is_some());
        assert_eq!(one.get("x"), None);
    }
}
