//! The in-memory store of items.

use std::collections::BTreeMap;

use bytes::Bytes;
use opus_core::Time;

use crate::Digest;

/// Items, each with a flag for local origin and the time of its last use. Overflow: the least
/// recently used item is evicted, fetched items before local ones.
#[derive(Clone, Debug)]
pub(super) struct ItemStore {
    items_max: usize,
    bytes_max: usize,
    items: BTreeMap<Digest, (Bytes, bool, Time)>,
}

impl ItemStore {
    pub(super) const fn new(items_max: usize, bytes_max: usize) -> Self {
        Self {
            items_max,
            bytes_max,
            items: BTreeMap::new(),
        }
    }

    /// Stores an item, and returns the evicted items. The new item is never evicted.
    pub(super) fn put(
        &mut self,
        now: Time,
        digest: Digest,
        bytes: Bytes,
        given: bool,
    ) -> Vec<Digest> {
        let given = given || self.items.get(&digest).is_some_and(|item| item.1);
        self.items.insert(digest, (bytes, given, now));
        let mut evicted = Vec::new();
        while self.items.len() > self.items_max.max(1) || self.bytes() > self.bytes_max {
            let others = self.items.iter().filter(|(of, _)| **of != digest);
            let oldest = others.min_by_key(|(_, (_, given, used))| (*given, *used));
            let Some((&oldest, _)) = oldest else {
                break;
            };
            self.items.remove(&oldest);
            evicted.push(oldest);
        }
        evicted
    }

    /// Returns an item and marks it as used.
    pub(super) fn get(&mut self, now: Time, digest: &Digest) -> Option<Bytes> {
        let (bytes, _, used) = self.items.get_mut(digest)?;
        *used = now;
        Some(bytes.clone())
    }

    pub(super) fn size(&self, digest: &Digest) -> Option<usize> {
        self.items.get(digest).map(|(bytes, ..)| bytes.len())
    }

    /// Whether the item came from the local node.
    pub(super) fn is_given(&self, digest: &Digest) -> bool {
        self.items.get(digest).is_some_and(|(_, given, _)| *given)
    }

    pub(super) fn digests(&self) -> impl Iterator<Item = &Digest> {
        self.items.keys()
    }

    fn bytes(&self) -> usize {
        self.items.values().map(|(bytes, ..)| bytes.len()).sum()
    }
}
