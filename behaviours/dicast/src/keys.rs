//! The key table: each key's spec, owner and version.
//!
//! Every node holds the same table. Changes flood along the tree, and heartbeats carry a digest of
//! the table to repair missed ones. The newer of two definitions wins, and on overflow the keys
//! with the smallest numbers stay. Two tables that exchange their entries therefore converge.
//!
//! The root's agent expires a key without values by defining a tombstone. Nodes keep the tombstone
//! while a peer may have missed it. The digest excludes tombstones, so each node can drop them at
//! its own time.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{
    FlatMap, NodeId, Time,
    pack::{Pack, to_bytes},
    packed,
};

use crate::{
    aggregate::{KEYS_MAX, KeyId, KeySpec},
    cluster::digest,
};

/// A key's spec with its version and owner.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Definition {
    /// The specification.
    pub spec: KeySpec,
    /// Increases with each change.
    pub version: u32,
    /// The node that defined the key first.
    pub owner: NodeId,
    /// Whether the key has expired. A new definition revives it.
    pub gone: bool,
}

packed!(Definition {
    spec,
    version,
    owner,
    gone
});

/// Lifetime of a tombstone. A node that misses it for longer revives the key.
const GONE_FOR: Duration = Duration::from_secs(600);

impl Definition {
    /// Orders definitions by version; the smaller owner id wins between concurrent ones. The spec
    /// breaks remaining ties, because a restarted owner may reuse a version.
    fn is_newer_than(&self, other: &Self) -> bool {
        let rank = |it: &Self| {
            let owner = std::cmp::Reverse(it.owner);
            (it.version, owner, it.gone, to_bytes(&it.spec))
        };
        rank(self) > rank(other)
    }
}

/// All keys except the built-in member count.
#[derive(Clone, Debug)]
pub(crate) struct Keys {
    table: FlatMap<KeyId, Definition>,
    /// Expiry times of the tombstones.
    gone: BTreeMap<KeyId, Time>,
    digest: u16,
}

impl Default for Keys {
    fn default() -> Self {
        let mut keys = Self {
            table: FlatMap::new(),
            gone: BTreeMap::new(),
            digest: 0,
        };
        keys.redigest();
        keys
    }
}

impl Keys {
    /// Returns the spec of a live key, including the built-in one.
    pub(crate) fn spec(&self, key: KeyId) -> Option<&KeySpec> {
        if key == KeyId::MEMBERS {
            return Some(&KeySpec::MEMBERS);
        }
        let known = self.table.get(&key).filter(|it| !it.gone);
        known.map(|it| &it.spec)
    }

    pub(crate) fn get(&self, key: KeyId) -> Option<&Definition> {
        self.table.get(&key)
    }

    /// Iterates over the live keys, starting with the built-in member count.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (KeyId, &KeySpec)> {
        let set = self.table.iter().filter(|(_, it)| !it.gone);
        let set = set.map(|(key, it)| (*key, &it.spec));
        std::iter::once((KeyId::MEMBERS, &KeySpec::MEMBERS)).chain(set)
    }

    pub(crate) fn table(&self) -> Vec<(KeyId, Definition)> {
        self.table.iter().map(|(key, it)| (*key, *it)).collect()
    }

    /// Returns a 16-bit digest that very likely differs between different tables.
    pub(crate) const fn digest(&self) -> u16 {
        self.digest
    }

    /// Whether another key fits. The member count occupies one entry.
    pub(crate) fn has_capacity(&self) -> bool {
        self.iter().count() < KEYS_MAX
    }

    /// Stores a definition if it is newer, and returns the keys that changed. Overflow: a tombstone
    /// is dropped, or else the key with the largest number, which may be the new one.
    pub(crate) fn learn(&mut self, now: Time, key: KeyId, definition: Definition) -> Vec<KeyId> {
        let known = self.table.get(&key);
        let newer = known.is_none_or(|known| definition.is_newer_than(known));
        if key == KeyId::MEMBERS || !newer {
            return Vec::new();
        }
        let before = self.table.insert(key, definition);
        let _ = if definition.gone {
            self.gone.insert(key, now + GONE_FOR)
        } else {
            self.gone.remove(&key)
        };
        let mut changed = vec![key];
        if self.table.len() >= KEYS_MAX {
            let gone = self.gone.pop_last().map(|(key, _)| key);
            let last = gone.or_else(|| self.table.keys().next_back().copied());
            if let Some(last) = last {
                self.table.remove(&last);
                changed.push(last);
            }
        }
        self.redigest();
        // A key that was absent before and after did not change.
        let is = |key: &KeyId| self.spec(*key).is_some();
        let was = before.is_some_and(|before| !before.gone);
        changed.retain(|it| is(it) || *it != key || was);
        changed.dedup();
        changed
    }

    /// Drops expired tombstones.
    pub(crate) fn sweep(&mut self, now: Time) {
        let Self { table, gone, .. } = self;
        gone.retain(|key, until| {
            let remembers = *until > now;
            if !remembers {
                table.remove(key);
            }
            remembers
        });
    }

    fn redigest(&mut self) {
        self.digest = digest(|to| {
            for (key, it) in self.table.iter().filter(|(_, it)| !it.gone) {
                key.pack(to);
                it.version.pack(to);
                it.owner.pack(to);
                it.spec.pack(to);
            }
        });
    }

    pub(crate) fn prefetch(&self) {
        self.table.prefetch();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(owner: u32, version: u32) -> Definition {
        Definition {
            spec: KeySpec::MEMBERS,
            version,
            owner: NodeId::from_index(owner),
            gone: false,
        }
    }

    fn learn(keys: &mut Keys, key: u16, definition: Definition) -> Vec<u16> {
        let changed = keys.learn(Time::ZERO, KeyId(key), definition);
        changed.into_iter().map(|key| key.0).collect()
    }

    /// Exchanges all definitions in both directions.
    fn meet(one: &mut Keys, other: &mut Keys) {
        for (key, it) in one.table() {
            learn(other, key.0, it);
        }
        for (key, it) in other.table() {
            learn(one, key.0, it);
        }
    }

    #[test]
    fn tables_converge_after_exchange() {
        let (mut one, mut other) = (Keys::default(), Keys::default());
        assert_eq!(learn(&mut one, 1, of(1, 1)), [1]);
        assert_eq!(learn(&mut one, 2, of(1, 5)), [2]);
        assert_eq!(learn(&mut other, 1, of(2, 1)), [1]);
        assert_eq!(learn(&mut other, 2, of(1, 6)), [2]);
        assert_ne!(one.digest(), other.digest());
        meet(&mut one, &mut other);
        assert_eq!(one.table(), other.table());
        assert_eq!(one.digest(), other.digest());
        assert_eq!(one.get(KeyId(2)), Some(&of(1, 6)));
    }

    #[test]
    fn tables_converge_when_owner_reuses_version() {
        let (mut one, mut other) = (Keys::default(), Keys::default());
        let wider = Definition {
            spec: KeySpec {
                range: (0.0, 2.0),
                ..KeySpec::MEMBERS
            },
            ..of(1, 1)
        };
        learn(&mut one, 1, of(1, 1));
        learn(&mut other, 1, wider);
        assert_ne!(one.digest(), other.digest());
        meet(&mut one, &mut other);
        assert_eq!(one.table(), other.table());
    }

    #[test]
    fn table_holds_63_keys_and_the_member_count() {
        let mut keys = Keys::default();
        assert_eq!(learn(&mut keys, 0, of(1, 1)), [0; 0]);
        for key in 1..100 {
            learn(&mut keys, key, of(1, 1));
        }
        assert_eq!(keys.iter().count(), KEYS_MAX);
        assert!(!keys.has_capacity());
    }

    #[test]
    fn full_tables_with_different_keys_converge() {
        let (mut one, mut other) = (Keys::default(), Keys::default());
        for key in 1..=63 {
            learn(&mut one, 2 * key, of(1, 1));
            learn(&mut other, 2 * key + 1, of(2, 1));
        }
        meet(&mut one, &mut other);
        meet(&mut one, &mut other);
        assert_eq!((one.digest(), one.table()), (other.digest(), other.table()));
        assert_eq!(one.iter().last().map(|(key, _)| key), Some(KeyId(64)));
        // An evicted key is reported as changed; a key that does not fit changes nothing.
        assert_eq!(learn(&mut one, 1, of(3, 1)), [1, 64]);
        assert_eq!(learn(&mut one, 99, of(3, 1)), [0; 0]);
        assert_eq!(one.spec(KeyId(99)), None);
    }

    #[test]
    fn tombstone_hides_key_until_redefined() {
        let (mut one, mut other) = (Keys::default(), Keys::default());
        for keys in [&mut one, &mut other] {
            learn(keys, 7, of(1, 1));
        }
        let gone = Definition {
            gone: true,
            ..of(1, 2)
        };
        assert_eq!(learn(&mut one, 7, gone), [7]);
        assert_eq!(learn(&mut one, 7, of(1, 1)), [0; 0]);
        assert_eq!(one.spec(KeyId(7)), None);
        assert_eq!(one.digest(), Keys::default().digest());
        meet(&mut one, &mut other);
        assert_eq!(other.spec(KeyId(7)), None);
        // A tombstone yields its entry to other keys.
        for key in 8..=70 {
            learn(&mut other, key, of(1, 1));
        }
        assert_eq!(other.iter().count(), KEYS_MAX);
        // Dropping a tombstone leaves the digest unchanged.
        one.sweep(Time::ZERO + GONE_FOR / 2);
        assert!(one.get(KeyId(7)).is_some());
        one.sweep(Time::ZERO + GONE_FOR);
        assert_eq!(
            (one.get(KeyId(7)), one.digest()),
            (None, Keys::default().digest())
        );
        assert_eq!(learn(&mut one, 7, of(1, 3)), [7]);
        assert!(one.spec(KeyId(7)).is_some());
    }
}
