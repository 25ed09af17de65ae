//! Tests of the cell directory and of the translation of dicast events.

use opus_core::{ClusterRef, Seed, testing::node};

use opus_dicast::Dicast;

use super::*;

fn contact(index: u32) -> Contact {
    Contact::bare(node(index))
}

/// Returns a position `ms` milliseconds from the origin.
fn place(ms: i32) -> Position {
    Position([ms * 1_000, 0, 0], 100, 100).clamped()
}

fn overlays(of: &[u64]) -> BTreeSet<OverlayId> {
    of.iter().copied().map(OverlayId).collect()
}

#[test]
fn ranks_by_distance_with_unknown_positions_last() {
    let far: Vec<Contact> = (0..7).map(contact).collect();
    let (near, unknown) = (contact(8), contact(7));
    let candidates = [(&unknown, None)]
        .into_iter()
        .chain(far.iter().map(|contact| (contact, Some(place(80)))))
        .chain([(&near, Some(place(11)))]);
    let named = nearest(candidates, Some(place(10)));
    assert_eq!(named.len(), CELL_CONTACTS_MAX);
    assert_eq!(named[0], near);
    assert!(!named.contains(&unknown));
}

#[test]
fn update_returns_only_added_overlays() {
    let mut cell = Cell::new(4);
    cell.add(contact(1));
    let added = |cell: &mut Cell, of| cell.update(node(1), None, overlays(of));
    assert_eq!(
        added(&mut cell, &[1, 2]),
        Some(vec![OverlayId(1), OverlayId(2)])
    );
    assert_eq!(added(&mut cell, &[2, 3]), Some(vec![OverlayId(3)]));
    assert_eq!(cell.members_in(OverlayId(1), node(9)).count(), 0);
    assert_eq!(cell.members_in(OverlayId(3), node(9)).count(), 1);
    assert_eq!(cell.members_in(OverlayId(3), node(1)).count(), 0);
    assert_eq!(cell.update(node(2), None, overlays(&[1])), None);
}

#[test]
fn full_cell_keeps_members_and_ignores_newcomers() {
    let mut cell = Cell::new(2);
    for index in 1..=3 {
        cell.add(contact(index));
    }
    let listed = |cell: &mut Cell, of| cell.update(node(of), None, overlays(&[1])).is_some();
    assert!(listed(&mut cell, 1) && listed(&mut cell, 2));
    assert!(!listed(&mut cell, 3));
}

#[test]
fn former_agent_clears_its_directory() {
    let mut cell = Cell::new(4);
    cell.add(contact(1));
    cell.set_agent(node(0), node(0));
    cell.update(node(1), None, overlays(&[1]));
    cell.set_agent(node(2), node(0));
    assert_eq!(cell.members_in(OverlayId(1), node(9)).count(), 0);
}

#[test]
fn members_of_former_cell_are_apart_not_gone() {
    use opus_dicast::Event;
    let mut watch = CellWatcher::default();
    let gone = |watch: &mut CellWatcher| watch.on_event(&Event::MemberDown(node(3)));
    assert_eq!(gone(&mut watch), Some(CellEvent::Gone(node(3))));
    let cluster = ClusterRef { id: 7, epoch: 1 };
    assert_eq!(watch.on_event(&Event::Joined(cluster)), None);
    assert_eq!(gone(&mut watch), Some(CellEvent::Apart(node(3))));
    let agent = watch.on_event(&Event::AgentChanged(contact(5)));
    assert_eq!(agent, Some(CellEvent::Agent(contact(5))));
    assert_eq!(gone(&mut watch), Some(CellEvent::Gone(node(3))));
}

#[test]
fn founder_is_reported_as_agent_once() {
    use opus_core::{Input, Machine};
    let config = opus_dicast::Config::default();
    let mut dicast = Dicast::new(config, contact(1), 1, Seed::new(1).rng());
    let mut watch = CellWatcher::default();
    assert_eq!(watch.poll(&dicast), None);
    let start = opus_dicast::Command::Start {
        id: 0,
        seeds: Vec::new(),
    };
    dicast.handle(Time::ZERO, Input::Command(start));
    assert_eq!(watch.poll(&dicast), Some(CellEvent::Agent(contact(1))));
    assert_eq!(watch.poll(&dicast), None);
}
