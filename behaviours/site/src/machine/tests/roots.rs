//! Tests of how the root of an overlay is chosen and replaced.

use super::*;
use crate::config;

fn root(net: &Net<Site>, at: u32) -> Option<NodeId> {
    net.machine(node(at))
        .app(&app())
        .unwrap()
        .root
        .map(|contact| contact.id)
}

#[test]
fn source_becomes_root_and_all_nodes_learn_it() {
    let (mut net, overlay) = net_with_app(3);
    attach(&mut net, 1, 1, Role::Source);
    net.run_for(Duration::from_secs(1));
    assert_eq!(attached(&net, 1), [1]);
    assert_eq!(state(&net, 1, overlay), AppState::Rooted);
    assert_eq!(
        (0..3).map(|at| root(&net, at)).collect::<Vec<_>>(),
        [Some(node(1)); 3]
    );
    let opened = events(&net, 1, |event| match event {
        Event::Relay(command) => Some(command.clone()),
        _ => None,
    });
    assert!(opened.iter().any(|command| matches!(
        command,
        opus_relay::Command::Source { seq_first, .. } if *seq_first == (1 << 40 | 1)
    )));
}

#[test]
fn second_source_is_refused_while_first_is_attached() {
    let (mut net, overlay) = net_with_source(3);
    attach(&mut net, 2, 2, Role::Source);
    assert_eq!(state(&net, 2, overlay), AppState::Claiming);
    net.run_for(Duration::from_secs(1));
    assert_eq!(refusals(&net, 2), [Refusal::Busy(app().to_string())]);
    assert_eq!(state(&net, 2, overlay), AppState::Unattached);
    assert!(net.machine(node(2)).attachments().is_empty());
}

#[test]
fn crashed_root_is_overridden() {
    let (mut net, overlay) = net_with_source(3);
    net.crash(node(0));
    net.run_for(Duration::from_secs(1));
    attach(&mut net, 2, 2, Role::Source);
    net.run_for(Duration::from_secs(6));
    assert_eq!(attached(&net, 2), [2]);
    assert_eq!(state(&net, 2, overlay), AppState::Rooted);
    assert_eq!(root(&net, 1), Some(node(2)));
}

#[test]
fn unresponsive_root_is_overridden_after_timeout() {
    let (mut net, overlay) = net_with_source(3);
    net.lose_if(|_, from, _, _| from == node(0));
    attach(&mut net, 2, 2, Role::Source);
    net.run_for(config::CLAIM_TIMEOUT + Duration::from_secs(1));
    assert_eq!(state(&net, 2, overlay), AppState::Rooted);
}

#[test]
fn restarted_root_returns_with_higher_epoch() {
    let (mut net, overlay) = net_with_app(2);
    attach(&mut net, 0, 1, Role::Source);
    attach(&mut net, 1, 5, Role::Sink);
    net.run_for(Duration::from_secs(1));
    chain_edges(&mut net, overlay, 2);
    net.run_for(Duration::from_secs(1));
    let before = net.machine(node(1)).app(&app()).unwrap().epoch;
    net.crash(node(0));
    net.run_for(Duration::from_secs(1));
    net.insert(node(0), site(0, 2));
    net.connect(node(0), node(1));
    net.run_for(Duration::from_secs(1));
    attach(&mut net, 0, 1, Role::Source);
    edges(&mut net, overlay, 0, None, &[1]);
    net.run_for(Duration::from_secs(1));
    assert_eq!(state(&net, 0, overlay), AppState::Rooted);
    assert!(net.machine(node(1)).app(&app()).unwrap().epoch > before);
    let members = net.machine(node(0)).members(overlay);
    assert_eq!(members.len(), 1);
    assert_eq!(members[0].state, MemberState::Joined);
    // The key is unchanged, so the member's relay did not reopen the overlay.
    let closed = events(&net, 1, |event| match event {
        Event::Relay(opus_relay::Command::Close { .. }) => Some(()),
        _ => None,
    });
    assert!(closed.is_empty());
}

#[test]
fn one_of_two_roots_yields_after_partition() {
    let mut net = net(2);
    deploy(&mut net, 0, &spec("a", 1));
    deploy(&mut net, 1, &spec("a", 1));
    attach(&mut net, 0, 1, Role::Source);
    attach(&mut net, 1, 2, Role::Source);
    let overlay = net.machine(node(0)).overlay_of(&app()).unwrap();
    assert_eq!(state(&net, 0, overlay), AppState::Rooted);
    assert_eq!(state(&net, 1, overlay), AppState::Rooted);
    net.connect(node(0), node(1));
    net.run_for(Duration::from_secs(10));
    let states = [state(&net, 0, overlay), state(&net, 1, overlay)];
    assert_eq!(states, [AppState::Unattached, AppState::Rooted]);
    assert_eq!(ended(&net, 0), [1]);
}

#[test]
fn live_source_contests_announcement_of_crashed_node() {
    let mut net = net(3);
    for at in 0..3 {
        deploy(&mut net, at, &spec("a", 1));
    }
    // Node 2 has the higher id, so its announcement would win. It reaches node 1 before node 2
    // crashes.
    attach(&mut net, 2, 1, Role::Source);
    net.connect(node(2), node(1));
    net.run_for(Duration::from_secs(1));
    net.crash(node(2));
    attach(&mut net, 0, 1, Role::Source);
    net.connect(node(0), node(1));
    net.run_for(Duration::from_secs(10));
    let overlay = net.machine(node(0)).overlay_of(&app()).unwrap();
    assert_eq!(state(&net, 0, overlay), AppState::Rooted);
    assert!(ended(&net, 0).is_empty());
    assert_eq!(root(&net, 1), Some(node(0)));
}

#[test]
fn sinks_wait_after_source_has_drained() {
    let (mut net, overlay) = net_with_source_and_sink(2);
    net.command(node(0), Command::Detach { att: 1 });
    net.run_for(Duration::from_secs(5));
    assert_eq!(state(&net, 0, overlay), AppState::Draining);
    assert_eq!(state(&net, 1, overlay), AppState::Searching);
    net.run_for(Duration::from_secs(6));
    assert_eq!(state(&net, 0, overlay), AppState::Unattached);
    assert_eq!(state(&net, 1, overlay), AppState::Waiting);
    assert!(ended(&net, 1).is_empty());
    assert_eq!(root(&net, 1), None);
}

#[test]
fn source_returning_during_drain_keeps_root() {
    let (mut net, overlay) = net_with_source(2);
    let before = net.machine(node(1)).app(&app()).unwrap().epoch;
    net.command(node(0), Command::Detach { att: 1 });
    net.run_for(Duration::from_secs(5));
    attach(&mut net, 0, 2, Role::Source);
    net.run_for(Duration::from_secs(60));
    assert_eq!(state(&net, 0, overlay), AppState::Rooted);
    assert_eq!(net.machine(node(1)).app(&app()).unwrap().epoch, before);
}

#[test]
fn source_can_move_to_another_node_during_drain() {
    let (mut net, overlay) = net_with_source_and_sink(3);
    net.command(node(0), Command::Detach { att: 1 });
    attach(&mut net, 2, 3, Role::Source);
    net.run_for(Duration::from_secs(2));
    assert_eq!(
        state(&net, 2, overlay),
        AppState::Claiming,
        "the sink is still joining"
    );
    net.run_for(Duration::from_secs(2));
    assert_eq!(state(&net, 2, overlay), AppState::Rooted);
    assert_eq!(state(&net, 0, overlay), AppState::Unattached);
    let pointed = events(&net, 1, |event| match event {
        Event::Overlay(opus_overlay::Command::Reroot { root, .. }) => Some(root.id),
        _ => None,
    });
    assert_eq!(pointed, [node(2)]);
}

#[test]
fn new_root_address_spreads_without_new_epoch() {
    let (mut net, _) = net_with_source(2);
    let before = net.machine(node(1)).app(&app()).unwrap().epoch;
    net.command(node(0), Command::Hint(opus_core::Hint([1, 2, 3].into())));
    net.run_for(Duration::from_secs(1));
    let row = net.machine(node(1)).app(&app()).unwrap();
    assert_eq!(*row.root.unwrap().hint.0, [1, 2, 3]);
    assert_eq!(row.epoch, before);
}

#[test]
fn draining_ends_attachments_and_withdraws_root() {
    let (mut net, overlay) = net_with_app(2);
    attach(&mut net, 0, 1, Role::Source);
    attach(&mut net, 0, 2, Role::Sink);
    net.run_for(Duration::from_secs(1));
    net.command(node(0), Command::Drain);
    net.run_for(Duration::from_secs(1));
    assert_eq!(ended(&net, 0), [1, 2]);
    assert_eq!(root(&net, 1), None);
    assert_eq!(state(&net, 0, overlay), AppState::Unattached);
    attach(&mut net, 0, 3, Role::Sink);
    assert_eq!(refusals(&net, 0), [Refusal::Draining]);
    net.run_for(Duration::from_secs(300));
}
