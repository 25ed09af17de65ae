//! Tests of introductions within a cell.

use super::*;
use crate::{CellEvent, wire::Message};

/// Returns the members that `at` introduced to its overlay machine from event index `since` on.
fn introduced(net: &Net<Site>, at: u32, since: usize) -> Vec<Vec<NodeId>> {
    let later = net.events[since..].iter();
    let events = later.filter(|(_, emitter, _)| *emitter == node(at));
    events
        .filter_map(|(_, _, event)| match event {
            Event::Overlay(opus_overlay::Command::Introduce { members, .. }) => {
                Some(members.iter().map(|contact| contact.id).collect())
            }
            _ => None,
        })
        .collect()
}

fn cell_event(net: &mut Net<Site>, at: u32, event: CellEvent) {
    net.command(node(at), Command::Cell(event));
}

fn set_agent(net: &mut Net<Site>, cell: &[u32], agent: u32) {
    for &at in cell {
        cell_event(net, at, CellEvent::Agent(Contact::bare(node(agent))));
    }
}

/// Puts the nodes into one cell.
pub(super) fn form_cell(net: &mut Net<Site>, cell: &[u32], agent: u32) {
    for &at in cell {
        for &other in cell.iter().filter(|&&other| other != at) {
            cell_event(net, at, CellEvent::Up(Contact::bare(node(other))));
        }
    }
    set_agent(net, cell, agent);
}

/// Sets up root 0 and sinks 1 and 2. Node 3 is not attached.
fn two_sinks() -> (Net<Site>, OverlayId) {
    let (mut net, overlay) = net_with_app(4);
    attach(&mut net, 0, 1, Role::Source);
    attach(&mut net, 1, 1, Role::Sink);
    attach(&mut net, 2, 1, Role::Sink);
    net.run_for(Duration::from_secs(1));
    (net, overlay)
}

/// Counts the introductions at nodes 1 and 2, and checks that they name only each other.
fn introductions(net: &Net<Site>, since: usize) -> usize {
    let (first, second) = (introduced(net, 1, since), introduced(net, 2, since));
    assert!(
        first.iter().all(|members| *members == [node(2)]),
        "{first:?}"
    );
    assert!(
        second.iter().all(|members| *members == [node(1)]),
        "{second:?}"
    );
    first.len() + second.len()
}

#[test]
fn agent_introduces_two_members_once() {
    let (mut net, _) = two_sinks();
    let since = net.events.len();
    form_cell(&mut net, &[1, 2, 3], 3);
    net.run_for(Duration::from_secs(1));
    assert_eq!(introductions(&net, since), 1);
    net.run_for(Duration::from_secs(300));
    assert_eq!(
        introductions(&net, since),
        1,
        "repeated lists cause no introductions"
    );
}

#[test]
fn members_resend_overlays_to_new_or_restarted_agent() {
    let (mut net, _) = two_sinks();
    form_cell(&mut net, &[1, 2, 3], 3);
    net.run_for(Duration::from_secs(1));
    let since = net.events.len();
    set_agent(&mut net, &[1, 2, 3], 2);
    net.run_for(Duration::from_secs(1));
    assert_eq!(introduced(&net, 1, since), [[node(2)]]);
    net.crash(node(3));
    net.run_for(Duration::from_secs(1));
    net.insert(node(3), site(3, 2));
    net.connect_all();
    let since = net.events.len();
    form_cell(&mut net, &[1, 2, 3], 3);
    net.run_for(Duration::from_secs(1));
    assert_eq!(introductions(&net, since), 1);
}

#[test]
fn agent_takes_part_in_introductions() {
    let (mut net, _) = two_sinks();
    let since = net.events.len();
    form_cell(&mut net, &[1, 2], 1);
    net.run_for(Duration::from_secs(1));
    assert_eq!(introduced(&net, 2, since), [[node(1)]]);
    attach(&mut net, 3, 1, Role::Sink);
    net.run_for(Duration::from_secs(1));
    let since = net.events.len();
    form_cell(&mut net, &[1, 2, 3], 3);
    net.run_for(Duration::from_secs(1));
    let last = [introduced(&net, 1, since), introduced(&net, 2, since)].concat();
    assert!(
        last.iter().all(|members| members.contains(&node(3))),
        "{last:?}"
    );
    assert_eq!(last.len(), 2);
}

#[test]
fn new_overlay_member_is_introduced_immediately() {
    let (mut net, _) = two_sinks();
    form_cell(&mut net, &[1, 3], 1);
    net.run_for(Duration::from_secs(1));
    let since = net.events.len();
    attach(&mut net, 3, 1, Role::Sink);
    net.run_for(Duration::from_secs(1));
    // The first introduction is the root's welcome.
    assert_eq!(introduced(&net, 3, since).last(), Some(&vec![node(1)]));
    assert_eq!(introduced(&net, 3, since).len(), 2);
}

#[test]
fn departed_member_is_not_introduced() {
    for detached in [false, true] {
        let (mut net, _) = two_sinks();
        form_cell(&mut net, &[1, 2, 3], 3);
        net.run_for(Duration::from_secs(1));
        if detached {
            net.command(node(1), Command::Detach { att: 1 });
        } else {
            cell_event(&mut net, 3, CellEvent::Gone(node(1)));
        }
        net.command(node(2), Command::Detach { att: 1 });
        net.run_for(Duration::from_secs(1));
        let since = net.events.len();
        attach(&mut net, 2, 2, Role::Sink);
        net.run_for(Duration::from_secs(1));
        // Only the root's welcome can introduce node 1, and it omits a member that has left.
        let named = introduced(&net, 2, since).len();
        assert_eq!(named, usize::from(!detached), "detached: {detached}");
    }
}

#[test]
fn ignores_non_members_and_unsolicited_replies() {
    let (mut net, overlay) = two_sinks();

    form_cell(&mut net, &[1, 3], 3);
    let since = net.events.len();
    // Node 2 is not in the cell of 3.
    let carry = Message::Carry {
        place: None,
        overlays: vec![overlay],
    };
    plans::receive(&mut net, 3, 2, carry);
    net.run_for(Duration::from_secs(1));
    assert_eq!(introduced(&net, 1, since), Vec::<Vec<NodeId>>::new());
    let mates = Message::Mates {
        overlay,
        members: vec![Contact::bare(node(2))],
    };
    plans::receive(&mut net, 1, 2, mates.clone());
    assert_eq!(introduced(&net, 1, since), Vec::<Vec<NodeId>>::new());
    for _ in 0..3 {
        plans::receive(&mut net, 1, 3, mates.clone());
    }
    assert_eq!(
        introduced(&net, 1, since),
        [[node(2)]],
        "only one reply per request is accepted"
    );
}

#[test]
fn node_without_overlays_sends_nothing() {
    let mut net = net(2);
    net.connect_all();
    net.run_for(Duration::from_secs(1));
    let sent = net.sent;
    form_cell(&mut net, &[0, 1], 1);
    net.run_for(Duration::from_secs(10));
    assert_eq!(net.sent, sent);
}
