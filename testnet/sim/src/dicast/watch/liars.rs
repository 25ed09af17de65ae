//! Measures the detection of misreporting agents and counts removals of honest agents.

use opus_core::NodeId;
use opus_stack::DicastNode;

use super::Watch;
use crate::{dicast::history::percentile, driver::Driver};

/// Seconds for which a false report may still affect aggregates after its agent lost the role. A
/// record stays until a newer one replaces it.
// RENAME SETTLES SETTLE_S
const SETTLES: u64 = 60;

/// Detection state of the misreporting agents.
#[derive(Debug, Default)]
// RENAME Liars Misreporting
pub(super) struct Liars {
    /// All nodes that have misreported as an agent.
    all: Vec<usize>,
    /// Misreporting agents that still hold their role, each with the second at which it started.
    acting: Vec<(usize, u64)>,
    /// Detection times in seconds.
    found: Vec<f64>,
    /// Second until which aggregates may be wrong.
    until: u64,
}

impl Watch {
    /// Records that an agent starts misreporting.
    pub(in crate::dicast) fn corrupted(&mut self, node: usize, second: u64) {
        self.lying.all.push(node);
        self.lying.acting.push((node, second));
    }

    /// Records that an agent was removed for misreporting.
    pub(in crate::dicast) fn deposed(&mut self, agent: NodeId, second: u64) {
        let node = agent.index() as usize;
        if !self.lying.all.contains(&node) {
            self.out.honest_deposed += 1;
        }
        let acting = &mut self.lying.acting;
        if let Some(at) = acting.iter().position(|(liar, _)| *liar == node) {
            let (_, since) = acting.swap_remove(at);
            self.lying.found.push((second - since) as f64);
        }
    }

    /// Stops tracking agents that gave up their role before detection, since they prove nothing.
    pub(super) fn measure_misreporting(&mut self, driver: &Driver<DicastNode>, second: u64) {
        let holds = |node: usize| {
            let host = driver.hosts().find(|(other, _)| *other == node);
            host.is_some_and(|(_, host)| host.dicast().seat_above(1).is_some())
        };
        if !self.lying.acting.is_empty() {
            self.lying.until = second + SETTLES;
        }
        self.lying.acting.retain(|(node, _)| holds(*node));
    }

    /// Whether current aggregates may contain a false report.
    // RENAME is_lied_to may_be_tainted
    pub(super) fn is_lied_to(&self, second: u64) -> bool {
        second < self.lying.until
    }

    // RENAME told_of_liars record_detection_times
    pub(super) fn told_of_liars(&mut self) {
        if self.scenario.lying_agents.is_none() {
            return;
        }
        let end = u64::from(self.scenario.duration_s);
        let mut waits = self.lying.found.clone();
        let free = self
            .lying
            .acting
            .iter()
            .map(|(_, since)| (end - since) as f64);
        waits.extend(free);
        self.out.liar_agents = Some(waits.len());
        self.out.liar_agents_found_s_p99 = percentile(&mut waits, 99);
    }
}
