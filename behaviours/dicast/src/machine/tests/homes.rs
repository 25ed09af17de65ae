//! Tests of the slower heartbeats of idle homes. Node 0 is their public agent.

use std::{cell::Cell, rc::Rc};

use opus_core::{Hint, HomeRouter};

use super::world::World;
use crate::{Command, Message};

const NODES: u32 = 8;

#[derive(Debug, Default)]
struct Counts {
    heartbeats: Cell<u32>,
    pings: Cell<u32>,
}

fn idle_town() -> World {
    let mut world = World::new(NODES, 16, 300);
    for home in (1..NODES).map(World::id) {
        world.net.command(home, Command::Reachable(false));
        world
            .net
            .command(home, Command::Hint(Hint::behind(HomeRouter::KeepsPorts)));
    }
    world.run_from_start(60)
}

/// Counts the heartbeats of node 1, of which the first `lost` are lost, and the pings to it.
fn observe(world: &mut World, lost: u32) -> Rc<Counts> {
    let counts = Rc::new(Counts::default());
    let (shared, home) = (Rc::clone(&counts), World::id(1));
    world.net.lose_if(move |_, from, to, message| {
        let is_heartbeat = from == home && matches!(message, Message::Heartbeat(_));
        let is_ping = to == home && matches!(message, Message::Ping(_));
        shared
            .heartbeats
            .update(|count| count + u32::from(is_heartbeat));
        shared.pings.update(|count| count + u32::from(is_ping));
        is_heartbeat && shared.heartbeats.get() <= lost
    });
    counts
}

#[test]
fn idle_home_sends_every_second_heartbeat_without_suspicion() {
    let mut world = idle_town();
    let counts = observe(&mut world, 0);

    world.run(60);

    assert_eq!((counts.heartbeats.get(), counts.pings.get()), (30, 0));
    world.assert_one_tree();
}

#[test]
fn ping_from_the_agent_restores_the_full_rate_for_a_while() {
    let mut world = idle_town();
    let counts = observe(&mut world, 1);
    world.run(5);
    assert_eq!(counts.pings.get(), 1);

    let counts = observe(&mut world, 0);
    world.run(10);
    assert_eq!(counts.heartbeats.get(), 10);

    world.run(15);
    let counts = observe(&mut world, 0);
    world.run(10);
    assert_eq!(counts.heartbeats.get(), 5);
}

#[test]
fn silent_home_is_evicted_in_the_usual_time() {
    let mut world = idle_town();

    world.mute(&[World::id(1)]);
    world.run(8);

    let (cell, _) = world.machine(World::id(0)).leaf().unwrap();
    assert_eq!(cell.roster.find(World::id(1)), None);
}
