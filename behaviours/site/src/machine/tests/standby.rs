//! Tests of standby sources, and of replacing a root that is known to be dead.

use opus_core::testing::LinkFault;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn stand_by(net: &mut Net<Site>, at: u32, att: u32) {
    let options = AttachOptions {
        standby: true,
        ..AttachOptions::default()
    };
    attach_with(net, at, att, Role::Source, options);
}

/// Returns a network with a source at node 0 and a standby source at each of three other nodes.
fn waiting() -> Net<Site> {
    let (mut net, _) = net_with_source(4);
    for at in 1..4 {
        stand_by(&mut net, at, 2);
    }
    net.run_for(60 * SECOND);
    assert_eq!(winners(&net), []);
    net
}

fn winners(net: &Net<Site>) -> Vec<u32> {
    (1..4).filter(|&at| attached(net, at) == [2]).collect()
}

#[test]
fn standby_sources_take_over_one_at_a_time() {
    let mut net = waiting();
    net.command(node(0), Command::Detach { att: 1 });
    for round in 1..=3 {
        net.run_for(2 * SECOND);
        assert_eq!(winners(&net).len(), round);
        net.run_for(20 * SECOND);
        assert_eq!(winners(&net).len(), round);
        for at in winners(&net) {
            net.command(node(at), Command::Detach { att: 2 });
        }
    }
    assert!((1..4).all(|at| ended(&net, at).is_empty() && refusals(&net, at).is_empty()));
}

#[test]
fn one_standby_replaces_a_crashed_or_silent_root() {
    for closes in [true, false] {
        let mut net = waiting();
        if closes {
            net.crash(node(0));
        } else {
            net.lose_if(|_, from, to, _| from == node(0) || to == node(0));
        }
        net.run_for(Duration::from_millis(4_200));
        assert_eq!(winners(&net).len(), 1, "{closes}");
        net.run_for(60 * SECOND);
        assert_eq!(winners(&net).len(), 1, "{closes}");
    }
}

#[test]
fn local_standby_takes_over_at_once() {
    let mut net = waiting();
    stand_by(&mut net, 0, 2);
    assert_eq!(attached(&net, 0), [1]);
    net.command(node(0), Command::Detach { att: 1 });
    assert_eq!(attached(&net, 0), [1, 2]);
    net.run_for(20 * SECOND);
    assert_eq!(winners(&net), []);
}

#[test]
fn one_of_simultaneous_standbys_becomes_the_first_source() {
    let (mut net, _) = net_with_app(4);
    for at in 1..4 {
        stand_by(&mut net, at, 2);
    }
    net.run_for(20 * SECOND);
    assert_eq!(winners(&net).len(), 1);
}

#[test]
fn ordinary_source_wins_against_unconfirmed_standby() {
    let (mut net, _) = net_with_app(4);
    attach(&mut net, 0, 1, Role::Source);
    stand_by(&mut net, 3, 2);
    net.run_for(20 * SECOND);
    assert_eq!((winners(&net), ended(&net, 0)), (vec![], vec![]));
}

#[test]
fn detached_standby_leaves_nothing_behind() {
    let mut net = waiting();
    net.command(node(1), Command::Detach { att: 2 });
    let site = net.machine(node(1));
    assert!(site.memberships.is_empty() && site.ctx.interests().is_empty());
}

#[test]
fn next_source_waits_briefly_for_a_root_known_to_be_dead() {
    let (mut net, _) = net_with_source(2);
    net.set_fault(|_, _, _, _| LinkFault::Lose);
    net.command(node(1), Command::Cell(crate::CellEvent::Gone(node(0))));
    let checks = events(&net, 1, |event| match event {
        Event::Probe(opus_probe::Command::Measure { id, .. }) => Some(*id),
        _ => None,
    });
    let failed = opus_probe::Event::Measured {
        id: checks[0],
        peer: node(0),
        path: None,
        coordinate: None,
    };
    net.command(node(1), Command::Probe(failed));
    attach(&mut net, 1, 2, Role::Source);
    net.run_for(SECOND);
    assert_eq!(attached(&net, 1), [2]);
}

#[test]
fn one_of_two_sources_yields_although_neither_can_dial() {
    let mut net = net(3);
    net.dials_connect = false;
    for at in 0..2 {
        net.connect(node(at), node(2));
        deploy(&mut net, at, &spec("a", 1));
        attach(&mut net, at, 1, Role::Source);
        net.run_for(20 * SECOND);
    }
    // Node 1 attached before it knew of node 0, which therefore overrode first.
    assert_eq!((ended(&net, 0), ended(&net, 1)), (vec![1], vec![]));

    attach(&mut net, 0, 2, Role::Source);
    net.run_for(10 * SECOND);
    assert!(matches!(refusals(&net, 0)[..], [Refusal::Busy(_)]));
    stand_by(&mut net, 0, 3);
    net.run_for(300 * SECOND);
    assert_eq!((attached(&net, 0), ended(&net, 1)), (vec![1], vec![]));

    net.crash(node(1));
    attach(&mut net, 0, 4, Role::Source);
    net.run_for(10 * SECOND);
    assert_eq!(attached(&net, 0), [1, 4]);
}
