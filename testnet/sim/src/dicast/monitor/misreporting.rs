//! Measures the detection of misreporting agents and counts removals of honest agents.

use opus_core::NodeId;
use opus_stack::DicastNode;

use super::Monitor;
use crate::{dicast::history::percentile, driver::Driver};

/// Seconds for which a false report may still affect aggregates after its agent lost the role. A
/// record stays until a newer one replaces it.
const SETTLE_S: u64 = 60;

/// Detection state of the misreporting agents.
#[derive(Debug, Default)]
pub(super) struct Misreporting {
    /// All nodes that have misreported as an agent.
    all: Vec<usize>,
    /// Misreporting agents that still hold their role, each with the second at which it started.
    acting: Vec<(usize, u64)>,
    /// Detection times in seconds.
    found: Vec<f64>,
    /// Second until which aggregates may be wrong.
    until: u64,
}

impl Monitor {
    /// Records that an agent starts misreporting.
    pub(in crate::dicast) fn corrupted(&mut self, node: usize, second: u64) {
        self.misreporting.all.push(node);
        self.misreporting.acting.push((node, second));
    }

    /// Records that an agent was removed for misreporting.
    pub(in crate::dicast) fn deposed(&mut self, agent: NodeId, second: u64) {
        let node = agent.index() as usize;
        if !self.misreporting.all.contains(&node) {
            self.out.honest_deposed += 1;
        }
        let acting = &mut self.misreporting.acting;
        if let Some(at) = acting
            .iter()
            .position(|(misreporter, _)| *misreporter == node)
        {
            let (_, since) = acting.swap_remove(at);
            self.misreporting.found.push((second - since) as f64);
        }
    }

    /// Stops tracking agents that gave up their role before detection, since they prove nothing.
    pub(super) fn measure_misreporting(&mut self, driver: &Driver<DicastNode>, second: u64) {
        let holds = |node: usize| {
            let host = driver.hosts().find(|(other, _)| *other == node);
            host.is_some_and(|(_, host)| host.dicast().parent_view(1).is_some())
        };
        if !self.misreporting.acting.is_empty() {
            self.misreporting.until = second + SETTLE_S;
        }
        self.misreporting.acting.retain(|(node, _)| holds(*node));
    }

    /// Whether current aggregates may contain a false report.
    pub(super) fn may_be_tainted(&self, second: u64) -> bool {
        second < self.misreporting.until
    }

    pub(super) fn record_detection_times(&mut self) {
        if self.scenario.lying_agents.is_none() {
            return;
        }
        let end = u64::from(self.scenario.duration_s);
        let mut waits = self.misreporting.found.clone();
        let free = self
            .misreporting
            .acting
            .iter()
            .map(|(_, since)| (end - since) as f64);
        waits.extend(free);
        self.out.liar_agents = Some(waits.len());
        self.out.liar_agents_found_s_p99 = percentile(&mut waits, 99);
    }
}
