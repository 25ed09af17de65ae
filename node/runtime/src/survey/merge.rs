//! Joins the replies of neighbours into one tree. Replies differ in age, and may be false.

use std::collections::{BTreeMap, BTreeSet};

use opus_core::NodeId;

use super::wire::{MemberReport, REPORTS_MAX, ReportState, with_parents};

/// The parent and the report of each member.
type Placements = BTreeMap<NodeId, (Option<NodeId>, MemberReport)>;

/// The branch of a child. Without a valid reply, its heartbeats give the delay and the size.
pub(super) fn child(
    node: NodeId,
    rtt_us: u32,
    covered: u32,
    reply: Result<Vec<MemberReport>, ReportState>,
) -> Vec<MemberReport> {
    let is_branch = |reports: &[MemberReport]| {
        reports.first().is_none_or(|it| it.node == node)
            && reports.iter().skip(1).all(|it| it.depth > 0)
    };
    let state = match reply {
        Ok(reports) if is_branch(&reports) => return reports,
        Ok(_) => ReportState::Silent,
        Err(state) => state,
    };
    vec![MemberReport {
        rtt_us: Some(rtt_us),
        unlisted: covered.saturating_sub(1),
        ..MemberReport::new(node, state)
    }]
}

/// This node above the `branches` of its children. A member that has just moved may be in two.
pub(super) fn branch(own: MemberReport, branches: &[Vec<MemberReport>]) -> Vec<MemberReport> {
    let me = Some(own.node);
    let mut all: Vec<_> = branches
        .iter()
        .flat_map(|it| with_parents(me, it))
        .collect();
    all.sort_by_key(|(parent, it)| (it.state, *parent != me, it.age_ms));
    let mut placed = Placements::from([(own.node, (None, own))]);
    for (parent, report) in all {
        placed.entry(report.node).or_insert((parent, report));
    }
    let mut reports = depth_first(placed);
    truncate(&mut reports);
    reports
}

/// The parent's reply `above`, corrected by this node's `branch` and its `path` to the root.
pub(super) fn whole(
    path: &[NodeId],
    above: &[MemberReport],
    branch: &[MemberReport],
) -> Vec<MemberReport> {
    let own: BTreeSet<NodeId> = branch.iter().map(|it| it.node).collect();
    let others = with_parents(None, above).filter(|(parent, it)| {
        path.contains(&it.node) || parent.is_some_and(|parent| !own.contains(&parent))
    });
    let all = others.chain(with_parents(path.first().copied(), branch));
    let mut placed: Placements = all.map(|it| (it.1.node, it)).collect();
    for (hop, &node) in path.iter().enumerate() {
        let unasked = (None, MemberReport::new(node, ReportState::Unasked));
        placed.entry(node).or_insert(unasked).0 = path.get(hop + 1).copied();
    }
    depth_first(placed)
}

/// Shortens `reports` to the length of a reply.
pub(super) fn truncate(reports: &mut Vec<MemberReport>) {
    for cut in reports.split_off(reports.len().min(REPORTS_MAX)) {
        reports[0].unlisted = reports[0]
            .unlisted
            .saturating_add(cut.unlisted)
            .saturating_add(1);
    }
}

/// Omits members that no chain of parents connects with the top.
fn depth_first(placed: Placements) -> Vec<MemberReport> {
    let mut children: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (parent, report) in placed.into_values().rev() {
        children
            .entry(parent)
            .or_default()
            .push(MemberReport { depth: 0, ..report });
    }
    let mut pending = children.remove(&None).unwrap_or_default();
    let mut reports = Vec::new();
    while let Some(report) = pending.pop() {
        reports.push(report);
        if let Some(depth) = report.depth.checked_add(1) {
            let below = children.remove(&Some(report.node)).unwrap_or_default();
            pending.extend(below.into_iter().map(|it| MemberReport { depth, ..it }));
        }
    }
    reports
}

/// The fuzz target: no reply moves this node, or lists a member twice.
#[cfg(any(test, feature = "testing"))]
pub(crate) fn fuzz_reply(bytes: &[u8]) -> bool {
    let Ok(super::wire::SurveyReply(reports)) = opus_core::codec::decode_wire(bytes) else {
        return false;
    };
    let [parent, me] = [NodeId([1; 32]), NodeId([2; 32])];
    let own = MemberReport::new(me, ReportState::Reported);
    let tree = whole(
        &[parent],
        &reports,
        &branch(own, std::slice::from_ref(&reports)),
    );
    assert!(with_parents(None, &tree).any(|it| it.0 == Some(parent) && it.1.node == me));
    assert_eq!(
        tree.iter().map(|it| it.node).collect::<BTreeSet<_>>().len(),
        tree.len()
    );
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reports from pairs of index and depth.
    fn reports(members: &[(u32, u8)]) -> Vec<MemberReport> {
        let report = |&(index, depth)| MemberReport {
            depth,
            ..MemberReport::new(NodeId::from_index(index), ReportState::Reported)
        };
        members.iter().map(report).collect()
    }

    #[test]
    fn moved_member_appears_at_its_newer_place() {
        let mut old = reports(&[(2, 0), (4, 1)]);
        old[1].age_ms = 900;
        let tree = branch(
            reports(&[(1, 0)])[0],
            &[old, reports(&[(3, 0), (4, 1), (2, 1)])],
        );
        assert_eq!(tree, reports(&[(1, 0), (2, 1), (3, 1), (4, 2)]));
    }

    #[test]
    fn own_path_and_branch_override_the_parents_reply() {
        let above = reports(&[(1, 0), (3, 1), (9, 2), (2, 2), (5, 1)]);
        let tree = whole(
            &[2, 1].map(NodeId::from_index),
            &above,
            &reports(&[(3, 0), (4, 1)]),
        );
        assert_eq!(tree, reports(&[(1, 0), (2, 1), (3, 2), (4, 3), (5, 1)]));
    }

    #[test]
    fn counts_members_beyond_the_limit_and_behind_false_replies() {
        let false_branch = |it| child(NodeId::from_index(it), 1, 3, Ok(reports(&[(0, 0)])));
        let branches: Vec<_> = (1..=1_200).map(false_branch).collect();
        let tree = branch(reports(&[(0, 0)])[0], &branches);
        assert_eq!(tree.len(), REPORTS_MAX);
        assert_eq!(tree.iter().map(|it| 1 + it.unlisted).sum::<u32>(), 3_601);
    }
}
