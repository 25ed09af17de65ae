//! Programs receive every frame once and in order, however the tree changes.

use super::*;

fn assert_all_nodes_receive_all_frames(nodes: u32) {
    let mut world = World::settled(nodes, 1);
    let sinks = nodes as usize - 1;
    assert_eq!(world.joined().len(), sinks);
    world.publish(500);
    world.run(5);
    assert_eq!(world.sequences().len(), 500);
    assert_eq!(world.delivered().len(), sinks);
    world.assert_sinks_are_complete();
}

#[test]
fn three_nodes_get_every_frame_once_and_in_order() {
    assert_all_nodes_receive_all_frames(3);
}

#[test]
#[ignore = "slow"]
fn thirty_nodes_get_every_frame_once_and_in_order() {
    assert_all_nodes_receive_all_frames(30);
}

#[test]
#[ignore = "slow"]
fn crash_of_an_inner_node_loses_no_frame() {
    let mut world = World::settled(30, 2);
    world.publish(300);
    let dead = world.inner_node();
    world.net.crash(node(dead));
    world.publish(300);
    world.run(40);
    let sent = world.sequences();
    for (at, got) in world.delivered() {
        if at != node(dead) {
            assert_eq!(got, sent, "{at:?}");
        }
    }
    assert!(!world.joined().contains(&node(dead)));
    assert_eq!(world.joined().len(), 28);
}

#[test]
#[ignore = "slow"]
fn detaching_inner_node_hands_its_children_over() {
    let mut world = World::settled(30, 3);
    world.publish(300);
    let leaver = world.inner_node();
    world.site(leaver, Command::Detach { att: 1 });
    world.publish(300);
    world.run(10);
    let sent = world.sequences();
    for (at, got) in world.delivered() {
        if at != node(leaver) {
            assert_eq!(got, sent, "{at:?}");
        }
    }
    assert_eq!(world.joined().len(), 28);
}

#[test]
fn late_sink_gets_every_frame_since_joining() {
    let mut world = World::new(12, 4);
    world.start(1..11);
    world.run(10);
    world.publish(200);
    world.attach(11, Role::Sink);
    while !world.joined().contains(&node(11)) {
        world.publish(10);
    }
    let due = world.sequences().len();
    world.publish(200);
    world.run(5);
    let sent = world.sequences();
    let got = &world.delivered()[&node(11)];
    assert!(got.len() >= sent.len() - due);
    assert_eq!(got[..], sent[sent.len() - got.len()..]);
}

#[test]
fn restarted_source_finds_its_sinks_again() {
    let mut world = World::settled(12, 5);
    world.publish(100);
    world.run(5);
    world.restart(0, 10);
    world.run(2);
    world.start_source();
    world.run(15);
    assert_eq!(world.joined().len(), 11);
    world.publish(100);
    world.run(5);
    assert_eq!(world.sequences()[100] >> 40, 2);
    world.assert_sinks_are_complete();
}

#[test]
fn sinks_follow_a_source_to_another_node() {
    let mut world = World::settled(12, 6);
    world.publish(50);
    world.site(0, Command::Detach { att: 2 });
    world.run(1);
    world.site(5, Command::Detach { att: 1 });
    world.source = 5;
    world.attach(5, Role::Source);
    world.run(20);
    assert_eq!(world.joined().len(), 10);
    world.publish(50);
    world.run(5);
    let sent = world.sequences();
    for (at, got) in world.delivered() {
        let due = if at == node(5) {
            &sent[..50]
        } else {
            &sent[..]
        };
        assert_eq!(got, due, "{at:?}");
    }
}

#[test]
fn sinks_survive_source_absence_beyond_the_drain_time() {
    let mut world = World::settled(8, 9);
    world.publish(20);
    world.site(0, Command::Detach { att: 2 });
    world.run(30);
    let state = world.peer(3).site().state(world.overlay);
    assert_eq!(state.text(), "waiting for a source");
    world.attach(0, Role::Source);
    world.run(15);
    assert_eq!(world.joined().len(), 7);
    world.publish(20);
    world.run(5);
    let sent = world.sequences();
    assert!(
        sent.windows(2).all(|pair| pair[0] < pair[1]),
        "sequence numbers never decrease"
    );
    world.assert_sinks_are_complete();
}

#[test]
fn timed_application_delivers_in_time_and_in_order() {
    let mut world = World::new(12, 10);
    world.reliability = 0.99;
    world.start(1..12);
    world.run(20);
    world.publish(200);
    world.run(2);
    assert_eq!(world.delivered().len(), 11);
    world.assert_sinks_are_complete();
}

#[test]
fn restarted_inner_node_resumes_without_gap_or_duplicate() {
    let mut world = World::settled(8, 11);
    world.publish(100);
    let victim = world.inner_node();
    world.restart(victim, 1);
    world.publish(100);
    let last = *world.delivered()[&node(victim)].last().unwrap();
    world.attach_resuming(victim, Role::Sink, Some((node(0), last)));
    world.publish(300);
    world.run(10);
    world.assert_sinks_are_complete();
}

#[test]
#[ignore = "slow"]
fn surviving_sinks_get_every_frame_under_churn() {
    let mut world = World::settled(16, 8);
    for round in 0..6 {
        let victim = 10 + round;
        world.publish(50);
        world.restart(victim, 1);
        world.publish(50);
        world.run(1);
        world.attach(victim, Role::Sink);
    }
    world.run(20);
    assert_eq!(world.joined().len(), 15);
    let sent = world.sequences();
    for (at, got) in world.delivered() {
        if at.index() < 10 {
            assert_eq!(got, sent, "{at:?}");
        }
    }
}

#[test]
fn equal_seeds_give_equal_runs() {
    let trace = |seed| {
        let mut world = World::settled(8, seed);
        world.publish(20);
        world.run(2);
        (world.net.sent, format!("{:?}", world.net.events))
    };
    assert_eq!(trace(7), trace(7));
}

/// A node whose parent is the root, and which has children.
fn child_of_the_root(world: &World) -> u32 {
    let edges = |at| world.peer(at).site().edges(world.overlay);
    let (_, children) = edges(0).expect("the root is in the overlay");
    let inner = children.iter().map(NodeId::index);
    let mut inner = inner.filter(|&at| edges(at).is_some_and(|(_, below)| !below.is_empty()));
    inner.next().expect("the tree has an inner node")
}

#[test]
#[ignore = "slow"]
fn node_evicted_by_its_cell_is_removed_within_five_seconds() {
    let mut world = World::settled(30, 12);
    let silent = child_of_the_root(&world);
    world
        .net
        .stall(node(silent), Duration::from_secs(60), Wake::InputsFirst);
    for at in (0..30).filter(|&at| at != silent) {
        world.site(at, Command::Cell(CellEvent::Gone(node(silent))));
    }
    world.run(5);
    assert!(!world.joined().contains(&node(silent)));
    for at in (0..30).filter(|&at| at != silent) {
        let site = world.peer(at).site();
        let (parent, children) = site.edges(world.overlay).unwrap();
        assert!(parent != Some(node(silent)) && !children.contains(&node(silent)));
    }
}

#[test]
#[ignore = "slow"]
fn changing_cells_keeps_tree_position_and_frames() {
    let mut world = World::settled(30, 13);
    let left = child_of_the_root(&world);
    let edges = |world: &World| {
        let site = world.peer(left).site();
        let (parent, children) = site.edges(world.overlay).unwrap();
        (parent, children.to_vec())
    };
    let before = edges(&world);
    for at in (0..30).filter(|&at| at != left) {
        world.site(at, Command::Cell(CellEvent::Gone(node(left))));
        world.site(left, Command::Cell(CellEvent::Gone(node(at))));
    }
    world.publish(300);
    world.run(5);
    assert_eq!(edges(&world), before);
    assert_eq!(world.joined().len(), 29);
    world.assert_sinks_are_complete();
}
