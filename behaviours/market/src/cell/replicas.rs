//! The slow loop: in which cells an application may have replicas that have to agree.
//!
//! Trades settle within seconds who gets which slot, one slot and one region at a time. Where
//! replicas have to agree, that is not enough: each cell more may make writes of all users fail
//! more often. So the hub at the top, which hears of all cells and of what users everywhere want,
//! chooses the cells, for each application once a minute. Others are out of its reach from then
//! on, and the market moves its slots.
//!
//! Weaknesses. How often a cell is out is how often its hub did not hear from it, whatever lies
//! between; a new hub begins to count anew. Half of the requests are taken to write, since nobody
//! measures it. In networks with several levels of hubs only the cheapest cells are known at the
//! top. A set that nobody repeats is forgotten.
//!
//! Source: Opus 2.

use std::collections::{BTreeMap, BTreeSet};

use opus_core::{OverlayId, pack::Few};
use opus_model::{
    availability::{Bid, Choice, Consistency, Need, Site, Sites, Way, choose},
    money::value,
};

use super::{
    Trader,
    terms::AppTerms,
    wire::{Listed, REPLICAS_MAX, Replicas, SETS_MAX},
};
use crate::{Cell, Money};

/// Epochs between two looks at an application: a minute.
const SLOW: u64 = 6;
/// Epochs after which a set counts no more.
const LASTS: u64 = 60;
/// Applications whose cells are chosen in one epoch: each takes some milliseconds.
const AT_ONCE: usize = 4;
/// Cells among which is chosen: those with replicas, then those with most users.
const CANDIDATES_MAX: usize = 12;

/// Requests that a slot answers a second, as for a trial of a spec.
const REQUESTS: f64 = 100.0;
/// Share of the requests that write.
const WRITES: f64 = 0.5;
/// A cell that loses its agent has another one in less, and is heard again.
const OUTAGE_S: f64 = 60.0;

/// A replica that moves runs twice for a minute, which has to pay within ten.
const MOVE: f64 = 0.1;
/// Sets that are better by less, as a share of all that service is worth, are not.
const CALM: f64 = 0.002;

/// Epochs of which a hub knows whether it heard a cell; older ones fade. A day.
const KNOWN_MAX: u32 = 8_640;
/// Cells that were silent for so many epochs in a row are gone for good. An hour.
const GONE: u32 = 360;
/// Cells whose silence is known. Overflow: others count as new.
const CELLS_MAX: usize = 256;

/// A cell that may have replicas, and how many slots its users could use.
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate<'a> {
    pub(super) listed: &'a Listed,
    pub(super) demand: f64,
}

/// How often cells were silent.
#[derive(Debug, Default)]
pub(super) struct Silence {
    epoch: u64,
    cells: BTreeMap<Cell, Heard>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Heard {
    told: u32,
    silent: u32,
    /// Silent epochs since it was heard last.
    since: u32,
}

impl Silence {
    /// Those who were heard of an epoch. What comes late is not counted again.
    pub(super) fn note(&mut self, epoch: u64, heard: &BTreeSet<Cell>) {
        if epoch <= self.epoch {
            return;
        }
        self.epoch = epoch;
        for &cell in heard {
            if self.cells.len() < CELLS_MAX {
                self.cells.entry(cell).or_default();
            }
        }
        for (cell, counts) in &mut self.cells {
            if heard.contains(cell) {
                counts.told += 1;
                counts.since = 0;
            } else {
                counts.silent += 1;
                counts.since += 1;
            }
            if counts.told + counts.silent > KNOWN_MAX {
                counts.told /= 2;
                counts.silent /= 2;
            }
        }
        self.cells.retain(|_, counts| counts.since < GONE);
    }

    /// Thousandths of the time that a cell was silent. Of a new one nothing is known: it is taken
    /// to have been so for five of a thousand epochs: one silent epoch then moves nobody.
    pub(super) fn permille(&self, cell: Cell) -> u16 {
        let Heard { told, silent, .. } = self.cells.get(&cell).copied().unwrap_or_default();
        let share = (1_000 * silent + 5_000) / (told + silent + 1_000);
        u16::try_from(share).unwrap_or(1_000)
    }
}

/// The cells in which an application may have replicas from now on. `before`: those of now.
fn choice(terms: &AppTerms, candidates: &[Candidate<'_>], before: &[Cell]) -> Vec<Cell> {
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
        // Wherever it is, it takes a slot at least.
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
    let toll = MOVE * bid.each * moves as f64 + CALM * bid.worth;
    let adopts = had.replicas.is_empty() || best.value - had.value > toll;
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
        Way {
            // It is part of how often the hub does not hear a cell.
            out: 0.0,
            delay_ms: if trip_ms > latency_ms {
                f64::INFINITY
            } else {
                trip_ms
            },
        }
    })
}

impl Trader {
    /// As the hub at the top: chooses for those applications whose turn it is.
    pub(super) fn place_replicas(&self, level: u8) -> Vec<Replicas> {
        let (Some(hub), epoch) = (self.hubs.get(&level), self.epoch()) else {
            return Vec::new();
        };
        let told = |app: u64| self.replicas.get(&app);
        let wanted = hub
            .demand_below()
            .into_iter()
            .filter(|demand| demand.slots > 0.0);
        let mut due: Vec<_> = wanted
            .map(|demand| (told(demand.app).map(|(heard, _)| *heard), demand.app))
            .filter(|&(heard, app)| {
                let rests = heard.is_some_and(|heard| epoch.saturating_sub(heard) < SLOW);
                !rests && self.agreeing(app).is_some()
            })
            .collect();
        due.sort_unstable();
        due.truncate(AT_ONCE);
        let chosen = due.into_iter().filter_map(|(_, app)| {
            let before = told(app).map_or(&[][..], |(_, cells)| cells);
            let cells = choice(self.agreeing(app)?, &hub.candidates(app), before);
            (!cells.is_empty()).then_some((app, Few(cells)))
        });
        chosen.take(SETS_MAX).collect()
    }

    /// The terms of an application whose replicas have to agree.
    fn agreeing(&self, app: u64) -> Option<&AppTerms> {
        let terms = self.apps.get(&OverlayId(app))?;
        (terms.consistency != Consistency::None).then_some(terms)
    }

    pub(super) fn on_replicas(&mut self, replicas: &[Replicas]) {
        let epoch = self.epoch();
        for (app, cells) in replicas {
            if self.agreeing(*app).is_some() && !cells.0.is_empty() {
                self.replicas.insert(*app, (epoch, cells.0.clone()));
            }
        }
        self.keep_replicas(LASTS);
    }

    /// Our cell is alone: if it is so for long, what was chosen among others means nothing.
    pub(super) fn forget_replicas(&mut self) {
        self.keep_replicas(SLOW);
    }

    fn keep_replicas(&mut self, epochs: u64) {
        let epoch = self.epoch();
        let mut known = std::mem::take(&mut self.replicas);
        known.retain(|&app, (heard, _)| {
            epoch.saturating_sub(*heard) < epochs && self.agreeing(app).is_some()
        });
        self.replicas = known;
    }

    /// Whether an application may have no replica in this cell.
    pub(super) fn is_barred(&self, app: OverlayId, cell: Cell) -> bool {
        let chosen = self
            .replicas
            .get(&app.0)
            .filter(|_| self.agreeing(app.0).is_some());
        chosen.is_some_and(|(_, cells)| !cells.contains(&cell))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cell_is_as_silent_as_it_was_and_a_new_one_hardly() {
        let mut silence = Silence::default();
        let both = BTreeSet::from([Cell(1), Cell(2)]);
        let one = BTreeSet::from([Cell(1)]);
        for epoch in 1..=1_000 {
            let heard = if epoch % 10 == 0 { &one } else { &both };
            silence.note(epoch, heard);
            // A late word changes nothing.
            silence.note(epoch, &BTreeSet::new());
        }
        assert_eq!(silence.permille(Cell(1)), 2);
        assert_eq!(silence.permille(Cell(2)), 52);
        assert_eq!(silence.permille(Cell(3)), 5);
        for epoch in 1_001..=1_400 {
            silence.note(epoch, &one);
        }
        assert_eq!(silence.permille(Cell(2)), 5, "it is another one by now");
    }
}
