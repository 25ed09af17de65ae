//! Whether a copy may vote, after its file may have come from the past.
//!
//! Such a file has forgotten votes and entries, so it could help a stale copy to win. It stays out
//! of Raft until it knows the highest vote and the last entry that may count: from a leader that a
//! majority confirms without it, or else from all hosts. It then votes only for a log with that
//! entry. No file is given up, and after a copy of all hosts the newest one leads.

use std::collections::{BTreeMap, BTreeSet};

use opus_apps::StateTable;
use opus_core::NodeId;
use serde::{Deserialize, Serialize};

use crate::raft::{CopyId, LogId, LogIdForm, Vote, VoteForm};

/// What a file records against itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Doubt {
    /// It has dropped its log, which ended with this entry, and waits for a snapshot.
    Emptied(Option<LogIdForm>),
    /// It may be older than an earlier file of the same copy.
    Restored,
    /// Two copies have applied different writes. Only a person can choose between them.
    Diverged,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trust {
    Full,
    /// It takes entries, but does not stand for election until its log reaches this one.
    Behind(Option<LogId>),
    /// With these two doubts, it takes no part in Raft.
    Restored,
    Diverged,
}

/// A member's answer to a copy in doubt.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Standing {
    pub(crate) vote: Option<VoteForm>,
    pub(crate) last: Option<LogIdForm>,
    pub(crate) voters: Vec<(CopyId, NodeId)>,
    /// Whether a majority has confirmed since the question that it leads.
    pub(crate) leads: bool,
}

/// The most that a copy may have forgotten.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Floor {
    pub(crate) vote: Option<Vote>,
    pub(crate) last: Option<LogId>,
}

impl Standing {
    /// The earlier copy of `node`, if that is one of two voters and `copy` is none.
    pub(crate) fn lost_voter(&self, copy: CopyId, node: NodeId) -> Option<CopyId> {
        let [one, other] = self.voters[..] else {
            return None;
        };
        let mut own = [one, other].into_iter().filter(|voter| voter.1 == node);
        let (earlier, _) = own.next()?;
        (earlier != copy && own.next().is_none()).then_some(earlier)
    }

    /// Whether it leads, and exactly the hosts of `table` vote.
    pub(crate) fn has_taken_over(&self, table: &StateTable) -> bool {
        self.leads
            && self.voters.len() == table.hosts.len()
            && self.voters.iter().all(|(_, node)| table.has_host(*node))
    }
}

impl Doubt {
    pub(crate) fn after_copying(earlier: Option<Self>) -> Self {
        earlier
            .filter(|it| *it == Self::Diverged)
            .unwrap_or(Self::Restored)
    }

    /// `last`: the end of the dropped log.
    pub(crate) fn after_emptying(earlier: Option<Self>, last: Option<LogId>) -> Self {
        let emptied = |last: Option<LogId>| Self::Emptied(last.map(Into::into));
        match earlier {
            None => emptied(last),
            Some(Self::Emptied(floor)) => emptied(last.max(floor.map(Into::into))),
            Some(graver @ (Self::Restored | Self::Diverged)) => graver,
        }
    }
}

impl Trust {
    pub(crate) fn of(doubt: Option<Doubt>) -> Self {
        match doubt {
            None => Self::Full,
            Some(Doubt::Emptied(last)) => Self::Behind(last.map(Into::into)),
            Some(Doubt::Restored) => Self::Restored,
            Some(Doubt::Diverged) => Self::Diverged,
        }
    }

    /// Why the copy serves nothing but local reads and exports.
    pub(crate) const fn problem(self) -> Option<&'static str> {
        match self {
            Self::Full => None,
            Self::Behind(_) => Some("it is catching up"),
            Self::Restored => {
                Some("its files were copied or restored, so it waits for a leader or for all hosts")
            }
            Self::Diverged => Some(
                "the copies differ, as after the rollback of a disk; all keep their files, so \
                 choose one with `state export --from`, and restore it",
            ),
        }
    }

    /// Whether it may vote for a candidate whose log ends with `last`.
    pub(crate) fn may_support(self, last: Option<LogId>) -> bool {
        match self {
            Self::Full => true,
            Self::Behind(floor) => last >= floor,
            Self::Restored | Self::Diverged => false,
        }
    }
}

/// `answers` includes this copy's own. `None`: a host that may know more is missing.
pub(crate) fn floor_of(table: &StateTable, answers: &BTreeMap<NodeId, Standing>) -> Option<Floor> {
    let voters: BTreeSet<_> = answers
        .values()
        .flat_map(|it| &it.voters)
        .map(|(_, node)| node)
        .collect();
    let mut needed =
        (table.members()).filter(|node| table.has_host(*node) || voters.contains(node));
    let leader = answers.values().find(|answer| answer.leads);
    if leader.is_none() && !needed.all(|node| answers.contains_key(&node)) {
        return None;
    }

    // Beside a leader, a higher vote or a longer log belongs to a member that has lost.
    let counted = || answers.values().filter(|it| it.leads || leader.is_none());
    let ballots = counted().filter_map(|it| it.vote.map(Vote::from));
    Some(Floor {
        vote: ballots.max_by_key(|vote| vote.leader_id),
        last: counted().filter_map(|it| it.last.map(LogId::from)).max(),
    })
}

/// Whether the log of a current leader, which has `theirs`, cannot contain the entry `applied`.
pub(crate) fn contradicts(applied: Option<LogId>, theirs: LogId) -> bool {
    applied.is_some_and(|applied| theirs.index <= applied.index && theirs > applied)
}

#[cfg(test)]
mod tests {
    use openraft::impls::leader_id_adv::LeaderId;
    use opus_apps::PeerName;

    use super::*;

    fn entry(term: u64, index: u64) -> LogId {
        LogId::new(LeaderId { term, node_id: 1 }, index)
    }

    /// The hosts are 1, 2 and 3. Each answer has a node, its last index, and whether it leads.
    fn floor(former: u32, voter: u32, answers: &[(u32, u64, bool)]) -> Option<u64> {
        let node = |index| PeerName(NodeId::from_index(index));
        let table = StateTable {
            generation: 1,
            group: 1,
            hosts: [1, 2, 3].map(node).into(),
            former: vec![node(former)],
            node: node(0),
            staleness_ms: None,
            bytes_max: 1,
        };
        let answers = answers.iter().map(|&(index, last, leads)| {
            let standing = Standing {
                vote: None,
                last: Some(entry(1, last).into()),
                voters: vec![(1, node(voter).0)],
                leads,
            };
            (node(index).0, standing)
        });
        Some(floor_of(&table, &answers.collect())?.last?.index)
    }

    #[test]
    fn floor_comes_from_a_leader_or_from_all_who_may_vote() {
        let all = [(1, 5, false), (2, 9, false), (3, 7, false)];
        assert_eq!(floor(0, 1, &all), Some(9));
        assert_eq!(floor(0, 1, &all[..2]), None);
        assert_eq!(floor(4, 4, &all), None);
        assert_eq!(floor(4, 4, &[(1, 5, false), (2, 8, true)]), Some(8));
    }

    #[test]
    fn only_a_later_term_at_an_applied_index_contradicts() {
        let applied = Some(entry(2, 10));
        assert!(contradicts(applied, entry(3, 10)) && contradicts(applied, entry(3, 4)));
        assert!(!contradicts(applied, entry(2, 10)) && !contradicts(applied, entry(1, 4)));
        assert!(!contradicts(applied, entry(3, 11)) && !contradicts(None, entry(3, 0)));
    }
}
