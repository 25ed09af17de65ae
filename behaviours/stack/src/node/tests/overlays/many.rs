//! Multi-sender applications: each member receives from all senders, even after the first one is
//! gone.

use super::*;

/// Nodes that all receive; `senders` of them also send.
fn world(nodes: u32, senders: &[u32], seed: u64) -> World {
    let mut world = World::new(nodes, seed);
    (world.kind, world.reliability) = (AppKind::MultiSender, 0.99);
    world.start(0..nodes);
    for &at in senders {
        world.attach(at, Role::Source);
    }
    world.run(30);
    world
}

/// Each of `senders` sends `count` frames, 50 a second.
pub(super) fn send(world: &mut World, senders: &[u32], count: u32) {
    for _ in 0..count {
        for &at in senders {
            let result = world.publish_at(at, vec![Bytes::from(at.to_le_bytes().to_vec())]);
            assert!(result.is_ok(), "{at} failed to publish");
        }
        world.net.run_for(Duration::from_millis(20));
    }
    world.run(2);
}

/// Number of frames that each node received from each source, after the first `events` events.
pub(super) fn received(world: &World, events: usize) -> BTreeMap<(NodeId, NodeId), usize> {
    let mut received = BTreeMap::new();
    for (_, at, event) in &world.net.events[events..] {
        if let NodeEvent::Delivery(delivery) = event {
            *received.entry((*at, delivery.flow.source)).or_default() += 1;
        }
    }
    received
}

#[test]
#[ignore = "slow"]
fn all_members_receive_from_all_senders() {
    let senders = [0, 3, 8, 11];
    let mut world = world(12, &senders[1..], 21);
    send(&mut world, &senders, 100);
    let received = received(&world, 0);
    assert_eq!(received.len(), 12 * 4);
    for ((at, from), frames) in received {
        assert_eq!(frames, 100, "{at:?} of {from:?}");
    }
}

#[test]
#[ignore = "slow"]
fn senders_continue_after_the_first_leaves_or_crashes() {
    let mut world = world(10, &[4, 7], 22);
    world.site(0, Command::Detach { att: 2 });
    world.run(30);
    let before = world.net.events.len();
    send(&mut world, &[4, 7], 50);
    assert!(
        received(&world, before)
            .values()
            .all(|&frames| frames == 50)
    );
    world.net.crash(node(0));
    world.run(60);
    let before = world.net.events.len();
    send(&mut world, &[4, 7], 50);
    let received = received(&world, before);
    assert_eq!(received.len(), 9 * 2, "{received:?}");
    assert!(
        received.values().all(|&frames| frames == 50),
        "{received:?}"
    );
}

/// The frames that the nine other nodes receive from two senders in the minute after the first
/// sender crashes.
fn received_after_root_crash(seed: u64) -> BTreeMap<(NodeId, NodeId), usize> {
    let mut world = world(10, &[4, 7], seed);
    world.net.crash(node(0));
    let before = world.net.events.len();
    send(&mut world, &[4, 7], 60 * 50);
    received(&world, before)
}

#[test]
#[ignore = "slow"]
fn frames_flow_while_a_sender_replaces_the_crashed_root() {
    for seed in 23..33 {
        let received = received_after_root_crash(seed);
        assert_eq!(received.len(), 9 * 2, "seed {seed}: {received:?}");
        // A node whose only neighbour was the root needs a moment to find another.
        let minimum = received.values().min();
        assert!(minimum >= Some(&2_750), "seed {seed}: {received:?}");
        let most = received.values().max();
        assert!(most <= Some(&3_000), "seed {seed}, twice: {received:?}");
    }
}

#[test]
fn root_reports_senders_and_receivers() {
    let world = world(6, &[3], 24);
    let mut roles = BTreeMap::new();
    for (_, at, event) in &world.net.events {
        if let NodeEvent::Site(Event::Member {
            member,
            role,
            state: MemberState::Joined,
            ..
        }) = event
            && *at == node(0)
        {
            roles.insert(*member, *role);
        }
    }
    let senders = roles.iter().filter(|(_, role)| **role == Role::Source);
    assert_eq!(senders.map(|(&id, _)| id).collect::<Vec<_>>(), [node(3)]);
    assert_eq!(roles.len(), 6);
}
