//! A map backed by a sorted vector, for the many small tables of a machine.
//!
//! A B-tree allocates nodes of eleven entries and keeps them when they are empty. Most tables hold
//! at most one entry, so this map allocates only as much as it needs. Lookup is a binary search.
//! Insertion shifts the following entries, which is cheaper than descending a tree up to a few
//! hundred entries.

use std::slice;

/// Length from which the vector grows by a quarter instead of by one entry.
const EXACT_MAX: usize = 16;

/// A compact map with the interface and iteration order of a `BTreeMap`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FlatMap<K, V> {
    /// Sorted by key.
    items: Vec<(K, V)>,
}

/// An iterator over the entries in key order.
pub type Iter<'a, K, V> = std::iter::Map<slice::Iter<'a, (K, V)>, fn(&'a (K, V)) -> (&'a K, &'a V)>;

impl<K, V> Default for FlatMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K, V> FlatMap<K, V> {
    /// An empty map. Does not allocate.
    pub const fn new() -> Self {
        Self { items: Vec::new() }
    }

    /// Number of keys.
    pub const fn len(&self) -> usize {
        self.items.len()
    }

    /// Whether the map is empty.
    pub const fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Iterates over the entries in key order.
    pub fn iter(&self) -> Iter<'_, K, V> {
        self.items.iter().map(|(key, value)| (key, value))
    }

    /// Iterates over the keys in ascending order.
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &K> + Clone {
        self.items.iter().map(|(key, _)| key)
    }

    /// Iterates over the values in key order.
    pub fn values(&self) -> impl DoubleEndedIterator<Item = &V> + Clone {
        self.items.iter().map(|(_, value)| value)
    }

    /// Iterates mutably over the values in key order.
    pub fn values_mut(&mut self) -> impl DoubleEndedIterator<Item = &mut V> {
        self.items.iter_mut().map(|(_, value)| value)
    }

    /// Iterates over the entries in key order, with mutable values.
    pub fn iter_mut(&mut self) -> impl DoubleEndedIterator<Item = (&K, &mut V)> {
        self.items.iter_mut().map(|(key, value)| (&*key, value))
    }

    /// The entry with the smallest key.
    pub fn first(&self) -> Option<(&K, &V)> {
        self.items.first().map(|(key, value)| (key, value))
    }

    /// Retains only the entries for which `keep` returns true.
    pub fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        self.items.retain_mut(|(key, value)| keep(key, value));
        self.shrink();
    }

    /// Removes and returns the entry with the smallest key.
    pub fn pop_first(&mut self) -> Option<(K, V)> {
        let first = (!self.items.is_empty()).then(|| self.items.remove(0));
        self.shrink();
        first
    }

    /// Starts loading the entries; see [`crate::cache`].
    pub fn prefetch(&self) {
        crate::cache::prefetch(self.items.as_slice());
    }

    /// Removes all entries.
    pub fn clear(&mut self) {
        self.items = Vec::new();
    }

    fn grow(&mut self) {
        if self.items.len() == self.items.capacity() {
            let more = if self.items.len() < EXACT_MAX {
                1
            } else {
                self.items.len() / 4
            };
            self.items.reserve_exact(more);
        }
    }

    /// Releases spare capacity once the vector is less than half full.
    fn shrink(&mut self) {
        if self.items.len() * 2 < self.items.capacity() {
            self.items.shrink_to_fit();
        }
    }
}

impl<K: Ord, V> FlatMap<K, V> {
    /// The value of `key`.
    pub fn get(&self, key: &K) -> Option<&V> {
        let at = self.position(key).ok()?;
        Some(&self.items[at].1)
    }

    /// A mutable reference to the value of `key`.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let at = self.position(key).ok()?;
        Some(&mut self.items[at].1)
    }

    /// Whether `key` is present.
    pub fn contains_key(&self, key: &K) -> bool {
        self.position(key).is_ok()
    }

    /// Inserts or replaces. Returns the old value.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.position(&key) {
            Ok(at) => Some(std::mem::replace(&mut self.items[at].1, value)),
            Err(at) => {
                self.grow();
                self.items.insert(at, (key, value));
                None
            }
        }
    }

    /// The value of `key`, inserting `make()` if absent.
    pub fn get_or_insert_with(&mut self, key: K, make: impl FnOnce() -> V) -> &mut V {
        let at = self.position(&key).unwrap_or_else(|at| {
            self.grow();
            self.items.insert(at, (key, make()));
            at
        });
        &mut self.items[at].1
    }

    /// Removes `key` and returns its value.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        let at = self.position(key).ok()?;
        let (_, value) = self.items.remove(at);
        self.shrink();
        Some(value)
    }

    /// The index of `key`, or its insertion point.
    fn position(&self, key: &K) -> Result<usize, usize> {
        self.items.binary_search_by(|(it, _)| it.cmp(key))
    }
}

impl<K, V> IntoIterator for FlatMap<K, V> {
    type Item = (K, V);
    type IntoIter = std::vec::IntoIter<(K, V)>;

    fn into_iter(self) -> Self::IntoIter {
        self.items.into_iter()
    }
}

impl<'a, K, V> IntoIterator for &'a FlatMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn behaves_like_a_btree_map(
            steps in proptest::collection::vec((0..40_u8, any::<Option<u8>>()), 0..200),
        ) {
            let (mut flat, mut tree) = (FlatMap::new(), BTreeMap::new());
            for (key, value) in steps {
                if let Some(value) = value {
                    prop_assert_eq!(flat.insert(key, value), tree.insert(key, value));
                } else {
                    prop_assert_eq!(flat.remove(&key), tree.remove(&key));
                }
                prop_assert_eq!(flat.get(&key), tree.get(&key));
                prop_assert!(flat.iter().eq(tree.iter()));
            }
            flat.retain(|key, _| key % 2 == 0);
            tree.retain(|key, _| key % 2 == 0);
            prop_assert_eq!(flat.pop_first(), tree.pop_first());
            prop_assert!(flat.iter().eq(tree.iter()));
        }
    }

    #[test]
    fn small_map_has_no_spare_capacity() {
        let mut map: FlatMap<u8, [u8; 100]> = FlatMap::new();
        for key in [3, 1, 2] {
            map.insert(key, [key; 100]);
            assert_eq!(map.items.capacity(), map.len());
        }
        assert_eq!(*map.get_or_insert_with(0, || [7; 100]), [7; 100]);
        for key in 0..4 {
            map.remove(&key);
        }
        assert_eq!(map.items.capacity(), 0);
    }
}
