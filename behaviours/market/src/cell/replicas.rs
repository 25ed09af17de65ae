//! Replica sets: the cells in which a service with consistent replicas may hold slots.
//!
//! Trades allocate slots within seconds, one slot and one region at a time. That is not enough for
//! replicas that must agree, because each additional cell can make writes fail more often for all
//! users. The root hub knows all cells and the global demand, so it selects a replica set for each
//! such application once per minute. All other cells are then barred, and the exchange moves the
//! slots.
//!
//! # Limits
//!
//! - A cell's availability is the fraction of epochs in which its hub received its report, whatever
//!   the cause of a gap. A new hub starts without history.
//! - Half of the requests are assumed to be writes; the ratio is not measured.
//! - With several levels of hubs, the root knows only the cheapest cells.
//! - A replica set expires unless the root repeats it.
//!
//! Source: Opus 2.

use std::collections::{BTreeMap, BTreeSet};

use opus_core::{OverlayId, pack::Few};
use opus_model::{
    availability::{Bid, CellPath, Choice, Consistency, Need, Site, Sites, choose},
    money::value,
};

use super::{
    ctx::TraderCtx,
    terms::AppTerms,
    wire::{Demand, ListedCell, REPLICAS_MAX, Replicas, SETS_MAX},
};
use crate::{Cell, Money};

/// Epochs between two selections for an application: one minute.
const INTERVAL_EPOCHS: u64 = 6;
/// Epochs after which a replica set expires.
const LIFE_EPOCHS: u64 = 60;
/// Selections per epoch. Each takes a few milliseconds.
const SELECTIONS_MAX: usize = 4;
/// Candidate cells per selection: current replicas first, then by demand.
const CANDIDATES_MAX: usize = 12;

/// Requests per second that one slot answers, as in a dry run of a spec.
const REQUESTS: f64 = 100.0;
/// Fraction of requests that are writes.
const WRITES: f64 = 0.5;
/// Assumed length of an outage. A cell replaces a failed agent within this time.
const OUTAGE_S: f64 = 60.0;

/// Cost of a move relative to a replica's price. A moving replica runs twice for one minute, which
/// must pay off within ten.
const MOVE_COST: f64 = 0.1;
/// Minimum improvement for a new set, as a fraction of the service's total value.
const GAIN_MIN: f64 = 0.002;

/// Epochs of outage history, one day. Beyond it, the counts are halved.
const HISTORY_MAX: u32 = 8_640;
/// Consecutive silent epochs after which a cell is forgotten: one hour.
const FORGET_EPOCHS: u32 = 360;
/// Cells with an outage history. Overflow: further cells count as new.
const CELLS_MAX: usize = 256;

/// The known replica set of each application, and the epoch in which it was received.
#[derive(Debug, Default)]
pub(super) struct ReplicaSets(BTreeMap<u64, (u64, Vec<Cell>)>);

impl ReplicaSets {
    /// Stores the sets of a board and removes expired ones.
    pub(super) fn update(&mut self, ctx: &TraderCtx, sets: &[Replicas]) {
        for (app, cells) in sets {
            if consistent_terms(ctx, *app).is_some() && !cells.0.is_empty() {
                self.0.insert(*app, (ctx.epoch(), cells.0.clone()));
            }
        }
        self.expire(ctx, LIFE_EPOCHS);
    }

    /// Expires sets sooner while this cell has no hub, since they refer to other cells.
    pub(super) fn expire_isolated(&mut self, ctx: &TraderCtx) {
        self.expire(ctx, INTERVAL_EPOCHS);
    }

    fn expire(&mut self, ctx: &TraderCtx, epochs: u64) {
        let epoch = ctx.epoch();
        self.0.retain(|&app, (received, _)| {
            epoch.saturating_sub(*received) < epochs && consistent_terms(ctx, app).is_some()
        });
    }

    /// Replaces a merged cell with its successor in all sets.
    pub(super) fn replace_cell(&mut self, cell: Cell, successor: Cell) {
        for (_, cells) in self.0.values_mut() {
            if let Some(merged) = cells.iter_mut().find(|known| **known == cell) {
                *merged = successor;
            }
        }
    }

    /// At the root hub, selects new sets for the applications in `demand` that are due.
    pub(super) fn select<'a>(
        &self,
        ctx: &TraderCtx,
        demand: Vec<Demand>,
        candidates: impl Fn(u64) -> Vec<Candidate<'a>>,
    ) -> Vec<Replicas> {
        let epoch = ctx.epoch();
        let demanded = demand.into_iter().filter(|demand| demand.slots > 0.0);
        let mut due: Vec<_> = demanded
            .map(|demand| {
                (
                    self.0.get(&demand.app).map(|&(received, _)| received),
                    demand.app,
                )
            })
            .filter(|&(received, app)| {
                let is_recent =
                    received.is_some_and(|at| epoch.saturating_sub(at) < INTERVAL_EPOCHS);
                !is_recent && consistent_terms(ctx, app).is_some()
            })
            .collect();
        due.sort_unstable();
        due.truncate(SELECTIONS_MAX);
        let sets = due.into_iter().filter_map(|(_, app)| {
            let before = self.0.get(&app).map_or(&[][..], |(_, cells)| cells);
            let cells = select_cells(consistent_terms(ctx, app)?, &candidates(app), before);
            (!cells.is_empty()).then_some((app, Few(cells)))
        });
        sets.take(SETS_MAX).collect()
    }

    /// Returns whether the replica set of `app` excludes `cell`.
    pub(super) fn is_barred(&self, ctx: &TraderCtx, app: OverlayId, cell: Cell) -> bool {
        let set = self
            .0
            .get(&app.0)
            .filter(|_| consistent_terms(ctx, app.0).is_some());
        set.is_some_and(|(_, cells)| !cells.contains(&cell))
    }
}

/// A cell that could hold replicas, and its demand in slots.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate<'a> {
    pub(super) listed: &'a ListedCell,
    pub(super) demand: f64,
}

/// The number of epochs in which each cell did and did not report.
#[derive(Debug, Default)]
pub(super) struct Outages {
    epoch: u64,
    cells: BTreeMap<Cell, ReportCounts>,
}

#[derive(Clone, Copy, Debug, Default)]
struct ReportCounts {
    reported: u32,
    silent: u32,
    /// Consecutive silent epochs since the last report.
    since: u32,
}

impl Outages {
    /// Records the cells that reported in `epoch`. Each epoch is counted only once.
    pub(super) fn record(&mut self, epoch: u64, reporting: &BTreeSet<Cell>) {
        if epoch <= self.epoch {
            return;
        }
        self.epoch = epoch;
        for &cell in reporting {
            if self.cells.len() < CELLS_MAX {
                self.cells.entry(cell).or_default();
            }
        }
        for (cell, counts) in &mut self.cells {
            if reporting.contains(cell) {
                counts.reported += 1;
                counts.since = 0;
            } else {
                counts.silent += 1;
                counts.since += 1;
            }
            if counts.reported + counts.silent > HISTORY_MAX {
                counts.reported /= 2;
                counts.silent /= 2;
            }
        }
        self.cells.retain(|_, counts| counts.since < FORGET_EPOCHS);
    }

    /// Returns the thousandths of epochs in which `cell` was silent. A prior of 5 in 1,000 epochs
    /// covers new cells and keeps a single silent epoch from moving replicas.
    pub(super) fn permille(&self, cell: Cell) -> u16 {
        let ReportCounts {
            reported, silent, ..
        } = self.cells.get(&cell).copied().unwrap_or_default();
        let share = (1_000 * silent + 5_000) / (reported + silent + 1_000);
        u16::try_from(share).unwrap_or(1_000)
    }
}

/// Selects the replica set of an application. `before` is its current set.
fn select_cells(terms: &AppTerms, candidates: &[Candidate<'_>], before: &[Cell]) -> Vec<Cell> {
    let mut cells = candidates.to_vec();
    let cell = |candidate: &Candidate<'_>| candidate.listed.price.cell;
    cells.sort_by(|one, other| {
        let has = |candidate| before.contains(&cell(candidate));
        let rank = has(other).cmp(&has(one));
        let demand = other.demand.total_cmp(&one.demand);
        rank.then(demand).then(cell(one).cmp(&cell(other)))
    });
    cells.truncate(CANDIDATES_MAX);
    let demand: f64 = cells.iter().map(|candidate| candidate.demand).sum();
    let asks = cells.iter().map(|it| it.listed.price.quote.asks.last());
    let asks: Vec<_> = asks.filter(|&ask| ask <= Money::MOST).collect();
    let sum: f64 = asks.iter().map(|ask| value(ask.0.into())).sum();
    let bid = Bid {
        worth: terms.worth.curve.gain(1.0) * demand,
        // Each replica needs at least one slot.
        each: sum / asks.len().max(1) as f64,
        most: REPLICAS_MAX,
    };
    let need = Need {
        consistency: terms.consistency,
        writes: WRITES,
        outage_s: OUTAGE_S,
    };
    let sites = sites(terms, &cells);
    let had = (0..cells.len()).filter(|&at| before.contains(&cell(&cells[at])));
    let had = Choice::of(&sites, need, bid, had.collect());
    let best = choose(&sites, need, bid, &had.replicas);
    let new = best.replicas.iter().filter(|at| !had.replicas.contains(at));
    let moves = new
        .count()
        .max(had.replicas.len().saturating_sub(best.replicas.len()));
    let threshold = MOVE_COST * bid.each * moves as f64 + GAIN_MIN * bid.worth;
    let adopts = had.replicas.is_empty() || best.value - had.value > threshold;
    let chosen = if adopts { best.replicas } else { had.replicas };
    chosen.into_iter().map(|at| cell(&cells[at])).collect()
}

fn sites(terms: &AppTerms, cells: &[Candidate<'_>]) -> Sites {
    let site = |candidate: &Candidate<'_>| Site {
        region: 0,
        rate: REQUESTS * candidate.demand,
        out: f64::from(candidate.listed.silent.min(1_000)) / 1_000.0,
        room: REQUESTS * f64::from(candidate.listed.slots.0),
    };
    let sites = cells.iter().map(site).collect();
    let latency_ms = f64::from(terms.latency_ms);
    Sites::new(sites, vec![0.0], |u, v| {
        let (one, other) = (cells[u].listed.place, cells[v].listed.place);
        let known = one.is_known() && other.is_known();
        let trip_ms = if known {
            f64::from(one.estimate_us(other)) / 1e3
        } else {
            latency_ms / 2.0
        };
        CellPath {
            // Link failures are already part of the cell's outage rate.
            out: 0.0,
            delay_ms: if trip_ms > latency_ms {
                f64::INFINITY
            } else {
                trip_ms
            },
        }
    })
}

/// Returns the terms of `app` if its replicas must agree.
fn consistent_terms(ctx: &TraderCtx, app: u64) -> Option<&AppTerms> {
    let terms = ctx.apps.get(&OverlayId(app))?;
    (terms.consistency != Consistency::None).then_some(terms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outage_rate_follows_history_from_a_low_prior() {
        let mut outages = Outages::default();
        let both = BTreeSet::from([Cell(1), Cell(2)]);
        let one = BTreeSet::from([Cell(1)]);
        for epoch in 1..=1_000 {
            let reporting = if epoch % 10 == 0 { &one } else { &both };
            outages.record(epoch, reporting);
            // A late report is ignored.
            outages.record(epoch, &BTreeSet::new());
        }
        assert_eq!(outages.permille(Cell(1)), 2);
        assert_eq!(outages.permille(Cell(2)), 52);
        assert_eq!(outages.permille(Cell(3)), 5);
        for epoch in 1_001..=1_400 {
            outages.record(epoch, &one);
        }
        assert_eq!(outages.permille(Cell(2)), 5, "the history has expired");
    }
}
