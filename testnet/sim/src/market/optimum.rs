//! Compares the utility of the current leases with the optimum.
//!
//! During a flash crowd, solving for a few hundred cells takes seconds. The run does not depend on
//! the result, so snapshots are collected and then solved on all threads.

use std::collections::BTreeMap;

use opus_market::{Money, cell::AppTerms};
use opus_model::{
    money::{micro, value},
    terms::Table,
};
use opus_net::Topology;
use opus_optimum::{
    allocate::{AllotmentRow, Market},
    instance::{self, Instance},
};

use super::deployment::{Deployment, LATENCY_MS, RESERVE};
use crate::threads::Threads;

/// Consecutive snapshots that one solver evaluates, each starting from the previous solution.
const SERIES_SNAPSHOTS: usize = 4;
/// Maximum series awaiting evaluation: about 50 MB with 10,000 nodes. Overflow: all are solved.
const SERIES_MAX: usize = 16;

/// A snapshot of all cells, ordered by agent, with their demand and their running slots.
#[derive(Debug)]
pub(super) struct LeaseSnapshot {
    pub(super) agents: Vec<usize>,
    pub(super) demand: Vec<Vec<f64>>,
    pub(super) slots: Vec<u64>,
    pub(super) rows: Vec<AllotmentRow>,
}

impl LeaseSnapshot {
    /// Returns the number of cells and the total number of slots.
    pub(super) fn size(&self) -> (usize, u64) {
        (self.agents.len(), self.slots.iter().sum())
    }
}

/// An exact solver with global knowledge.
#[derive(Debug)]
pub(super) struct OptimumSolver {
    apps: Vec<AppTerms>,
    topology: Topology,
    /// The agents, slots and solved market of the previous snapshot.
    known: Option<(Vec<usize>, Vec<u64>, Market)>,
}

/// Computes the utility of a run's snapshots as fractions of the optimum.
pub(super) struct Evaluator {
    threads: Threads,
    waiting: Vec<Series>,
    shares: Vec<f64>,
}

/// Consecutive snapshots with their solver and their results.
struct Series {
    solver: OptimumSolver,
    snapshots: Vec<LeaseSnapshot>,
    shares: Vec<f64>,
}

impl Evaluator {
    pub(super) const fn new(threads: Threads) -> Self {
        Self {
            threads,
            waiting: Vec::new(),
            shares: Vec::new(),
        }
    }

    /// Submits the next snapshot of `deployment`.
    pub(super) fn submit(&mut self, deployment: &Deployment, leased: LeaseSnapshot) {
        let open = self.waiting.last_mut();
        if let Some(series) = open.filter(|series| series.snapshots.len() < SERIES_SNAPSHOTS) {
            series.snapshots.push(leased);
            return;
        }
        if self.waiting.len() == SERIES_MAX {
            self.solve();
        }
        self.waiting.push(Series {
            solver: OptimumSolver::new(deployment),
            snapshots: vec![leased],
            shares: Vec::new(),
        });
    }

    /// Returns one fraction per snapshot, in order.
    pub(super) fn shares(mut self) -> Vec<f64> {
        self.solve();
        self.shares
    }

    fn solve(&mut self) {
        let waiting = std::mem::take(&mut self.waiting);
        let solved = self.threads.each(waiting, |series| {
            let snapshots = series.snapshots.drain(..);
            series.shares = snapshots.map(|it| series.solver.share(it)).collect();
            series.solver.known = None;
        });
        let shares = solved.into_iter().flat_map(|series| series.shares);
        self.shares.extend(shares);
    }
}

impl OptimumSolver {
    pub(super) fn new(deployment: &Deployment) -> Self {
        Self {
            apps: deployment.apps.clone(),
            topology: deployment.topology.clone(),
            known: None,
        }
    }

    /// Returns the utility of `leased` as a fraction of the optimum. Snapshots must be in time
    /// order.
    pub(super) fn share(&mut self, leased: LeaseSnapshot) -> f64 {
        let LeaseSnapshot {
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

    /// Returns the market for a snapshot. If only demand changed, the previous solution is reused,
    /// because solving hundreds of cells from scratch takes seconds.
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
            Market::new(instance).expect("the instance is built from valid parts")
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

/// Returns the utility of `rows`, net of delay cost and reserve price.
fn worth(market: &Market, rows: &[AllotmentRow]) -> f64 {
    let mut slots: BTreeMap<(usize, usize), usize> = BTreeMap::new();
    let mut spent = 0;
    for row in rows {
        let delay = market.instance().delay_cost(row.app, row.region, row.cell);
        // A slot out of reach serves no users, so it gets the maximum cost.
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
