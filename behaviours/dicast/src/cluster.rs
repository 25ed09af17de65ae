//! Clusters as plain data: their rosters, and a member's view of its cluster and its ancestors.
//!
//! The members of a level-1 cluster are nodes. The members of a cluster at level `l` are clusters
//! of level `l - 1`, each represented by its agent. A member keeps its slot number while it stays,
//! so a message can identify its sender in one byte.

use std::collections::BTreeSet;

use opus_core::{ClusterRef, LEVELS_MAX, cache::prefetch};
use opus_core::{
    Contact, Malformed, NodeId,
    pack::{Few, Pack, Reader, Writer},
    packed,
};
use opus_model::OptionalPosition;

use crate::slot_map::{SetBits, SlotMap};

mod entry;

pub use self::entry::{EntryStatus, MemberEntry};
pub use crate::slot_map::SLOTS_MAX;

/// Ranked deputies of a cluster of level 1.
pub const DEPUTIES: usize = 3;

/// Initial buffer size for digests; most packed rosters are smaller.
const DIGESTED_BYTES: usize = 2 << 10;

/// Initial buffer size for a path, or for a view without its roster.
const HEAD_BYTES: usize = 256;

/// Maximum number of nodes that one member of a cluster at `level` can represent.
pub(crate) fn nodes_max(level: u8) -> u32 {
    let entries = u32::try_from(SLOTS_MAX).expect("slot numbers fit one byte");
    entries.saturating_pow(u32::from(level.saturating_sub(1)))
}

/// The member entries of a cluster, by slot.
#[derive(Clone, Debug, Default, Eq)]
pub struct Roster {
    entries: SlotMap<MemberEntry>,
    /// The last result of [`View::cached_digest`] in the lowest 16 bits, below a hash of the view's
    /// other fields. Every change of the entries resets it to 0.
    digested: u64,
}

impl PartialEq for Roster {
    fn eq(&self, other: &Self) -> bool {
        self.entries == other.entries
    }
}

impl Roster {
    /// Number of members.
    pub fn len(&self) -> usize {
        self.entries.values().len()
    }

    /// Bitmap of the occupied slots.
    pub(crate) const fn taken(&self) -> u64 {
        self.entries.taken()
    }

    /// Whether the roster has no members.
    pub fn is_empty(&self) -> bool {
        self.taken() == 0
    }

    /// Returns the occupied slots that are empty or hold another node in `after`.
    pub(crate) fn changed(&self, after: &Self) -> Vec<u8> {
        let same = |slot: u8, id| after.get(slot).is_some_and(|entry| entry.id() == id);
        let entries = self.iter().filter(|(slot, entry)| !same(*slot, entry.id()));
        entries.map(|(slot, _)| slot).collect()
    }

    /// Iterates over the entries in slot order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (u8, &MemberEntry)> {
        self.entries.iter()
    }

    /// Returns the entry in `slot`.
    pub fn get(&self, slot: u8) -> Option<&MemberEntry> {
        self.entries.get(slot)
    }

    /// Returns the entry in `slot` mutably.
    pub fn get_mut(&mut self, slot: u8) -> Option<&mut MemberEntry> {
        self.digested = 0;
        self.entries.get_mut(slot)
    }

    /// Returns the lowest slot whose entry matches.
    fn place(&self, is_it: impl Fn(&MemberEntry) -> bool) -> Option<u8> {
        self.iter().find(|(_, entry)| is_it(entry)).map(|it| it.0)
    }

    /// Returns the slot of node `id`.
    pub fn find(&self, id: NodeId) -> Option<u8> {
        self.place(|entry| entry.id() == id)
    }

    /// Returns the slot of a child cluster.
    pub fn find_child(&self, child: ClusterRef) -> Option<u8> {
        self.place(|entry| entry.child() == Some(child))
    }

    /// Returns the slot of the member that the entry represents: its cluster, or the node at level
    /// 1.
    pub fn find_entry(&self, entry: &MemberEntry) -> Option<u8> {
        match entry.child() {
            None => self.find(entry.id()),
            Some(child) => self.find_child(child),
        }
    }

    /// Adds an entry in the lowest free slot. Returns `None` if all [`SLOTS_MAX`] slots are
    /// occupied.
    pub fn add(&mut self, entry: MemberEntry) -> Option<u8> {
        self.add_sparing(entry, |_| false)
    }

    /// Like [`Roster::add`], but uses a `reserved` slot only if no other is free.
    pub fn add_sparing(&mut self, entry: MemberEntry, reserved: impl Fn(u8) -> bool) -> Option<u8> {
        let free = SetBits(!self.taken()).filter(|&slot| usize::from(slot) < SLOTS_MAX);
        let slot = free.min_by_key(|&slot| (reserved(slot), slot))?;
        self.put(slot, entry);
        Some(slot)
    }

    /// Puts an entry into the given slot. Slots from [`SLOTS_MAX`] on are ignored.
    pub fn put(&mut self, slot: u8, entry: MemberEntry) {
        self.digested = 0;
        self.entries.insert(slot, entry);
    }

    /// Removes and returns the entry in `slot`.
    pub fn remove(&mut self, slot: u8) -> Option<MemberEntry> {
        self.digested = 0;
        self.entries.remove(slot)
    }

    /// Keeps only the highest slot of each node. A member's copy can list a node twice after late
    /// or lost updates, and the node's replies for one slot would keep the other from expiring.
    pub fn remove_duplicates(&mut self) {
        let mut seen = BTreeSet::new();
        let again = |(_, entry): &(u8, &MemberEntry)| !seen.insert(entry.id());
        let twice: Vec<u8> = self.iter().rev().filter(again).map(|it| it.0).collect();
        for slot in twice {
            self.remove(slot);
        }
    }

    /// Total number of nodes in the subtree.
    pub fn size(&self) -> u32 {
        let add = |sum: u32, (_, entry): (u8, &MemberEntry)| sum.saturating_add(entry.size);
        self.iter().fold(0, add)
    }

    pub(crate) fn prefetch(&self) {
        prefetch(self.entries.values());
    }
}

impl FromIterator<(u8, MemberEntry)> for Roster {
    fn from_iter<I: IntoIterator<Item = (u8, MemberEntry)>>(entries: I) -> Self {
        Self {
            entries: entries.into_iter().collect(),
            digested: 0,
        }
    }
}

impl Pack for Roster {
    fn pack(&self, to: &mut Writer) {
        // The layout of a `Few`, without a copy of the entries.
        to.varint(self.len() as u64);
        for (slot, entry) in self.iter() {
            slot.pack(to);
            entry.pack(to);
        }
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let Few(entries) = Few::<(u8, MemberEntry), SLOTS_MAX>::unpack(from)?;
        let ascending = entries.windows(2).all(|pair| pair[0].0 < pair[1].0);
        let in_range = entries
            .iter()
            .all(|(slot, _)| usize::from(*slot) < SLOTS_MAX);
        if !ascending || !in_range {
            return Err(Malformed::Invalid("slots are out of order or range"));
        }
        Ok(entries.into_iter().collect())
    }
}

/// A member's knowledge of its cluster. The agent's copy is authoritative.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    /// Name and epoch of the cluster.
    pub cluster: ClusterRef,
    /// Level of the cluster, from 1.
    pub level: u8,
    /// The agent. Above level 1 it need not be a member.
    pub agent: Contact,
    /// Slots of the deputies, in order of succession.
    pub deputies: Few<u8, SLOTS_MAX>,
    /// The members.
    pub roster: Roster,
}

packed!(View {
    cluster,
    level,
    agent,
    deputies,
    roster
});

impl View {
    /// Returns a 16-bit digest that very likely differs between different views.
    pub fn digest(&self) -> u16 {
        digest(|to| {
            self.note_head(to);
            for (slot, entry) in self.roster.iter() {
                entry.note(slot, to);
            }
        })
    }

    /// Returns [`View::digest`], but reads the entries only if the view may have changed since the
    /// last call. Members need the digest for every agent heartbeat.
    pub(crate) fn cached_digest(&mut self) -> u16 {
        // One bit is always set, so that the hash differs from a reset cache.
        let head = hash(HEAD_BYTES, |to| self.note_head(to)) & !0xffff | 0x1_0000;
        if self.roster.digested & !0xffff != head {
            self.roster.digested = head | u64::from(self.digest());
        }
        let digest = u16::try_from(self.roster.digested & 0xffff).expect("16 bits are left");
        debug_assert_eq!(digest, self.digest(), "the cached digest is outdated");
        digest
    }

    /// Writes the fields that the digest covers, apart from the roster.
    fn note_head(&self, to: &mut Writer) {
        self.cluster.pack(to);
        self.agent.pack(to);
        self.deputies.pack(to);
    }

    /// Returns the rank of `slot` among the deputies, from 0.
    pub fn rank(&self, slot: u8) -> Option<usize> {
        let Few(deputies) = &self.deputies;
        deputies.iter().position(|&deputy| deputy == slot)
    }

    /// Returns this cluster's entry for the paths of its descendants.
    pub fn ancestor(&self) -> Ancestor {
        let Few(deputies) = &self.deputies;
        let entries = deputies.iter().filter_map(|&slot| self.roster.get(slot));
        let contacts = entries.map(|entry| entry.contact.clone());
        let mut contacts: Vec<_> = contacts.take(DEPUTIES).collect();
        contacts.shrink_to_fit();
        Ancestor {
            level: self.level,
            cluster: self.cluster,
            agent: self.agent.clone(),
            deputies: Few(contacts),
        }
    }
}

/// A cluster on the path to the root, with its contacts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ancestor {
    /// Its level.
    pub level: u8,
    /// Its name and epoch.
    pub cluster: ClusterRef,
    /// Its agent.
    pub agent: Contact,
    /// Its first deputies.
    pub deputies: Few<Contact, DEPUTIES>,
}

packed!(Ancestor {
    level,
    cluster,
    agent,
    deputies
});

impl Ancestor {
    /// Iterates over the agent and the deputies.
    pub fn contacts(&self) -> impl Iterator<Item = &Contact> {
        std::iter::once(&self.agent).chain(&self.deputies.0)
    }
}

/// The ancestors of a cluster, from its parent to the root.
pub type Path = Few<Ancestor, { LEVELS_MAX as usize }>;

/// Returns a 16-bit digest of a path. It covers only the parent's deputies, which handle claims for
/// a lost agent's role. Covering the root's deputies would send each change to all nodes.
pub fn path_digest(path: &Path) -> u16 {
    shortened(hash(HEAD_BYTES, |to| {
        let Few(ancestors) = path;
        for ancestor in ancestors {
            ancestor.cluster.pack(to);
            ancestor.agent.pack(to);
        }
        for deputy in ancestors.iter().take(1).flat_map(|it| &it.deputies.0) {
            deputy.id.pack(to);
        }
    }))
}

/// Returns 16 bits of the [`hash`] of packed values.
pub(crate) fn digest(write: impl FnOnce(&mut Writer)) -> u16 {
    shortened(hash(DIGESTED_BYTES, write))
}

/// Hashes about `bytes` of packed values, eight bytes at a time. It detects differences but not
/// forgeries.
fn hash(bytes: usize, write: impl FnOnce(&mut Writer)) -> u64 {
    let mut writer = Writer::with_capacity(bytes);
    write(&mut writer);
    let (words, rest) = writer.as_bytes().as_chunks::<8>();
    let mut last = [0; 8];
    last[..rest.len()].copy_from_slice(rest);
    let mix = |hash: u64, word: &[u8; 8]| {
        let mixed = hash.rotate_left(23) ^ u64::from_le_bytes(*word);
        mixed.wrapping_mul(0x9e37_79b9_7f4a_7c15)
    };
    mix(words.iter().fold(writer.len() as u64, mix), &last)
}

fn shortened(hash: u64) -> u16 {
    u16::try_from(hash >> 48).expect("16 bits are left")
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::label::MemberFlags;

    pub(crate) fn entry(index: u32) -> MemberEntry {
        MemberEntry {
            contact: Contact::bare(NodeId::from_index(index)),
            incarnation: 1,
            place: OptionalPosition::default(),
            status: EntryStatus::of(MemberFlags::of(true), None),
            size: 1,
        }
    }

    #[test]
    fn roster_assigns_lowest_free_slot_until_full() {
        let mut roster = Roster::default();
        for index in 0..SLOTS_MAX {
            let slot = roster.add(entry(u32::try_from(index).unwrap()));
            assert_eq!(slot.map(usize::from), Some(index));
        }
        assert_eq!(roster.add(entry(99)), None);
        roster.remove(7);
        assert_eq!(roster.add(entry(99)), Some(7));
        assert_eq!(roster.find(NodeId::from_index(99)), Some(7));
    }

    #[test]
    fn spared_slot_is_assigned_last() {
        let mut roster: Roster = [(0, entry(0))].into_iter().collect();
        for index in 1..SLOTS_MAX {
            let next = (index + 1) % SLOTS_MAX;
            let expected = if next == 0 { 1 } else { next };
            let entry = entry(u32::try_from(index).unwrap());
            let slot = roster.add_sparing(entry, |slot| slot == 1);
            assert_eq!(slot.map(usize::from), Some(expected));
        }
        assert_eq!(roster.add_sparing(entry(99), |_| false), None);
    }

    #[test]
    fn duplicate_member_keeps_highest_slot() {
        let entries = [(0, entry(1)), (1, entry(2)), (4, entry(1)), (5, entry(3))];
        let mut roster: Roster = entries.into_iter().collect();
        roster.remove_duplicates();
        let left: Vec<u8> = roster.iter().map(|(slot, _)| slot).collect();
        assert_eq!(left, [1, 4, 5]);
    }

    #[test]
    fn digest_follows_every_change_but_the_size() {
        let mut view = View {
            cluster: ClusterRef { id: 1, epoch: 1 },
            level: 1,
            agent: Contact::bare(NodeId::from_index(0)),
            deputies: Few(vec![1]),
            roster: [(0, entry(0)), (1, entry(1))].into_iter().collect(),
        };
        let changes: [fn(&mut View); 7] = [
            |view| view.cluster.epoch = 2,
            |view| view.agent = Contact::bare(NodeId::from_index(1)),
            |view| view.deputies = Few(vec![0]),
            |view| view.roster.put(1, entry(7)),
            |view| _ = view.roster.add(entry(8)),
            |view| _ = view.roster.remove(0),
            |view| view.roster.get_mut(1).unwrap().incarnation = 2,
        ];
        for change in changes {
            let before = view.cached_digest();
            change(&mut view);
            assert_ne!(view.cached_digest(), before);
            assert_eq!(view.cached_digest(), view.digest());
        }
        let before = view.digest();
        view.roster.get_mut(1).unwrap().size = 9;
        assert_eq!(view.digest(), before);
    }

    #[test]
    fn the_next_epoch_has_another_tag() {
        let cluster = ClusterRef { id: 77, epoch: 3 };
        assert_ne!(cluster.tag(), cluster.next().tag());
        assert_eq!(
            ClusterRef {
                id: 1,
                epoch: u32::MAX
            }
            .next()
            .epoch,
            u32::MAX
        );
    }
}
