//! Groups with several programs per node: frames, member lists and reliable delivery.

use super::{
    programs::{Program, attach, deployed, detach, heard, join, last_frame, say},
    *,
};

/// Returns two programs at each of the first `nodes` nodes.
fn pairs(nodes: u32) -> Vec<Program> {
    (0..nodes).flat_map(|at| [(at, 1), (at, 2)]).collect()
}

fn group(nodes: u32, players: &[Program], reliability: f64, seed: u64) -> World {
    let mut world = deployed(nodes, AppKind::MultiSender, reliability, seed);
    for &player in players {
        join(&mut world, player, Role::Peer);
        world.net.run_for(Duration::from_millis(300));
    }
    world
}

/// Lets each player send the words "NODE.ATT ROUND", 20 a second.
fn talk(world: &mut World, players: &[Program], rounds: Range<u32>) {
    for round in rounds {
        for &(at, att) in players {
            say(world, (at, att), &format!("{at}.{att} {round}"));
        }
        world.net.run_for(Duration::from_millis(50));
    }
}

/// Asserts that each player received all rounds of all players once and in order.
fn assert_complete(world: &World, players: &[Program], rounds: u32) {
    for &player in players {
        let texts = heard(world, player);
        for (at, att) in players {
            let prefix = format!("{at}.{att} ");
            let got = texts
                .iter()
                .filter_map(|text| text.strip_prefix(&prefix)?.parse().ok());
            let (got, all): (Vec<u32>, Vec<u32>) = (got.collect(), (0..rounds).collect());
            assert_eq!(got, all, "{player:?} from {prefix}in {:?}", world.seed);
        }
    }
}

/// Asserts that each of `nodes` lists exactly `players` and counts `sinks`.
fn assert_listed(
    world: &World,
    nodes: impl IntoIterator<Item = u32>,
    players: &[Program],
    sinks: u32,
) {
    let expected: BTreeSet<String> = players
        .iter()
        .map(|(at, att)| format!("{at}.{att}"))
        .collect();
    for at in nodes {
        let list = world.peer(at).site().member_list(world.overlay);
        assert!(
            list.senders
                .iter()
                .all(|it| it.state == MemberState::Joined),
            "{list:?}"
        );
        let names: BTreeSet<String> = list.senders.into_iter().filter_map(|it| it.name).collect();
        assert_eq!(
            (&names, list.sinks, list.synced),
            (&expected, Some(sinks), true),
            "{at}"
        );
    }
}

#[test]
fn programs_hear_each_other_within_and_between_nodes() {
    for reliability in [0.99, 1.0] {
        let players = pairs(3);
        let mut world = group(3, &players, reliability, 31);
        world.run(3);
        talk(&mut world, &players, 0..20);
        world.run(2);
        assert_complete(&world, &players, 20);
    }
}

#[test]
fn every_member_sees_joins_leaves_and_crashes() {
    let mut players = pairs(4);
    let mut world = group(7, &players, 0.99, 32);
    for at in 3..7 {
        join(&mut world, (at, 9), Role::Sink);
    }
    world.run(5);
    assert_listed(&world, 0..7, &players, 4);

    detach(&mut world, players.remove(3));
    detach(&mut world, (3, 9));
    world.run(2);
    assert_listed(&world, 0..7, &players, 3);

    world.net.crash(node(2));
    players.retain(|&(at, _)| at != 2);
    world.run(5);
    assert_listed(&world, [0, 1, 3, 4, 5, 6], &players, 3);

    world.net.crash(node(0));
    players.retain(|&(at, _)| at != 0);
    world.run(5);
    assert_listed(&world, [1, 3, 4, 5, 6], &players, 3);
}

#[test]
fn sinks_of_a_single_source_see_it_and_their_number() {
    let mut world = deployed(6, AppKind::Multicast, 1.0, 33);
    join(&mut world, (0, 1), Role::Source);
    for at in 1..6 {
        join(&mut world, (at, 1), Role::Sink);
    }
    world.run(4);
    assert_listed(&world, 0..6, &[(0, 1)], 5);
    world.net.crash(node(5));
    world.run(15);
    assert_listed(&world, 0..5, &[(0, 1)], 4);
    world.net.crash(node(0));
    world.run(15);
    assert_listed(&world, 1..5, &[], 4);
}

#[test]
fn reliable_group_is_complete_from_a_simultaneous_start() {
    for seed in 34..38 {
        let players = pairs(4);
        let mut world = deployed(4, AppKind::MultiSender, 1.0, seed);
        for &player in &players {
            join(&mut world, player, Role::Peer);
        }
        talk(&mut world, &players, 0..10);
        world.run(5);
        assert_complete(&world, &players, 10);
    }
}

#[test]
#[ignore = "slow"]
fn reliable_group_is_complete_when_its_root_crashes_or_stops() {
    for (seed, crashes) in [(38, true), (39, true), (40, false), (41, false)] {
        let players = pairs(5);
        let mut world = group(5, &players, 1.0, seed);
        talk(&mut world, &players, 0..10);
        if !crashes {
            world.site(0, Command::Drain);
            world.net.run_for(Duration::from_millis(200));
        }
        world.net.crash(node(0));
        talk(&mut world, &players[2..], 10..130);
        world.run(10);
        assert_complete(&world, &players[2..], 130);
    }
}

#[test]
fn late_member_gets_the_last_word_of_an_ended_sender() {
    let mut world = group(4, &[(0, 1), (1, 1)], 1.0, 42);
    say(&mut world, (1, 1), "first");
    say(&mut world, (1, 1), "last");
    detach(&mut world, (1, 1));
    world.run(30);
    attach(&mut world, (3, 1), Role::Sink, last_frame());
    world.run(3);
    assert_eq!(heard(&world, (0, 1)), ["first", "last"]);
    assert_eq!(heard(&world, (3, 1)), ["last"]);
    world.run(40);
    let state = world.peer(1).site().state(world.overlay);
    assert_eq!(state, opus_site::AppState::Unattached);
}

#[test]
#[ignore = "slow"]
fn timed_group_misses_nothing_when_its_root_crashes() {
    for seed in 43..46 {
        let players = pairs(5);
        let mut world = group(5, &players, 0.99, seed);
        world.run(3);
        talk(&mut world, &players, 0..10);
        world.net.crash(node(0));
        talk(&mut world, &players[2..], 10..130);
        world.run(2);
        assert_complete(&world, &players[2..], 130);
    }
}
