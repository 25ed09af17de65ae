//! Top-k lists: the largest values with their nodes, and the largest value that was dropped.
//!
//! Invariant: unlisted nodes are at most `dropped`, and listed nodes at least `dropped`. Merging
//! unites the lists and keeps at most k entries, so every listed rank is correct. A peer's list may
//! be shorter than k and still have a `dropped` value. Entries below that value are then removed,
//! because an unlisted node might exceed them.

use opus_core::{
    Malformed,
    pack::{Pack, Reader, Writer},
};

use crate::aggregate::key::{KeySpec, TOP_MAX};

/// A node and its value.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct TopEntry {
    /// The value.
    pub value: f32,
    /// Identifies the node: the first 8 bytes of its id, big-endian.
    pub node: u64,
}

/// The largest values in descending order, with ties ordered by node. Each node appears once.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Top {
    entries: Vec<TopEntry>,
    dropped: Option<f32>,
}

impl Top {
    /// The list of one node.
    pub fn of(value: f32, node: u64) -> Self {
        Self {
            entries: vec![TopEntry { value, node }],
            dropped: None,
        }
    }

    /// The listed nodes, largest value first.
    pub fn entries(&self) -> &[TopEntry] {
        &self.entries
    }

    /// The largest unlisted value, or `None` if all nodes are listed.
    pub fn dropped(&self) -> Option<f32> {
        self.dropped
    }

    /// Merges `other` and keeps `length` entries. A node in both lists keeps its larger value.
    pub fn merge(&mut self, other: &Self, length: u8) {
        self.entries.extend_from_slice(&other.entries);
        self.dropped = greater(self.dropped, other.dropped);
        self.settle(length);
    }

    /// Clamps values to the range and the list to its order and length.
    pub fn clamp(&mut self, spec: &KeySpec, length: u8) {
        let clamp = |value: f32| spec.admit(f64::from(value)).unwrap_or(value);
        for entry in &mut self.entries {
            entry.value = clamp(entry.value);
        }
        self.dropped = self.dropped.map(clamp);
        self.settle(length);
    }

    /// Returns the maximum difference of any listed value or of `dropped`. It is infinite if the
    /// lists contain different nodes.
    pub fn distance(&self, other: &Self) -> f64 {
        if self.entries.len() != other.entries.len() {
            return f64::INFINITY;
        }
        let mut upper = match (self.dropped, other.dropped) {
            (None, None) => 0.0,
            (Some(a), Some(b)) => (f64::from(a) - f64::from(b)).abs(),
            (Some(_), None) | (None, Some(_)) => return f64::INFINITY,
        };
        for entry in &self.entries {
            let Some(same) = other.entries.iter().find(|it| it.node == entry.node) else {
                return f64::INFINITY;
            };
            upper = (f64::from(entry.value) - f64::from(same.value))
                .abs()
                .max(upper);
        }
        upper
    }

    fn settle(&mut self, length: u8) {
        let descending = |a: &TopEntry, b: &TopEntry| b.value.total_cmp(&a.value);
        self.entries
            .sort_by(|a, b| a.node.cmp(&b.node).then(descending(a, b)));
        self.entries.dedup_by_key(|entry| entry.node);
        self.entries
            .sort_by(|a, b| descending(a, b).then(a.node.cmp(&b.node)));
        if let Some(cut) = self.entries.get(usize::from(length)) {
            self.dropped = greater(self.dropped, Some(cut.value));
            self.entries.truncate(usize::from(length));
        }
        if let Some(dropped) = self.dropped {
            self.entries.retain(|entry| entry.value >= dropped);
        }
    }
}

fn greater(a: Option<f32>, b: Option<f32>) -> Option<f32> {
    match (a, b) {
        (Some(a), Some(b)) => Some(a.max(b)),
        (one, None) | (None, one) => one,
    }
}

/// Layout: length (1 byte), entries (value and node, 12 bytes each), optional dropped value. At
/// most 198 bytes.
impl Pack for Top {
    fn pack(&self, to: &mut Writer) {
        to.varint(self.entries.len() as u64);
        for entry in &self.entries {
            entry.value.pack(to);
            to.raw(&entry.node.to_le_bytes());
        }
        self.dropped.pack(to);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let count = from.varint(u64::from(TOP_MAX))?;
        let mut top = Self::default();
        for _ in 0..count {
            top.entries.push(TopEntry {
                value: f32::unpack(from)?,
                node: u64::from_le_bytes(Pack::unpack(from)?),
            });
        }
        top.dropped = Option::unpack(from)?;
        top.settle(TOP_MAX);
        Ok(top)
    }
}

#[cfg(test)]
mod tests {
    use opus_core::pack::{from_bytes, to_bytes};
    use proptest::prelude::*;

    use super::*;

    fn leaves() -> impl Strategy<Value = Vec<(f32, u64)>> {
        proptest::collection::vec((-5.0..5.0_f32, 0..40_u64), 1..60)
    }

    fn merged(leaves: &[(f32, u64)], length: u8) -> Top {
        let mut top = Top::default();
        for &(value, node) in leaves {
            top.merge(&Top::of(value, node), length);
        }
        top
    }

    proptest! {
        #[test]
        fn listed_ranks_are_correct_for_any_partition(
            leaves in leaves(), at in any::<prop::sample::Index>(), length in 1..=16_u8,
        ) {
            let at = at.index(leaves.len());
            let mut top = merged(&leaves[..at], length);
            top.merge(&merged(&leaves[at..], length), length);
            let mut best = std::collections::BTreeMap::new();
            for &(value, node) in &leaves {
                let upper = best.entry(node).or_insert(value);
                *upper = upper.max(value);
            }
            let mut ranks: Vec<f32> = best.into_values().collect();
            ranks.sort_by(|a, b| b.total_cmp(a));
            for (entry, rank) in top.entries().iter().zip(&ranks) {
                prop_assert_eq!(entry.value.to_bits(), rank.to_bits());
            }
            prop_assert!(top.entries().len() <= usize::from(length));
            for rank in &ranks[top.entries().len()..] {
                prop_assert!(top.dropped().is_some_and(|dropped| *rank <= dropped));
            }
        }

        #[test]
        fn list_round_trips(leaves in leaves(), length in 1..=16_u8) {
            let top = merged(&leaves, length);
            let bytes = to_bytes(&top);
            prop_assert!(bytes.len() <= 198);
            prop_assert_eq!(from_bytes(&bytes), Ok(top));
        }

        #[test]
        fn arbitrary_bytes_decode_to_sorted_list_or_fail(
            bytes in proptest::collection::vec(any::<u8>(), 0..60),
        ) {
            if let Ok(top) = from_bytes::<Top>(&bytes) {
                prop_assert!(top.entries().is_sorted_by(|a, b| a.value >= b.value));
                prop_assert_eq!(from_bytes(&to_bytes(&top)), Ok(top));
            }
        }
    }

    #[test]
    fn lists_of_different_nodes_have_infinite_distance() {
        let (a, b) = (Top::of(1.0, 1), Top::of(1.0, 2));
        assert!(a.distance(&b).is_infinite());
        assert!((a.distance(&Top::of(1.5, 1)) - 0.5).abs() < f64::EPSILON);
    }
}
