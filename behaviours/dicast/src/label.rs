//! Site labels, which co-locate the nodes of one site regardless of distance.
//!
//! Fewer than d nodes of a label share one cluster with other nodes. From d nodes on, the label has
//! dedicated clusters, below one parent as long as they fit. A cluster is dedicated if it has at
//! least d members and all have the same label; it then admits no other nodes. This follows from
//! the roster alone, so it survives every change of agent.
//!
//! Source: Opus 3.3; sites of data centres and institutions as hard constraints.

use std::collections::BTreeMap;

use opus_core::{ClusterRef, Contact, packed};

use crate::cluster::{MemberEntry, Roster};

mod flags;

pub use self::flags::{Label, MemberFlags};

/// The number and location of a label's nodes. Agents exchange it as both request and reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LabelCount {
    /// The label.
    pub label: Label,
    /// Nodes of the label in the sender's level-1 cluster. For a dedicated cluster, this includes
    /// its dedicated siblings.
    pub nodes: u32,
    /// The sender's level-1 cluster.
    pub cluster: ClusterRef,
    /// Its agent.
    pub agent: Contact,
    /// The parent's agent, if the cluster is dedicated to the label.
    pub parent: Option<Contact>,
    /// Whether the sender expects a reply.
    pub asks: bool,
}

packed!(LabelCount {
    label,
    nodes,
    cluster,
    agent,
    parent,
    asks
});

/// An agent's instruction to its members of a label: join another cluster, which has more of them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Colocate {
    /// Tag of their current cluster.
    pub tag: u16,
    /// The label.
    pub label: Label,
    /// Agent of the cluster to join.
    pub agent: Contact,
}

packed!(Colocate { tag, label, agent });

/// Returns the label that all members share, if any.
pub(crate) fn common(roster: &Roster) -> Option<Label> {
    let first = roster.iter().next()?.1.flags().label?;
    (count(roster, first) == roster.len()).then_some(first)
}

/// Returns the label to which a level-1 cluster with this roster is dedicated. `size_min` is d.
pub fn owner(roster: &Roster, size_min: usize) -> Option<Label> {
    common(roster).filter(|_| roster.len() >= size_min)
}

/// Groups the slots by label.
pub(crate) fn groups(roster: &Roster) -> BTreeMap<Label, Vec<u8>> {
    let mut groups: BTreeMap<Label, Vec<u8>> = BTreeMap::new();
    for (slot, entry) in roster.iter() {
        if let Some(label) = entry.flags().label {
            groups.entry(label).or_default().push(slot);
        }
    }
    groups
}

/// Counts the members with a label.
pub(crate) fn count(roster: &Roster, label: Label) -> usize {
    let of_label = |(_, entry): &(u8, &MemberEntry)| entry.flags().label == Some(label);
    roster.iter().filter(of_label).count()
}

#[cfg(test)]
mod tests {
    use opus_core::pack;

    use super::*;
    use crate::cluster::{self, EntryStatus};

    pub(crate) fn entry(index: u32, label: Option<u8>) -> MemberEntry {
        let flags = MemberFlags {
            label: label.map(|byte| Label([byte; 16])),
            ..MemberFlags::of(true)
        };
        MemberEntry {
            status: EntryStatus::of(flags, None),
            ..cluster::tests::entry(index)
        }
    }

    fn roster(labels: &[Option<u8>]) -> Roster {
        let entries = (0..).zip(labels);
        entries
            .map(|(slot, label)| (slot, entry(u32::from(slot), *label)))
            .collect()
    }

    #[test]
    fn cluster_is_dedicated_with_d_members_of_one_label() {
        let (a, b) = (Some(1), Some(2));
        assert_eq!(owner(&roster(&[a, a, a]), 3), Some(Label([1; 16])));
        assert_eq!(owner(&roster(&[a, a]), 3), None);
        assert_eq!(owner(&roster(&[a, a, b]), 3), None);
        assert_eq!(owner(&roster(&[a, a, None]), 3), None);
        assert_eq!(owner(&roster(&[None, None, None]), 3), None);
        assert_eq!(owner(&roster(&[]), 0), None);
        assert_eq!(common(&roster(&[b])), Some(Label([2; 16])));
    }

    #[test]
    fn groups_contain_only_labelled_slots() {
        let all = roster(&[Some(1), None, Some(2), Some(1)]);
        let groups = groups(&all);
        assert_eq!(groups[&Label([1; 16])], [0, 3]);
        assert_eq!(groups[&Label([2; 16])], [2]);
        assert_eq!(groups.len(), 2);
        assert_eq!(count(&all, Label([1; 16])), 2);
    }

    #[test]
    fn closed_cluster_admits_only_its_label() {
        let mut own = entry(1, Some(7)).flags();
        let label = own.label;
        assert!(own.admits(None) && own.admits(label));
        own.closed = true;
        assert!(!own.admits(None) && own.admits(label));
        assert!(!own.admits(Some(Label([8; 16]))));
        own.label = None;
        assert!(!own.admits(None) && !own.admits(label));
    }

    #[test]
    fn flags_round_trip_and_reject_unknown_bits() {
        for fit in [false, true] {
            for closed in [false, true] {
                for label in [None, Some(Label([9; 16]))] {
                    let flags = MemberFlags { fit, label, closed };
                    let bytes = pack::to_bytes(&flags);
                    assert_eq!(bytes.len(), if label.is_some() { 17 } else { 1 });
                    assert_eq!(pack::from_bytes::<MemberFlags>(&bytes).unwrap(), flags);
                }
            }
        }
        assert!(pack::from_bytes::<MemberFlags>(&[8]).is_err());
        assert!(pack::from_bytes::<MemberFlags>(&[3, 1]).is_err());
    }
}
