//! Plants a shared-risk pair of links among links that fail equally often but independently.
//!
//! The pair consists of the two links that the source would use if all links were independent. Each
//! looks like any other link, and only simultaneous probe losses reveal the correlation. A planner
//! that assumes independence uses both links and loses every frame sent during their outage.

use std::time::Duration;

use opus_model::{
    Flow, Link, Network,
    flow::Reach,
    plan::{Goal, plan},
};
use opus_probe::{correlate::Group, ring};
use serde::{Deserialize, Serialize};

use super::outcome::SharedRow;
use crate::{
    driver::id_of,
    kind::{ScenarioError, ensure, within},
};

/// Probe interval of an idle link.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// Link faults that replace those of the generated overlay.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SharedRisk {
    /// Outage fraction of each link. The pair shares its outages.
    pub outage: f64,
    /// Mean outage duration in milliseconds.
    pub lasts_ms: u32,
    /// Loss rate of every link.
    pub loss: f64,
}

/// Two links of an overlay, by their ends.
pub(super) type LinkPair = [[usize; 2]; 2];

impl SharedRisk {
    pub(super) fn check(&self) -> Result<(), ScenarioError> {
        let outage = self.outage > 0.0 && self.outage <= 0.5;
        ensure(outage, "shared.outage", "must be above 0 and at most 0.5")?;
        within("shared.loss", self.loss, 0.0..=0.5)?;
        within("shared.lasts_ms", self.lasts_ms, 1..=3_600_000)
    }

    pub(super) fn lasts(&self) -> Duration {
        Duration::from_millis(self.lasts_ms.into())
    }

    /// Returns a copy of `network` with a shared-risk pair. The pair is the two links that a plan
    /// for `target` would otherwise rely on.
    pub(super) fn plant(&self, network: &Network, flow: Flow, target: f64) -> (Network, LinkPair) {
        let links = network.links().iter().map(|link| Link {
            loss: self.loss,
            outage: self.outage,
            ..Link::new(link.from, link.to, link.delay_ms)
        });
        let mut links: Vec<Link> = links.collect();
        let network = |links, groups| {
            let network = Network::new(network.nodes(), links, groups);
            network.expect("the fractions were validated")
        };
        let pair = first_links(&network(links.clone(), Vec::new()), flow, target);
        for at in pair {
            (links[at].outage, links[at].groups) = (0.0, vec![0]);
        }
        let ends = pair.map(|at| [links[at].from, links[at].to]);
        (network(links, vec![self.outage]), ends)
    }
}

/// Returns the first two links that the source uses in a plan for `target`.
fn first_links(network: &Network, flow: Flow, target: f64) -> [usize; 2] {
    let recovery = true;
    let plan = plan(&Reach::new(network, flow), Goal { target, recovery });
    let hot = plan.hot.iter().map(|hot| hot.link);
    let standby = plan.standby(flow.source).unwrap_or_default();
    // If the plan needs only one link, any other outgoing link completes the pair.
    let others = network.outgoing(flow.source);
    let all = hot.chain(standby.iter().chain(others).copied());
    let mut first = all.filter(|&link| network.links()[link].from == flow.source);
    let one = first.next().expect("each node has several neighbours");
    let other = first.find(|&link| link != one);
    [one, other.expect("each node has several neighbours")]
}

impl SharedRow {
    /// Updates the result with the groups known after measuring for `measured`.
    pub(super) fn observe(&mut self, measured: Duration, groups: &[Group]) {
        let pair = self.links.map(name);
        let has_both = |group: &&Group| pair.iter().all(|link| group.links.contains(link));
        let found = groups.iter().filter(|group| group.found);
        let (right, others): (Vec<_>, Vec<_>) = found.partition(has_both);
        let more = right.iter().filter(|group| group.links.len() > 2);
        self.wrong = others.len() + more.count();
        self.outage = right.iter().map(|group| group.outage).fold(0.0, f64::max);
        let slots = measured.as_millis() / PROBE_INTERVAL.as_millis();
        let slots = u64::try_from(slots).unwrap_or(u64::MAX);
        let before = self.found_after_slots.unwrap_or(slots);
        self.found_after_slots = (!right.is_empty()).then_some(before);
    }
}

/// Converts node indices to the link id that probes use.
fn name([from, to]: [usize; 2]) -> ring::LinkId {
    ring::LinkId {
        from: id_of(from),
        to: id_of(to),
    }
}

/// Returns the network with the same outage fraction per link, but without shared risks.
pub(super) fn without_shared_risk(network: &Network) -> Network {
    let links = network.links().iter().map(|link| {
        let groups = link.groups.iter().map(|&group| network.groups()[group]);
        let up = groups.fold(1.0 - link.outage, |up, outage| up * (1.0 - outage));
        Link {
            outage: 1.0 - up,
            groups: Vec::new(),
            ..link.clone()
        }
    });
    let apart = Network::new(network.nodes(), links.collect(), Vec::new());
    apart.expect("the original links were valid")
}

#[cfg(test)]
mod tests {
    use opus_model::rule::predict;
    use opus_net::flows::flow;

    use super::*;

    const TARGET: f64 = 0.999;
    const SHARED: SharedRisk = SharedRisk {
        outage: 0.01,
        lasts_ms: 100,
        loss: 0.002,
    };

    #[test]
    fn planted_pair_has_normal_loss_and_shared_outage() {
        for id in [0, 19, 37] {
            let (network, flow) = flow(id, 0);
            let (planted, [one, other]) = SHARED.plant(&network, flow, TARGET);
            let misses = (0..planted.links().len()).map(|link| planted.miss(link));
            assert!(
                misses
                    .into_iter()
                    .all(|miss| (miss - 0.011_98).abs() < 1e-9)
            );
            let shared = planted.links().iter().filter(|link| link.groups == [0]);
            let ends: Vec<_> = shared.map(|link| [link.from, link.to]).collect();
            assert!(ends == [one, other] || ends == [other, one], "{ends:?}");
            assert!(one[0] == flow.source && other[0] == flow.source && one != other);
        }
    }

    #[test]
    fn assuming_independence_misses_a_feasible_target() {
        let goal = Goal {
            target: TARGET,
            recovery: true,
        };
        for id in [0, 8, 19, 30, 37] {
            let (network, flow) = flow(id, 0);
            let (planted, _) = SHARED.plant(&network, flow, TARGET);
            let (reach, apart) = (Reach::new(&planted, flow), without_shared_risk(&planted));
            let of = |plan| predict(&reach, &plan, 0).reliability;
            let known = of(plan(&reach, goal));
            let believed = of(plan(&Reach::new(&apart, flow), goal));
            // Frames sent during the shared outage are lost unless the plan has a third path.
            assert!(
                known >= TARGET && believed < TARGET,
                "{id}: {known}, {believed}"
            );
        }
    }

    #[test]
    fn withdrawn_group_does_not_count_as_detected() {
        let pair = [[0, 1], [0, 2]];
        let mut row = SharedRow {
            links: pair,
            ..SharedRow::default()
        };
        let mut observe = |s, groups: &[&[[usize; 2]]]| {
            let group = |links: &&[[usize; 2]]| Group {
                links: links.iter().copied().map(name).collect(),
                outage: 0.01,
                found: true,
            };
            row.observe(
                Duration::from_secs(s),
                &groups.iter().map(group).collect::<Vec<_>>(),
            );
            (row.found_after_slots, row.wrong)
        };
        assert_eq!(observe(30, &[]), (None, 0));
        assert_eq!(observe(60, &[&pair]), (Some(240), 0));
        assert_eq!(observe(90, &[&[[0, 1], [3, 4]]]), (None, 1));
        assert_eq!(observe(120, &[&[[0, 1], [0, 2], [3, 4]]]), (Some(480), 1));
        assert_eq!(observe(150, &[&pair, &[[0, 2], [3, 4]]]), (Some(480), 1));
    }
}
