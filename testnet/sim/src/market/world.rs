//! Generates the market of a scenario from a seed: cells of nearby nodes, and demand for their
//! slots.
//!
//! Nodes cluster around the centres of [`Regions`]. A cell has about 24 nearby nodes, like a
//! level-1 cluster of dicast, and its most central node is the agent. Each cell is the home of one
//! region. Application popularity and region size are log-normal, so a few account for most of the
//! demand. Applications cycle through all kinds of utility curve.

use opus_core::{Rng, Seed};
use opus_model::{
    service::{Service, Timely},
    terms::{TIER_DEFAULT, Terms, Worth},
    utility::{Curve, Shape},
};
use opus_net::Regions;
use opus_optimum::instance::{App, Cell, Instance, Region};
use rand::RngExt;
use serde::{Deserialize, Serialize};

use crate::kind::{ScenarioError, ensure, within};

/// Nodes per cell: the typical size of a level-1 cluster.
pub(super) const CELL_NODES: usize = 24;

/// Maximum number of nodes, the same as for dicast scenarios.
const NODES_MAX: usize = 100_000;
/// Maximum number of applications.
const APPS_MAX: usize = 1_000;

/// Parameters of a generated market.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MarketWorld {
    /// Number of nodes. Every 24 form a cell.
    pub nodes: usize,
    /// Number of applications. Each has demand in every region.
    pub apps: usize,
    /// Total demand as a fraction of all slots.
    #[serde(default = "one")]
    pub load: f64,
    /// Number of nearest cells that may serve a region. The default is all cells.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reach: Option<usize>,
}

const fn one() -> f64 {
    1.0
}

impl MarketWorld {
    /// Validates the parameters. The error holds the field name and the problem.
    pub(super) fn check(&self) -> Result<(), ScenarioError> {
        within("world.nodes", self.nodes, 2 * CELL_NODES..=NODES_MAX)?;
        within("world.apps", self.apps, 1..=APPS_MAX)?;
        within("world.load", self.load, 0.01..=100.0)?;
        ensure(self.reach != Some(0), "world.reach", "must be at least 1")
    }

    pub(super) const fn cells(&self) -> usize {
        self.nodes / CELL_NODES
    }

    /// Generates the market. Equal seeds give equal markets. Panics if the parameters are invalid.
    pub(super) fn draw(&self, seed: Seed) -> Instance {
        let regions = Regions::new(self.nodes, seed).expect("the node count is valid");
        let groups = groups(&regions, self.cells());
        let mut rng = seed.derive("cells", 0).rng();
        let cells: Vec<Cell> = (groups.iter().enumerate())
            .map(|(at, nodes)| Cell {
                name: format!("cell {at}"),
                slots: nodes.iter().map(|_| rng.random_range(1..=4_u64)).sum(),
                reserve: rng.random_range(0.02..0.08),
            })
            .collect();
        let mut rng = seed.derive("apps", 0).rng();
        let apps: Vec<App> = (0..self.apps).map(|at| app(at, &mut rng)).collect();
        let slots: u64 = cells.iter().map(|cell| cell.slots).sum();
        let demand = self.demand(slots, seed);
        Instance {
            apps,
            regions: (demand.into_iter().enumerate())
                .map(|(home, demand)| Region {
                    name: format!("region {home}"),
                    home,
                    demand,
                })
                .collect(),
            delay_ms: self.delays(&regions, &groups),
            cells,
        }
    }

    /// Generates the demand, indexed by region and application.
    fn demand(&self, slots: u64, seed: Seed) -> Vec<Vec<f64>> {
        let mut rng = seed.derive("demand", 0).rng();
        let sizes: Vec<f64> = (0..self.cells())
            .map(|_| log_normal(0.5, &mut rng))
            .collect();
        let popularities: Vec<f64> = (0..self.apps).map(|_| log_normal(1.0, &mut rng)).collect();
        let mut demand: Vec<Vec<f64>> = (sizes.iter())
            .map(|size| {
                let popularities = popularities.iter();
                popularities
                    .map(|popularity| size * popularity * log_normal(0.5, &mut rng))
                    .collect()
            })
            .collect();
        let sum: f64 = demand.iter().flatten().sum();
        let scale = self.load * slots as f64 / sum;
        for demand in demand.iter_mut().flatten() {
            *demand *= scale;
        }
        demand
    }

    /// Returns the one-way delay from each region to each cell in milliseconds. For the home cell,
    /// this is the mean delay from the agent to its members.
    fn delays(&self, regions: &Regions, groups: &[Vec<usize>]) -> Vec<f64> {
        let agents: Vec<usize> = groups.iter().map(|nodes| medoid(regions, nodes)).collect();
        let reach = self.reach.unwrap_or(groups.len());
        let mut delays = Vec::with_capacity(groups.len() * groups.len());
        for (home, nodes) in groups.iter().enumerate() {
            let from = agents[home];
            let mut row: Vec<f64> = (agents.iter())
                .map(|&to| f64::from(regions.one_way_us(from, to)) / 1e3)
                .collect();
            row[home] = total_delay_us(regions, from, nodes) as f64 / nodes.len() as f64 / 1e3;
            let mut near: Vec<usize> = (0..row.len()).collect();
            near.sort_by(|&one, &other| row[one].total_cmp(&row[other]));
            for &far in near.iter().skip(reach) {
                row[far] = f64::INFINITY;
            }
            delays.extend(row);
        }
        delays
    }
}

fn app(at: usize, rng: &mut Rng) -> App {
    let shape = match at % 6 {
        0 => Shape::Log(rng.random_range(2.0..20.0)),
        1 => Shape::Power(rng.random_range(0.3..0.9)),
        2 => Shape::SatExp(rng.random_range(1.0..5.0)),
        3 => Shape::AlphaFair(rng.random_range(0.5..2.0), rng.random_range(0.1..0.5)),
        4 => Shape::Pwl(vec![
            (0.0, 0.0),
            (0.5, rng.random_range(0.6..0.9)),
            (1.0, 1.0),
        ]),
        _ => Shape::Linear,
    };
    let service = match at % 4 {
        3 => Timely::in_order(3.0).map_or(Service::Linear, Service::Timely),
        _ => Service::Linear,
    };
    App {
        name: format!("app {at}"),
        worth: Worth {
            curve: Curve {
                shape,
                scale: log_normal(0.5, rng),
                cap: 1.0,
            },
            service,
        },
        terms: Terms {
            tier: TIER_DEFAULT,
            ..Terms::default()
        },
        delay_cost: 0.002 * log_normal(0.8, rng),
        move_cost: 0.0,
    }
}

/// Samples a log-normal value with median 1.
pub(super) fn log_normal(sigma: f64, rng: &mut Rng) -> f64 {
    // Twelve uniform draws have variance 1 and mean 6: nearly normal.
    let sum: f64 = (0..12).map(|_| rng.random::<f64>()).sum();
    libm::exp(sigma * (sum - 6.0))
}

/// Groups nodes into cells by recursively splitting the plane across its longer side.
fn groups(regions: &Regions, cells: usize) -> Vec<Vec<usize>> {
    let mut parts = vec![((0..regions.len()).collect::<Vec<_>>(), cells)];
    let mut groups = Vec::with_capacity(cells);
    while let Some((mut nodes, cells)) = parts.pop() {
        if cells == 1 {
            groups.push(nodes);
            continue;
        }
        let place = |node: usize| regions.place(node);
        let width = |along: fn(opus_net::Point) -> i32| {
            let places = nodes.iter().map(|&node| along(place(node)));
            let (min, max) = (places.clone().min(), places.max());
            max.unwrap_or(0) - min.unwrap_or(0)
        };
        let is_wide = width(|place| place.x_us) > width(|place| place.y_us);
        nodes.sort_by_key(|&node| {
            let along = place(node);
            (if is_wide { along.x_us } else { along.y_us }, node)
        });
        let rest = nodes.split_off(nodes.len() * (cells / 2) / cells);
        parts.push((rest, cells - cells / 2));
        parts.push((nodes, cells / 2));
    }
    groups
}

/// Returns the member with the lowest total delay to the others.
fn medoid(regions: &Regions, nodes: &[usize]) -> usize {
    let nearest = nodes
        .iter()
        .min_by_key(|&&node| total_delay_us(regions, node, nodes));
    *nearest.expect("a cell has nodes")
}

fn total_delay_us(regions: &Regions, from: usize, nodes: &[usize]) -> u64 {
    let delays = nodes.iter().map(|&to| regions.one_way_us(from, to));
    delays.map(u64::from).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_are_compact_and_demand_matches_the_load() {
        let world = MarketWorld {
            nodes: 600,
            apps: 12,
            load: 1.5,
            reach: Some(10),
        };
        let instance = world.draw(Seed::new(4));
        instance.check().unwrap();
        assert_eq!((instance.cells.len(), instance.regions.len()), (25, 25));
        let slots: u64 = instance.cells.iter().map(|cell| cell.slots).sum();
        // 600 draws of 1 to 4: 1,500 with a deviation of 27.
        assert!((1_365..=1_635).contains(&slots), "{slots}");
        let demand = instance.regions.iter().flat_map(|region| &region.demand);
        let demand: f64 = demand.sum();
        assert!((demand / slots as f64 - 1.5).abs() < 1e-9);
        for (home, row) in instance.delay_ms.chunks(25).enumerate() {
            assert_eq!(row.iter().filter(|delay| delay.is_finite()).count(), 10);
            let own = row[home];
            let nearer = row.iter().filter(|&&delay| delay < own).count();
            assert!(
                nearer <= 5,
                "{nearer} cells are nearer to region {home} than its own"
            );
        }
        assert_eq!(world.draw(Seed::new(4)), instance);
        assert_ne!(world.draw(Seed::new(5)), instance);
    }
}
