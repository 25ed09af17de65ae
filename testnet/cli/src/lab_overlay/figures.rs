//! Evaluates the edges that nodes report against the emulated delays.

use anyhow::Context;
use opus_core::OverlayId;
use opus_lab::{Lab, TreeReport};
use opus_model::{Stretch, mst, spanner};
use opus_sim::spanner::{StretchStats, cost_ms, edges};
use serde::Serialize;

use super::{LabOverlayArgs, OverlayKind, SLACK_MS};

/// Minimum fraction of a spanner's pairs that must be within k times their delay plus 5 ms.
const WITHIN_MIN: f64 = 0.999;

/// The JSON result. Its keys are stable.
#[derive(Debug, Serialize)]
pub(super) struct OverlayResult {
    schema: u32,
    seed: u64,
    nodes: usize,
    knob: f64,
    /// Virtual seconds since all programs were attached.
    virtual_s: u64,
    /// Time when the overlay was first complete and within its bound, checked every 5 s.
    pub(super) formed_s: Option<f64>,
    /// Real seconds, on one core.
    pub(super) wall_s: f64,
    /// Cost relative to the minimum spanning tree.
    cost_over_mst: f64,
    #[serde(flatten)]
    built: Built,
}

/// The resulting overlay. Costs are in milliseconds of RTT.
#[derive(Debug, Serialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
enum Built {
    /// A tree; node 0 is the root.
    Last {
        /// The parent that each node reports.
        parent: Vec<Option<usize>>,
        cost: f64,
        cost_over_last: f64,
        rdp_mean: f64,
        rdp_max: f64,
        /// Members that are unreachable from the root.
        unattached: usize,
        /// Members that exceed the delay bound by more than the emulation's allowance.
        violators: usize,
        /// Largest difference between a node's estimate and its emulated delay along the tree.
        believed_off_ms: f64,
    },
    /// A mesh of the edges that both ends report.
    Spanner {
        /// The neighbours that each node reports.
        claims: Vec<Vec<usize>>,
        edges: usize,
        /// Edges that only one end reports.
        one_sided: usize,
        cost: f64,
        cost_over_greedy: f64,
        /// Fraction of pairs within k times their delay plus 5 ms.
        pairs_within: f64,
        /// Members that are unreachable from node 0.
        unreached: usize,
        stretch_mean: f64,
        stretch_max: f64,
    },
}

impl OverlayResult {
    /// Queries all nodes and evaluates the overlay. Fails if node 0 is not a member.
    pub(super) async fn of(
        lab: &Lab,
        overlay: OverlayId,
        args: &LabOverlayArgs,
    ) -> anyhow::Result<Self> {
        let knob = args.knob();
        let stretch = Stretch::new(knob)?;
        let matrix = lab.config().topology.to_matrix()?;
        let mst_ms = mst(&matrix, 0).cost(&matrix);
        let built = match args.kind {
            OverlayKind::Last => {
                let tree = lab.tree(overlay, stretch).await;
                let tree = tree.context("node 0 is not a member")?;
                Built::of_tree(&tree, lab.len(), stretch)
            }
            OverlayKind::Spanner => {
                let claims = lab.mesh(overlay).await;
                let edges = edges(&claims);
                let members: Vec<usize> = (0..lab.len()).collect();
                let pairs = StretchStats::of(&matrix, &edges, &members, knob, 1);
                let cost = cost_ms(&matrix, &edges);
                Built::Spanner {
                    edges: edges.len(),
                    one_sided: claims.iter().map(Vec::len).sum::<usize>() - 2 * edges.len(),
                    cost,
                    cost_over_greedy: cost / spanner(&matrix, stretch).cost(&matrix),
                    pairs_within: pairs.within(),
                    unreached: pairs.unreached,
                    stretch_mean: pairs.stretch_mean,
                    stretch_max: pairs.stretch_max,
                    claims,
                }
            }
        };
        Ok(Self {
            schema: 1,
            seed: args.seed,
            nodes: lab.len(),
            knob,
            virtual_s: args.seconds,
            formed_s: None,
            wall_s: 0.0,
            cost_over_mst: built.cost() / mst_ms,
            built,
        })
    }

    /// Returns whether the overlay is complete and within its bound.
    pub(super) fn holds(&self) -> bool {
        match self.built {
            Built::Last {
                unattached,
                violators,
                ..
            } => unattached == 0 && violators == 0,
            Built::Spanner {
                one_sided,
                pairs_within,
                unreached,
                ..
            } => one_sided == 0 && unreached == 0 && pairs_within >= WITHIN_MIN,
        }
    }

    /// Formats the results as text.
    pub(super) fn summary(&self) -> String {
        let formed = self.formed_s.map_or_else(
            || "at no time".to_owned(),
            |formed_s| format!("after {formed_s:.0} s"),
        );
        let built = match &self.built {
            Built::Last {
                cost,
                cost_over_last,
                rdp_mean,
                rdp_max,
                unattached,
                violators,
                believed_off_ms,
                ..
            } => format!(
                "tree     cost {cost:.1} ms, {cost_over_last:.3} times the central LAST\ndelays \
                 RDP {rdp_mean:.3} mean, {rdp_max:.3} max; {violators} over alpha, {unattached} \
                 unattached; estimates off by at most {believed_off_ms:.1} ms"
            ),
            Built::Spanner {
                edges,
                one_sided,
                cost,
                cost_over_greedy,
                pairs_within,
                unreached,
                stretch_mean,
                stretch_max,
                ..
            } => format!(
                "mesh     cost {cost:.1} ms, {cost_over_greedy:.3} times the central greedy \
                 spanner; {edges} edges, {one_sided} one-sided\ndelays   stretch \
                 {stretch_mean:.3} mean, {stretch_max:.1} max; {:.3} % of pairs within k RTT + 5 \
                 ms, {unreached} members unreachable",
                100.0 * pairs_within
            ),
        };
        format!(
            "{} real nodes, knob {}, seed {}, {} virtual s in {:.0} s\n{built}\n\
             cost     {:.3} times the minimum spanning tree\n\
             complete and within the bound {formed}",
            self.nodes, self.knob, self.seed, self.virtual_s, self.wall_s, self.cost_over_mst
        )
    }
}

impl Built {
    fn of_tree(report: &TreeReport, nodes: usize, alpha: Stretch) -> Self {
        let mut parent = vec![None; nodes];
        for member in report.members.iter().chain(&report.unattached) {
            parent[member.node] = member.parent;
        }
        let rdp = report.tree.rdp(&report.matrix);
        Self::Last {
            parent,
            cost: report.cost_ms(),
            cost_over_last: report.cost_ms() / report.last_ms,
            rdp_mean: rdp.mean,
            rdp_max: rdp.max,
            unattached: nodes - report.members.len(),
            violators: report.violators(alpha, SLACK_MS).len(),
            believed_off_ms: report.error_ms_max(),
        }
    }

    const fn cost(&self) -> f64 {
        match self {
            Self::Last { cost, .. } | Self::Spanner { cost, .. } => *cost,
        }
    }
}
