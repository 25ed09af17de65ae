//! Tests of a root with too few slots for the members that need it.

use std::rc::Rc;

use opus_core::{Seed, testing::test_seed};
use opus_model::Matrix;

use super::World;

const MIDDLE: usize = 3;
const NEAR: usize = 4;
const REMOTE: usize = 5;

/// A root with four slots and five members, which join in the order of their distance.
///
/// Below member 1, `REMOTE` has 144 ms at a bound of 120 ms. `leaf` has `detour_ms` there; the
/// bound is 75 ms for `MIDDLE` and 90 ms for `NEAR`. All other paths between members are as long as
/// those through the root.
fn crowded_root(leaf: usize, detour_ms: f64) -> World {
    let direct_ms = [0.0, 40.0, 45.0, 50.0, 60.0, 80.0];
    let matrix = Matrix::from_fn(direct_ms.len(), |u, v| match (u.min(v), u.max(v)) {
        (1, member) if member == leaf => detour_ms - direct_ms[1],
        (1, REMOTE) => 144.0 - direct_ms[1],
        _ => direct_ms[u] + direct_ms[v],
    });

    let mut world = World::on(Seed::new(test_seed(1)), Rc::new(matrix.unwrap()));
    world.cap = 4;
    for index in 0..direct_ms.len() {
        world.join(index);
        world.run_secs(1);
    }
    world
}

fn assert_stays_below_member_one(world: &mut World, member: usize) {
    for second in 0..90 {
        assert_eq!(world.parents()[&member], Some(1), "after {second} s");
        assert_eq!(world.violators(), 1, "after {second} s");
        world.run_secs(1);
    }
}

#[test]
fn leaf_with_short_detour_gives_way_to_farthest_violator() {
    let mut world = crowded_root(NEAR, 92.0);
    world.run_secs(10);

    assert_eq!(world.parents()[&REMOTE], Some(0));
    assert_stays_below_member_one(&mut world, NEAR);
}

#[test]
fn leaf_with_long_detour_keeps_its_slot() {
    let mut world = crowded_root(NEAR, 104.0);
    world.run_secs(10);

    assert_stays_below_member_one(&mut world, REMOTE);
}

#[test]
fn leaf_that_gave_way_forces_out_no_farther_child() {
    let mut world = crowded_root(MIDDLE, 79.0);
    world.run_secs(20);

    assert_stays_below_member_one(&mut world, MIDDLE);
}
