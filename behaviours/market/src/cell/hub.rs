//! A hub: the agent of a cluster of clusters tells those below what they may trade with.
//!
//! Prices go up as reports and come down as boards, each only when it changed. A hub of cells tells
//! each of all others below it, and of some that are farther away (`choose.rs`). Certificates are
//! added up on the way up, and the verdict comes down with the boards.

use std::collections::{BTreeMap, btree_map::Entry};

use opus_core::{NodeId, pack::Few};
use opus_model::Place;

use super::{
    budget::dearest,
    choose::{Hearer, choose},
    replicas::{Candidate, Silence},
    wire::{
        Among, Board, CELLS_MAX, DEMANDS_MAX, Demand, GONE_MAX, Listed, Replicas, Report, Spent,
        Sums, Verdict,
    },
};
use crate::{Cell, exchange::wire::Slots};

#[cfg(test)]
mod tests;

/// Cells that one node hears of: all siblings, some elsewhere. Overflow: not traded with.
const LISTED_MAX: usize = 128;
/// Of those elsewhere so many are told to the agent of a cell.
const FAR_MAX: usize = 24;
/// The same for a hub, which tells each agent of others.
const FAR_OF_HUB_MAX: usize = 64;

/// A cluster above level 1 whose agent this node is.
#[derive(Debug, Default)]
pub(super) struct Hub {
    pub(super) level: u8,
    /// Who speaks for the clusters below; at most as many as a cluster has seats.
    below: BTreeMap<NodeId, Below>,
    /// Cells elsewhere, as the hub above tells of them.
    above: BTreeMap<Cell, Listed>,
    pub(super) verdict: Option<Verdict>,
    /// Where the cluster stands among all who could use an application's slots.
    among: Vec<(u64, Among)>,
    /// Slots that fit into the budgets of applications.
    pub(super) fits: Vec<(u64, Slots)>,
    /// Cells in which applications may have replicas.
    pub(super) replicas: Vec<Replicas>,
    /// As a hub of cells: how often each was silent.
    silence: Silence,
    /// As a hub of cells: what the one at each seat was called last, and who said so.
    named: BTreeMap<u8, (Cell, NodeId)>,
    /// What the hub above heard last.
    reported: Vec<Listed>,
}

#[derive(Debug, Default)]
struct Below {
    /// Where it sits.
    seat: u8,
    cells: Vec<Listed>,
    sums: Option<Sums>,
    demand: Vec<Demand>,
    spent: Vec<Spent>,
    /// What it was told of each cell: the version of its price, and the epoch.
    told: BTreeMap<Cell, (u64, u64)>,
    /// Agents whose clusters are no more, of which it has not heard yet. At most `GONE_MAX`.
    /// Overflow: it finds out by itself.
    ended: Vec<NodeId>,
    /// Whether it has heard a board from us.
    greeted: bool,
    /// The epoch of the last verdict that it was told.
    judged: u64,
}

impl Hub {
    pub(super) fn new(level: u8) -> Self {
        Self {
            level,
            ..Self::default()
        }
    }

    /// Those who sit in the cluster now, and where. Whether a seat is free that was not.
    pub(super) fn seat(&mut self, seats: &[(NodeId, u8)]) -> bool {
        let is_taken = |seat: u8| seats.iter().any(|&(_, at)| at == seat);
        let sits = |id: NodeId| seats.iter().any(|&(agent, _)| agent == id);
        let left = self.below.iter().filter(|(id, _)| !sits(**id));
        let ended = left.filter(|(_, below)| !is_taken(below.seat));
        let ended: Vec<NodeId> = ended.map(|(&id, _)| id).collect();
        self.below.retain(|&id, _| sits(id));
        for &(id, seat) in seats {
            self.below.entry(id).or_default().seat = seat;
        }
        self.named.retain(|&seat, _| is_taken(seat));
        self.tell_ended(&ended);
        !ended.is_empty()
    }

    /// Who hears of cells from us trades with them: nobody speaks for those of `agents` any more.
    fn tell_ended(&mut self, agents: &[NodeId]) {
        for below in self.below.values_mut().filter(|_| self.level == 2) {
            let news = agents.iter().filter(|agent| !below.ended.contains(agent));
            let news: Vec<NodeId> = news.copied().collect();
            below.ended.extend(news);
            below.ended.truncate(GONE_MAX);
        }
    }

    /// The agent of a cell has said what this is called. *Who follows another agent under a new
    /// name* has found too few nodes of the old cell: that is no more, and nobody answers for it.
    /// (Who goes on itself under another name has parted with others, who may bear the old one.)
    fn on_name(&mut self, seat: u8, cell: Cell, agent: NodeId) {
        let before = self.named.insert(seat, (cell, agent));
        let follows = before.filter(|&(former, of)| former != cell && of != agent);
        let Some((former, of)) = follows else {
            return;
        };
        if !self.named.values().any(|&(name, _)| name == former) {
            self.tell_ended(&[of]);
        }
    }

    /// We are the top, and some below are gone: the others hear at once which part of floors and
    /// ceilings is theirs now.
    pub(super) fn deal_again(&mut self) {
        self.among = alone(&self.demand_below());
        for below in self.below.values_mut() {
            below.judged = 0;
        }
    }

    pub(super) fn knows(&self, id: NodeId) -> bool {
        self.below.contains_key(&id)
    }

    /// One below is connected anew: it may have missed what it was told.
    pub(super) fn greet_again(&mut self, id: NodeId) {
        if let Some(below) = self.below.get_mut(&id) {
            below.greeted = false;
        }
    }

    pub(super) fn on_report(&mut self, from: NodeId, report: Report) {
        let Some(below) = self.below.get_mut(&from) else {
            return;
        };
        // Who lost its post for a moment has forgotten what it was told.
        below.greeted &= !report.begins || below.told.is_empty();
        below.cells = report.cells.0;
        if self.level == 2 {
            // The agent of a cell speaks for itself alone.
            below.cells.retain(|listed| listed.price.agent == from);
            below.cells.truncate(1);
            for listed in &mut below.cells {
                listed.near = true;
                listed.silent = self.silence.permille(listed.price.cell);
            }
        }
        if let Some(sums) = report.sums {
            below.sums = Some(sums);
            below.demand = report.demand.0;
            below.spent = report.spent.0;
        }
        let named = below.cells.first().map(|listed| listed.price.cell);
        if let Some(cell) = named.filter(|_| self.level == 2) {
            let seat = below.seat;
            self.on_name(seat, cell, from);
        }
    }

    /// Whether neither we have told the hub above anything, nor it us.
    pub(super) fn begins(&self) -> bool {
        self.reported.is_empty() && self.above.is_empty()
    }

    /// What the hub above tells of cells elsewhere.
    pub(super) fn on_board(&mut self, board: &Board) {
        take(&mut self.above, board);
        if board.fresh {
            // It begins, and knows nothing of us.
            self.reported.clear();
        }
        if board.verdict.is_some() {
            self.verdict = board.verdict;
            self.among.clone_from(&board.demand.0);
            self.fits.clone_from(&board.fits.0);
            self.replicas.clone_from(&board.replicas.0);
        }
    }

    /// Whether all below have told their sums of `epoch`.
    pub(super) fn is_summed(&self, epoch: u64) -> bool {
        let mut below = self.below.values();
        below.all(|below| below.sums.is_some_and(|sums| sums.is_of(epoch)))
    }

    /// The sums of `epoch` over all below who have told theirs.
    pub(super) fn sums(&self, epoch: u64) -> Sums {
        let mut whole = Sums {
            epoch,
            ..Sums::default()
        };
        for below in self.below.values() {
            // Who has not told any stands for one cell at least.
            let of = below.sums.map_or(1, |sums| sums.of.max(1));
            whole.of = whole.of.saturating_add(of);
            if let Some(sums) = below.sums.filter(|sums| sums.is_of(epoch)) {
                whole.utility += sums.utility;
                whole.cells = whole.cells.saturating_add(sums.cells);
                for (bound, more) in whole.bounds.iter_mut().zip(sums.bounds) {
                    *bound += more;
                }
            }
        }
        whole
    }

    /// What applications could use below, the largest first and no more than fit into a message.
    pub(super) fn demand_below(&self) -> Vec<Demand> {
        let all = self.below.values().flat_map(|below| &below.demand);
        largest(all.copied())
    }

    /// What slots cost applications with a budget below.
    pub(super) fn spent_below(&self) -> Vec<Spent> {
        let all = self.below.values().flat_map(|below| &below.spent);
        dearest(all.copied())
    }

    /// As a hub of cells: an epoch has ended, and who told nothing of it was silent.
    pub(super) fn listen(&mut self, epoch: u64) {
        if self.level == 2 {
            let told = self.below.values();
            let told = told.filter(|below| below.sums.is_some_and(|sums| sums.is_of(epoch)));
            let cells = told.flat_map(|below| &below.cells);
            let cells = cells.map(|listed| listed.price.cell);
            self.silence.note(epoch, &cells.collect());
        }
    }

    /// Cells that may have replicas of an application, and how many slots it could use there. What
    /// a cluster of several could use counts alike for those of them that we know.
    pub(super) fn candidates(&self, app: u64) -> Vec<Candidate<'_>> {
        let of_cluster = |below: &Below| {
            let demand = below.demand.iter().find(|demand| demand.app == app);
            demand.map_or(0.0, |demand| f64::from(demand.slots)) / below.cells.len() as f64
        };
        let below = self.below.values().flat_map(|below| {
            let demand = of_cluster(below);
            let cells = below.cells.iter();
            cells.map(move |listed| Candidate { listed, demand })
        });
        below.collect()
    }

    /// We are the top: this is the verdict over all, what applications could use everywhere, how
    /// many slots fit into their budgets, and where they may have replicas.
    pub(super) fn judge(
        &mut self,
        verdict: Verdict,
        fits: Vec<(u64, Slots)>,
        replicas: Vec<Replicas>,
    ) {
        self.verdict = Some(verdict);
        self.fits = fits;
        self.replicas = replicas;
        self.among = alone(&self.demand_below());
    }

    /// The cheapest cells below, for the hub above.
    pub(super) fn cheapest(&self) -> Vec<Listed> {
        let cells = self.below.values().flat_map(|below| &below.cells);
        cheapest(cells, CELLS_MAX)
    }

    /// The same, if it is news to the hub above.
    pub(super) fn cheapest_news(&mut self) -> Option<Vec<Listed>> {
        let cheapest = self.cheapest();
        let news = cheapest != self.reported;
        self.reported.clone_from(&cheapest);
        news.then_some(cheapest)
    }

    /// What each below is to be told now.
    pub(super) fn boards(&mut self, connected: impl Fn(NodeId) -> bool) -> Vec<(NodeId, Board)> {
        let ids: Vec<_> = self
            .below
            .keys()
            .copied()
            .filter(|&id| connected(id))
            .collect();
        let mut boards = Vec::new();
        let judged = self.verdict.map_or(0, |verdict| verdict.epoch);
        let is_due = |below: &Below| judged > below.judged || !below.greeted;
        let mut among = if self.below.values().any(is_due) {
            self.in_a_row()
        } else {
            BTreeMap::new()
        };
        let (fits, replicas) = (self.fits.clone(), self.replicas.clone());
        for id in ids {
            let Some(mut below) = self.below.remove(&id) else {
                continue;
            };
            let shown = self.shown(id, &below);
            let verdict = self.verdict;
            let level = self.level;
            let verdict = verdict.filter(|verdict| verdict.epoch > below.judged || !below.greeted);
            let news = below.news(&shown);
            let mut ended = std::mem::take(&mut below.ended);
            let still = news.0.is_empty() && news.1.is_empty();
            let quiet = still && ended.is_empty() && verdict.is_none();
            if quiet && below.greeted {
                self.below.insert(id, below);
                continue;
            }
            let (mut cells, mut gone) = (news.0.into_iter().peekable(), news.1);
            let mut fresh = !std::mem::replace(&mut below.greeted, true);
            below.judged = verdict.map_or(below.judged, |verdict| verdict.epoch);
            let mut verdict =
                verdict.map(|verdict| (verdict, among.remove(&id).unwrap_or_default()));
            loop {
                let (verdict, demand) = verdict.take().unzip();
                let with_it = verdict.map(|_| (fits.clone(), replicas.clone()));
                let (fits, replicas) = with_it.unwrap_or_default();
                let board = Board {
                    level,
                    fresh: std::mem::take(&mut fresh),
                    cells: Few(cells.by_ref().take(CELLS_MAX).collect()),
                    gone: Few(gone.drain(..gone.len().min(GONE_MAX)).collect()),
                    ended: Few(std::mem::take(&mut ended)),
                    verdict,
                    demand: Few(demand.unwrap_or_default()),
                    fits: Few(fits),
                    replicas: Few(replicas),
                    clock_ms: 0,
                };
                boards.push((id, board));
                if cells.peek().is_none() && gone.is_empty() {
                    break;
                }
            }
            self.below.insert(id, below);
        }
        boards
    }

    /// Where each below stands among all who could use slots, as [`Among`] has it.
    fn in_a_row(&self) -> BTreeMap<NodeId, Vec<(u64, Among)>> {
        let mut next = self.among.clone();
        let below = self.below.iter().map(|(&id, below)| {
            let mut here = next.clone();
            for ((app, among), (_, next)) in here.iter_mut().zip(&mut next) {
                let own = below.demand.iter().find(|demand| demand.app == *app);
                among.end = among.before + own.map_or(0.0, |demand| demand.slots);
                next.before = among.end;
            }
            (id, here)
        });
        below.collect()
    }

    /// What `id` may trade with: cells of the others, and some that are farther away. `below` is
    /// what it is itself.
    fn shown(&self, id: NodeId, below: &Below) -> Vec<Shown<'_>> {
        let others = self.below.values().flat_map(|below| &below.cells);
        // Always the same one of several: they are near each other.
        let listed = below.cells.iter().min_by_key(|listed| listed.price.cell);
        let place = listed.map_or(Place::default(), |listed| listed.place);
        let knows = |cell| below.told.contains_key(&cell);
        let hearer = Hearer { id, place };
        let mut shown = Vec::new();
        let far = if self.level == 2 {
            shown.extend(others.map(|listed| Shown { listed, near: true }));
            choose(self.above.values(), hearer, knows, FAR_MAX)
        } else {
            let all = others.chain(self.above.values());
            choose(all, hearer, knows, FAR_OF_HUB_MAX)
        };
        shown.extend(far.into_iter().map(|listed| Shown {
            listed,
            near: false,
        }));
        shown
    }
}

/// A cell that somebody is to hear of.
struct Shown<'a> {
    listed: &'a Listed,
    /// Whether it hears of the hearer too.
    near: bool,
}

impl Below {
    /// What of `shown` it does not know yet, and what is not there any more. Marks both as told.
    fn news(&mut self, shown: &[Shown<'_>]) -> (Vec<Listed>, Vec<Cell>) {
        if !self.greeted {
            self.told.clear();
        }
        let mut left = std::mem::take(&mut self.told);
        let mut news = Vec::new();
        for &Shown { listed, near } in shown {
            let cell = listed.price.cell;
            let state = (listed.price.quote.version, listed.price.epoch);
            let before = left.remove(&cell);
            if self.told.insert(cell, state).is_none() && before != Some(state) {
                news.push(Listed {
                    near,
                    ..listed.clone()
                });
            }
        }
        (news, left.into_keys().collect())
    }
}

/// Puts what a board says into a table of cells. Whether any came, went or moved.
pub(super) fn take(cells: &mut BTreeMap<Cell, Listed>, board: &Board) -> bool {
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

fn cheapest<'a>(cells: impl Iterator<Item = &'a Listed>, most: usize) -> Vec<Listed> {
    let mut cells: Vec<_> = cells.collect();
    cells.sort_by_key(|listed| (listed.price.quote.asks.last(), listed.price.cell));
    cells.dedup_by_key(|listed| listed.price.cell);
    let cheapest = cells.into_iter().take(most);
    let far = cheapest.map(|listed| Listed {
        near: false,
        ..listed.clone()
    });
    far.collect()
}

/// Where a cluster stands that is all there is.
pub(super) fn alone(demand: &[Demand]) -> Vec<(u64, Among)> {
    let all = demand.iter().map(|&Demand { app, slots }| {
        let total = slots;
        let (before, end) = (0.0, total);
        (app, Among { before, end, total })
    });
    all.collect()
}

/// Sums by application, the largest first.
pub(super) fn largest(all: impl Iterator<Item = Demand>) -> Vec<Demand> {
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
