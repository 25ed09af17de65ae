//! Checks that each live node belongs to exactly one level-1 cluster, apart from short transitions.

use opus_stack::DicastNode;

use super::Monitor;
use crate::{dicast::HistorySample, driver::Driver, hierarchy::Hierarchy};

/// Seconds for which two agents may list the same node. For that long, aggregates report a joining
/// node as a possible duplicate.
const DOUBLE_GRACE_S: u64 = 15;

/// Per node, the seconds spent in two clusters or in none, and the resulting totals.
pub(super) struct Memberships {
    twice: Vec<u64>,
    orphaned: Vec<u64>,
    pub(super) twice_violations: u64,
    pub(super) orphan_s_max: u64,
    pub(super) hidden_agent_s: u64,
}

impl Memberships {
    pub(super) fn new(nodes: usize) -> Self {
        Self {
            twice: vec![0; nodes],
            orphaned: vec![0; nodes],
            twice_violations: 0,
            orphan_s_max: 0,
            hidden_agent_s: 0,
        }
    }
}

impl Monitor {
    /// Updates membership durations, double memberships and evictions of live nodes.
    pub(super) fn check_memberships(
        &mut self,
        driver: &Driver<DicastNode>,
        hierarchy: &Hierarchy<'_>,
        sample: &mut HistorySample,
    ) {
        let mut rosters = vec![0_u32; self.parts.len()];
        for (node, _) in hierarchy.memberships() {
            if let Some(count) = rosters.get_mut(node) {
                *count += 1;
            }
        }
        for (node, part) in self.parts.iter_mut().enumerate() {
            if !driver.is_running(node) {
                part.gone_s = match part.member_s.take() {
                    Some(_) => 0,
                    None => part.gone_s.saturating_add(1),
                };
                self.memberships.orphaned[node] = 0;
                self.memberships.twice[node] = 0;
                continue;
            }
            part.gone_s = 0;
            let is_member = hierarchy.is_member(node);
            let was_member = part.member_s.is_some_and(|since| since > 0);
            if was_member && !is_member && hierarchy.is_evicted(driver, node) {
                self.out.live_expelled += 1;
            }
            part.member_s = Some(match part.member_s {
                Some(since) if is_member => since + 1,
                Some(_) | None => 0,
            });
            let orphaned = &mut self.memberships.orphaned[node];
            *orphaned = if is_member { 0 } else { *orphaned + 1 };
            self.memberships.orphan_s_max = self.memberships.orphan_s_max.max(*orphaned);
            sample.unseated += usize::from(!is_member);
            let twice = &mut self.memberships.twice[node];
            *twice = if rosters[node] > 1 { *twice + 1 } else { 0 };
            sample.seated_twice += usize::from(rosters[node] > 1);
            self.memberships.twice_violations += u64::from(*twice == DOUBLE_GRACE_S + 1);
        }
        let hidden = hierarchy.agents();
        let hidden = hidden.filter(|&(_, agent)| driver.is_hidden(agent));
        self.memberships.hidden_agent_s += hidden.count() as u64;
    }
}
