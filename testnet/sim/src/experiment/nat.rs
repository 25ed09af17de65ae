//! Nodes behind home routers, and the public nodes that relay for them.

use opus_core::Contact;
use opus_site::help::{Command, Reachability};
use opus_stack::MachineCommand;
use rand::{RngExt, seq::IteratorRandom};

use super::Experiment;
use crate::{
    checks::Violation,
    driver::id_of,
    scenario::{Homes, Scenario},
};

/// Maximum children per node. A full node accepts a few extra children that only forward.
pub(super) fn children_max(scenario: &Scenario) -> usize {
    let cap = usize::from(scenario.app.cap);
    cap + scenario.homes.map_or(0, |_| cap.div_ceil(4))
}

impl Experiment<'_> {
    /// Samples the hidden nodes. Sources are always hidden, and the node after the last source is
    /// always public. Bootstrap contacts are public.
    pub(super) fn hide(&mut self, homes: Homes, nodes: usize) {
        let mut rng = self.seed.derive("homes", 0).rng();
        let sources = self.scenario.apps;
        for node in 0..nodes {
            let is_drawn = rng.random_bool(homes.share);
            if node < sources || (node > sources && is_drawn) {
                self.driver.hide(node);
            }
        }
        for node in 0..nodes {
            let public = (0..nodes).filter(|&peer| peer != node && !self.driver.is_hidden(peer));
            for contact in public.sample(&mut rng, self.scenario.contacts) {
                self.driver.keep(node, contact);
            }
        }
    }

    /// Whether programs run at a node. With `homes` set, they run only on hidden nodes.
    pub(super) fn has_programs(&self, node: usize) -> bool {
        self.scenario.homes.is_none() || self.driver.is_hidden(node)
    }

    /// Reports to each node whether it is public, and its bootstrap contacts as helpers.
    pub(super) fn name_helpers(&mut self) {
        let Some(homes) = self.scenario.homes else {
            return;
        };
        for node in 0..self.driver.len() {
            let public = !self.driver.is_hidden(node);
            let reach = Reachability {
                public,
                overlays_max: homes.helped_max,
            };
            let helpers = self.driver.kept(node);
            let helpers = helpers.map(|peer| Contact::bare(id_of(peer))).collect();
            for command in [Command::Reach(reach), Command::Helpers(helpers)] {
                self.driver.command(node, MachineCommand::Help(command));
            }
        }
    }

    /// Returns a violation for each public node that helps more overlays than its limit.
    pub(super) fn overloaded_helpers(&self) -> Vec<Violation> {
        let Some(homes) = self.scenario.homes else {
            return Vec::new();
        };
        let helps = |node, count| Violation {
            node,
            sentence: "a public node helps as many overlays as it may",
            expected: format!("at most {}", homes.helped_max),
            got: format!("{count}"),
        };
        let public = self.driver.hosts();
        let public = public.filter(|&(node, _)| !self.driver.is_hidden(node));
        public
            .map(|(node, peer)| (node, peer.overlay().overlays().count()))
            .filter(|&(_, count)| count > homes.helped_max)
            .map(|(node, count)| helps(node, count))
            .collect()
    }
}
