//! Networks in which a flow of node 0 follows a plan.

use std::time::Duration;

use opus_core::NodeId;
use opus_model::{
    Class, Flow, Link, Network,
    flow::{Plan, Reach, Standby},
};
use opus_relay::{Config, PlanParams, split_plan};

use super::{BOOT, Faults, LOSSLESS, Net, flow_of, id};

/// Frames per batch; batches are 1 ms apart.
pub(crate) const BATCH: u32 = 50;

pub(crate) fn reach(network: &Network, destination: usize, deadline_ms: f64) -> Reach<'_> {
    let flow = Flow {
        source: 0,
        destination,
        deadline_ms,
    };
    Reach::new(network, flow)
}

/// Builds the model's network, installs the plan and switches the source to it.
pub(crate) fn planned(reach: &Reach<'_>, plan: &Plan, config: Config) -> Net {
    planned_to(&[reach.flow.destination], reach, plan, config)
}

/// Like [`planned`], for a flow with any `sinks`.
pub(crate) fn planned_to(sinks: &[usize], reach: &Reach<'_>, plan: &Plan, config: Config) -> Net {
    let nodes = reach.network.nodes();
    let deadline = Duration::from_secs_f64(reach.flow.deadline_ms / 1_000.0);
    let mut net = Net::new(nodes, Class::Timed { deadline }, config, 5, LOSSLESS);
    for link in reach.network.links() {
        let faults = Faults {
            loss: link.loss,
            delay: Duration::from_secs_f64(link.delay_ms / 1_000.0),
            ..LOSSLESS
        };
        net.others.insert((link.from, link.to), faults);
        net.connect(link.from, link.to);
    }
    net.source(0, BOOT | 1);
    for &sink in sinks {
        net.sink(sink, None);
    }
    install(&mut net, reach, plan, 1);
    net
}

pub(crate) fn install(net: &mut Net, reach: &Reach<'_>, plan: &Plan, epoch: u64) {
    let names: Vec<NodeId> = (0..net.nodes.len()).map(id).collect();
    let terms = PlanParams {
        flow: flow_of(0),
        epoch,
        rate: 60_000,
        burst: 2 * BATCH,
    };
    for (node, install) in split_plan(reach, plan, &names, terms) {
        let forward = &mut net.nodes[node].forward;
        let installed = forward.install(net.now, id(0), &install);
        assert_eq!(installed, Ok(()));
    }
    let forward = &mut net.nodes[0].forward;
    assert!(forward.follow(net.now, flow_of(0), epoch));
}

/// Two paths of two links each, with 10 ms per link.
pub(crate) fn diamond() -> Network {
    symmetric(&[(0, 1), (1, 3), (0, 2), (2, 3)])
}

/// Four nodes with a link of 10 ms in each direction between each of the `ends`.
pub(crate) fn symmetric(ends: &[(usize, usize)]) -> Network {
    let both = ends.iter().flat_map(|&(from, to)| [(from, to), (to, from)]);
    let links = both.map(|(from, to)| Link::new(from, to, 10.0)).collect();
    Network::new(4, links, vec![]).expect("a network")
}

/// `plan`, in which `node` repeats lost frames on the same link.
pub(crate) fn retransmitting(mut plan: Plan, node: usize) -> Plan {
    let links = Vec::new();
    plan.standby = vec![Standby { node, links }];
    plan
}

/// The primary path is 0 - 1 - 3. Node 1 can return `Cannot` to 0, which then uses 2.
pub(crate) fn with_standby() -> Plan {
    let mut plan = Plan::eager([0, 2]);
    let standby = [(0, vec![4]), (1, vec![]), (2, vec![6])];
    plan.standby = standby
        .map(|(node, links)| Standby { node, links })
        .to_vec();
    plan
}
