//! Tests that unused keys expire on all nodes and can be defined again.

use std::time::Duration;

use super::{
    values::{mark, set},
    world::World,
};
use crate::{
    Command, Config,
    aggregate::{KeyId, Value},
};

const KEY: KeyId = KeyId(70);
/// A well-known key, which never expires.
const KNOWN: KeyId = KeyId(5);

/// Counts the nodes that know the key.
fn knowing(world: &World, key: KeyId) -> usize {
    let nodes = world.alive().into_iter();
    let knows = nodes.filter(|node| world.machine(*node).spec(key).is_some());
    knows.count()
}

#[test]
fn unused_key_expires_everywhere_and_can_be_redefined() {
    let config = Config {
        size_min: 4,
        key_unused: Duration::from_secs(30),
        ..Config::default()
    };
    let mut world = World::with(40, config, 71).run_from_start(40);
    world.define(3, KEY, mark());
    world.define(3, KNOWN, mark());
    let one = World::id(9);
    set(&mut world, one, KEY, 2.0);
    world.run(45);
    assert_eq!((knowing(&world, KEY), knowing(&world, KNOWN)), (40, 40));
    // The key outlives its last value for a while.
    world.net.command(one, Command::Unset { id: 2, key: KEY });
    world.run(20);
    assert_eq!(knowing(&world, KEY), 40);
    world.run(20);
    assert_eq!((knowing(&world, KEY), knowing(&world, KNOWN)), (0, 40));
    // Another may define it now.
    world.define(12, KEY, mark());
    set(&mut world, one, KEY, 3.0);
    world.run(10);
    assert_eq!(knowing(&world, KEY), 40);
    for node in world.alive() {
        let answer = world.answer(node, KEY);
        let reported = answer.map(|answer| (answer.count, answer.value));
        assert_eq!(reported, Some((1, Value::Number(3.0))));
    }
}
