//! A read-only view of a plan.

use opus_core::{NodeId, OverlayId};
use opus_relay::Install;

use super::{Aim, Forecast};
use crate::machine::Site;

/// A plan as the node displays it.
#[derive(Clone, Debug, PartialEq)]
pub struct PlanView {
    /// The plan's epoch. Later plans have higher epochs.
    pub epoch: u64,
    /// Number of relay nodes, including the source and the sinks.
    pub carriers: usize,
    /// Primary links, which carry first copies, as `(from, to)`.
    pub hot: Vec<(NodeId, NodeId)>,
    /// Standby links as `(from, to)`, with the best of each node first.
    pub standby: Vec<(NodeId, NodeId)>,
    /// Whether frames already follow the plan.
    pub followed: bool,
    /// Expected delivery to each sink.
    pub sinks: Vec<Forecast>,
    /// The target, if link prices made it worthwhile to exceed the promise.
    pub aim: Option<Aim>,
}

impl Site {
    /// The plan for the flows of an overlay that this node roots, if it has one.
    pub fn plan(&self, overlay: OverlayId) -> Option<PlanView> {
        let planner = self.memberships.get(&overlay)?.planner.as_ref()?;
        let told = planner.current.as_ref().or(planner.next.as_ref())?;
        let heads = |part: &Install, links: &[u8]| {
            let after = |&link: &u8| part.after.0.get(usize::from(link)).map(|after| after.peer);
            links.iter().filter_map(after).collect::<Vec<NodeId>>()
        };
        let (mut hot, mut standby) = (Vec::new(), Vec::new());
        for (&from, part) in &told.parts {
            let first: Vec<u8> = part.hot.0.iter().map(|hot| hot.link).collect();
            hot.extend(heads(part, &first).into_iter().map(|to| (from, to)));
            let others = heads(part, &part.standby.0);
            standby.extend(others.into_iter().map(|to| (from, to)));
        }
        let sinks = planner.forecasts.iter().map(|&forecast| Forecast {
            measured: (planner.services.get(&forecast.sink))
                .and_then(|at| at.service.share(planner.reckoned_at)),
            ..forecast
        });
        Some(PlanView {
            epoch: told.epoch,
            carriers: planner.carriers.len(),
            hot,
            standby,
            followed: planner.current.is_some(),
            sinks: sinks.collect(),
            aim: planner.aim,
        })
    }
}
