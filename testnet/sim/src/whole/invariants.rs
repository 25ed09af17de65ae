//! The invariants that need a view into all nodes.
//!
//! | promise | holds |
//! |---|---|
//! | those of [`TreeChecks`] | always, for each application |
//! | `one-agent`: no two agents have the same cluster and epoch | always |
//! | `aggregate`: the count of nodes and the sum of their slots are within their bounds | always |
//! | `oversold`: no node leases more slots than it has | always |
//! | `hierarchy`: one tree covers all live nodes and lists no dead one | after recovery |

use opus_chaos::{App, Breach};
use opus_core::Time;
use opus_dicast::{Scope, aggregate::KeyId};
use opus_site::summary::MARKET_SLOTS;
use opus_stack::Node;

use super::{
    faults::ActiveFaults,
    network::{SLOTS, WholeNetwork},
};
use crate::{
    checks::TreeChecks,
    experiment::measure::claims,
    hierarchy::Hierarchy,
    tree::{ReportedPosition, ReportedPositions},
};

/// The state of the checks that run every second.
#[derive(Debug)]
pub(super) struct Invariants {
    /// Each with the positions at the last check.
    trees: [(App, TreeChecks, Vec<Option<ReportedPosition>>); 4],
    /// For each node, the time of the first check after it last ran.
    stopped: Vec<Option<Time>>,
}

impl Invariants {
    pub(super) fn new(network: &WholeNetwork<'_>) -> Self {
        let plan = network.plan;
        let checks = |app| {
            // Paths are checked only towards a fixed root, so not with many senders.
            let mut streams = plan.streams.iter();
            let single = streams.find(|it| it.app == app && it.senders.len() == 1);
            let root = single.map_or(usize::MAX, |it| it.senders[0]);
            // Helpers get a quarter more child slots.
            let cap = usize::from(network.config.overlays.site.cap);
            let cap = cap + cap.div_ceil(4);
            let nodes = plan.nodes.len();
            (app, TreeChecks::new(nodes, root, cap), vec![None; nodes])
        };
        Self {
            trees: App::ALL.map(checks),
            stopped: vec![None; plan.nodes.len()],
        }
    }

    /// Checks the invariants that hold during faults too.
    pub(super) fn check(
        &mut self,
        network: &WholeNetwork<'_>,
        faults: &ActiveFaults,
    ) -> Vec<Breach> {
        let (driver, now) = (&network.driver, network.driver.now());
        let mut breaches = Vec::new();
        let mut report = |promise, node, text| breaches.push(Breach::new(promise, now, node, text));
        let is_well = |node| network.active(node).is_some() && !faults.is_lossy(node);
        for (app, tree, before) in &mut self.trees {
            let positions = claims(driver, network.overlay(*app));
            let before = std::mem::replace(before, positions.clone());
            // A parent that has just left or restarted has not yet told its child.
            let reachable = |child, parent| {
                let has_ended = lists(&before, parent, child) && !lists(&positions, parent, child);
                is_well(child) && is_well(parent) && !driver.is_cut(child, parent) && !has_ended
            };
            for (node, host) in driver.hosts() {
                let guests = host.site().guests(network.overlay(*app)).into_iter();
                let guests = guests.filter_map(|guest| driver.index_of(guest));
                tree.set_guests(
                    node,
                    guests.filter(|&guest| driver.is_hidden(guest)).collect(),
                );
            }
            for it in tree.observe(now, &positions, reachable) {
                let evidence = format!("{app:?}: {}, not {}", it.got, it.expected);
                report(it.sentence, it.node, evidence);
            }
        }
        for cluster in Hierarchy::of(driver).doubles {
            report("one-agent", 0, format!("{cluster:?} has two agents"));
        }
        for (node, stopped) in self.stopped.iter_mut().enumerate() {
            *stopped = (!driver.is_running(node)).then(|| stopped.unwrap_or(now));
        }
        for (node, host) in driver.hosts() {
            let (slots, taken) = host.trader().slots();
            if taken > slots {
                report("oversold", node, format!("{taken} of {slots} slots"));
            }
            if let Some(evidence) = self.check_aggregates(host, driver.local_time(node), now) {
                report("aggregate", node, evidence);
            }
        }
        breaches
    }

    /// Any nodes may be missing from an aggregate during faults, so only the excess is checked.
    fn check_aggregates(&self, host: &Node, local: Time, now: Time) -> Option<String> {
        let members = host.dicast().view(local, KeyId::MEMBERS, Scope::Root)?;
        let may_count = |it: &&Option<Time>| it.is_none_or(|at| now.since(at) <= members.age);
        let recent = self.stopped.iter().filter(may_count).count() as u64;
        if members.lo > (recent + members.double_max) as f64 {
            return Some(format!("{members:?} for {recent} nodes"));
        }
        let slots = host.dicast().view(local, MARKET_SLOTS.id, Scope::Root)?;
        let sum = f64::from(SLOTS) * slots.count as f64;
        (!(slots.lo..=slots.hi).contains(&sum)).then(|| format!("{slots:?} for {sum} slots"))
    }
}

/// Checks that the hierarchy has recovered.
pub(super) fn check_hierarchy(network: &WholeNetwork<'_>) -> Option<Breach> {
    let hierarchy = Hierarchy::of(&network.driver);
    let census = hierarchy.census(&network.driver);
    let is_whole = hierarchy.roots == 1 && census.covered == census.alive;
    (!is_whole || census.dead_members > 0).then(|| {
        let evidence = format!("{} roots, {census:?}", hierarchy.roots);
        Breach::new("hierarchy", network.driver.now(), 0, evidence)
    })
}

fn lists(positions: &ReportedPositions, parent: usize, child: usize) -> bool {
    let position = positions[parent].as_ref();
    position.is_some_and(|it| it.children.contains(&child))
}
