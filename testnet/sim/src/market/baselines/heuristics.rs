//! Baseline policies that know demand but not utility.

use opus_core::Seed;
use opus_model::terms::split;
use opus_optimum::{allocate::AllotmentRow, instance::Instance};
use rand::seq::SliceRandom;

use crate::rounding::to_count;

/// Computes an allotment. Equal seeds give equal results.
pub(super) type Policy = fn(&Instance, Seed) -> Vec<AllotmentRow>;

/// Allots slots in proportion to load, up to each bidder's demand. Autoscalers converge to this.
pub(super) fn proportional(instance: &Instance, _: Seed) -> Vec<AllotmentRow> {
    let mut placement = Placement::new(instance);
    let pairs = pairs(instance);
    let slots: u64 = instance.cells.iter().map(|cell| cell.slots).sum();
    let wants: u64 = pairs.iter().map(|&(.., slots)| slots).sum();
    let demand = pairs
        .iter()
        .map(|&(app, region, _)| instance.regions[region].demand[app]);
    let shares = split(slots.min(wants), &demand.collect::<Vec<_>>());
    for (&(app, region, wants), share) in pairs.iter().zip(shares) {
        placement.place(app, region, share.min(wants));
    }
    placement.rows
}

/// Serves applications completely, in descending order of value per request.
pub(super) fn priority(instance: &Instance, _: Seed) -> Vec<AllotmentRow> {
    let mut placement = Placement::new(instance);
    let mut pairs = pairs(instance);
    let scale = |app: usize| instance.apps[app].worth.curve.scale;
    pairs.sort_by(|one, other| scale(other.0).total_cmp(&scale(one.0)));
    for (app, region, wants) in pairs {
        placement.place(app, region, wants);
    }
    placement.rows
}

/// Gives each request the nearest free slot, in random arrival order.
pub(super) fn nearest(instance: &Instance, seed: Seed) -> Vec<AllotmentRow> {
    let mut placement = Placement::new(instance);
    let mut queue: Vec<(usize, usize)> = (pairs(instance).into_iter())
        .flat_map(|(app, region, wants)| (0..wants).map(move |_| (app, region)))
        .collect();
    queue.shuffle(&mut seed.derive("queue", 0).rng());
    for (app, region) in queue {
        placement.place(app, region, 1);
    }
    placement.rows
}

/// Returns application, region and the slots needed to serve the whole load.
fn pairs(instance: &Instance) -> Vec<(usize, usize, u64)> {
    let regions = instance.regions.iter().enumerate();
    let pairs = regions.flat_map(|(at, region)| {
        let demand = region.demand.iter().enumerate();
        demand.map(move |(app, demand)| (app, at, to_count(demand.ceil()) as u64))
    });
    pairs.collect()
}

/// The free slots and the allotment so far.
struct Placement {
    free: Vec<u64>,
    /// Reachable cells of each region, nearest first.
    near: Vec<Vec<usize>>,
    rows: Vec<AllotmentRow>,
}

impl Placement {
    fn new(instance: &Instance) -> Self {
        let near = instance
            .delay_ms
            .chunks(instance.cells.len())
            .map(|delays| {
                let mut near: Vec<usize> = (0..delays.len()).collect();
                near.retain(|&cell| delays[cell].is_finite());
                near.sort_by(|&one, &other| delays[one].total_cmp(&delays[other]));
                near
            });
        Self {
            free: instance.cells.iter().map(|cell| cell.slots).collect(),
            near: near.collect(),
            rows: Vec::new(),
        }
    }

    /// Takes the nearest slots that are free.
    fn place(&mut self, app: usize, region: usize, mut wants: u64) {
        for &cell in &self.near[region] {
            let taken = wants.min(self.free[cell]);
            if taken > 0 {
                self.free[cell] -= taken;
                wants -= taken;
                self.rows.push(AllotmentRow {
                    app,
                    region,
                    cell,
                    slots: u32::try_from(taken).expect("a cell has few slots"),
                });
            }
            if wants == 0 {
                return;
            }
        }
    }
}
