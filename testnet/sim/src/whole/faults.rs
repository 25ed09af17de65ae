//! Starts and ends the faults of a schedule.

use std::{collections::BTreeMap, time::Duration};

use opus_chaos::{Disturbance, Fault, Observation, Shutdown};
use opus_core::Time;
use opus_net::{CutId, Loss, Shape, ShapeId};
use opus_site::{Carry, Lending};

use super::{
    network::{WholeNetwork, bytes_per_s},
    streams::StreamPrograms,
};
use crate::driver::Wake;

/// Time between the drain of a node and the end of its process.
const DRAIN_TIME: Duration = Duration::from_millis(300);

/// The faults in progress. Cuts and losses are keyed by the fault's number.
#[derive(Debug, Default)]
pub(super) struct ActiveFaults {
    cuts: BTreeMap<usize, CutId>,
    /// The node with the lossy line, and the shape of its links.
    losses: BTreeMap<usize, (usize, ShapeId)>,
    /// The shapes of the lines that have shrunk.
    shrinks: BTreeMap<usize, ShapeId>,
    /// The nodes that drain, each with the end of its process.
    draining: BTreeMap<usize, Time>,
}

impl ActiveFaults {
    pub(super) fn start(
        &mut self,
        fault: &Fault,
        network: &mut WholeNetwork<'_>,
        programs: &mut StreamPrograms,
    ) {
        let node = fault.nodes[0];
        let mut others: Vec<usize> = (0..network.driver.len()).collect();
        others.retain(|it| !fault.nodes.contains(it));
        let mut lending = network.usual_lending(node);
        match fault.what {
            Disturbance::Restart(how) => {
                for &node in &fault.nodes {
                    self.shut_down(node, how, network);
                    programs.on_node_stopped(node);
                }
            }
            Disturbance::Death => self.shut_down(node, Shutdown::PowerLoss, network),
            Disturbance::Pause => {
                let wake = [Wake::InputsFirst, Wake::TimersFirst][fault.number % 2];
                network.driver.pause(node, fault.lasts, wake);
                network.record(Observation::Paused(node));
            }
            Disturbance::Cut | Disturbance::OneWayCut { .. } => {
                let cut = if fault.what == Disturbance::Cut {
                    network.driver.partition(&fault.nodes)
                } else if fault.what == (Disturbance::OneWayCut { can_send: true }) {
                    network.driver.cut_one_way(&others, &fault.nodes)
                } else {
                    network.driver.cut_one_way(&fault.nodes, &others)
                };
                self.cuts
                    .insert(fault.number, cut.expect("few cuts overlap"));
            }
            Disturbance::BadPath { percent: 100 } => {
                let cut = network.driver.cut(&[node], &fault.nodes[1..]);
                self.cuts
                    .insert(fault.number, cut.expect("few cuts overlap"));
            }
            Disturbance::BadPath { percent } => {
                self.lose(fault, &fault.nodes[1..], percent, network);
            }
            Disturbance::Loss { percent } => self.lose(fault, &others, percent, network),
            Disturbance::Shrink { kbit_per_s } => {
                self.shrinks
                    .insert(fault.number, network.shrink(node, kbit_per_s));
            }
            Disturbance::Skew { ppm } => {
                network.driver.skew(node, fault.lasts, ppm);
                network.record(Observation::Jumped(fault.lasts));
            }
            Disturbance::Leave(app) => programs.end_receiver(network, app, node, false),
            Disturbance::Deploy(app) => network.deploy(app, node),
            Disturbance::CarryNothing => {
                lending.carry = Carry::Nothing;
                network.lend(node, lending);
            }
            Disturbance::Limit { kbit_per_s } => {
                let limited = Lending {
                    up_limit: Some(bytes_per_s(kbit_per_s)),
                    ..Lending::default()
                };
                network.lend(node, limited);
            }
            Disturbance::Faulty(conduct) => network.misbehave(node, Some(conduct)),
            Disturbance::Renumber => unreachable!("the plan does not enable it"),
        }
    }

    pub(super) fn end(
        &mut self,
        fault: &Fault,
        network: &mut WholeNetwork<'_>,
        programs: &mut StreamPrograms,
    ) {
        let node = fault.nodes[0];
        if let Some(cut) = self.cuts.remove(&fault.number) {
            network.driver.repair(cut);
        }
        if let Some((_, shape)) = self.losses.remove(&fault.number) {
            network.driver.unshape(shape);
        }
        if let Some(shape) = self.shrinks.remove(&fault.number) {
            network.driver.unshape(shape);
        }
        match fault.what {
            Disturbance::Restart(_) => {
                for &node in &fault.nodes {
                    self.draining.remove(&node);
                    network.stop(node, false);
                    programs.on_node_stopped(node);
                    network.start(node);
                }
            }
            Disturbance::Faulty(_) => network.misbehave(node, None),
            Disturbance::Pause => network.record(Observation::Up(node)),
            Disturbance::Leave(app) => programs.end_receiver(network, app, node, true),
            Disturbance::CarryNothing | Disturbance::Limit { .. } => {
                network.lend(node, network.usual_lending(node));
            }
            Disturbance::Death
            | Disturbance::Cut
            | Disturbance::OneWayCut { .. }
            | Disturbance::Loss { .. }
            | Disturbance::BadPath { .. }
            | Disturbance::Shrink { .. }
            | Disturbance::Skew { .. }
            | Disturbance::Renumber
            | Disturbance::Deploy(_) => {}
        }
    }

    /// Loses packets between the fault's first node and `others`.
    fn lose(
        &mut self,
        fault: &Fault,
        others: &[usize],
        percent: u8,
        network: &mut WholeNetwork<'_>,
    ) {
        let node = fault.nodes[0];
        let mut shape = Shape {
            conditions: network.driver.network().conditions_of(node, others[0]),
            both_ways: true,
            ..Shape::default()
        };
        shape.conditions.loss = Loss::Bernoulli {
            rate: f64::from(percent) / 100.0,
        };

        let shape = network
            .driver
            .shape(&[node], others, shape)
            .expect("few losses overlap");
        self.losses.insert(fault.number, (node, shape));
    }

    /// Ends the processes of the nodes that have drained.
    pub(super) fn tick(&mut self, network: &mut WholeNetwork<'_>) {
        self.draining.retain(|&node, end| {
            let has_drained = *end <= network.driver.now();
            if has_drained {
                network.stop(node, false);
            }
            !has_drained
        });
    }

    /// Whether the line of a node loses packets.
    pub(super) fn is_lossy(&self, node: usize) -> bool {
        self.losses.values().any(|&(lossy, _)| lossy == node)
    }

    fn shut_down(&mut self, node: usize, how: Shutdown, network: &mut WholeNetwork<'_>) {
        network.record(Observation::Down(node));
        if how == Shutdown::Graceful {
            network.driver.mutate(node, |host, now| {
                host.wired(now, |wiring, machines| wiring.drain(machines));
            });
            self.draining
                .insert(node, network.driver.now() + DRAIN_TIME);
        } else {
            network.stop(node, how == Shutdown::PowerLoss);
        }
    }
}
