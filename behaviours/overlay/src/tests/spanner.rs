//! Tests of spanner construction and repair.

use std::{collections::BTreeSet, time::Duration};

use opus_core::testing::test_seed;
use proptest::prelude::*;

use super::{OVERLAY, World, faults::storm, id, set_knob};
use crate::Command;

/// Tolerance for rounding in the path lengths.
const TOLERANCE_US: u32 = 50;

impl World {
    fn meshed(seed: u64, nodes: usize, k_milli: u32, spread: Duration) -> Self {
        let mut world = Self::new(test_seed(seed), nodes);
        world.k_milli = Some(k_milli);
        world.join_all(spread);
        world
    }

    /// The live members.
    fn living(&self) -> Vec<usize> {
        let alive = |&index: &usize| self.status(index).is_some();
        (0..self.matrix.len()).filter(alive).collect()
    }

    /// The neighbours that a live member reports.
    fn neighbours_of(&self, index: usize) -> BTreeSet<usize> {
        let mesh = self.status(index).and_then(|status| status.mesh);
        let edges = mesh.map_or_default(|mesh| mesh.edges);
        edges.iter().map(|(id, _)| id.index() as usize).collect()
    }

    /// Each live member with each neighbour that it reports.
    fn reported_edges(&self) -> impl Iterator<Item = (usize, usize)> {
        let living = self.living().into_iter();
        living.flat_map(|a| self.neighbours_of(a).into_iter().map(move |b| (a, b)))
    }

    /// Edges that only one end reports.
    fn one_sided(&self) -> Vec<(usize, usize)> {
        self.reported_edges()
            .filter(|&(a, b)| !self.neighbours_of(b).contains(&a))
            .collect()
    }

    /// Pairs of live members whose path over the mesh is missing or longer than allowed.
    fn late_pairs(&self) -> Vec<(usize, usize)> {
        let living = self.living();
        let nodes = self.matrix.len();
        let mut us = vec![vec![u32::MAX / 4; nodes]; nodes];
        for &a in &living {
            us[a][a] = 0;
            for b in self.neighbours_of(a) {
                us[a][b] = self.rtt_us(id(a), id(b));
            }
        }
        for &via in &living {
            for &a in &living {
                for &b in &living {
                    us[a][b] = us[a][b].min(us[a][via] + us[via][b]);
                }
            }
        }
        let k_milli = self.k_milli.expect("a spanner");
        let allowed =
            |a, b| k_milli * (self.rtt_us(id(a), id(b)) / 10) / 100 + 5_000 + TOLERANCE_US;
        let pairs = living
            .iter()
            .flat_map(|&a| living.iter().map(move |&b| (a, b)));
        pairs.filter(|&(a, b)| us[a][b] > allowed(a, b)).collect()
    }

    /// Closes all connections that are not edges, as a node does some time after a measurement.
    fn close_idle_connections(&mut self) {
        for a in self.living() {
            let status = self.status(a).expect("the member is alive");
            let mut neighbours: BTreeSet<usize> = self.neighbours_of(a);
            let children = status.children.iter().map(|&(child, _)| child);
            neighbours.extend(children.chain(status.parent).map(|id| id.index() as usize));
            for b in (0..a).filter(|b| !neighbours.contains(b)) {
                self.net.disconnect(id(a), id(b));
            }
        }
    }

    fn mesh_cost_us(&self) -> u32 {
        self.reported_edges()
            .filter(|(a, b)| a < b)
            .map(|(a, b)| self.rtt_us(id(a), id(b)))
            .sum()
    }
}

#[test]
fn two_members_have_one_edge() {
    let mut world = World::meshed(1, 2, 2_000, Duration::from_millis(100));
    world.run_secs(10);
    assert_eq!(
        (world.neighbours_of(0), world.neighbours_of(1)),
        ([1].into(), [0].into())
    );
}

#[test]
#[ignore = "slow"]
fn forty_members_are_all_within_k_over_few_edges() {
    let mut world = World::meshed(1, 40, 2_000, Duration::from_secs(1));
    world.run_secs(10);
    assert!(
        (0..40).all(|index| !world.neighbours_of(index).is_empty()),
        "the tree edges seed the mesh"
    );
    world.run_secs(240);
    assert_eq!(world.one_sided(), []);
    assert_eq!(world.late_pairs(), []);
    let edges: usize = (0..40).map(|index| world.neighbours_of(index).len()).sum();
    println!("{} edges", edges / 2);
    assert!(edges / 2 < 80, "{} edges", edges / 2);
    let reached = world.status(7).unwrap().mesh.unwrap().reached;
    assert_eq!(reached, 40, "the member has a path to all others");
}

#[test]
#[ignore = "slow"]
fn keeps_measurements_after_the_connection_closes() {
    for seed in 5..8 {
        let mut world = World::meshed(seed, 40, 2_000, Duration::from_secs(1));
        for _ in 0..24 {
            world.run_secs(10);
            world.close_idle_connections();
        }
        world.run_secs(10);
        assert_eq!(world.late_pairs(), []);
    }
}

#[test]
#[ignore = "slow"]
fn root_sums_count_each_mesh_edge_once() {
    let mut world = World::meshed(4, 60, 2_000, Duration::from_secs(1));
    world.run_secs(240);
    assert_eq!(world.late_pairs(), []);
    let degrees: Vec<_> = (0..60)
        .map(|index| world.neighbours_of(index).len())
        .collect();
    let root = world.status(0).unwrap().sums;
    let mesh = root.mesh.unwrap();
    assert_eq!(root.covered, 60);
    assert_eq!(mesh.edges as usize, degrees.iter().sum::<usize>() / 2);
    assert_eq!(mesh.cost_us, u64::from(world.mesh_cost_us()));
    assert_eq!(mesh.degree_max as usize, *degrees.iter().max().unwrap());
    assert!(mesh.pairs > 60 * 10, "{mesh:?}");
    assert_eq!(mesh.late, 0, "no member reports a late pair: {mesh:?}");
    assert!(
        (1_000..=2_000).contains(&mesh.stretch_max_milli),
        "{mesh:?}"
    );
}

#[test]
#[ignore = "slow"]
fn mesh_adapts_to_a_new_knob() {
    let mut world = World::meshed(2, 30, 3_000, Duration::from_secs(1));
    world.run_secs(200);
    let loose_us = world.mesh_cost_us();

    world.net.command(id(0), set_knob(9, 1_200));
    world.k_milli = Some(1_200);
    world.run_secs(240);
    assert!((0..30).all(|index| world.status(index).unwrap().alpha_milli == 1_200));
    assert_eq!(world.late_pairs(), []);
    let tight_us = world.mesh_cost_us();
    assert!(tight_us > loose_us, "{tight_us} {loose_us}");
    world.net.command(id(0), set_knob(9, 3_000));
    world.k_milli = Some(3_000);
    world.run_secs(120);
    assert_eq!(world.late_pairs(), []);
    assert!(world.mesh_cost_us() < tight_us);
}

#[test]
#[ignore = "slow"]
fn removes_edges_of_crashed_and_departed_members() {
    let mut world = World::meshed(3, 24, 2_000, Duration::from_secs(1));
    world.run_secs(180);
    world.net.crash(id(5));
    let leave = Command::Leave {
        id: 3,
        overlay: OVERLAY,
    };
    world.net.command(id(6), leave);
    world.run_secs(60);
    for index in world.living() {
        let neighbours = world.neighbours_of(index);
        assert!(
            !neighbours.contains(&5) && !neighbours.contains(&6),
            "{index}: {neighbours:?}"
        );
    }
    assert_eq!(world.one_sided(), []);
    assert_eq!(world.late_pairs(), []);
    let reached = world.status(0).unwrap().mesh.unwrap().reached;
    assert_eq!(reached, 22, "departed members are unreachable in the table");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 3, max_shrink_iters: 0, ..Default::default() })]

    #[test]
    #[ignore = "slow"]
    fn mesh_is_consistent_and_within_k_after_random_faults(
        seed: u64,
        loss in 0..50_u32,
    ) {
        assert_mesh_recovers(test_seed(seed), loss);
    }
}

#[test]
#[ignore = "slow"]
fn row_from_before_a_restart_hides_no_late_pair() {
    assert_mesh_recovers(5_892_698_199_513_786_495, 15);
}

fn assert_mesh_recovers(seed: u64, loss: u32) {
    let mut world = World::new(seed, 20);
    world.k_milli = Some(2_000);
    storm(&mut world, loss, 60, |_| {});
    world.run_secs(240);
    assert_eq!(world.one_sided(), []);
    assert_eq!(world.late_pairs(), []);
}

#[test]
fn small_group_connects_every_pair_unless_its_knob_asks_for_few_edges() {
    let degrees = |k_milli| {
        let mut world = World::meshed(9, 6, k_milli, Duration::from_millis(100));
        world.run_secs(15);
        assert_eq!(world.one_sided(), []);
        let degrees = (0..6).map(|index| world.neighbours_of(index).len());
        degrees.sum::<usize>()
    };
    assert_eq!(degrees(2_000), 6 * 5);
    assert!(degrees(16_000) < 6 * 3);
}
