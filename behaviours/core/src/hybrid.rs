//! A map for tables that are small at most nodes and very large at a few.
//!
//! A [`FlatMap`] shifts half of its entries for each insertion. That dominates a simulation once
//! the root of a forming tree has tens of thousands of connections.

use std::collections::BTreeMap;

use crate::FlatMap;

/// Length above which the entries move into a B-tree. They move back at half of it.
const FLAT_MAX: usize = 256;

/// An ordered map that is a [`FlatMap`] while it is small, and a B-tree otherwise.
#[derive(Clone, Debug)]
pub struct HybridMap<K, V>(Storage<K, V>);

#[derive(Clone, Debug)]
enum Storage<K, V> {
    Flat(FlatMap<K, V>),
    #[expect(clippy::box_collection, reason = "the box keeps a small map small")]
    Tree(Box<BTreeMap<K, V>>),
}

impl<K, V> Default for HybridMap<K, V> {
    fn default() -> Self {
        Self(Storage::Flat(FlatMap::new()))
    }
}

impl<K: Ord, V> HybridMap<K, V> {
    /// Number of keys.
    pub fn len(&self) -> usize {
        match &self.0 {
            Storage::Flat(map) => map.len(),
            Storage::Tree(map) => map.len(),
        }
    }

    /// Whether the map is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The value of `key`.
    pub fn get(&self, key: &K) -> Option<&V> {
        match &self.0 {
            Storage::Flat(map) => map.get(key),
            Storage::Tree(map) => map.get(key),
        }
    }

    /// A mutable reference to the value of `key`.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        match &mut self.0 {
            Storage::Flat(map) => map.get_mut(key),
            Storage::Tree(map) => map.get_mut(key),
        }
    }

    /// Whether `key` is present.
    pub fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    /// Inserts or replaces. Returns the old value.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        if let Storage::Flat(map) = &mut self.0
            && map.len() >= FLAT_MAX
        {
            self.0 = Storage::Tree(Box::new(std::mem::take(map).into_iter().collect()));
        }
        match &mut self.0 {
            Storage::Flat(map) => map.insert(key, value),
            Storage::Tree(map) => map.insert(key, value),
        }
    }

    /// Removes `key` and returns its value.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        if let Storage::Tree(map) = &mut self.0
            && map.len() <= FLAT_MAX / 2
        {
            let mut flat = FlatMap::new();
            for (key, value) in std::mem::take(&mut **map) {
                flat.insert(key, value);
            }
            self.0 = Storage::Flat(flat);
        }
        match &mut self.0 {
            Storage::Flat(map) => map.remove(key),
            Storage::Tree(map) => map.remove(key),
        }
    }

    /// Iterates over the entries in key order.
    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        let (flat, tree) = match &self.0 {
            Storage::Flat(map) => (Some(map), None),
            Storage::Tree(map) => (None, Some(&**map)),
        };
        flat.into_iter().flatten().chain(tree.into_iter().flatten())
    }

    /// Starts loading the entries of a small map; see [`crate::cache`].
    pub fn prefetch(&self) {
        if let Storage::Flat(map) = &self.0 {
            map.prefetch();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn behaves_like_a_btree_map_while_it_grows_and_shrinks() {
        let (mut map, mut tree) = (HybridMap::default(), BTreeMap::new());
        let keys = || (0..2 * FLAT_MAX).map(|step| step * 37 % 401);
        for (step, key) in keys().enumerate() {
            assert_eq!(map.insert(key, step), tree.insert(key, step));
            assert_eq!(map.len(), tree.len());
            assert_eq!(map.get_mut(&key), tree.get_mut(&key));
            assert!(map.iter().eq(tree.iter()));
        }
        assert!(matches!(map.0, Storage::Tree(_)));
        for key in keys() {
            assert_eq!(map.remove(&key), tree.remove(&key));
            assert_eq!(map.get(&(key + 1)), tree.get(&(key + 1)));
            assert!(map.iter().eq(tree.iter()));
        }
        assert!(matches!(map.0, Storage::Flat(_)));
    }
}
