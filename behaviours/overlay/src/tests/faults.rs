//! Tests of trees under crashes, message loss and jitter.

use std::{cell::Cell, rc::Rc, time::Duration};

use opus_core::{
    Hint, HomeRouter, Seed,
    testing::{LinkFault, test_seed},
};
use proptest::prelude::*;
use rand::{RngExt, seq::IndexedRandom};

use super::{OVERLAY, World, id, machine, set_knob};
use crate::{Command, Event, wire::Body};

/// Longer than three missed heartbeats plus a short parent search.
const DETECTION_SECS: u64 = 12;

fn inner_node(world: &World) -> usize {
    let parents = world.parents();
    let has_children = |&&index: &&usize| parents.values().any(|&p| p == Some(index));
    let inner: Vec<usize> = parents.keys().filter(has_children).copied().collect();
    *inner
        .iter()
        .find(|&&index| index != 0)
        .expect("a tree of depth two")
}

#[test]
#[ignore = "slow"]
fn orphans_reattach_within_two_seconds_of_a_crash() {
    let mut world = World::settled(2, 30, 4);
    let inner = inner_node(&world);
    world.net.crash(id(inner));
    world.run_secs(2);
    assert_eq!(world.attached(), 28);
}

#[test]
#[ignore = "slow"]
fn leaves_silent_parent_after_three_heartbeats() {
    let mut world = World::settled(3, 30, 4);
    let inner = inner_node(&world);
    world.lose(move |from, _, _| from == id(inner));
    world.run_secs(DETECTION_SECS);
    let orphans = world.children_of(|parent| parent == inner);
    assert_eq!(orphans, 0, "the silent node has lost all its children");
}

#[test]
#[ignore = "slow"]
fn orphan_waits_for_its_silent_ancestors_together() {
    let mut world = World::settled(3, 60, 2);
    let paths = (1..60).map(|index| (id(index), world.status(index).unwrap().path));
    let (orphan, path) = paths.max_by_key(|(_, path)| path.len()).unwrap();
    assert!(path.len() > 6, "{path:?}");
    let silent = path[..6].to_vec();

    let has_passed = Rc::new(Cell::new(false));
    let (passes, lost) = (Rc::clone(&has_passed), silent.clone());
    world.lose(move |from, to, body| {
        let is_lost = lost.contains(&from) || lost.contains(&to);
        let is_offer = from == orphan && matches!(body, Body::Offer(_));
        passes.set(passes.get() || (is_offer && !is_lost));
        is_lost
    });
    let run_until = |world: &mut World, is_done: &dyn Fn(&World) -> bool| {
        let began = world.net.now();
        while !is_done(world) && world.net.now().since(began).as_secs() < DETECTION_SECS {
            world.run_for(Duration::from_millis(1));
            world.answers.retain(|(.., peer)| !silent.contains(peer));
        }
        world.net.now().since(began)
    };

    run_until(&mut world, &|world| {
        let status = world.net.machine(orphan).status(OVERLAY);
        status.unwrap().parent.is_none()
    });
    has_passed.set(false);
    let waited = run_until(&mut world, &|_| has_passed.get());
    assert!(waited < Duration::from_millis(4_500), "{waited:?}");
}

#[test]
#[ignore = "slow"]
fn tree_recovers_from_cascading_crashes() {
    let mut world = World::settled(4, 60, 12);
    for _ in 0..10 {
        let inner = inner_node(&world);
        world.net.crash(id(inner));
        world.run_for(Duration::from_millis(300));
    }
    world.run_secs(DETECTION_SECS);
    assert_eq!(world.attached(), 49);
    world.run_secs(60);
    world.report("after ten crashes");
    assert_eq!(world.violators(), 0);
}

#[test]
#[ignore = "slow"]
fn leaving_member_refers_children_to_its_parent() {
    let mut world = World::settled(5, 30, 4);
    let inner = inner_node(&world);
    let leave = Command::Leave {
        id: 9,
        overlay: OVERLAY,
    };
    world.command(inner, leave);
    assert_eq!(world.status(inner), None);
    world.run_secs(1);
    assert_eq!(world.attached(), 28);
}

#[test]
#[ignore = "slow"]
fn a_restarted_root_gets_its_tree_back() {
    let mut world = World::settled(6, 40, 8);
    world.net.crash(id(0));
    world.run_secs(20);
    let lost = |(_, _, event): &&(_, _, Event)| matches!(event, Event::RootLost { .. });
    assert!(world.net.events.iter().any(|event| lost(&event)));
    world.net.insert(id(0), machine(world.seed, 0, 1));
    world.join(0);
    world.run_secs(90);
    assert_eq!(world.attached(), 39);
    assert_eq!(world.violators(), 0);
}

#[test]
fn orphans_join_restarted_root_when_it_connects() {
    let mut world = World::joined(10, 3, Duration::from_secs(1));
    world.run_secs(5);
    world.net.crash(id(0));
    world.run_secs(100);
    world.net.insert(id(0), machine(world.seed, 0, 1));
    world.join(0);
    world.net.connect(id(0), id(1));
    world.net.connect(id(0), id(2));
    world.run_secs(1);
    assert_eq!(world.attached(), 2);
}

#[test]
#[ignore = "slow"]
fn tree_follows_a_new_root() {
    let mut world = World::settled(7, 40, 8);
    for index in 0..40 {
        let reroot = Command::Reroot {
            overlay: OVERLAY,
            root: super::contact(20),
        };
        world.command(index, reroot);
        world.run_for(Duration::from_millis(20));
    }
    world.run_secs(90);
    assert_eq!(world.parents()[&20], None);
    assert_eq!(world.attached(), 39);
    assert!(world.looped().is_none());
}

#[test]
fn public_member_leaves_a_home_that_needs_it_as_its_parent() {
    let mut world = World::new(7, 3);
    world.command(0, Command::Hint(Hint::behind(HomeRouter::ChangesPorts)));
    world.lose(|from, to, _| from != id(1) && to != id(1));
    world.join_all(Duration::from_secs(1));
    let helper = vec![super::contact(1)];
    world.command(
        2,
        Command::Introduce {
            overlay: OVERLAY,
            members: helper,
            near: false,
        },
    );
    world.run_secs(30);
    assert_eq!(
        world.parents(),
        [(0, None), (1, Some(0)), (2, Some(1))].into()
    );

    for index in 0..3 {
        world.command(
            index,
            Command::Reroot {
                overlay: OVERLAY,
                root: super::contact(2),
            },
        );
    }
    world.run_secs(30);

    assert_eq!(
        world.parents(),
        [(0, Some(1)), (1, Some(2)), (2, None)].into()
    );
}

#[test]
#[ignore = "slow"]
fn all_members_adopt_and_meet_a_new_knob() {
    let mut world = World::new(test_seed(8), 100);
    world.cap = 32;
    world.join_all(Duration::from_secs(1));
    world.run_secs(90);
    let loose = world.status(0).unwrap().sums.cost_us;
    for (alpha_milli, secs) in [(1_100, 30), (2_000, 90)] {
        world.alpha_milli = alpha_milli;
        world.command(0, set_knob(2, alpha_milli));
        world.run_secs(secs);
        world.report("turned");
        assert_eq!(world.violators(), 0, "at {alpha_milli}");
        assert!((1..100).all(|i| world.status(i).unwrap().alpha_milli == alpha_milli));
    }
    assert!(world.status(0).unwrap().sums.cost_us < loose);
}

/// Adds loss (in thousandths), duplication and optional jitter to all links.
fn rough(world: &mut World, seed: Seed, loss: u32, jitter: bool) {
    let mut rng = seed.derive("faults", 0).rng();
    world
        .net
        .set_fault(move |_, _, _, _| match rng.random_range(0..1_000) {
            drawn if drawn < loss => LinkFault::Lose,
            drawn if drawn < 2 * loss => LinkFault::Duplicate,
            drawn if jitter && drawn >= 800 => {
                LinkFault::Late(Duration::from_millis(rng.random_range(0..40)))
            }
            _ => LinkFault::Deliver,
        });
}

#[test]
#[ignore = "slow"]
fn loss_and_jitter_keep_nearly_all_within_the_bound() {
    let seed = test_seed(9);
    let mut world = World::new(seed, 100);
    rough(&mut world, Seed::new(seed), 50, true);
    world.join_all(Duration::from_secs(1));
    world.run_secs(60);
    let mut node_seconds = 0;
    for _ in 0..120 {
        world.run_secs(1);
        assert_eq!(world.looped(), None);
        node_seconds += world.violators();
    }
    world.report("5 % loss");
    println!("{node_seconds} of 11880 node-seconds over the bound");
    assert!(node_seconds <= 119, "at most 1 %");
}

/// Crashes, restarts and disconnects members at random, under loss and jitter. Calls `check` after
/// each second, and ends the loss afterwards.
pub(super) fn storm(world: &mut World, loss: u32, seconds: u64, mut check: impl FnMut(&World)) {
    let nodes = world.matrix.len();
    rough(world, world.seed, loss, true);
    world.join_all(Duration::from_secs(2));
    let mut rng = world.seed.derive("storm", 0).rng();
    let mut crashed: Vec<usize> = Vec::new();
    for second in 0..seconds {
        match rng.random_range(0..6) {
            0 if crashed.len() < nodes / 3 => {
                let index = rng.random_range(1..nodes);
                if world.net.crash(id(index)).is_some() {
                    crashed.push(index);
                }
            }
            1 => {
                if let Some(&index) = crashed.choose(&mut rng) {
                    crashed.retain(|&other| other != index);
                    world
                        .net
                        .insert(id(index), machine(world.seed, index, second + 1));
                    world.join(index);
                    world.introduce(index, nodes);
                }
            }
            2 => {
                let (a, b) = (rng.random_range(0..nodes), rng.random_range(0..nodes));
                world.net.disconnect(id(a), id(b));
            }
            _ => {}
        }
        world.run_secs(1);
        check(world);
    }
    world.net.set_fault(|_, _, _, _| LinkFault::Deliver);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 4, max_shrink_iters: 0, ..Default::default() })]

    #[test]
    #[ignore = "slow"]
    fn concurrent_switches_over_long_delays_form_no_loop(seed: u64) {
        let mut world = World::stretched(test_seed(seed), 60, 8.0);
        world.cap = 64;
        world.alpha_milli = 16_000;
        world.join_all(Duration::from_secs(2));
        for _ in 0..60 {
            world.run_secs(1);
            prop_assert_eq!(world.looped(), None);
        }
    }

    #[test]
    #[ignore = "slow"]
    fn random_faults_leave_no_loop_and_no_orphan(seed: u64, loss in 0..50_u32) {
        let mut world = World::new(test_seed(seed), 24);
        world.cap = 4;
        let mut had_loop = false;
        storm(&mut world, loss, 90, |world| {
            let has_loop = world.looped().is_some();
            assert!(!(had_loop && has_loop), "a loop lasted for a second: {:?}", world.net);
            had_loop = has_loop;
        });
        world.run_secs(90);
        let living = world.parents().len();
        prop_assert_eq!(world.attached(), living - 1, "all but the root");
        world.tree();
    }
}
