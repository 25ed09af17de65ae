//! Sets and maps of slot numbers, which are below 64 and therefore fit a bitmap.

/// Maximum number of members, reached only during a split: four times the minimum size.
pub const SLOTS_MAX: usize = 64;

// A bitmap has one bit per slot.
const _: () = assert!(SLOTS_MAX <= 64);

/// Unused entries that a map keeps after removals. Every node stores a roster, and a split or a
/// wave of relocations would leave half of it empty.
const SPARE_MAX: usize = 2;

/// Iterates over the positions of the one bits of a bitmap, in ascending order.
#[derive(Clone, Debug)]
pub(crate) struct SetBits(pub(crate) u64);

impl Iterator for SetBits {
    type Item = u8;

    fn next(&mut self) -> Option<u8> {
        let lowest = self.0.trailing_zeros().to_le_bytes()[0];
        let any = self.0 != 0;
        self.0 &= self.0.wrapping_sub(1);
        any.then_some(lowest)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        let count = self.0.count_ones() as usize;
        (count, Some(count))
    }
}

impl DoubleEndedIterator for SetBits {
    fn next_back(&mut self) -> Option<u8> {
        let highest = self.0.checked_ilog2()?;
        self.0 ^= 1 << highest;
        Some(highest.to_le_bytes()[0])
    }
}

impl ExactSizeIterator for SetBits {}

/// A map from slots to values: a bitmap, and a list in slot order. A lookup reads only the
/// wanted value, whereas a search would miss the cache at each step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SlotMap<T> {
    taken: u64,
    values: Vec<T>,
}

impl<T> Default for SlotMap<T> {
    fn default() -> Self {
        Self {
            taken: 0,
            values: Vec::new(),
        }
    }
}

impl<T> SlotMap<T> {
    /// Stores a value. Slots from [`SLOTS_MAX`] on are ignored.
    pub(crate) fn insert(&mut self, slot: u8, value: T) {
        match self.position(slot) {
            Ok(at) => self.values[at] = value,
            Err(at) if usize::from(slot) < SLOTS_MAX => {
                self.values.reserve_exact(1);
                self.values.insert(at, value);
                self.taken |= 1 << slot;
            }
            Err(_) => {}
        }
    }

    /// Returns the value in `slot`, after storing a new one if the slot is empty. Returns `None`
    /// from [`SLOTS_MAX`] on.
    pub(crate) fn get_or_insert_with(
        &mut self,
        slot: u8,
        new: impl FnOnce() -> T,
    ) -> Option<&mut T> {
        if self.position(slot).is_err() {
            self.insert(slot, new());
        }
        self.get_mut(slot)
    }

    pub(crate) fn remove(&mut self, slot: u8) -> Option<T> {
        let at = self.position(slot).ok()?;
        self.taken &= !(1 << slot);
        let value = self.values.remove(at);
        if self.values.capacity() > self.values.len() + SPARE_MAX {
            self.values.shrink_to_fit();
        }
        Some(value)
    }

    pub(crate) fn get_mut(&mut self, slot: u8) -> Option<&mut T> {
        let at = self.position(slot).ok()?;
        self.values.get_mut(at)
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (u8, &mut T)> {
        SetBits(self.taken).zip(&mut self.values)
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.values.iter_mut()
    }

    pub(crate) fn get(&self, slot: u8) -> Option<&T> {
        self.values.get(self.position(slot).ok()?)
    }

    /// Iterates in slot order.
    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = (u8, &T)> {
        SetBits(self.taken).zip(&self.values)
    }

    /// The values in slot order.
    pub(crate) fn values(&self) -> &[T] {
        &self.values
    }

    /// Bitmap of the occupied slots.
    pub(crate) const fn taken(&self) -> u64 {
        self.taken
    }

    /// Returns the list index of `slot`, or its insertion point.
    fn position(&self, slot: u8) -> Result<usize, usize> {
        let bit = 1_u64.checked_shl(u32::from(slot)).unwrap_or(0);
        let at = (self.taken & bit.wrapping_sub(1)).count_ones() as usize;
        if self.taken & bit == 0 {
            Err(at)
        } else {
            Ok(at)
        }
    }
}

impl<T> FromIterator<(u8, T)> for SlotMap<T> {
    fn from_iter<I: IntoIterator<Item = (u8, T)>>(values: I) -> Self {
        let (mut map, values) = (Self::default(), values.into_iter());
        map.values
            .reserve_exact(values.size_hint().0.min(SLOTS_MAX));
        for (slot, value) in values {
            map.insert(slot, value);
        }
        map
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn behaves_like_a_btree_map_of_valid_slots(
            steps in proptest::collection::vec((0..70_u8, any::<Option<u8>>()), 0..200),
        ) {
            let (mut map, mut tree) = (SlotMap::default(), BTreeMap::new());
            for (slot, value) in steps {
                if let Some(value) = value {
                    map.insert(slot, value);
                    tree.extend((slot < 64).then_some((slot, value)));
                } else {
                    prop_assert_eq!(map.remove(slot), tree.remove(&slot));
                }
                prop_assert_eq!(map.get(slot), tree.get(&slot));
                let expected = || tree.iter().map(|(slot, value)| (*slot, value));
                prop_assert!(map.iter().eq(expected()));
                prop_assert!(map.iter().rev().eq(expected().rev()));
            }
        }
    }
}
