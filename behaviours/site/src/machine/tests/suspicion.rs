//! Tests that a node which leaves the cell is probed before it is removed from overlays.

use super::*;
use crate::CellEvent;

/// Root 0 with child 1, whose child is 2; 3 is a sink without an edge to any of these.
fn tree() -> (Net<Site>, OverlayId) {
    let (mut net, overlay) = net_with_app(4);
    attach(&mut net, 0, 1, Role::Source);
    for at in 1..4 {
        attach(&mut net, at, 1, Role::Sink);
    }
    net.run_for(Duration::from_secs(1));
    chain_edges(&mut net, overlay, 3);
    net.run_for(Duration::from_secs(1));
    (net, overlay)
}

fn leaves_cell(net: &mut Net<Site>, at: u32, peer: u32) {
    net.command(node(at), Command::Cell(CellEvent::Gone(node(peer))));
}

/// Returns the id of the latest liveness check of `peer` that node `at` requested.
fn check(net: &Net<Site>, at: u32, peer: u32) -> Option<u64> {
    let checks = events(net, at, |event| match event {
        Event::Probe(opus_probe::Command::Measure {
            id,
            targets,
            age_max: Duration::ZERO,
        }) if *targets == [node(peer)] => Some(*id),
        _ => None,
    });
    checks.last().copied()
}

/// Delivers the result of that check from the probe of `at`.
fn finish_check(net: &mut Net<Site>, at: u32, peer: u32, is_alive: bool) {
    let stats = opus_probe::PathStats {
        rtt_min_us: 1_000,
        rtt_smoothed_us: 1_000,
        rtt_floor_us: 1_000,
        sent: 1,
        lost: 0,
        age: Duration::ZERO,
    };
    let measured = opus_probe::Event::Measured {
        id: check(net, at, peer).expect("a check was requested"),
        peer: node(peer),
        path: is_alive.then_some(stats),
        coordinate: None,
    };
    net.command(node(at), Command::Probe(measured));
}

fn retired(net: &Net<Site>, at: u32) -> Vec<NodeId> {
    events(net, at, |event| match event {
        Event::Overlay(opus_overlay::Command::Retire(peer)) => Some(*peer),
        _ => None,
    })
}

fn suspected(net: &Net<Site>, at: u32) -> Vec<NodeId> {
    events(net, at, |event| match event {
        Event::Overlay(opus_overlay::Command::Suspect(peer)) => Some(*peer),
        _ => None,
    })
}

fn joined(net: &Net<Site>, overlay: OverlayId) -> Vec<NodeId> {
    let members = net.machine(node(0)).members(overlay).into_iter();
    members
        .filter(|member| member.state == MemberState::Joined)
        .map(|member| member.contact.id)
        .collect()
}

#[test]
fn responsive_neighbour_is_kept() {
    let (mut net, overlay) = tree();
    for (at, peer) in [(0, 1), (1, 0), (1, 2), (2, 1)] {
        leaves_cell(&mut net, at, peer);
        assert_eq!(suspected(&net, at).last(), Some(&node(peer)));
        finish_check(&mut net, at, peer, true);
        assert_eq!(retired(&net, at), []);
    }
    net.run_for(Duration::from_secs(20));
    assert_eq!(joined(&net, overlay), [node(1), node(2)]);
}

#[test]
fn root_removes_unresponsive_child() {
    let (mut net, overlay) = tree();
    leaves_cell(&mut net, 0, 1);
    assert_eq!(
        joined(&net, overlay).len(),
        2,
        "a suspicion alone removes no member"
    );
    finish_check(&mut net, 0, 1, false);
    assert_eq!(retired(&net, 0), [node(1)]);
    assert_eq!(joined(&net, overlay), [node(2)]);
    let gone = events(&net, 0, |event| match event {
        Event::Member {
            member,
            state: MemberState::Gone,
            ..
        } => Some(*member),
        _ => None,
    });
    assert_eq!(gone, [node(1)]);
}

#[test]
fn parent_reports_dead_child_before_hold_time() {
    let (mut net, overlay) = tree();
    leaves_cell(&mut net, 1, 2);
    finish_check(&mut net, 1, 2, false);
    assert_eq!(retired(&net, 1), [node(2)]);
    net.run_for(Duration::from_secs(1));
    assert_eq!(joined(&net, overlay), [node(1)]);
}

#[test]
fn next_report_restores_wrongly_removed_member() {
    let (mut net, overlay) = tree();
    leaves_cell(&mut net, 1, 2);
    finish_check(&mut net, 1, 2, false);
    net.run_for(Duration::from_secs(1));
    assert_eq!(joined(&net, overlay), [node(1)]);
    net.run_for(Duration::from_secs(40));
    assert_eq!(joined(&net, overlay), [node(1), node(2)]);
}

#[test]
fn only_root_checks_member_without_edge() {
    let (mut net, overlay) = tree();
    for at in 0..2 {
        leaves_cell(&mut net, at, 3);
        assert_eq!(suspected(&net, at), [node(3)]);
    }
    assert_eq!(check(&net, 1, 3), None);
    finish_check(&mut net, 0, 3, false);
    let listed = net.machine(node(0)).members(overlay);
    assert!(listed.iter().all(|member| member.contact.id != node(3)));
}

#[test]
fn retries_check_refused_by_busy_probe() {
    let (mut net, _) = tree();
    leaves_cell(&mut net, 1, 2);
    let id = check(&net, 1, 2).unwrap();
    let refused = opus_probe::Event::Refused {
        id,
        reason: opus_probe::Refusal::Busy,
    };
    net.command(node(1), Command::Probe(refused));
    net.run_for(Duration::from_secs(2));
    assert!(check(&net, 1, 2).unwrap() > id);
    finish_check(&mut net, 1, 2, false);
    assert_eq!(retired(&net, 1), [node(2)]);
}

#[test]
fn suspect_that_rejoins_cell_is_kept() {
    let (mut net, _) = tree();
    leaves_cell(&mut net, 1, 2);
    let back = CellEvent::Up(Contact::bare(node(2)));
    net.command(node(1), Command::Cell(back));
    finish_check(&mut net, 1, 2, false);
    assert_eq!(retired(&net, 1), []);
}

#[test]
fn no_suspicion_after_own_move_or_without_overlays() {
    let (mut net, _) = tree();
    let apart = CellEvent::Apart(node(2));
    net.command(node(1), Command::Cell(apart));
    assert_eq!(suspected(&net, 1), []);
    net.command(node(3), Command::Detach { att: 1 });
    leaves_cell(&mut net, 3, 2);
    assert_eq!(suspected(&net, 3), []);
}

#[test]
fn limits_concurrent_checks() {
    let mut config = config();
    config.cell.suspects_max = 1;
    let mut net = net(4);
    net.crash(node(0));
    let seed = Seed::new(0);
    net.insert(node(0), Site::new(config, Contact::bare(node(0)), 1, seed));
    deploy(&mut net, 0, &spec("a", 1));
    attach(&mut net, 0, 1, Role::Source);
    let overlay = net.machine(node(0)).overlay_of(&app()).unwrap();
    edges(&mut net, overlay, 0, None, &[1, 2]);
    leaves_cell(&mut net, 0, 1);
    leaves_cell(&mut net, 0, 2);
    assert_eq!(check(&net, 0, 2), None);
    finish_check(&mut net, 0, 1, true);
    leaves_cell(&mut net, 0, 2);
    assert!(check(&net, 0, 2).is_some());
}
