//! The distributed protocol as a series of Figure 2. Simulated nodes start with three contacts and
//! build the tree from their own measurements.
//!
//! A tree consists of the parents that members report at the end of a run. Links are lossless, and
//! the fan-out limit is at its maximum, because the central LAST has none.

use anyhow::{Context, ensure};
use opus_model::{Stretch, Tree};
use opus_sim::{
    Delays, RunOptions, Scenario, ScenarioKind,
    scenario::{App, Topology, Transport},
};

use super::{
    series::{Series, Trees},
    worlds::World,
};
use crate::run::{complain, in_parallel};

/// Default alpha values. There are few, because each run takes seconds.
pub(super) const ALPHAS: [f64; 6] = [1.1, 1.25, 1.4, 1.5, 2.0, f64::INFINITY];

/// The largest valid knob. It stands in for infinity, since a tree of a few hundred members never
/// reaches this stretch.
const ALPHA_MAX: f64 = 16.0;

/// Virtual seconds per run, which is the convergence time of the `overlay-last-*` scenarios.
const DURATION_S: u32 = 400;

/// Maximum children per node.
const CAP: u8 = 64;

/// Builds all trees in parallel, seeding each run with the index of its world.
///
/// Fails if a run ends with an unattached member. Invariant violations go to standard error.
pub(super) fn series(worlds: &[World], alphas: &[f64]) -> anyhow::Result<Series> {
    let jobs: Vec<(f64, usize)> = alphas
        .iter()
        .flat_map(|&alpha| (0..worlds.len()).map(move |at| (alpha, at)))
        .collect();
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let mut built = in_parallel(cores, jobs.len(), |job| {
        let (alpha, at) = jobs[job];
        tree(&worlds[at], alpha, at as u64)
            .with_context(|| format!("the protocol at alpha {alpha}, world {at}"))
    })
    .into_iter();
    let mut trees = Trees::new();
    for &alpha in alphas {
        let of_alpha: anyhow::Result<Vec<Tree>> = built.by_ref().take(worlds.len()).collect();
        trees.push((Stretch::new(alpha)?, of_alpha?));
    }
    Ok(Series::of_trees("protocol", worlds, &trees))
}

fn tree(world: &World, alpha: f64, seed: u64) -> anyhow::Result<Tree> {
    let mut scenario = scenario(alpha.min(ALPHA_MAX));
    scenario.delays = Delays::Matrix(world.matrix.clone());
    let outcome = scenario.run(seed, RunOptions::default())?;
    // The figure only uses the final trees, but violations during the run are still reported.
    if let Some(first) = outcome.broken.first() {
        let (count, at_s) = (outcome.broken_total, first.at.as_micros() / 1_000_000);
        complain(&format!(
            "alpha {alpha}, world {seed}: {count} invariant violations, the first after {at_s} s: \
             {}",
            first.sentence
        ));
    }
    let unattached = outcome.figures.unattached_end;
    ensure!(unattached == 0, "{unattached} members are unattached");
    Ok(Tree::new(outcome.parent)?)
}

fn scenario(alpha: f64) -> Scenario {
    Scenario {
        delays: Delays::default(),
        topology: Topology::Matrix("of the world".to_owned()),
        nodes: None,
        duration_s: DURATION_S,
        conditions: opus_net::Conditions::default(),
        transport: Transport::default(),
        datagrams: true,
        contacts: 3,
        apps: 1,
        app: App {
            alpha,
            cap: CAP,
            ..App::default()
        },
        faults: Vec::new(),
        homes: None,
        prices: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scenario_is_valid_for_every_alpha() {
        for alpha in ALPHAS {
            scenario(alpha.min(ALPHA_MAX)).check().unwrap();
        }
    }
}
