//! Fault injection for overlay scenarios.

use std::{fmt::Display, time::Duration};

use opus_net::FaultError;
use opus_stack::MachineCommand;
use rand::{RngExt, seq::SliceRandom};

use super::{Action, Experiment, application::Application, at, measure};
use crate::{
    kind::ScenarioError,
    programs::RETRY,
    rounding::to_count,
    scenario::{FaultKind, ScheduledFault},
    tree,
};

/// Time that the tree has to adapt to a price change: 25 ticks.
const PRICE_SETTLE_TIME: Duration = Duration::from_secs(125);
/// Downtime of a node under churn.
const CHURN_DOWN: Duration = Duration::from_secs(10);

impl Experiment<'_> {
    pub(super) fn on_fault(&mut self, index: usize) -> Result<(), ScenarioError> {
        let fault = self.scenario.faults[index].clone();
        let now = self.driver.now();
        let over = (fault.for_s > 0.0).then(|| now + Duration::from_secs_f64(fault.for_s));
        let nodes = self.nodes_of(&fault, index);
        match fault.kind {
            FaultKind::Crash => {
                for &node in &nodes {
                    self.crash(node, fault.silent);
                }
                self.await_attached(now);
                if let Some(over) = over {
                    self.schedule(over, Action::Restart(nodes));
                }
            }
            FaultKind::Restart => {
                let named = if nodes.is_empty() {
                    self.dead.iter().copied().collect()
                } else {
                    nodes
                };
                self.restart(&named);
            }
            FaultKind::Partition => {
                let cut = self.driver.partition(&nodes).map_err(invalid)?;
                if let Some(over) = over {
                    self.schedule(over, Action::Repair(vec![cut]));
                }
            }
            FaultKind::Heal => {
                self.driver.repair_all();
                self.await_attached(now);
            }
            FaultKind::CutParents => {
                let cuts = self.cut_parents(&nodes).map_err(invalid)?;
                self.await_attached(now);
                if let Some(over) = over {
                    self.schedule(over, Action::Repair(cuts));
                }
            }
            FaultKind::Churn => self.plan_churn(&fault, index),
            FaultKind::Detach => {
                for app in &mut self.apps {
                    for &node in &nodes {
                        app.detach(&mut self.driver, node);
                    }
                }
                self.await_attached(now);
            }
            FaultKind::Tune => {
                if let Some(alpha) = fault.alpha {
                    self.tune(alpha);
                }
            }
            FaultKind::Price => {
                for Application { programs, measure } in &mut self.apps {
                    measure.before_price(&self.driver, programs.overlay);
                }
                if let Some(prices) = &mut self.prices {
                    prices.change(&fault);
                }
                self.set_prices(0..self.driver.len());
                self.schedule(now + PRICE_SETTLE_TIME, Action::PriceSettled);
            }
            FaultKind::Conditions => {
                if let Some(conditions) = fault.conditions {
                    self.driver.set_conditions(conditions).map_err(invalid)?;
                }
            }
        }
        Ok(())
    }

    /// Sends the current link prices to `nodes` and updates the costs used for measurement.
    pub(super) fn set_prices(&mut self, nodes: impl IntoIterator<Item = usize>) {
        let Some(prices) = &self.prices else {
            return;
        };
        for node in nodes {
            for command in prices.commands(node) {
                self.driver.command(node, MachineCommand::Overlay(command));
            }
        }
        let costs = prices.costs(self.driver.network().topology());
        for app in &mut self.apps {
            app.measure.set_costs(costs.clone());
        }
    }

    /// Changes the knob and starts measuring the convergence.
    fn tune(&mut self, alpha: f64) {
        for app in &mut self.apps {
            app.tune(&mut self.driver, alpha);
        }
        self.begin_watch(self.driver.now());
    }

    /// Returns the nodes that a fault lists, or samples running nodes other than sources. Inner
    /// nodes are those of the first application's tree.
    fn nodes_of(&self, fault: &ScheduledFault, index: usize) -> Vec<usize> {
        if fault.share <= 0.0 {
            return fault.nodes.clone();
        }
        let all = self.driver.len();
        let mut nodes = self.crash_candidates();
        nodes.shuffle(&mut self.seed.derive("fault", index as u64).rng());
        if fault.inner {
            let programs = &self.apps[0].programs;
            let claims = measure::claims(&self.driver, programs.overlay);
            let below = tree::below(&claims, programs.root);
            // The sort is stable, so ties keep their random order.
            nodes.sort_by_key(|&node| std::cmp::Reverse(below[node]));
        }
        nodes.truncate(count(fault.share, all));
        nodes.sort_unstable();
        nodes
    }

    /// Returns the running nodes that host no source.
    fn crash_candidates(&self) -> Vec<usize> {
        let is_source = |node| self.apps.iter().any(|app| app.programs.root == node);
        (0..self.driver.len())
            .filter(|&node| !is_source(node) && self.driver.is_running(node))
            .collect()
    }

    fn crash(&mut self, node: usize, silent: bool) {
        if self.driver.crash(node, silent) {
            for app in &mut self.apps {
                app.on_crash(node);
            }
            self.dead.push_back(node);
        }
    }

    pub(super) fn restart(&mut self, nodes: &[usize]) {
        let now = self.driver.now();
        for &node in nodes {
            if self.driver.is_running(node) {
                continue;
            }
            let boots = u64::from(self.driver.network().incarnation(node)) + 1;
            let host = self.host(node, boots);
            self.driver.restart(node, host);
            self.set_prices([node]);
            self.dead.retain(|&dead| dead != node);
            for app in 0..self.apps.len() {
                let measure = &mut self.apps[app].measure;
                measure.down[node] = false;
                if measure.wanted[node] {
                    self.schedule(now + RETRY, Action::AttachSink(app, node));
                }
            }
        }
        self.await_attached(now);
    }

    /// Cuts the link between each node and its current parent in the first application's tree.
    fn cut_parents(&mut self, nodes: &[usize]) -> Result<Vec<opus_net::CutId>, FaultError> {
        let claims = measure::claims(&self.driver, self.apps[0].programs.overlay);
        let mut cuts = Vec::new();
        for &node in nodes {
            if let Some(parent) = claims[node].as_ref().and_then(|claim| claim.parent) {
                cuts.push(self.driver.cut(&[node], &[parent])?);
            }
        }
        Ok(cuts)
    }

    fn plan_churn(&mut self, fault: &ScheduledFault, index: usize) {
        let mut rng = self.seed.derive("churn", index as u64).rng();
        let crashes = count(fault.share * fault.for_s / 60.0, self.driver.len());
        for _ in 0..crashes {
            let when = at(fault.at_s + fault.for_s * rng.random::<f64>());
            self.schedule(when, Action::Churn);
        }
    }

    pub(super) fn churn(&mut self) {
        let running = self.crash_candidates();
        if running.is_empty() {
            return;
        }
        let mut rng = self.seed.derive("churned", self.sequence).rng();
        let node = running[rng.random_range(0..running.len())];
        self.crash(node, false);
        self.schedule(self.driver.now() + CHURN_DOWN, Action::Restart(vec![node]));
    }
}

/// Converts a fraction of `all` to a count, rounding up.
fn count(share: f64, all: usize) -> usize {
    to_count((share * all as f64 - 1e-9).ceil().max(0.0))
}

fn invalid(cause: impl Display) -> ScenarioError {
    ScenarioError::new("a fault", cause)
}
