//! Streams with `sender_copies` while forwarding nodes and the root freeze or crash.

use super::*;

const NODES: u32 = 30;
const STANDBY: u32 = 1;
/// Interval between two frames.
const PERIOD: Duration = Duration::from_millis(50);
const FROZEN: Duration = Duration::from_secs(20);

/// Node 0 streams to all other nodes, one of which stands by as a second sender.
fn streaming(seed: u64) -> World {
    let mut world = World::new(NODES, seed);
    (world.kind, world.reliability, world.deadline_ms) = (AppKind::MultiSender, 0.0, 8_000);
    world.deploy(one_copy);
    world.attach(0, Role::Peer);
    world.run(2);
    for at in 2..NODES {
        world.attach(at, Role::Sink);
    }
    world.attach(STANDBY, Role::Peer);
    world.run(20);
    assert!(longest_delay(&mut world, 0, 5, None) < Duration::from_millis(500));
    world
}

/// Streams from `sender` for `secs`. Asserts that all nodes but `absent` receive each frame once,
/// and returns the longest delay.
fn longest_delay(world: &mut World, sender: u32, secs: usize, absent: Option<u32>) -> Duration {
    let (first, began) = (world.net.events.len(), world.net.now());
    for _ in 0..secs * 20 {
        let publish = TestCommand::Publish(
            world.overlay,
            vec![Bytes::from(world.net.now().0.to_le_bytes().to_vec())],
        );
        world.net.command(node(sender), publish);
        world.net.run_for(PERIOD);
    }
    world.run(1);
    let (mut counts, mut longest) = (BTreeMap::new(), Duration::ZERO);
    for (time, at, event) in &world.net.events[first..] {
        let NodeEvent::Delivery(delivery) = event else {
            continue;
        };
        let sent = Time(u64::from_le_bytes(*delivery.data.first_chunk().unwrap()));
        if sent >= began && Some(at.index()) != absent {
            *counts.entry(at.index()).or_default() += 1;
            longest = longest.max(*time - sent);
        }
    }
    for at in (0..NODES).filter(|&at| at != sender && Some(at) != absent) {
        assert_eq!(counts.get(&at), Some(&(secs * 20)), "node {at}");
    }
    longest
}

fn parent_of(world: &World, at: u32) -> Option<NodeId> {
    world.peer(at).site().edges(world.overlay)?.0
}

/// The root's child, and the member with the most children among the others.
fn relays(world: &World) -> [u32; 2] {
    let children = |of| (0..NODES).filter(move |&at| parent_of(world, at) == Some(node(of)));
    let top = children(0).next().unwrap();
    let others = (1..NODES).filter(|&at| at != top);
    [top, others.max_by_key(|&at| children(at).count()).unwrap()]
}

#[test]
#[ignore = "slow"]
fn branch_of_a_frozen_relay_loses_no_frame() {
    for seed in 0..4 {
        let mut world = streaming(seed);
        let relay = relays(&world)[usize::from(seed % 2 == 0)];
        world.net.stall(node(relay), FROZEN, Wake::TimersFirst);
        let delay = longest_delay(&mut world, 0, 5, Some(relay));
        assert!(delay < Duration::from_secs(1), "{seed}: {delay:?}");
        world.run(25);
        longest_delay(&mut world, 0, 1, None);
    }
}

#[test]
#[ignore = "slow"]
fn branch_of_a_crashed_relay_loses_no_frame() {
    for seed in 4..6 {
        let mut world = streaming(seed);
        let relay = relays(&world)[usize::from(seed % 2 == 0)];
        world.net.crash(node(relay));
        let delay = longest_delay(&mut world, 0, 5, Some(relay));
        assert!(delay < Duration::from_millis(700), "{seed}: {delay:?}");
    }
}

#[test]
#[ignore = "slow"]
fn member_returns_after_losing_only_its_connection() {
    let mut world = streaming(6);
    let [top, _] = relays(&world);
    let child = (1..NODES).find(|&at| parent_of(&world, at) == Some(node(top)));
    world.net.disconnect(node(top), node(child.unwrap()));
    assert!(longest_delay(&mut world, 0, 5, None) < Duration::from_secs(2));
}

#[test]
#[ignore = "slow"]
fn briefly_stalled_relay_costs_no_frame() {
    for (seed, stall_ms) in [(10, 350), (11, 450), (12, 600), (13, 1_000)] {
        let mut world = streaming(seed);
        for relay in relays(&world) {
            let stall = Duration::from_millis(stall_ms);
            world.net.stall(node(relay), stall, Wake::TimersFirst);
            longest_delay(&mut world, 0, 4, None);
        }
    }
}

#[test]
#[ignore = "slow"]
fn standby_reaches_all_members_while_the_root_is_frozen() {
    for seed in 14..16 {
        let mut world = streaming(seed);
        world.net.stall(node(0), FROZEN, Wake::TimersFirst);
        let delay = longest_delay(&mut world, STANDBY, 15, Some(0));
        assert!(delay < Duration::from_secs(1), "{seed}: {delay:?}");
        assert_eq!(parent_of(&world, STANDBY), None);
        world.run(15);
        longest_delay(&mut world, STANDBY, 1, None);
        longest_delay(&mut world, 0, 1, None);
    }
}

#[test]
#[ignore = "slow"]
fn standby_reaches_all_members_after_the_root_crashes() {
    for seed in 18..20 {
        let mut world = streaming(seed);
        world.net.crash(node(0));
        let delay = longest_delay(&mut world, STANDBY, 10, Some(0));
        assert!(delay < Duration::from_secs(1), "{seed}: {delay:?}");
        world.restart(0, 1);
        world.run(2);
        world.attach(0, Role::Peer);
        world.run(5);
        longest_delay(&mut world, STANDBY, 1, None);
        longest_delay(&mut world, 0, 1, None);
    }
}
