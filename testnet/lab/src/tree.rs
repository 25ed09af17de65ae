//! Evaluates the tree that the nodes of a lab report against the emulated delays.

use std::{fmt::Write, time::Duration};

use anyhow::bail;
use opus_apps::App;
use opus_core::{NodeId, OverlayId};
use opus_model::{Matrix, Stretch, Tree, last, mst};
use tokio::time::{Instant, sleep};

use crate::Lab;

/// Allowance for the timer granularity of 1 ms per hop in an emulated RTT, in milliseconds.
pub const SLACK_MS: f64 = 3.0;
/// Interval between checks of a tree.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// One node's reported position in an overlay.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TreeView {
    /// The node's index.
    pub node: usize,
    /// Its parent; `None` at the root and while it has none.
    pub parent: Option<usize>,
    /// Its estimate of the RTT along the tree, in microseconds.
    pub delay_us: u32,
}

/// An overlay as its members claim it, measured by the emulated delays.
#[derive(Clone, Debug)]
pub struct TreeReport {
    /// The members that the root reaches, the root first.
    pub members: Vec<TreeView>,
    /// Members that the root does not reach by the claimed edges.
    pub unattached: Vec<TreeView>,
    /// Round-trip times of `members`.
    pub matrix: Matrix,
    /// The claimed tree on the rows of `matrix`.
    pub tree: Tree,
    /// Cost of the minimum spanning tree of the members, milliseconds.
    pub mst_ms: f64,
    /// Cost of the central LAST with the same knob, milliseconds.
    pub last_ms: f64,
}

impl Lab {
    /// Queries all running nodes and evaluates the tree of `overlay`.
    ///
    /// Returns `None` if the root is not running or has no attached members.
    pub async fn tree(&self, overlay: OverlayId, alpha: Stretch) -> Option<TreeReport> {
        let mut members = Vec::new();
        let mut root = None;
        for (node, handle) in self.running() {
            let status = handle.ask(move |core| core.overlay().status(overlay)).await;
            let Ok(Some(status)) = status else { continue };
            if status.root == self.id(node) {
                root = Some(members.len());
            }
            members.push(TreeView {
                node,
                parent: status
                    .parent
                    .and_then(|parent: NodeId| self.index_of(parent)),
                delay_us: status.delay_us,
            });
        }
        members.swap(0, root?);
        let rtt_ms = |u, v| self.config().topology.rtt_us(u, v) as f64 / 1e3;
        TreeReport::new(members, rtt_ms, alpha)
    }

    /// Waits until the tree of `app` has `members` members, all within the application's bound
    /// plus `slack_ms`. After `limit`, fails with the state of each node.
    pub async fn converged(
        &self,
        app: &App,
        members: usize,
        slack_ms: f64,
        limit: Duration,
    ) -> anyhow::Result<TreeReport> {
        let alpha = Stretch::new(f64::from(app.spec.knob_milli()) / 1e3)?;
        let (began, overlay) = (Instant::now(), app.overlay);
        let mut state = "no tree".to_owned();
        while began.elapsed() < limit {
            if let Some(tree) = self.tree(overlay, alpha).await {
                let (found, over) = (tree.members.len(), tree.violators(alpha, slack_ms));
                if found == members && over.is_empty() {
                    return Ok(tree);
                }
                let lost: Vec<_> = tree.unattached.iter().map(|view| view.node).collect();
                state = format!("{found} members, unattached {lost:?}, over the bound {over:?}");
            }
            sleep(POLL_INTERVAL).await;
        }
        for (node, handle) in self.running() {
            let view = handle.ask(move |core| {
                let (site, peers) = (core.site(), core.peer_count());
                let (apps, edges) = (site.apps().count(), site.edges(overlay));
                let edges = edges.map(|(parent, children)| (parent, children.len()));
                let state = site.state(overlay);
                format!("{peers} peers, {apps} apps, {state}, {edges:?}")
            });
            write!(state, "\nn{node}: {}", view.await?)?;
        }
        bail!("{members} members did not converge within {limit:?}: {state}")
    }
}

fn reaches_root(members: &[TreeView], from: usize) -> bool {
    let mut at = from;
    for _ in 0..members.len() {
        if at == 0 {
            return true;
        }
        let parent = members[at].parent;
        let up = parent.and_then(|node| members.iter().position(|member| member.node == node));
        match up {
            Some(up) => at = up,
            None => return false,
        }
    }
    false
}

impl TreeReport {
    /// Evaluates the tree that `members` claim; the root is first. `rtt_ms` takes node indices.
    ///
    /// Returns `None` if the root reaches no other member.
    pub fn new(
        members: Vec<TreeView>,
        rtt_ms: impl Fn(usize, usize) -> f64,
        alpha: Stretch,
    ) -> Option<Self> {
        let reached: Vec<bool> = (0..members.len())
            .map(|at| reaches_root(&members, at))
            .collect();
        let mut flags = reached.iter();
        let (members, unattached): (Vec<_>, Vec<_>) = members
            .into_iter()
            .partition(|_| flags.next() == Some(&true));
        let place = |node: usize| members.iter().position(|member| member.node == node);
        let parents = members
            .iter()
            .map(|member| member.parent.and_then(place))
            .collect();
        let tree = Tree::new(parents).ok()?;
        let matrix = Matrix::from_fn(members.len(), |u, v| {
            rtt_ms(members[u].node, members[v].node)
        });
        let matrix = matrix.ok()?;
        let mst_ms = mst(&matrix, 0).cost(&matrix);
        let last_ms = last(&matrix, 0, alpha).cost(&matrix);
        Some(Self {
            members,
            unattached,
            matrix,
            tree,
            mst_ms,
            last_ms,
        })
    }

    /// Cost of the claimed tree, milliseconds of round trip.
    pub fn cost_ms(&self) -> f64 {
        self.tree.cost(&self.matrix)
    }

    /// Members whose emulated delay over the tree is above `alpha` times the direct one.
    ///
    /// `slack_ms`: what the emulation adds to a round trip (timer steps), as measured.
    pub fn violators(&self, alpha: Stretch, slack_ms: f64) -> Vec<usize> {
        let delays = self.tree.delays_ms(&self.matrix);
        let over = |v: &usize| !alpha.allows(delays[*v] - slack_ms, self.matrix.rtt_ms(0, *v));
        (1..self.members.len())
            .filter(over)
            .map(|v| self.members[v].node)
            .collect()
    }

    /// Returns the inner node with the most children, excluding the root and `spared`.
    pub fn busiest_inner(&self, spared: &[usize]) -> Option<usize> {
        let children = self.tree.children();
        let inner = (1..children.len()).filter(|&row| !children[row].is_empty());
        let inner = inner.filter(|&row| !spared.contains(&self.members[row].node));
        let busiest = inner.max_by_key(|&row| children[row].len());
        busiest.map(|row| self.members[row].node)
    }

    /// Returns the largest error in a node's estimate of its tree delay, in milliseconds.
    pub fn error_ms_max(&self) -> f64 {
        let delays = self.tree.delays_ms(&self.matrix);
        let error = |v: usize| (f64::from(self.members[v].delay_us) / 1e3 - delays[v]).abs();
        (1..self.members.len()).map(error).fold(0.0, f64::max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rtt_ms(u: usize, v: usize) -> f64 {
        let matrix = Matrix::parse("0 10 20 22\n10 0 11 14\n20 11 0 5\n22 14 5 0").unwrap();
        matrix.rtt_ms(u, v)
    }

    fn view(node: usize, parent: Option<usize>) -> TreeView {
        TreeView {
            node,
            parent,
            delay_us: 0,
        }
    }

    #[test]
    fn loops_and_orphans_are_unattached() {
        let members = vec![
            view(1, None),
            view(0, Some(1)),
            view(2, Some(3)),
            view(3, Some(2)),
        ];
        let report = TreeReport::new(members, rtt_ms, Stretch::new(1.5).unwrap()).unwrap();
        assert_eq!(report.members.len(), 2);
        assert_eq!(report.unattached.len(), 2);
        assert!((report.cost_ms() - 10.0).abs() < 1e-9);
    }

    #[test]
    fn a_member_over_the_bound_is_named() {
        let members = vec![
            view(0, None),
            view(1, Some(0)),
            view(2, Some(1)),
            view(3, Some(2)),
        ];
        let report = TreeReport::new(members, rtt_ms, Stretch::new(1.1).unwrap()).unwrap();
        assert_eq!(report.violators(Stretch::new(1.1).unwrap(), 0.0), [3]);
        assert!(report.violators(Stretch::new(1.2).unwrap(), 0.0).is_empty());
        assert!((report.cost_ms() - 26.0).abs() < 1e-9);
        assert!((report.mst_ms - 26.0).abs() < 1e-9);
    }
}
