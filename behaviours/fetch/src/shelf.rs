//! What this node has.

use std::collections::BTreeMap;

use bytes::Bytes;
use opus_core::Time;

use crate::wire::Digest;

/// Items, whether each was given by our own node, and when it was last of use. Overflow: the one
/// that was of use longest ago goes, of those that were fetched if there are any.
#[derive(Clone, Debug)]
pub(crate) struct Shelf {
    items_max: usize,
    bytes_max: usize,
    items: BTreeMap<Digest, (Bytes, bool, Time)>,
}

impl Shelf {
    pub(crate) const fn new(items_max: usize, bytes_max: usize) -> Self {
        Self {
            items_max,
            bytes_max,
            items: BTreeMap::new(),
        }
    }

    /// Keeps an item. Gives those that had to go; the new one is never among them.
    pub(crate) fn put(
        &mut self,
        now: Time,
        digest: Digest,
        bytes: Bytes,
        given: bool,
    ) -> Vec<Digest> {
        let given = given || self.items.get(&digest).is_some_and(|item| item.1);
        self.items.insert(digest, (bytes, given, now));
        let mut gone = Vec::new();
        while self.items.len() > self.items_max.max(1) || self.bytes() > self.bytes_max {
            let others = self.items.iter().filter(|(of, _)| **of != digest);
            let oldest = others.min_by_key(|(_, (_, given, used))| (*given, *used));
            let Some((&oldest, _)) = oldest else {
                break;
            };
            self.items.remove(&oldest);
            gone.push(oldest);
        }
        gone
    }

    /// An item, which is of use now.
    pub(crate) fn take(&mut self, now: Time, digest: &Digest) -> Option<Bytes> {
        let (bytes, _, used) = self.items.get_mut(digest)?;
        *used = now;
        Some(bytes.clone())
    }

    pub(crate) fn size(&self, digest: &Digest) -> Option<usize> {
        self.items.get(digest).map(|(bytes, ..)| bytes.len())
    }

    /// Whether the item was given by our own node, and not fetched.
    pub(crate) fn is_given(&self, digest: &Digest) -> bool {
        self.items.get(digest).is_some_and(|(_, given, _)| *given)
    }

    pub(crate) fn digests(&self) -> impl Iterator<Item = &Digest> {
        self.items.keys()
    }

    fn bytes(&self) -> usize {
        self.items.values().map(|(bytes, ..)| bytes.len()).sum()
    }
}
