//! Collections that cannot grow past a capacity. Each names its overflow policy.

use std::{
    collections::{BTreeMap, VecDeque, btree_map},
    ops::Deref,
};

/// A map of at most `capacity` keys. Overflow: a new key is refused; the caller decides.
#[derive(Clone, Debug)]
pub struct BoundedMap<K, V> {
    capacity: usize,
    items: BTreeMap<K, V>,
}

/// A new key was refused because the collection is full. State is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("collection is full")]
pub struct Full;

impl<K: Ord, V> BoundedMap<K, V> {
    /// An empty map of at most `capacity` keys.
    pub fn new(capacity: usize) -> Self {
        Self {
            capacity,
            items: BTreeMap::new(),
        }
    }

    /// Inserts or replaces. Returns the old value, or [`Full`] for a new key in a full map.
    pub fn insert(&mut self, key: K, value: V) -> Result<Option<V>, Full> {
        let full = self.is_full();
        match self.items.entry(key) {
            btree_map::Entry::Occupied(mut entry) => Ok(Some(entry.insert(value))),
            btree_map::Entry::Vacant(_) if full => Err(Full),
            btree_map::Entry::Vacant(entry) => {
                entry.insert(value);
                Ok(None)
            }
        }
    }

    /// The value of `key`, inserting `make()` if absent; `None` for a new key in a full map.
    pub fn get_or_insert_with(&mut self, key: K, make: impl FnOnce() -> V) -> Option<&mut V> {
        let full = self.is_full();
        match self.items.entry(key) {
            btree_map::Entry::Occupied(entry) => Some(entry.into_mut()),
            btree_map::Entry::Vacant(_) if full => None,
            btree_map::Entry::Vacant(entry) => Some(entry.insert(make())),
        }
    }

    /// Whether a new key would be refused.
    pub fn is_full(&self) -> bool {
        self.items.len() >= self.capacity
    }

    /// Maximum number of keys.
    pub fn capacity(&self) -> usize {
        self.capacity
    }

    /// A mutable reference to the value of `key`.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.items.get_mut(key)
    }

    /// Removes `key`.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        self.items.remove(key)
    }

    /// Retains only the entries for which `keep` returns true.
    pub fn retain(&mut self, keep: impl FnMut(&K, &mut V) -> bool) {
        self.items.retain(keep);
    }

    /// Iterates over the entries in key order, with mutable values.
    pub fn iter_mut(&mut self) -> btree_map::IterMut<'_, K, V> {
        self.items.iter_mut()
    }
}

/// Read access only, since writes must respect the capacity.
impl<K, V> Deref for BoundedMap<K, V> {
    type Target = BTreeMap<K, V>;

    fn deref(&self) -> &Self::Target {
        &self.items
    }
}

impl<'a, K: Ord, V> IntoIterator for &'a BoundedMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = btree_map::Iter<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<'a, K: Ord, V> IntoIterator for &'a mut BoundedMap<K, V> {
    type Item = (&'a K, &'a mut V);
    type IntoIter = btree_map::IterMut<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter_mut()
    }
}

/// A queue of at most `capacity` items. Overflow: a push evicts and returns the oldest item.
#[derive(Clone, Debug)]
pub struct BoundedQueue<T> {
    capacity: usize,
    items: VecDeque<T>,
}

impl<T> BoundedQueue<T> {
    /// An empty queue of at most `capacity` items. A capacity of 0 counts as 1.
    pub fn new(capacity: usize) -> Self {
        Self {
            capacity: capacity.max(1),
            items: VecDeque::new(),
        }
    }

    /// Appends `item`. Returns the oldest item if it was evicted.
    pub fn push(&mut self, item: T) -> Option<T> {
        let dropped = if self.items.len() >= self.capacity {
            self.items.pop_front()
        } else {
            None
        };
        // Queues are short and rarely change, so spare capacity would be wasted.
        self.items.reserve_exact(1);
        self.items.push_back(item);
        dropped
    }

    /// Takes the oldest item.
    pub fn pop(&mut self) -> Option<T> {
        self.items.pop_front()
    }

    /// Whether the next push drops an item.
    pub fn is_full(&self) -> bool {
        self.items.len() >= self.capacity
    }

    /// Removes all items.
    pub fn clear(&mut self) {
        self.items = VecDeque::new();
    }

    /// Retains only the items for which `keep` returns true, and releases spare capacity.
    pub fn retain(&mut self, keep: impl FnMut(&T) -> bool) {
        self.items.retain(keep);
        self.items.shrink_to_fit();
    }
}

/// Read access only, since writes must respect the capacity.
impl<T> Deref for BoundedQueue<T> {
    type Target = VecDeque<T>;

    fn deref(&self) -> &Self::Target {
        &self.items
    }
}

impl<'a, T> IntoIterator for &'a BoundedQueue<T> {
    type Item = &'a T;
    type IntoIter = std::collections::vec_deque::Iter<'a, T>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_map_refuses_new_keys_but_replaces_values() {
        let mut map = BoundedMap::new(1);
        assert_eq!(map.insert(1, 'a'), Ok(None));
        assert_eq!(map.insert(2, 'b'), Err(Full));
        assert_eq!(map.insert(1, 'c'), Ok(Some('a')));
        assert!(map.get_or_insert_with(2, || 'd').is_none());
        assert_eq!(map.len(), 1);
    }

    #[test]
    fn full_queue_evicts_oldest_item() {
        let mut queue = BoundedQueue::new(2);
        assert_eq!(queue.push(1), None);
        assert_eq!(queue.push(2), None);
        assert_eq!(queue.push(3), Some(1));
        assert_eq!(queue.iter().copied().collect::<Vec<_>>(), [2, 3]);
    }
}
