//! A price hub: the agent of a cluster above level 1, which distributes prices to its children.
//!
//! Prices travel up in reports and down in boards, in both cases only when they change. A level-2
//! hub sends each cell the prices of all its siblings and of a sample of remote cells
//! (`sample.rs`). Certificates are added up on the way to the root, and the optimality gap returns
//! with the boards.

use std::collections::{BTreeMap, btree_map::Entry};

use opus_core::{FlatMap, NodeId, pack::Few};
use opus_model::OptionalPosition;

use super::{
    replicas::{Candidate, Outages},
    sample::{Recipient, choose},
    wire::{
        Board, CELLS_MAX, CertificateSums, ClusterReport, DEMANDS_MAX, Demand, DemandRange,
        GONE_MAX, ListedCell, OptimalityGap, Replicas, Spent,
    },
};
use crate::{Cell, exchange::wire::Slots};

#[cfg(test)]
mod tests;

/// Cells known to one node: all siblings and some remote cells. Overflow: further cells are not
/// traded with.
const LISTED_MAX: usize = 128;
/// Remote cells sent to the agent of a cell.
const REMOTE_MAX: usize = 24;
/// Remote cells sent to a child hub, which draws a different sample for each of its own children.
const REMOTE_OF_HUB_MAX: usize = 64;

/// The state of one cluster above level 1 that this node is the agent of.
#[derive(Debug, Default)]
pub(super) struct Hub {
    pub(super) level: u8,
    /// The agents of the child clusters. Bounded by the maximum cluster size.
    children: BTreeMap<NodeId, Child>,
    /// Remote cells, as received from the parent hub.
    remote: BTreeMap<Cell, ListedCell>,
    pub(super) verdict: Option<OptimalityGap>,
    /// This cluster's range of each application's global demand.
    demand_ranges: Vec<(u64, DemandRange)>,
    /// The number of slots that each application's budget pays for.
    pub(super) affordable: Vec<(u64, Slots)>,
    /// Cells in which applications may have replicas.
    pub(super) replicas: Vec<Replicas>,
    /// At level 2: the outage history of each cell.
    outages: Outages,
    /// At level 2: the last cell ID and agent at each member index.
    cell_ids: BTreeMap<u8, (Cell, NodeId)>,
    /// The cells in the last report to the parent hub.
    reported: Vec<ListedCell>,
}

#[derive(Debug, Default)]
struct Child {
    /// The child's member index in the cluster.
    index: u8,
    cells: Vec<ListedCell>,
    sums: Option<CertificateSums>,
    demand: Vec<Demand>,
    spent: Vec<Spent>,
    /// The price version and epoch last sent to this child, by cell.
    sent: FlatMap<Cell, (u64, u64)>,
    /// Agents of dissolved clusters that are not announced to this child yet. At most `GONE_MAX`.
    /// Overflow: the child detects the failure by timeout.
    ended: Vec<NodeId>,
    /// Whether the child has received an initial board.
    synced: bool,
    /// The epoch of the last optimality gap sent to this child.
    gap_epoch: u64,
}

impl Hub {
    pub(super) fn new(level: u8) -> Self {
        Self {
            level,
            ..Self::default()
        }
    }

    /// Sets the children and their member indices. Returns whether a child cluster has dissolved.
    pub(super) fn set_children(&mut self, members: &[(NodeId, u8)]) -> bool {
        let is_taken = |index: u8| members.iter().any(|&(_, at)| at == index);
        let is_member = |id: NodeId| members.iter().any(|&(agent, _)| agent == id);
        let left = self.children.iter().filter(|(id, _)| !is_member(**id));
        let ended = left.filter(|(_, child)| !is_taken(child.index));
        let ended: Vec<NodeId> = ended.map(|(&id, _)| id).collect();
        self.children.retain(|&id, _| is_member(id));
        for &(id, index) in members {
            self.children.entry(id).or_default().index = index;
        }
        self.cell_ids.retain(|&index, _| is_taken(index));
        self.announce_ended(&ended);
        !ended.is_empty()
    }

    /// Queues the announcement that the cells of `agents` have dissolved. Only the children of a
    /// level-2 hub trade, so only they need it.
    fn announce_ended(&mut self, agents: &[NodeId]) {
        for child in self.children.values_mut().filter(|_| self.level == 2) {
            let changed = agents.iter().filter(|agent| !child.ended.contains(agent));
            let changed: Vec<NodeId> = changed.copied().collect();
            child.ended.extend(changed);
            child.ended.truncate(GONE_MAX);
        }
    }

    /// Records the cell ID that an agent reported.
    ///
    /// A new agent with a new ID found too few nodes of the old cell, so the old cell has
    /// dissolved. If the same agent reports a new ID, its cluster has split, and the other half may
    /// still use the old ID.
    fn on_cell_id(&mut self, index: u8, cell: Cell, agent: NodeId) {
        let before = self.cell_ids.insert(index, (cell, agent));
        let follows = before.filter(|&(former, of)| former != cell && of != agent);
        let Some((former, of)) = follows else {
            return;
        };
        if !self.cell_ids.values().any(|&(name, _)| name == former) {
            self.announce_ended(&[of]);
        }
    }

    /// At the root, splits floors and ceilings again immediately after a child has dissolved.
    pub(super) fn redistribute_shares(&mut self) {
        self.demand_ranges = whole_ranges(&self.demand_below());
        for child in self.children.values_mut() {
            child.gap_epoch = 0;
        }
    }

    pub(super) fn knows(&self, id: NodeId) -> bool {
        self.children.contains_key(&id)
    }

    /// Schedules a full board for a child that reconnected and may have missed updates.
    pub(super) fn resync(&mut self, id: NodeId) {
        if let Some(child) = self.children.get_mut(&id) {
            child.synced = false;
        }
    }

    pub(super) fn on_report(&mut self, from: NodeId, report: ClusterReport) {
        let Some(child) = self.children.get_mut(&from) else {
            return;
        };
        // A child that briefly lost its agent role has dropped its price list.
        child.synced &= !report.is_new || child.sent.is_empty();
        child.cells = report.cells.0;
        if self.level == 2 {
            // The agent of a cell may report only its own cell.
            child.cells.retain(|listed| listed.price.agent == from);
            child.cells.truncate(1);
            for listed in &mut child.cells {
                listed.near = true;
                listed.silent = self.outages.permille(listed.price.cell);
            }
        }
        if let Some(sums) = report.sums {
            child.sums = Some(sums);
            child.demand = report.demand.0;
            child.spent = report.spent.0;
        }
        let named = child.cells.first().map(|listed| listed.price.cell);
        if let Some(cell) = named.filter(|_| self.level == 2) {
            let index = child.index;
            self.on_cell_id(index, cell, from);
        }
    }

    /// Returns whether this hub has exchanged no prices with its parent yet.
    pub(super) fn is_new(&self) -> bool {
        self.reported.is_empty() && self.remote.is_empty()
    }

    /// Applies a board from the parent hub.
    pub(super) fn on_board(&mut self, board: &Board) {
        apply_board(&mut self.remote, board);
        if board.fresh {
            // The parent is new and needs a full report.
            self.reported.clear();
        }
        if board.verdict.is_some() {
            self.verdict = board.verdict;
            self.demand_ranges.clone_from(&board.demand.0);
            self.affordable.clone_from(&board.affordable.0);
            self.replicas.clone_from(&board.replicas.0);
        }
    }

    /// Returns whether all children have reported their sums for `epoch`.
    pub(super) fn is_summed(&self, epoch: u64) -> bool {
        let mut child = self.children.values();
        child.all(|child| child.sums.is_some_and(|sums| sums.covers(epoch)))
    }

    /// Adds up the sums that the children reported for `epoch`.
    pub(super) fn sums(&self, epoch: u64) -> CertificateSums {
        let mut whole = CertificateSums {
            epoch,
            ..CertificateSums::default()
        };
        for child in self.children.values() {
            // A child that never reported counts as at least one cell.
            let of = child.sums.map_or(1, |sums| sums.of.max(1));
            whole.of = whole.of.saturating_add(of);
            if let Some(sums) = child.sums.filter(|sums| sums.covers(epoch)) {
                whole.utility += sums.utility;
                whole.cells = whole.cells.saturating_add(sums.cells);
                for (bound, more) in whole.bounds.iter_mut().zip(sums.bounds) {
                    *bound += more;
                }
            }
        }
        whole
    }

    /// Total demand by application, largest first, truncated to fit a message.
    pub(super) fn demand_below(&self) -> Vec<Demand> {
        let all = self.children.values().flat_map(|child| &child.demand);
        total_demand(all.copied())
    }

    /// Total spending of the applications that have a budget.
    pub(super) fn spent_below(&self) -> Vec<Spent> {
        let all = self.children.values().flat_map(|child| &child.spent);
        total_spending(all.copied())
    }

    /// At level 2, records which cells reported in `epoch`. The others count as unavailable.
    pub(super) fn record_outages(&mut self, epoch: u64) {
        if self.level == 2 {
            let reporting = self.children.values();
            let reporting =
                reporting.filter(|child| child.sums.is_some_and(|sums| sums.covers(epoch)));
            let cells = reporting.flat_map(|child| &child.cells);
            let cells = cells.map(|listed| listed.price.cell);
            self.outages.record(epoch, &cells.collect());
        }
    }

    /// Returns the cells that could hold replicas of `app`, with their demand. The demand of a
    /// child with several cells is split evenly over its known cells.
    pub(super) fn candidates(&self, app: u64) -> Vec<Candidate<'_>> {
        let of_cluster = |child: &Child| {
            let demand = child.demand.iter().find(|demand| demand.app == app);
            demand.map_or(0.0, |demand| f64::from(demand.slots)) / child.cells.len() as f64
        };
        let child = self.children.values().flat_map(|child| {
            let demand = of_cluster(child);
            let cells = child.cells.iter();
            cells.map(move |listed| Candidate { listed, demand })
        });
        child.collect()
    }

    /// At the root, stores the results of an epoch for distribution: the optimality gap, budget
    /// ceilings, replica sets and global demand.
    pub(super) fn set_results(
        &mut self,
        verdict: OptimalityGap,
        affordable: Vec<(u64, Slots)>,
        replicas: Vec<Replicas>,
    ) {
        self.verdict = Some(verdict);
        self.affordable = affordable;
        self.replicas = replicas;
        self.demand_ranges = whole_ranges(&self.demand_below());
    }

    /// The cheapest cells in this subtree, for the parent hub.
    pub(super) fn cheapest(&self) -> Vec<ListedCell> {
        let cells = self.children.values().flat_map(|child| &child.cells);
        cheapest(cells, CELLS_MAX)
    }

    /// Like [`Self::cheapest`], but `None` if unchanged since the last report.
    pub(super) fn cheapest_if_changed(&mut self) -> Option<Vec<ListedCell>> {
        let cheapest = self.cheapest();
        let changed = cheapest != self.reported;
        self.reported.clone_from(&cheapest);
        changed.then_some(cheapest)
    }

    /// Returns the pending boards for all connected children.
    pub(super) fn boards(&mut self, connected: impl Fn(NodeId) -> bool) -> Vec<(NodeId, Board)> {
        let ids: Vec<_> = self
            .children
            .keys()
            .copied()
            .filter(|&id| connected(id))
            .collect();
        let mut boards = Vec::new();
        let gap_epoch = self.verdict.map_or(0, |verdict| verdict.epoch);
        let is_due = |child: &Child| gap_epoch > child.gap_epoch || !child.synced;
        let mut ranges = if self.children.values().any(is_due) {
            self.split_demand_ranges()
        } else {
            BTreeMap::new()
        };
        let (affordable, replicas) = (self.affordable.clone(), self.replicas.clone());
        for id in ids {
            let Some(mut child) = self.children.remove(&id) else {
                continue;
            };
            let selected = self.select_for(id, &child);
            let verdict = self.verdict;
            let level = self.level;
            let verdict =
                verdict.filter(|verdict| verdict.epoch > child.gap_epoch || !child.synced);
            let changed = child.diff(&selected);
            let mut ended = std::mem::take(&mut child.ended);
            let still = changed.0.is_empty() && changed.1.is_empty();
            let quiet = still && ended.is_empty() && verdict.is_none();
            if quiet && child.synced {
                self.children.insert(id, child);
                continue;
            }
            let (mut cells, mut gone) = (changed.0.into_iter().peekable(), changed.1);
            let mut fresh = !std::mem::replace(&mut child.synced, true);
            child.gap_epoch = verdict.map_or(child.gap_epoch, |verdict| verdict.epoch);
            let mut verdict =
                verdict.map(|verdict| (verdict, ranges.remove(&id).unwrap_or_default()));
            loop {
                let (verdict, demand) = verdict.take().unzip();
                let with_it = verdict.map(|_| (affordable.clone(), replicas.clone()));
                let (affordable, replicas) = with_it.unwrap_or_default();
                let board = Board {
                    level,
                    fresh: std::mem::take(&mut fresh),
                    cells: Few(cells.by_ref().take(CELLS_MAX).collect()),
                    gone: Few(gone.drain(..gone.len().min(GONE_MAX)).collect()),
                    ended: Few(std::mem::take(&mut ended)),
                    verdict,
                    demand: Few(demand.unwrap_or_default()),
                    affordable: Few(affordable),
                    replicas: Few(replicas),
                    clock_ms: 0,
                };
                boards.push((id, board));
                if cells.peek().is_none() && gone.is_empty() {
                    break;
                }
            }
            self.children.insert(id, child);
        }
        boards
    }

    /// Splits this cluster's demand ranges among its children. See [`DemandRange`].
    fn split_demand_ranges(&self) -> BTreeMap<NodeId, Vec<(u64, DemandRange)>> {
        let mut next = self.demand_ranges.clone();
        let child = self.children.iter().map(|(&id, child)| {
            let mut here = next.clone();
            for ((app, ranges), (_, next)) in here.iter_mut().zip(&mut next) {
                let own = child.demand.iter().find(|demand| demand.app == *app);
                ranges.end = ranges.before + own.map_or(0.0, |demand| demand.slots);
                next.before = ranges.end;
            }
            (id, here)
        });
        child.collect()
    }

    /// Returns the cells that child `id` may trade with: the cells of its siblings and a sample of
    /// remote cells.
    fn select_for(&self, id: NodeId, child: &Child) -> Vec<Selected<'_>> {
        let others = self.children.values().flat_map(|child| &child.cells);
        // A child's cells are close to each other, so any fixed one represents its position.
        let listed = child.cells.iter().min_by_key(|listed| listed.price.cell);
        let place = listed.map_or(OptionalPosition::default(), |listed| listed.place);
        let knows = |cell| child.sent.contains_key(&cell);
        let recipient = Recipient { id, place };
        let mut selected = Vec::new();
        let remote = if self.level == 2 {
            selected.extend(others.map(|listed| Selected { listed, near: true }));
            choose(self.remote.values(), recipient, knows, REMOTE_MAX)
        } else {
            let all = others.chain(self.remote.values());
            choose(all, recipient, knows, REMOTE_OF_HUB_MAX)
        };
        selected.extend(remote.into_iter().map(|listed| Selected {
            listed,
            near: false,
        }));
        selected
    }
}

/// A cell selected for a child's price list.
struct Selected<'a> {
    listed: &'a ListedCell,
    /// Whether the cell also receives the child's price.
    near: bool,
}

impl Child {
    /// Returns the new or changed cells in `selected` and the removed cells, and marks both as
    /// sent.
    fn diff(&mut self, selected: &[Selected<'_>]) -> (Vec<ListedCell>, Vec<Cell>) {
        if !self.synced {
            self.sent.clear();
        }
        let mut changed = Vec::new();
        let mut seen: Vec<Cell> = Vec::with_capacity(selected.len());
        for &Selected { listed, near } in selected {
            let cell = listed.price.cell;
            let state = (listed.price.quote.version, listed.price.epoch);
            // A cell may be selected twice while its agent changes.
            if self.sent.insert(cell, state) != Some(state) && !seen.contains(&cell) {
                changed.push(ListedCell {
                    near,
                    ..listed.clone()
                });
            }
            seen.push(cell);
        }
        let mut gone = Vec::new();
        seen.sort_unstable();
        self.sent.retain(|cell, _| {
            let stays = seen.binary_search(cell).is_ok();
            gone.extend((!stays).then_some(*cell));
            stays
        });
        (changed, gone)
    }
}

/// Applies a board to a price list. Returns whether a cell was added, removed or moved.
pub(super) fn apply_board(cells: &mut BTreeMap<Cell, ListedCell>, board: &Board) -> bool {
    let mut moved = board.fresh || !board.gone.0.is_empty();
    if board.fresh {
        cells.clear();
    }
    for cell in &board.gone.0 {
        cells.remove(cell);
    }
    for listed in &board.cells.0 {
        let has_room = cells.len() < LISTED_MAX;
        match cells.entry(listed.price.cell) {
            Entry::Occupied(mut known) => {
                moved |= known.get().place.has_moved(listed.place);
                known.insert(listed.clone());
            }
            Entry::Vacant(free) if has_room => {
                moved = true;
                free.insert(listed.clone());
            }
            Entry::Vacant(_) => {}
        }
    }
    moved
}

fn cheapest<'a>(cells: impl Iterator<Item = &'a ListedCell>, max: usize) -> Vec<ListedCell> {
    let mut cells: Vec<_> = cells.collect();
    cells.sort_by_key(|listed| (listed.price.quote.asks.last(), listed.price.cell));
    cells.dedup_by_key(|listed| listed.price.cell);
    let cheapest = cells.into_iter().take(max);
    let remote = cheapest.map(|listed| ListedCell {
        near: false,
        ..listed.clone()
    });
    remote.collect()
}

/// Returns the demand ranges of a cluster that covers the whole network.
pub(super) fn whole_ranges(demand: &[Demand]) -> Vec<(u64, DemandRange)> {
    let all = demand.iter().map(|&Demand { app, slots }| {
        let total = slots;
        let (before, end) = (0.0, total);
        (app, DemandRange { before, end, total })
    });
    all.collect()
}

/// Sums by application, largest first, truncated to fit a message.
pub(super) fn total_demand(all: impl Iterator<Item = Demand>) -> Vec<Demand> {
    let mut sums: BTreeMap<u64, f32> = BTreeMap::new();
    for Demand { app, slots } in all {
        *sums.entry(app).or_default() += slots;
    }
    let mut sums: Vec<_> = sums
        .into_iter()
        .map(|(app, slots)| Demand { app, slots })
        .collect();
    sums.sort_by(|one, other| other.slots.total_cmp(&one.slots));
    sums.truncate(DEMANDS_MAX);
    sums
}

/// Sums by application, most expensive first, truncated to fit a message.
pub(super) fn total_spending(all: impl Iterator<Item = Spent>) -> Vec<Spent> {
    let mut sums: BTreeMap<u64, Spent> = BTreeMap::new();
    for Spent { app, slots, cost } in all {
        let sum = sums.entry(app).or_default();
        *sum = Spent {
            app,
            slots: sum.slots + slots,
            cost: sum.cost + cost,
        };
    }
    let mut sums: Vec<_> = sums.into_values().collect();
    sums.sort_by(|one, other| other.cost.total_cmp(&one.cost));
    sums.truncate(DEMANDS_MAX);
    sums
}
