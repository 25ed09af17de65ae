//! View synchronisation by digests and deltas. A member entry takes 50 bytes, and a split or merge
//! leaves most entries unchanged.

use opus_core::{Malformed, pack::Few, packed};

use crate::cluster::{MemberEntry, Path, SLOTS_MAX, View, path_digest};

/// A member's digests of its view, sent when they differ from the agent's. The reply is
/// [`ViewDelta`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ViewDigest {
    /// Tag of the cluster.
    pub tag: u16,
    /// Digest of the path.
    pub path: u16,
    /// Bitmap of the occupied slots.
    pub occupied: u64,
    /// Digest of each entry, in slot order. The digest of the whole view detects collisions.
    pub digests: Few<u8, SLOTS_MAX>,
}

packed!(ViewDigest {
    tag,
    path,
    occupied,
    digests
});

/// The difference between the agent's view and a member's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ViewDelta {
    /// Tag of the cluster.
    pub tag: u16,
    /// Digest of the resulting view.
    pub view: u16,
    /// The receiver's slot.
    pub slot: u8,
    /// The deputies.
    pub deputies: Few<u8, SLOTS_MAX>,
    /// Bitmap of the occupied slots.
    pub occupied: u64,
    /// The entries that the member lacks.
    pub changed: Few<(u8, MemberEntry), SLOTS_MAX>,
    /// The path, if it differs.
    pub path: Option<Path>,
}

packed!(ViewDelta {
    tag,
    view,
    slot,
    deputies,
    occupied,
    changed,
    path
});

fn bit(slot: u8) -> u64 {
    1_u64.checked_shl(u32::from(slot)).unwrap_or(0)
}

impl ViewDigest {
    /// Digests a member's view and path.
    pub(crate) fn of(view: &View, path: &Path) -> Self {
        let digests = view.roster.iter().map(|(slot, entry)| entry.digest(slot));
        Self {
            tag: view.cluster.tag(),
            path: path_digest(path),
            occupied: view.roster.taken(),
            digests: Few(digests.collect()),
        }
    }

    /// Whether the member has the current version of this entry.
    fn has(&self, slot: u8, entry: &MemberEntry) -> bool {
        let before = (self.occupied & (bit(slot).wrapping_sub(1))).count_ones() as usize;
        self.occupied & bit(slot) != 0 && self.digests.0.get(before) == Some(&entry.digest(slot))
    }
}

impl ViewDelta {
    /// Computes the delta for the member at `slot`, which sent the digests `has`.
    pub(crate) fn of(view: &View, slot: u8, path: Path, has: &ViewDigest) -> Self {
        let lacks = view
            .roster
            .iter()
            .filter(|(slot, entry)| !has.has(*slot, entry));
        Self {
            tag: view.cluster.tag(),
            view: view.digest(),
            slot,
            deputies: view.deputies.clone(),
            occupied: view.roster.taken(),
            changed: Few(lacks.map(|(slot, entry)| (slot, entry.clone())).collect()),
            path: (path_digest(&path) != has.path).then_some(path),
        }
    }

    /// Applies the delta to the member's view. Returns `None` after a digest collision; the member
    /// then needs the full view.
    pub(crate) fn renew(&self, has: &View) -> Option<View> {
        let Few(changed) = &self.changed;
        let remains = |(slot, _): &(u8, &MemberEntry)| self.occupied & bit(*slot) != 0;
        let before = has.roster.iter().filter(remains);
        let before = before.map(|(slot, entry)| (slot, entry.clone()));
        let view = View {
            cluster: has.cluster,
            level: has.level,
            agent: has.agent.clone(),
            deputies: self.deputies.clone(),
            roster: before.chain(changed.iter().cloned()).collect(),
        };
        let matches = view.roster.taken() == self.occupied && view.digest() == self.view;
        matches.then_some(view)
    }

    /// Rejects deltas that no honest machine sends.
    pub(super) fn validate(&self) -> Result<(), Malformed> {
        const EMPTY_SLOT: Malformed = Malformed::Invalid("view delta refers to an empty slot");
        let beyond = self
            .occupied
            .checked_shr(u32::try_from(SLOTS_MAX).unwrap_or(64));
        let free = |(slot, _): &(u8, MemberEntry)| self.occupied & bit(*slot) == 0;
        let Few(changed) = &self.changed;
        let valid = beyond.is_none_or(|bits| bits == 0)
            && self.occupied & bit(self.slot) != 0
            && !changed.iter().any(free);
        valid.then_some(()).ok_or(EMPTY_SLOT)
    }
}

#[cfg(test)]
mod tests {
    use opus_core::{ClusterRef, Contact, NodeId};

    use super::*;
    use crate::cluster;

    fn entry(node: u32, incarnation: u64) -> MemberEntry {
        MemberEntry {
            incarnation,
            ..cluster::tests::entry(node)
        }
    }

    fn view(entries: &[(u8, MemberEntry)]) -> View {
        View {
            cluster: ClusterRef { id: 7, epoch: 2 },
            level: 1,
            agent: Contact::bare(NodeId::from_index(1)),
            deputies: Few(vec![2]),
            roster: entries.iter().cloned().collect(),
        }
    }

    #[test]
    fn delta_contains_only_changed_entries() {
        let has = view(&[(1, entry(1, 1)), (2, entry(2, 1)), (5, entry(5, 1))]);
        let mut is = view(&[(1, entry(1, 1)), (2, entry(2, 9)), (6, entry(6, 1))]);
        is.deputies = Few(vec![6, 2]);
        let digests = ViewDigest::of(&has, &Few(Vec::new()));
        let delta = ViewDelta::of(&is, 1, Few(Vec::new()), &digests);
        let reported: Vec<u8> = delta.changed.0.iter().map(|it| it.0).collect();
        assert_eq!((reported, delta.path.is_none()), (vec![2, 6], true));
        assert_eq!(delta.validate(), Ok(()));
        assert_eq!(delta.renew(&has), Some(is));
    }

    #[test]
    fn detects_entry_digest_collision() {
        let has = view(&[(1, entry(1, 1)), (2, entry(2, 1))]);
        let alike = |incarnation: &u64| entry(2, *incarnation).digest(2) == entry(2, 1).digest(2);
        let other = (2..100_000)
            .find(alike)
            .expect("there are only 256 digests");
        let is = view(&[(1, entry(1, 1)), (2, entry(2, other))]);
        let digests = ViewDigest::of(&has, &Few(Vec::new()));
        let delta = ViewDelta::of(&is, 1, Few(Vec::new()), &digests);
        assert!(delta.changed.0.is_empty());
        assert_eq!(delta.renew(&has), None);
    }

    #[test]
    fn rejects_delta_with_empty_slot() {
        let is = view(&[(1, entry(1, 1)), (2, entry(2, 1))]);
        let digests = ViewDigest::of(&is, &Few(Vec::new()));
        let valid = ViewDelta::of(&is, 1, Few(Vec::new()), &digests);
        for occupied in [0b100, 0b10 | 1 << 63, 0b010] {
            let mut delta = valid.clone();
            delta.occupied = occupied;
            delta.changed = Few(vec![(2, entry(2, 1))]);
            assert!(delta.validate().is_err(), "{occupied:b}");
        }
    }
}
