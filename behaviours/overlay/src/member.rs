//! One membership: its parts, and the reports that end each mutation.
//!
//! The submodules hold the operations that span several parts: heartbeats, ticks, parent changes,
//! and the events of a membership's lifecycle.

mod heartbeat;
mod lifecycle;
mod parent;
mod tick;

use opus_core::{Contact, NodeId, OverlayId};

use crate::{
    EdgeStatus, Event, OverlayKind, SampledMember, StarvationStatus, Status, census::Census,
    crowding::Crowding, ctx::Ctx, discovery::Discovery, drift::Drift, failover::Failover,
    local::Local, reversal::Reversals, schedule::Schedule, search::ParentSearch, spanner::Spanner,
    starvation::Starvation, sums::BranchSums, switch::Switches, tree::TreeState,
};

/// This node as a member of one overlay.
#[derive(Debug)]
pub(crate) struct Member {
    tree: TreeState,
    schedule: Schedule,
    discovery: Discovery,
    drift: Drift,
    switches: Switches,
    reversals: Reversals,
    /// Runs while the member has no parent, or is evicted by its parent.
    search: Option<ParentSearch>,
    failover: Failover,
    starvation: Starvation,
    crowding: Crowding,
    census: Census,
    /// Present in an overlay with many senders.
    spanner: Option<Spanner>,
    reported: LastReports,
}

/// The values last reported to the parent and to the node, for detecting changes.
#[derive(Debug, Default)]
struct LastReports {
    slack_us: i64,
    /// See [`TreeState::capacity_report`].
    capacity: (Option<u8>, bool),
    edges: Option<ReportedEdges>,
    is_starved: bool,
}

/// The content of an [`Event::Edges`].
#[derive(Clone, Debug, PartialEq, Eq)]
struct ReportedEdges {
    parent: Option<NodeId>,
    children: Vec<NodeId>,
    path: Vec<NodeId>,
    mesh: Vec<NodeId>,
}

impl Member {
    pub(crate) fn new(
        local: &Local,
        overlay: OverlayId,
        root: Contact,
        kind: OverlayKind,
        cap: u8,
    ) -> Self {
        let tree = TreeState::new(local, overlay, root, kind, cap);
        Self {
            schedule: Schedule::new(),
            discovery: Discovery::new(tree.is_root(local)),
            drift: Drift::new(),
            switches: Switches::new(),
            reversals: Reversals::default(),
            search: None,
            failover: Failover::default(),
            starvation: Starvation::default(),
            crowding: Crowding::new(),
            census: Census::default(),
            spanner: match kind {
                OverlayKind::Last { .. } => None,
                OverlayKind::Spanner { k_milli } => Some(Spanner::new(local, k_milli)),
            },
            reported: LastReports::default(),
            tree,
        }
    }

    /// Applies `act`, and then enforces the capacity and reports the changes.
    pub(crate) fn mutate(&mut self, local: &mut Local, act: impl FnOnce(&mut Self, &mut Local)) {
        let (version, probes) = (self.tree.version(), local.probes_requested());
        act(self, local);
        if let Some(spanner) = &mut self.spanner {
            spanner.apply_capacity(&mut Ctx::new(local, &mut self.tree));
        }
        self.tree.update_evictions(local);
        if self.reported.capacity != self.tree.capacity_report(local) {
            self.send_up(local);
        }
        let switches = self.tree.version().wrapping_sub(version);
        let probes = local.probes_requested().wrapping_sub(probes);
        self.census.on_mutation(local.now, switches, probes);
        self.report_edges(local);
        let is_starved = self.starvation.is_starved(local.now);
        if std::mem::replace(&mut self.reported.is_starved, is_starved) != is_starved {
            let overlay = self.tree.overlay();
            local.event(Event::Starved {
                overlay,
                is_starved,
            });
        }
    }

    pub(crate) fn sample(&mut self, local: &mut Local) -> Vec<SampledMember> {
        self.discovery.sample(&mut Ctx::new(local, &mut self.tree))
    }

    pub(crate) const fn tree(&self) -> &TreeState {
        &self.tree
    }

    /// Whether there is an edge to `peer`, or a pending request for one.
    pub(crate) fn has_edge(&self, peer: NodeId) -> bool {
        self.tree.parent_id() == Some(peer)
            || self.tree.child(peer).is_some()
            || self.switches.target() == Some(peer)
            || self.spanner.as_ref().is_some_and(|it| it.involves(peer))
    }

    /// Whether `peer` is a neighbour or the root.
    pub(crate) fn relies_on(&self, peer: NodeId) -> bool {
        self.has_edge(peer) || self.tree.root().id == peer
    }

    /// Whether `peer` is in the view or the pool.
    pub(crate) fn knows(&self, peer: NodeId) -> bool {
        self.discovery.knows(peer)
    }

    pub(crate) fn status(&self, local: &Local) -> Status {
        let tree = &self.tree;
        let parent_edge = tree.parent().map(|parent| EdgeStatus {
            rtt_us: parent.rtt_us,
            cost_us: parent.cost_us(local),
        });
        Status {
            overlay: tree.overlay(),
            root: tree.root().id,
            parent: tree.parent_id(),
            children: tree.live_children().map(|(id, c)| (id, c.rtt_us)).collect(),
            branches: tree.live_children().map(|(_, c)| c.sums.covered).collect(),
            path: tree.path().collect(),
            parent_edge: parent_edge.unwrap_or_default(),
            delay_us: tree.delay_us(),
            direct_us: tree.direct_us(),
            slack_us: (!tree.is_root(local)).then(|| tree.slack_us(local)),
            moves: tree.version(),
            alpha_milli: tree.knob_milli(),
            epoch: tree.epoch(),
            sums: self.sums(local),
            mesh: self.spanner.as_ref().map(Spanner::status),
        }
    }

    pub(crate) fn starvation(&self, local: &Local) -> StarvationStatus {
        StarvationStatus {
            avoided: self.tree.avoided(local.now).collect(),
            is_starved: self.starvation.is_starved(local.now),
            suspects_own_line: self.starvation.suspects_own_line(),
        }
    }

    /// Whether a parent search or a switch is in progress.
    const fn is_busy(&self) -> bool {
        self.switches.is_pending() || self.search.is_some()
    }

    fn sums(&self, local: &Local) -> BranchSums {
        let mesh = self.spanner.as_ref().map(Spanner::sums);
        self.census.sums(local, &self.tree, mesh)
    }

    /// Emits [`Event::Edges`] if the edges or the path have changed.
    fn report_edges(&mut self, local: &mut Local) {
        let edges = ReportedEdges {
            parent: self.tree.parent_id(),
            children: self.tree.fed_children(),
            path: self.tree.path().collect(),
            mesh: self.spanner.iter().flat_map(Spanner::neighbours).collect(),
        };
        if self.reported.edges.as_ref() == Some(&edges) {
            return;
        }
        self.reported.edges = Some(edges.clone());
        local.event(Event::Edges {
            overlay: self.tree.overlay(),
            parent: edges.parent,
            children: edges.children,
            path: edges.path,
            mesh: edges.mesh,
        });
    }

    #[cfg(test)]
    pub(crate) fn state_len(&self) -> usize {
        let spanner = self.spanner.as_ref().map_or(0, Spanner::state_len);
        self.tree.state_len() + self.switches.state_len() + self.discovery.state_len() + spanner
    }
}
