//! The running protocol as a series of Figure 2: whole nodes in the simulator, which know nobody
//! but three contacts, and build the tree by what they measure.
//!
//! Its trees are the parents that members claim when the run ends. Links are perfect and a node has
//! room for as many children as the protocol allows, since the central LAST has no limit either.

use std::sync::{
    Mutex, PoisonError,
    atomic::{AtomicUsize, Ordering},
};

use anyhow::{Context, ensure};
use opus_model::{Stretch, Tree};
use opus_sim::{
    Delays, Expect, RunOptions, Scenario,
    scenario::{App, Topology, Transport},
};

use super::{
    series::{Series, Trees},
    worlds::World,
};
use crate::run::complain;

/// Where the protocol is sampled unless asked otherwise: a run takes seconds.
pub(super) const ALPHAS: [f64; 6] = [1.1, 1.25, 1.4, 1.5, 2.0, f64::INFINITY];

/// The largest knob that a spec may have. Of a tree of a few hundred members no member is later by
/// so much, so that it stands for infinity.
const ALPHA_MAX: f64 = 16.0;

/// Virtual seconds of a run: as long as the scenarios `overlay-last-*` take to come to rest.
const DURATION_S: u32 = 400;

/// The most children that a node may have.
const CAP: u8 = 64;

/// Builds all trees, a run a thread, on all cores. The seed of a run is the number of its world.
///
/// Errors: a member hangs on nobody at the end of a run; names the run. Invariants that broke are
/// told on standard error.
pub(super) fn series(worlds: &[World], alphas: &[f64]) -> anyhow::Result<Series> {
    let jobs: Vec<(f64, usize)> = alphas
        .iter()
        .flat_map(|&alpha| (0..worlds.len()).map(move |at| (alpha, at)))
        .collect();
    let mut built = in_parallel(jobs.len(), |job| {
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

/// What `run` gives for each of `jobs` numbers, in order.
fn in_parallel<T: Send>(jobs: usize, run: impl Fn(usize) -> T + Sync) -> Vec<T> {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let next = AtomicUsize::new(0);
    let done = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..cores.min(jobs) {
            scope.spawn(|| {
                loop {
                    let job = next.fetch_add(1, Ordering::Relaxed);
                    if job >= jobs {
                        return;
                    }
                    let given = run(job);
                    done.lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .push((job, given));
                }
            });
        }
    });
    let mut done = done.into_inner().unwrap_or_else(PoisonError::into_inner);
    done.sort_by_key(|&(job, _)| job);
    done.into_iter().map(|(_, given)| given).collect()
}

fn tree(world: &World, alpha: f64, seed: u64) -> anyhow::Result<Tree> {
    let scenario = scenario(alpha.min(ALPHA_MAX));
    let delays = Delays::Matrix(world.matrix.clone());
    let (outcome, _) = opus_sim::run(&scenario, &delays, seed, RunOptions::default())?;
    // The figure is about the trees at the end; what went wrong on the way is not hidden.
    if let Some(first) = outcome.broken.first() {
        let (count, at_s) = (outcome.broken_total, first.at.as_micros() / 1_000_000);
        complain(&format!(
            "at alpha {alpha}, world {seed}, {count} times an invariant did not hold, first after \
             {at_s} s: {}",
            first.sentence
        ));
    }
    let unattached = outcome.figures.unattached_end;
    ensure!(unattached == 0, "{unattached} members hang on nobody");
    Ok(Tree::new(outcome.parent)?)
}

fn scenario(alpha: f64) -> Scenario {
    Scenario {
        name: "fig2".to_owned(),
        claim: "the protocol gives Figure 2".to_owned(),
        topology: Topology::Matrix("of the world".to_owned()),
        nodes: None,
        duration_s: DURATION_S,
        seeds: vec![0],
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
        expect: Expect::default(),
        homes: None,
        prices: None,
        ci: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_in_parallel_come_back_in_order() {
        let squares = in_parallel(50, |job| job * job);
        assert!(
            squares
                .iter()
                .enumerate()
                .all(|(job, &square)| square == job * job)
        );
        assert_eq!(squares.len(), 50);
    }

    #[test]
    fn the_scenario_of_every_alpha_is_lawful() {
        for alpha in ALPHAS {
            scenario(alpha.min(ALPHA_MAX)).check().unwrap();
        }
    }
}
