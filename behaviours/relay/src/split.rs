//! Splits a network-wide plan into one [`Install`] message per node.

use std::time::Duration;

use opus_core::{NodeId, pack::Few};
use opus_model::flow::{Mode, Plan, Reach};

use crate::{
    flow::FlowId,
    install::{InboundLink, Install, OutboundLink, PrimaryLink},
};

/// Parameters of a flow that the plan itself does not contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PlanParams {
    /// The flow.
    pub flow: FlowId,
    /// Plan number.
    pub epoch: u64,
    /// Sustained rate in frames per second.
    pub rate: u32,
    /// Burst size in frames.
    pub burst: u32,
}

/// Returns the part of each node in `plan`, with the node's index in the network.
///
/// `names` maps node indices to ids. Of parallel links between two nodes, only the first is used.
/// Links beyond [`Install::LINKS_MAX`] per node are omitted.
///
/// Panics if the plan refers to an unknown link, or to a node that `names` lacks.
pub fn split_plan(
    reach: &Reach<'_>,
    plan: &Plan,
    names: &[NodeId],
    params: PlanParams,
) -> Vec<(usize, Install)> {
    let links = reach.network.links();
    let standby = plan.standby.iter().flat_map(|at| at.links.iter().copied());
    let used: Vec<usize> = plan.hot.iter().map(|hot| hot.link).chain(standby).collect();
    let ends = used
        .iter()
        .flat_map(|&link| [links[link].from, links[link].to]);
    let mut nodes: Vec<usize> = ends.collect();
    nodes.sort_unstable();
    nodes.dedup();
    nodes
        .into_iter()
        .map(|node| (node, part(reach, plan, names, params, (node, &used))))
        .collect()
}

fn part(
    reach: &Reach<'_>,
    plan: &Plan,
    names: &[NodeId],
    params: PlanParams,
    (node, used): (usize, &[usize]),
) -> Install {
    let links = reach.network.links();
    let mut before: Vec<InboundLink> = Vec::new();
    let mut after: Vec<OutboundLink> = Vec::new();
    for &link in used {
        let edge = &links[link];
        let (from, to) = (names[edge.from], names[edge.to]);
        let is_new = |peer: NodeId| !before.iter().any(|before| before.peer == peer);
        if edge.to == node && before.len() < Install::LINKS_MAX && is_new(from) {
            let awaits = plan.standby(edge.from).is_some();
            before.push(InboundLink { peer: from, awaits });
        }
        let is_new = !after.iter().any(|after| after.peer == to);
        if edge.from == node && after.len() < Install::LINKS_MAX && is_new {
            after.push(OutboundLink {
                peer: to,
                delay_us: micros(edge.delay_ms),
                timeout_us: micros(reach.timeout_ms(link)),
                remaining_us: micros(reach.remaining_ms[edge.to]),
            });
        }
    }
    let index_of = |link: usize| {
        let edge = &links[link];
        let at = after.iter().position(|after| after.peer == names[edge.to]);
        let at = at.filter(|_| edge.from == node)?;
        u8::try_from(at).ok()
    };
    let mut hot: Vec<PrimaryLink> = Vec::new();
    for edge in &plan.hot {
        if let Some(link) = index_of(edge.link)
            && !hot.iter().any(|hot| hot.link == link)
        {
            let lazy = edge.mode == Mode::Lazy;
            hot.push(PrimaryLink { link, lazy });
        }
    }
    let mut standby: Vec<u8> = Vec::new();
    for link in plan.standby(node).into_iter().flatten() {
        standby.extend(index_of(*link).filter(|link| !standby.contains(link)));
    }
    Install {
        flow: params.flow,
        epoch: params.epoch,
        rate: params.rate,
        burst: params.burst,
        deadline: Duration::from_micros(micros(reach.flow.deadline_ms).into()),
        retransmits: plan.standby(node).is_some(),
        inbound: Few(before),
        outbound: Few(after),
        primary: Few(hot),
        standby: Few(standby),
        serves: false,
    }
}

/// Converts to whole microseconds, clamped to one minute even if `ms` is infinite.
fn micros(ms: f64) -> u32 {
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "clamped to a minute"
    )]
    let us = (ms * 1_000.0).round().clamp(0.0, 60e6) as u32;
    us
}
