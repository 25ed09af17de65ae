//! Complete delivery from a single source that sends little, changes or restarts.

use super::{
    programs::{attach, deployed, detach, heard, join, last_frame, say},
    *,
};

/// Returns a world in which the nodes from 2 on have a sink, and no source has attached.
fn waiting(seed: u64) -> World {
    let mut world = deployed(6, AppKind::Multicast, 1.0, seed);
    for at in 2..6 {
        join(&mut world, (at, 1), Role::Sink);
    }
    world.run(3);
    world
}

/// Attaches a source that sends one word and ends at once.
fn cron_job(world: &mut World, at: u32, att: u32, text: &str) {
    join(world, (at, att), Role::Source);
    say(world, (at, att), text);
    detach(world, (at, att));
}

#[test]
#[ignore = "slow"]
fn waiting_sinks_get_every_word_of_short_lived_sources() {
    for (seed, pause_s) in [(51, 0), (52, 0), (53, 3), (54, 70)] {
        let mut world = waiting(seed);
        let texts = ["a", "b", "c", "d", "e"];
        for ((att, at), text) in (10..).zip([0, 1, 0, 2, 1]).zip(texts) {
            cron_job(&mut world, at, att, text);
            // The announcement must reach the next source's node.
            world.net.run_for(Duration::from_millis(200));
            world.run(pause_s);
        }
        world.run(5);
        for at in 2..6 {
            assert_eq!(heard(&world, (at, 1)), texts, "node {at}, seed {seed}");
        }
    }
}

#[test]
fn sinks_get_the_first_word_after_the_publishers_node_restarts() {
    for is_clean in [true, false] {
        let mut world = waiting(55);
        join(&mut world, (0, 10), Role::Source);
        say(&mut world, (0, 10), "before");
        world.run(3);
        if is_clean {
            world.site(0, Command::Drain);
            world.run(1);
        }
        world.restart(0, 2);
        world.run(1);
        cron_job(&mut world, 0, 10, "after");
        world.run(8);
        for at in 2..6 {
            assert_eq!(
                heard(&world, (at, 1)),
                ["before", "after"],
                "{at}, {is_clean}"
            );
        }
    }
}

#[test]
fn late_sinks_get_kept_frames_only_on_request() {
    let mut world = deployed(4, AppKind::Multicast, 1.0, 56);
    for (att, text) in (10..).zip(["a", "b", "c"]) {
        cron_job(&mut world, 0, att, text);
    }
    let last_seq = world.net.machine(node(0)).published.unwrap().unwrap().seq;
    world.run(40);
    let resume = Some((node(0), last_seq - 2));
    attach(&mut world, (1, 1), Role::Sink, AttachOptions::default());
    attach(&mut world, (2, 1), Role::Sink, last_frame());
    attach(&mut world, (3, 1), Role::Sink, resuming(resume));
    world.run(3);
    assert_eq!(heard(&world, (1, 1)), [""; 0]);
    assert_eq!(heard(&world, (2, 1)), ["c"]);
    assert_eq!(heard(&world, (3, 1)), ["b", "c"]);
}

#[test]
fn returning_sink_gets_the_frames_of_the_previous_source() {
    let mut world = waiting(57);
    cron_job(&mut world, 0, 10, "a");
    let seq = world.net.machine(node(0)).published.unwrap().unwrap().seq;
    world.run(3);
    detach(&mut world, (5, 1));
    world.run(1);
    cron_job(&mut world, 0, 11, "b");
    world.run(3);
    cron_job(&mut world, 1, 12, "c");
    world.run(20);
    let resume = Some((node(0), seq));
    attach(&mut world, (5, 2), Role::Sink, resuming(resume));
    world.run(5);
    assert!(heard(&world, (5, 2)).contains(&"b".to_owned()));
    assert_eq!(heard(&world, (4, 1)), ["a", "b", "c"]);
    let root = world.peer(1).site();
    assert_eq!(root.members(world.overlay).len(), 4, "node 0 is no sink");
    assert_eq!(root.member_list(world.overlay).sinks, Some(4));
}
