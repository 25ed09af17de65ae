//! Applications in which many send: everybody hears everybody, also when the first one is gone.

use super::*;

/// Nodes that all receive; `senders` of them also send.
fn world(nodes: u32, senders: &[u32], seed: u64) -> World {
    let mut world = World::new(nodes, seed);
    (world.kind, world.reliability) = (Kind::MultiSender, 0.99);
    world.start_source();
    world.run(2);
    for at in 0..nodes {
        world.attach(at, Role::Sink);
    }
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
            let publish = TestCommand::Publish {
                overlay: world.overlay,
                flow: 0,
                frames: vec![Bytes::from(at.to_le_bytes().to_vec())],
                last: false,
            };
            world.net.command(node(at), publish);
            let result = world.net.machine(node(at)).published;
            assert!(matches!(result, Some(Ok(_))), "{at} may not send");
        }
        world.net.run_for(Duration::from_millis(20));
    }
    world.run(2);
}

/// How many frames of each source each node got since `events` were told.
pub(super) fn heard(world: &World, events: usize) -> BTreeMap<(NodeId, NodeId), usize> {
    let mut heard = BTreeMap::new();
    for (_, at, event) in &world.net.events[events..] {
        if let NodeEvent::Delivery(delivery) = event {
            *heard.entry((*at, delivery.flow.source)).or_default() += 1;
        }
    }
    heard
}

#[test]
fn everybody_hears_everybody() {
    let senders = [0, 3, 8, 11];
    let mut world = world(12, &senders[1..], 21);
    send(&mut world, &senders, 100);
    let heard = heard(&world, 0);
    assert_eq!(heard.len(), 12 * 4);
    for ((at, from), frames) in heard {
        assert_eq!(frames, 100, "{at:?} of {from:?}");
    }
}

#[test]
fn the_others_go_on_when_the_first_sender_leaves_or_dies() {
    let mut world = world(10, &[4, 7], 22);
    world.site(0, Command::Detach { att: 2 });
    world.run(30);
    let before = world.net.events.len();
    send(&mut world, &[4, 7], 50);
    assert!(heard(&world, before).values().all(|&frames| frames == 50));
    world.net.crash(node(0));
    world.run(60);
    let before = world.net.events.len();
    send(&mut world, &[4, 7], 50);
    let heard = heard(&world, before);
    assert_eq!(heard.len(), 9 * 2, "{heard:?}");
    assert!(heard.values().all(|&frames| frames == 50), "{heard:?}");
}

/// What each of the nine others hears of two senders in the minute after the first sender died.
fn heard_after_the_root(seed: u64) -> BTreeMap<(NodeId, NodeId), usize> {
    let mut world = world(10, &[4, 7], seed);
    world.net.crash(node(0));
    let before = world.net.events.len();
    send(&mut world, &[4, 7], 60 * 50);
    heard(&world, before)
}

#[test]
fn the_others_are_heard_while_one_of_them_succeeds_the_dead_root() {
    for seed in 23..33 {
        let heard = heard_after_the_root(seed);
        assert_eq!(heard.len(), 9 * 2, "seed {seed}: {heard:?}");
        // Who had no neighbour but the dead root needs a moment to find one.
        let least = heard.values().min();
        assert!(least >= Some(&2_750), "seed {seed}: {heard:?}");
        let most = heard.values().max();
        assert!(most <= Some(&3_000), "seed {seed}, twice: {heard:?}");
    }
}

#[test]
fn the_root_tells_who_sends_and_who_receives() {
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
