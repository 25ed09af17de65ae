//! What the slots of a moment are worth, by what they could be worth at best.
//!
//! In a crowd the best allotment of some hundred cells takes seconds, and nothing in the run
//! depends on it. A caller with a second core has it reckoned there, while the run goes on.

use std::collections::BTreeMap;

use opus_market::{Money, cell::AppTerms};
use opus_model::{
    money::{micro, value},
    terms::Table,
};
use opus_net::Topology;
use opus_optimum::{
    allocate::{Market, Row},
    instance::{self, Instance},
};

use super::town::{LATENCY_MS, RESERVE, Town};

/// All cells at a moment, by their agents: what their users want, and what runs.
#[derive(Debug)]
pub struct Leased {
    pub(super) agents: Vec<usize>,
    pub(super) demand: Vec<Vec<f64>>,
    pub(super) slots: Vec<u64>,
    pub(super) rows: Vec<Row>,
}

impl Leased {
    /// Cells, and slots of all of them.
    pub(super) fn size(&self) -> (usize, u64) {
        (self.agents.len(), self.slots.iter().sum())
    }
}

/// Who knows everything, and takes the time to use it.
#[derive(Debug)]
pub struct Best {
    apps: Vec<AppTerms>,
    topology: Topology,
    /// The best allotment of the last moment, and of which agents and slots.
    known: Option<(Vec<usize>, Vec<u64>, Market)>,
}

/// Who reckons the shares of a run.
pub trait Judge {
    /// The next moment.
    fn look(&mut self, leased: Leased);
    /// The share of each, in order.
    fn shares(self: Box<Self>) -> Vec<f64>;
}

/// Reckons at once, while the run waits.
struct Here(Best, Vec<f64>);

impl Judge for Here {
    fn look(&mut self, leased: Leased) {
        let share = self.0.share(leased);
        self.1.push(share);
    }

    fn shares(self: Box<Self>) -> Vec<f64> {
        self.1
    }
}

/// A judge for who has no second core.
pub(super) fn here(best: Best) -> Box<dyn Judge> {
    Box::new(Here(best, Vec::new()))
}

impl Best {
    pub(super) fn new(town: &Town) -> Self {
        Self {
            apps: town.apps.clone(),
            topology: town.topology.clone(),
            known: None,
        }
    }

    /// What all that runs is worth, by what it could be at best. Moments come in order.
    pub fn share(&mut self, leased: Leased) -> f64 {
        let Leased {
            agents,
            demand,
            slots,
            rows,
        } = leased;
        let market = self.market(agents, demand, slots);
        let have = worth(market, &rows);
        market.solve();
        let best = value(market.utility());
        if best > 0.0 { have / best } else { 1.0 }
    }

    /// The market of all cells. Where only demand has changed since the last look, it goes on from
    /// there: a new one of hundreds of cells takes seconds.
    fn market(
        &mut self,
        agents: Vec<usize>,
        demand: Vec<Vec<f64>>,
        slots: Vec<u64>,
    ) -> &mut Market {
        let known = self.known.take();
        let known = known.filter(|(of, had, _)| (of, had) == (&agents, &slots));
        let market = if let Some((.., mut market)) = known {
            for (region, demand) in demand.into_iter().enumerate() {
                for (app, slots) in demand.into_iter().enumerate() {
                    let known = market.instance().regions[region].demand[app];
                    if known.to_bits() != slots.to_bits() {
                        market.demand(app, region, slots);
                    }
                }
            }
            market
        } else {
            let instance = self.instance(&agents, demand, &slots);
            Market::new(instance).expect("an instance of lawful parts")
        };
        &mut self.known.insert((agents, slots, market)).2
    }

    fn instance(&self, agents: &[usize], demand: Vec<Vec<f64>>, slots: &[u64]) -> Instance {
        let name = |at: usize| format!("{at}");
        let far = f64::from(LATENCY_MS);
        let delay = |&from: &usize| {
            let delays = agents.iter().map(move |&to| {
                let ms = if from == to {
                    0.0
                } else {
                    self.topology.rtt_us(from, to) as f64 / 1e3
                };
                if ms <= far { ms } else { f64::INFINITY }
            });
            delays.collect::<Vec<_>>()
        };
        let apps = self
            .apps
            .iter()
            .enumerate()
            .map(|(at, terms)| instance::App {
                name: name(at),
                worth: terms.worth.clone(),
                terms: terms.terms,
                delay_cost: terms.delay_cost,
                move_cost: 0.0,
            });
        let regions = demand.into_iter().enumerate();
        Instance {
            apps: apps.collect(),
            regions: regions
                .map(|(home, demand)| instance::Region {
                    name: name(home),
                    home,
                    demand,
                })
                .collect(),
            cells: slots
                .iter()
                .enumerate()
                .map(|(at, &slots)| instance::Cell {
                    name: name(at),
                    slots,
                    reserve: RESERVE,
                })
                .collect(),
            delay_ms: agents.iter().flat_map(delay).collect(),
        }
    }
}

/// What `rows` are worth, less delay and reserve.
fn worth(market: &Market, rows: &[Row]) -> f64 {
    let mut slots: BTreeMap<(usize, usize), usize> = BTreeMap::new();
    let mut spent = 0;
    for row in rows {
        let delay = market.instance().delay_cost(row.app, row.region, row.cell);
        // Who is out of reach serves nobody, and it shows.
        let cost = delay.unwrap_or(Money::MOST.0) + micro(RESERVE);
        spent += i128::from(row.slots) * i128::from(cost);
        *slots.entry((row.app, row.region)).or_default() += row.slots as usize;
    }
    let gains = slots.into_iter().flat_map(|((app, region), slots)| {
        let table = market.table(app, region).map(Table::worth);
        table.unwrap_or_default().iter().take(slots)
    });
    value(gains.map(|&gain| i128::from(gain)).sum::<i128>() - spent)
}
