//! Tests of a root with too few slots for the members that need it.

use std::rc::Rc;

use opus_core::{Seed, testing::test_seed};
use opus_model::Matrix;

use super::{OVERLAY, World, id};
use crate::{Capacity, Command, Config, Exploration, Overlay};

const CAP: u8 = 4;

/// A root whose members are within their bound only as its children. None has joined yet.
fn star(members: usize, config: Config) -> World {
    let matrix = Matrix::from_fn(members + 1, |u, v| if u.min(v) == 0 { 40.0 } else { 80.0 });
    let seed = Seed::new(test_seed(1));
    let mut world = World::on(seed, Rc::new(matrix.unwrap()));
    world.cap = CAP;

    let root = Overlay::new(id(0), config, seed.derive("root", 0).rng());
    world.net.insert(id(0), root);
    world.join(0);
    world
}

fn limit(world: &mut World, member: usize, cap: u8, keep: u8) {
    let capacity = Capacity {
        sender_limit: None,
        cap,
        keep,
        leaf: false,
        exploration: Exploration::Full,
    };
    let overlay = OVERLAY;
    world.command(member, Command::Cap { overlay, capacity });
}

/// Lets the members join, and asserts that the root then keeps `children` for a minute.
fn assert_root_feeds(world: &mut World, children: usize) {
    let members = world.matrix.len() - 1;
    for member in 1..=members {
        world.join(member);
        world.run_secs(1);
    }
    world.run_secs(3);

    assert_root_keeps(world, children);
}

fn assert_root_keeps(world: &mut World, children: usize) {
    let members = world.matrix.len() - 1;
    let parents = world.parents();
    for second in 0..60 {
        assert_eq!(world.parents(), parents, "after {second} s");
        assert_eq!(world.attached(), members, "after {second} s");
        assert_eq!(world.violators(), members - children, "after {second} s");
        world.run_secs(1);
    }
}

#[test]
fn full_root_gives_an_extra_slot_to_a_violator() {
    assert_root_feeds(&mut star(5, Config::default()), 5);
}

#[test]
fn extra_slots_are_a_quarter_of_the_cap() {
    assert_root_feeds(&mut star(7, Config::default()), 5);
}

#[test]
fn root_with_a_strict_cap_has_no_extra_slot() {
    let strict = Config {
        is_cap_strict: true,
        ..Config::default()
    };
    assert_root_feeds(&mut star(5, strict), 4);
}

#[test]
fn root_stays_within_the_limits_of_its_owner() {
    for (cap, keep) in [(CAP - 1, u8::MAX), (CAP, CAP)] {
        let mut world = star(5, Config::default());
        limit(&mut world, 0, cap, keep);

        assert_root_feeds(&mut world, cap.into());
    }
}

#[test]
fn extra_slot_evicts_no_limited_child() {
    let mut world = star(5, Config::default());
    assert_root_feeds(&mut world, 5);

    limit(&mut world, 2, 1, 1);
    assert_root_keeps(&mut world, 5);
}

#[test]
fn root_withdraws_the_extra_slot_when_its_uplink_shrinks() {
    let mut world = star(5, Config::default());
    assert_root_feeds(&mut world, 5);

    limit(&mut world, 0, CAP, CAP);
    world.run_secs(10);
    assert_root_keeps(&mut world, 4);
}
