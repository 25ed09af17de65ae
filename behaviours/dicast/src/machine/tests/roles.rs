//! Tests of the choice of a level-1 agent's successor, and of the stability of roles.

use std::{collections::BTreeSet, f64::consts::TAU, time::Duration};

use opus_core::{ClusterRef, NodeId, Rng, Seed, seed::test_seed};
use rand::RngExt;

use super::world::World;
use crate::{Command, Config, cluster::MemberEntry};

/// Returns the centre and `around` points on a circle of `radius_us`.
fn ring(middle: (i32, i32), radius_us: f64, around: u32) -> impl Iterator<Item = (i32, i32)> {
    let on_it = move |at: u32| {
        let angle = TAU * f64::from(at) / f64::from(around);
        #[expect(clippy::cast_possible_truncation, reason = "less than a second")]
        let along = |share: f64| libm::round(radius_us * share) as i32;
        (
            middle.0 + along(libm::cos(angle)),
            middle.1 + along(libm::sin(angle)),
        )
    };
    std::iter::once(middle).chain((0..around).map(on_it))
}

/// Clusters of at least four members, whose roles may move again a minute after a transfer.
fn config() -> Config {
    Config {
        size_min: 4,
        relocation_interval: Duration::from_secs(60),
        ..Config::default()
    }
}

fn names(world: &World) -> BTreeSet<ClusterRef> {
    world.clusters().into_keys().collect()
}

/// Returns the seconds at which a new cluster name or epoch appeared, as it does with every role
/// transfer. `each` runs once per second.
fn changes(world: &mut World, seconds: u64, mut each: impl FnMut(&mut World, u64)) -> Vec<u64> {
    let mut known = names(world);
    let mut at = Vec::new();
    for second in 0..seconds {
        each(world, second);
        world.run(1);
        let before = known.len();
        known.extend(names(world));
        at.extend((known.len() > before).then_some(second));
    }
    world.assert_one_tree();
    at
}

/// Builds one cluster with node 0 as its agent.
fn cluster(places: Vec<(i32, i32)>) -> World {
    let world = World::at(places, config(), 7).run_from_start(5);
    assert_eq!(world.root(), World::id(0));
    world
}

#[test]
fn drifting_coordinates_cause_no_role_transfer() {
    // Two nodes are in the centre. Each coordinate has an error of up to half the radius.
    let places: Vec<_> = ring((40_000, 40_000), 40_000.0, 8).collect();
    let places: Vec<_> = places[..1].iter().chain(&places).copied().collect();
    let mut world = cluster(places.clone());
    let mut rng = Seed::new(test_seed(1)).rng();
    let wrong = |place: (i32, i32), rng: &mut Rng| {
        let mut err = |us: i32| us + rng.random_range(-16_000..16_000);
        (err(place.0), err(place.1))
    };
    let moved = changes(&mut world, 180, |world, second| {
        if second % 4 == 0 {
            for (index, &place) in (0..).zip(&places) {
                world.place(index, wrong(place, &mut rng));
            }
        }
    });
    assert!(moved.is_empty(), "at {moved:?} s");
}

#[test]
fn role_stays_put_in_a_local_network() {
    // The agent's offset exceeds the nodes' heights but stays below 1 ms.
    let others = std::iter::repeat_n((40_000, 40_000), 9);
    let mut world = cluster(std::iter::once((40_900, 40_000)).chain(others).collect());
    let moved = changes(&mut world, 60, |_, _| {});
    assert!(moved.is_empty(), "at {moved:?} s");
}

#[test]
fn transferred_role_stays_for_one_relocation_interval() {
    let places: Vec<_> = ring((40_000, 40_000), 20_000.0, 8).collect();
    let mut world = cluster(places.clone());
    // The current agent always gets a distant coordinate.
    let moved = changes(&mut world, 200, |world, _| {
        let agent = world.root();
        for (index, &place) in (0..).zip(&places) {
            let off = World::id(index) == agent;
            world.place(index, if off { (200_000, 200_000) } else { place });
        }
    });
    let pauses: Vec<u64> = moved.windows(2).map(|at| at[1] - at[0]).collect();
    assert!(pauses.len() >= 2, "transferred at {moved:?} s");
    let lower = config().relocation_interval.as_secs();
    assert!(
        pauses.iter().all(|&pause| pause >= lower),
        "transferred at {moved:?} s"
    );
}

/// Builds two clusters. Node 0 is the root's agent, and the centre of a cluster whose role it has
/// transferred.
fn two_clusters() -> (World, NodeId) {
    let one = ring((20_000, 20_000), 20_000.0, 7);
    let other = ring((200_000, 20_000), 20_000.0, 7);
    let world = World::at(one.chain(other).collect(), config(), 8).run_from_start(40);
    world.assert_one_tree();
    assert_eq!(world.root(), World::id(0));
    let leaf = world.machine(World::id(0)).leaf();
    let (view, _) = leaf.expect("it is in the tree");
    assert_eq!((view.level, view.roster.len()), (1, 8));
    assert_ne!(view.agent.id, World::id(0));
    let agent = view.agent.id;
    (world, agent)
}

#[test]
fn root_agent_does_not_regain_its_lower_role() {
    let (mut world, _) = two_clusters();
    let moved = changes(&mut world, 150, |_, _| {});
    assert!(moved.is_empty(), "at {moved:?} s");
}

#[test]
fn root_agent_gets_no_lower_role_as_sole_deputy() {
    let (mut world, agent) = two_clusters();
    for index in 1..8 {
        let id = World::id(index);
        if id != agent {
            world.net.command(id, Command::Reachable(false));
        }
    }
    world.run(3);
    let view = world.machine(agent).agent_views().next().cloned();
    let view = view.expect("it holds the role");
    let deputies = view.deputies.0.iter();
    let deputies: Vec<_> = deputies
        .filter_map(|&slot| view.roster.get(slot))
        .map(MemberEntry::id)
        .collect();
    assert_eq!(deputies, [World::id(0)]);
    let moved = changes(&mut world, 150, |_, _| {});
    assert!(moved.is_empty(), "at {moved:?} s");
}
