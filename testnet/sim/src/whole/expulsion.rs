//! The owner of a closed network, who expels one node, and the promises of membership.
//!
//! | promise | holds |
//! |---|---|
//! | `expelled-peer`: a node that has ever known the expulsion excludes that node | always |
//! | `charter-spread`: all other nodes know the expulsion | after recovery |
//! | `member`: all other nodes are members | after recovery |
//!
//! The expelled node keeps running and dialling until the calm has begun and all others know. It
//! then stops, because the other promises apply to all running nodes.

use std::collections::BTreeSet;

use opus_chaos::{Breach, Observation};
use opus_core::NodeId;
use opus_member::Membership;

use super::{
    network::WholeNetwork,
    node::{NetworkKeys, WholeNode},
    owners::ExpulsionPlan,
};
use crate::driver::{id_of, node_of};

/// The expulsion of a run.
#[derive(Debug)]
pub(super) struct Expulsion {
    plan: ExpulsionPlan,
    /// The public key of the expelled node.
    key: NodeId,
    /// The charter that lists it, until the announcer has it.
    charter: Option<Vec<u8>>,
    /// The nodes that have known it, in this run of their process or an earlier one.
    informed: BTreeSet<usize>,
}

impl Expulsion {
    pub(super) fn new(plan: ExpulsionPlan, keys: &NetworkKeys) -> Self {
        let key = keys.ids[plan.node];
        let charter = keys.network.charter(2, [key].into());
        Self {
            plan,
            key,
            charter: Some(charter.expect("it lists one node")),
            informed: BTreeSet::new(),
        }
    }

    /// Announces the expulsion when it is due, and polls the gates. Returns the breaches.
    pub(super) fn tick(&mut self, network: &mut WholeNetwork<'_>) -> Vec<Breach> {
        if network.has_reached(self.plan.at)
            && network.active(self.plan.announcer).is_some()
            && let Some(charter) = self.charter.take()
        {
            network.driver.mutate(self.plan.announcer, |host, _| {
                let gate = host.gate.as_mut().expect("the network is closed");
                assert!(gate.admission().learn(&charter), "the charter is valid");
            });
        }

        let nodes = 0..network.driver.len();
        let breaches = nodes
            .filter_map(|node| self.poll_node(network, node))
            .collect();

        if network.is_calm
            && network.driver.is_running(self.plan.node)
            && self.check_recovery(network).is_empty()
        {
            network.record(Observation::Down(self.plan.node));
            network.stop(self.plan.node, false);
        }
        breaches
    }

    /// Checks that all other nodes are members, and know an expulsion that is due.
    pub(super) fn check_recovery(&self, network: &WholeNetwork<'_>) -> Vec<Breach> {
        let now = network.driver.now();
        let mut breaches = Vec::new();
        for (node, host) in network
            .driver
            .hosts()
            .filter(|&(node, _)| node != self.plan.node)
        {
            let admission = host
                .gate
                .as_ref()
                .expect("the network is closed")
                .admission();
            if admission.membership() != Membership::Member {
                breaches.push(Breach::new("member", now, node, format!("{admission:?}")));
            }
            if network.has_reached(self.plan.at) && !admission.expelled().contains(&self.key) {
                let evidence = format!("has charter {}", admission.version());
                breaches.push(Breach::new("charter-spread", now, node, evidence));
            }
        }
        breaches
    }

    fn poll_node(&mut self, network: &mut WholeNetwork<'_>, node: usize) -> Option<Breach> {
        network.active(node)?;
        for peer in network.driver.mutate(node, WholeNode::poll_gate)? {
            network.driver.close(node, node_of(peer));
        }

        let host = network.active(node)?;
        if host
            .gate
            .as_ref()?
            .admission()
            .expelled()
            .contains(&self.key)
        {
            self.informed.insert(node);
        }
        (self.informed.contains(&node) && host.admits(id_of(self.plan.node))).then(|| {
            let evidence = format!("is connected to {}", self.plan.node);
            Breach::new("expelled-peer", network.driver.now(), node, evidence)
        })
    }
}
