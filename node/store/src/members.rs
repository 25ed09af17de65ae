//! The leader's next change on the way from a group's members to the owner's hosts.
//!
//! Founding, moving, repairing and restoring all take these steps: add a learner, promote it, hand
//! over, remove. No step leaves a group without a live majority.

use std::collections::{BTreeMap, BTreeSet};

use opus_core::NodeId;

use crate::raft::CopyId;

/// A group as its leader sees it.
#[derive(Clone, Debug, Default)]
pub(crate) struct RaftGroup {
    pub(crate) leader: CopyId,
    pub(crate) members: Vec<GroupMember>,
    /// The new voters, if an earlier leader has left a change half done.
    pub(crate) joint_target: Option<BTreeSet<CopyId>>,
    /// The copy of each node that replies, including the leader's.
    pub(crate) live: BTreeMap<NodeId, CopyId>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct GroupMember {
    pub(crate) copy: CopyId,
    pub(crate) node: NodeId,
    pub(crate) is_voter: bool,
    pub(crate) has_caught_up: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MemberChange {
    AddLearner { copy: CopyId, node: NodeId },
    RemoveLearner(CopyId),
    SetVoters(BTreeSet<CopyId>),
    HandOver(CopyId),
}

impl RaftGroup {
    /// Whether exactly `hosts` are members, and all vote with their present copies.
    pub(crate) fn is_settled(&self, hosts: &[NodeId]) -> bool {
        let is_final = |member: &GroupMember| member.is_voter && self.is_wanted(member, hosts);
        self.joint_target.is_none()
            && self.members.iter().all(is_final)
            && self.all_hosts_vote(hosts)
    }

    /// `None`: the group is settled, or waits for a host.
    pub(crate) fn next_step(&self, hosts: &[NodeId]) -> Option<MemberChange> {
        if let Some(voters) = &self.joint_target {
            return Some(MemberChange::SetVoters(voters.clone()));
        }

        let mut learners = self.members.iter().filter(|member| !member.is_voter);
        if let Some(learner) = learners.find(|learner| !self.is_wanted(learner, hosts)) {
            return Some(MemberChange::RemoveLearner(learner.copy));
        }

        let is_member = |copy| self.members.iter().any(|member| member.copy == copy);
        let mut live = self.live.iter();
        let new = live.find(|&(node, &copy)| hosts.contains(node) && !is_member(copy));
        if let Some((&node, &copy)) = new {
            return Some(MemberChange::AddLearner { copy, node });
        }

        self.promotion().or_else(|| self.removal(hosts))
    }

    /// A learner replaces the earlier copy of its node.
    fn promotion(&self) -> Option<MemberChange> {
        let mut members = self.members.iter();
        let learner = members.find(|member| !member.is_voter && self.is_ready(member))?;

        let others = self.voters().filter(|voter| voter.node != learner.node);
        self.change_to(others.chain([learner]).collect())
    }

    fn removal(&self, hosts: &[NodeId]) -> Option<MemberChange> {
        if !self.all_hosts_vote(hosts) {
            return None;
        }

        let (staying, leaving): (Vec<&GroupMember>, Vec<_>) =
            self.voters().partition(|voter| hosts.contains(&voter.node));
        if leaving.is_empty() {
            None
        } else if leaving.iter().any(|voter| voter.copy == self.leader) {
            let successor = staying.iter().find(|voter| self.is_ready(voter))?;
            Some(MemberChange::HandOver(successor.copy))
        } else {
            self.change_to(staying)
        }
    }

    fn change_to(&self, voters: Vec<&GroupMember>) -> Option<MemberChange> {
        let ready = voters.iter().filter(|voter| self.is_ready(voter)).count();
        let has_majority = 2 * ready > voters.len();

        let copies = voters.into_iter().map(|voter| voter.copy);
        has_majority.then(|| MemberChange::SetVoters(copies.collect()))
    }

    fn voters(&self) -> impl Iterator<Item = &GroupMember> {
        self.members.iter().filter(|member| member.is_voter)
    }

    fn all_hosts_vote(&self, hosts: &[NodeId]) -> bool {
        hosts.iter().all(|host| {
            self.voters()
                .any(|voter| voter.node == *host && self.is_wanted(voter, hosts))
        })
    }

    fn is_wanted(&self, member: &GroupMember, hosts: &[NodeId]) -> bool {
        let live = self.live.get(&member.node);
        hosts.contains(&member.node) && live.is_none_or(|&copy| copy == member.copy)
    }

    fn is_ready(&self, member: &GroupMember) -> bool {
        member.has_caught_up && self.live.get(&member.node) == Some(&member.copy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A copy's last digit is its node.
    fn node(copy: CopyId) -> NodeId {
        NodeId::from_index(u32::try_from(copy % 10).unwrap())
    }

    fn member(copy: CopyId, is_voter: bool) -> GroupMember {
        GroupMember {
            copy,
            node: node(copy),
            is_voter,
            has_caught_up: true,
        }
    }

    /// Takes all steps. Returns the members and whether they are settled.
    fn settle(voters: &[CopyId], live: &[CopyId], hosts: &[CopyId]) -> (Vec<CopyId>, bool) {
        let hosts: Vec<_> = hosts.iter().copied().map(node).collect();
        let mut group = RaftGroup {
            leader: voters[0],
            members: voters.iter().map(|&copy| member(copy, true)).collect(),
            joint_target: None,
            live: live.iter().map(|&copy| (node(copy), copy)).collect(),
        };

        while let Some(step) = group.next_step(&hosts) {
            match step {
                MemberChange::AddLearner { copy, .. } => group.members.push(member(copy, false)),
                MemberChange::RemoveLearner(copy) => {
                    group.members.retain(|member| member.copy != copy);
                }
                MemberChange::HandOver(copy) => group.leader = copy,
                MemberChange::SetVoters(voters) => {
                    assert!(voters.contains(&group.leader));
                    let members = &mut group.members;
                    members.retain(|member| !member.is_voter && !voters.contains(&member.copy));
                    members.extend(voters.iter().map(|&copy| member(copy, true)));
                }
            }
        }

        let copies = group.members.iter().map(|member| member.copy);
        (copies.collect(), group.is_settled(&hosts))
    }

    #[test]
    fn founder_hands_over_and_leaves() {
        let settled = settle(&[9], &[1, 2, 3, 9], &[1, 2, 3]);
        assert_eq!(settled, (vec![1, 2, 3], true));
    }

    #[test]
    fn new_file_replaces_the_lost_one() {
        let settled = settle(&[1, 2, 3], &[1, 2, 13], &[1, 2, 3]);
        assert_eq!(settled, (vec![1, 2, 13], true));
    }

    #[test]
    fn dead_host_is_replaced_but_none_leaves_before_its_successor_votes() {
        let replaced = settle(&[1, 2, 3], &[1, 2, 4], &[1, 2, 4]);
        assert_eq!(replaced, (vec![1, 2, 4], true));

        let waiting = settle(&[1, 2, 3], &[1, 2, 3], &[1, 2, 4]);
        assert_eq!(waiting, (vec![1, 2, 3], false));
    }

    #[test]
    fn no_removal_loses_the_majority() {
        let waiting = settle(&[1, 2, 3], &[1, 2], &[1, 3]);
        assert_eq!(waiting, (vec![1, 2, 3], false));
    }
}
