//! Two links that fail together, while all others fail as often by themselves.
//!
//! They are those by which the source would send if no links failed together. Each looks like any
//! other link of the overlay; only what probes met at the same time tells the two apart. Whoever
//! takes links for independent sends over both, and loses each frame that meets their outage.
//!
//! Source: relay.md, section 12, "correlation".

use std::time::Duration;

use opus_model::{
    Flow, Link, Network,
    flow::Reach,
    plan::{Goal, plan},
};
use opus_probe::{correlate::Group, ring};
use serde::{Deserialize, Serialize};

use super::outcome::SharedRow;
use crate::driver::id_of;

/// An idle link is tried in one slot of this time.
const TRIED_EVERY: Duration = Duration::from_millis(250);

/// What befalls the links of an overlay, in place of what else would.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Shared {
    /// Share of the time in which each link is out, and the two of them together.
    pub outage: f64,
    /// How long that lasts on average, milliseconds.
    pub lasts_ms: u32,
    /// Share of its sends that each link loses.
    pub loss: f64,
}

/// Two links of an overlay, by their ends.
pub(super) type Pair = [[usize; 2]; 2];

impl Shared {
    pub(super) fn check(&self) -> Result<(), (&'static str, &'static str)> {
        if !(self.outage > 0.0 && self.outage <= 0.5) {
            return Err(("shared.outage", "is not above 0 and at most .5"));
        }
        if !(0.0..=0.5).contains(&self.loss) {
            return Err(("shared.loss", "is not within 0 and .5"));
        }
        if !(1..=3_600_000).contains(&self.lasts_ms) {
            return Err(("shared.lasts_ms", "is not within 1 and 3,600,000"));
        }
        Ok(())
    }

    pub(super) fn lasts(&self) -> Duration {
        Duration::from_millis(self.lasts_ms.into())
    }

    /// The nodes and links of `network`, with two of them that fail together: those that a plan for
    /// `target` relies on if none do.
    pub(super) fn plant(&self, network: &Network, flow: Flow, target: f64) -> (Network, Pair) {
        let links = network.links().iter().map(|link| Link {
            loss: self.loss,
            outage: self.outage,
            ..Link::new(link.from, link.to, link.delay_ms)
        });
        let mut links: Vec<Link> = links.collect();
        let network = |links, groups| {
            let network = Network::new(network.nodes(), links, groups);
            network.expect("the shares were checked")
        };
        let pair = first_links(&network(links.clone(), Vec::new()), flow, target);
        for at in pair {
            (links[at].outage, links[at].groups) = (0.0, vec![0]);
        }
        let ends = pair.map(|at| [links[at].from, links[at].to]);
        (network(links, vec![self.outage]), ends)
    }
}

/// The two links that the source tries first by a plan for `target`.
fn first_links(network: &Network, flow: Flow, target: f64) -> [usize; 2] {
    let recovery = true;
    let plan = plan(&Reach::new(network, flow), Goal { target, recovery });
    let hot = plan.hot.iter().map(|hot| hot.link);
    let standby = plan.standby(flow.source).unwrap_or_default();
    // Where one link is enough, any other one may fail with it.
    let others = network.outgoing(flow.source);
    let all = hot.chain(standby.iter().chain(others).copied());
    let mut first = all.filter(|&link| network.links()[link].from == flow.source);
    let one = first.next().expect("each node has several neighbours");
    let other = first.find(|&link| link != one);
    [one, other.expect("each node has several neighbours")]
}

/// What the nodes found out about the two links so far.
#[derive(Debug)]
pub(super) struct Findings {
    row: SharedRow,
}

impl Findings {
    /// `id`: of the flow.
    pub(super) fn new(id: usize, links: Pair) -> Self {
        let row = SharedRow {
            id,
            links,
            ..SharedRow::default()
        };
        Self { row }
    }

    /// Takes the groups of links that are known after `measured`.
    pub(super) fn look(&mut self, measured: Duration, groups: &[Group]) {
        let pair = self.row.links.map(name);
        let has_both = |group: &&Group| pair.iter().all(|link| group.links.contains(link));
        let found = groups.iter().filter(|group| group.found);
        let (right, others): (Vec<_>, Vec<_>) = found.partition(has_both);
        let more = right.iter().filter(|group| group.links.len() > 2);
        self.row.wrong = others.len() + more.count();
        self.row.outage = right.iter().map(|group| group.outage).fold(0.0, f64::max);
        let slots = measured.as_millis() / TRIED_EVERY.as_millis();
        let slots = u64::try_from(slots).unwrap_or(u64::MAX);
        let before = self.row.found_after_slots.unwrap_or(slots);
        self.row.found_after_slots = (!right.is_empty()).then_some(before);
    }

    pub(super) const fn row(self) -> SharedRow {
        self.row
    }
}

/// A link as the nodes know it.
fn name([from, to]: [usize; 2]) -> ring::Link {
    ring::Link {
        from: id_of(from),
        to: id_of(to),
    }
}

/// The same network in the eyes of who takes links for independent: each is out as often.
pub(super) fn apart(network: &Network) -> Network {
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
    apart.expect("its links were lawful before")
}

#[cfg(test)]
mod tests {
    use opus_model::rule::predict;
    use opus_net::flows::flow;

    use super::*;

    const TARGET: f64 = 0.999;
    const SHARED: Shared = Shared {
        outage: 0.01,
        lasts_ms: 100,
        loss: 0.002,
    };

    #[test]
    fn the_two_links_look_like_all_others_and_fail_together() {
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
    fn who_takes_links_for_independent_misses_a_target_that_can_be_met() {
        let goal = Goal {
            target: TARGET,
            recovery: true,
        };
        for id in [0, 8, 19, 30, 37] {
            let (network, flow) = flow(id, 0);
            let (planted, _) = SHARED.plant(&network, flow, TARGET);
            let (reach, apart) = (Reach::new(&planted, flow), apart(&planted));
            let of = |plan| predict(&reach, &plan, 0).reliability;
            let known = of(plan(&reach, goal));
            let believed = of(plan(&Reach::new(&apart, flow), goal));
            // Frames that meet the outage of both links are lost, unless there is a third way.
            assert!(
                known >= TARGET && believed < TARGET,
                "{id}: {known}, {believed}"
            );
        }
    }

    #[test]
    fn links_that_are_not_believed_any_more_were_not_found() {
        let pair = [[0, 1], [0, 2]];
        let mut findings = Findings::new(3, pair);
        let mut look = |s, groups: &[&[[usize; 2]]]| {
            let group = |links: &&[[usize; 2]]| Group {
                links: links.iter().copied().map(name).collect(),
                outage: 0.01,
                found: true,
            };
            findings.look(
                Duration::from_secs(s),
                &groups.iter().map(group).collect::<Vec<_>>(),
            );
            (findings.row.found_after_slots, findings.row.wrong)
        };
        assert_eq!(look(30, &[]), (None, 0));
        assert_eq!(look(60, &[&pair]), (Some(240), 0));
        assert_eq!(look(90, &[&[[0, 1], [3, 4]]]), (None, 1));
        assert_eq!(look(120, &[&[[0, 1], [0, 2], [3, 4]]]), (Some(480), 1));
        assert_eq!(look(150, &[&pair, &[[0, 2], [3, 4]]]), (Some(480), 1));
    }
}
