//! Trees that are shaped by uplinks.

use std::{cell::Cell, collections::BTreeSet, rc::Rc, time::Duration};

use opus_core::testing::LinkFault;

use super::{OVERLAY, World, contact, id};
use crate::{
    Capacity, Command, Event, Shape,
    wire::{Body, OfferKind},
};

/// A member with an uplink of `mbit`, in a stream of 3 Mbit/s.
fn relay(mbit: u16) -> Capacity {
    let slots = |percent: u16| u8::try_from(mbit * percent / 300).unwrap().min(12);
    Capacity {
        keep: slots(90),
        shape: Some(Shape {
            sender_copies: 1,
            sends: false,
            slots: slots(40),
            strength: 10 * mbit,
        }),
        ..Capacity::unlimited(slots(80))
    }
}

fn sender(sender_copies: u8) -> Capacity {
    let capacity = relay(50);
    let shape = capacity.shape.map(|it| Shape {
        sender_copies,
        sends: true,
        ..it
    });
    Capacity { shape, ..capacity }
}

/// Uplinks from 5 to 50 Mbit/s, the weakest first.
fn ascending(index: usize, nodes: usize) -> u16 {
    u16::try_from(5 + 45 * index / nodes).unwrap()
}

impl World {
    /// A spanner, as for many senders, whose root has joined.
    fn shaped(seed: u64, nodes: usize, sender_copies: u8) -> Self {
        let mut world = Self::new(seed, nodes);
        world.k_milli = Some(16_000);
        world.join_as(0, sender(sender_copies));
        world
    }

    /// A settled tree whose members joined in the worst order.
    fn of_relays(seed: u64, nodes: usize) -> Self {
        let mut world = Self::shaped(seed, nodes, 1);
        for index in 1..nodes {
            world.join_as(index, relay(ascending(index, nodes)));
        }
        world.run_secs(60);
        world
    }

    fn join_as(&mut self, index: usize, capacity: Capacity) {
        self.limit(index, capacity);
        self.join(index);
        self.run_for(Duration::from_millis(300));
    }

    fn limit(&mut self, index: usize, capacity: Capacity) {
        let overlay = OVERLAY;
        self.command(index, Command::Cap { overlay, capacity });
    }

    /// The highest number of neighbours that a member has ever reported, from event `since` on.
    fn degree_max(&self, index: usize, since: usize) -> usize {
        let degrees = self.net.events[since..].iter().map(|(_, node, event)| {
            let Event::Edges {
                parent,
                children,
                mesh,
                ..
            } = event
            else {
                return 0;
            };
            usize::from(*node == id(index)) * (parent.iter().count() + children.len() + mesh.len())
        });
        degrees.max().unwrap()
    }

    fn switches(&self) -> u32 {
        (0..self.matrix.len())
            .filter_map(|index| self.status(index))
            .map(|it| it.moves)
            .sum()
    }

    fn assert_is_tree(&self) {
        assert_eq!(
            self.attached() + 1,
            self.parents().len(),
            "{:?}",
            self.parents()
        );
        assert_eq!(self.looped(), None);
    }
}

#[test]
#[ignore = "slow"]
fn strong_members_rise_and_the_tree_settles() {
    let nodes = 80;
    let mut world = World::of_relays(1, nodes);
    world.assert_is_tree();
    for index in 1..nodes {
        let (status, mbit) = (world.status(index).unwrap(), ascending(index, nodes));
        let slots = relay(mbit).shape.unwrap().slots;
        assert!(
            status.children.len() <= slots.into(),
            "{index} uses its reserve"
        );
        assert!(
            status.path.len() <= 4,
            "{index} is at depth {}",
            status.path.len()
        );
        assert!(
            status.path.len() > 2 || mbit >= 33,
            "{index} is too weak for its level"
        );
    }
    let switches = world.switches();
    world.run_secs(120);
    assert_eq!(world.switches(), switches);
    assert_eq!(world.degree_max(0, 0), 1);
}

#[test]
#[ignore = "slow"]
fn invited_and_evicted_members_never_lack_a_parent() {
    let mut world = World::shaped(2, 30, 1);
    world.join_as(1, relay(50));
    for index in 2..30 {
        world.join_as(index, relay(ascending(index, 30)));
    }
    world.run_secs(60);
    let searches = world
        .net
        .events
        .iter()
        .filter(|(.., it)| matches!(it, Event::Unattached { .. }));
    assert_eq!(searches.count(), 29, "one search for each join");
    assert!(world.switches() > 35);
}

#[test]
#[ignore = "slow"]
fn tree_regains_its_shape_when_the_only_child_dies() {
    let mut world = World::of_relays(3, 40);
    let top = world.status(0).unwrap().children[0].0;
    world.net.crash(top);
    world.run_secs(2);
    world.assert_is_tree();
    world.run_secs(60);
    for status in (1..40).filter_map(|index| world.status(index)) {
        assert!(
            status.path.len() <= 4 && status.children.len() <= 6,
            "{status:?}"
        );
    }
    assert_eq!(world.degree_max(0, 0), 1);
}

#[test]
#[ignore = "slow"]
fn orphans_spread_over_their_uncles_and_keep_their_depth() {
    let mut world = World::shaped(12, 90, 1);
    for index in 1..90 {
        world.join_as(index, relay(25));
    }
    world.run_secs(30);
    let children = |world: &World, index: usize| -> Vec<usize> {
        let children = world.status(index).unwrap().children;
        children.iter().map(|(id, _)| id.index() as usize).collect()
    };
    let dead = children(&world, children(&world, 0)[0])[0];
    let (orphans, since) = (children(&world, dead), world.net.events.len());
    world.net.crash(id(dead));
    world.run_secs(1);
    let first_parent = |&orphan: &usize| {
        world.net.events[since..]
            .iter()
            .find_map(|(_, node, event)| {
                let Event::Edges { path, .. } = event else {
                    return None;
                };
                path.first()
                    .filter(|_| *node == id(orphan) && path.len() <= 3)
            })
    };
    let parents: BTreeSet<_> = orphans.iter().filter_map(first_parent).collect();
    assert_eq!(parents.len(), 3, "the grandparent and two uncles");
}

#[test]
#[ignore = "slow"]
fn members_of_a_wide_network_take_shortcuts_and_settle() {
    let mut world = World::stretched(13, 40, 4.0);
    world.k_milli = Some(16_000);
    world.join_as(0, sender(1));
    let shortcuts = Rc::new(Cell::new(0));
    let counter = Rc::clone(&shortcuts);
    world.net.set_fault(move |_, _, _, message| {
        if matches!(&message.body, Body::Offer(it) if it.kind == OfferKind::Cheaper) {
            counter.set(counter.get() + 1);
        }
        LinkFault::Deliver
    });
    for index in 1..40 {
        world.join_as(index, relay(40));
        world.introduce(index, 40);
    }
    world.run_secs(180);
    assert!(shortcuts.get() > 0);
    let switches = world.switches();
    world.run_secs(60);
    assert_eq!(world.switches(), switches);
    world.assert_is_tree();
    assert!((1..40).all(|index| world.status(index).unwrap().path.len() <= 4));
}

#[test]
fn relay_takes_the_only_slot_from_a_child_that_cannot_forward() {
    let leaf = Capacity {
        cap: 0,
        keep: 0,
        leaf: true,
        ..relay(50)
    };
    for first in [sender(1), relay(3), leaf] {
        let mut world = World::shaped(4, 3, 1);
        world.join_as(1, first);
        assert_eq!(world.parents()[&1], Some(0));
        world.join_as(2, relay(10));
        world.run_secs(1);
        assert_eq!(
            (world.parents()[&1], world.parents()[&2]),
            (Some(2), Some(0))
        );
        assert_eq!((world.degree_max(0, 0), world.degree_max(1, 0)), (1, 1));
    }
}

#[test]
fn several_senders_keep_to_their_copies() {
    for copies in [1, 2] {
        let mut world = World::shaped(5, 12, copies);
        for index in 1..12 {
            let shape = relay(20).shape.map(|it| Shape {
                sender_copies: copies,
                ..it
            });
            let capacity = if index < 3 {
                sender(copies)
            } else {
                Capacity { shape, ..relay(20) }
            };
            world.join_as(index, capacity);
        }
        world.run_secs(20);
        world.assert_is_tree();
        assert_eq!(world.status(0).unwrap().children.len(), copies.into());
        assert!((0..3).all(|index| world.degree_max(index, 0) <= copies.into()));
    }
}

#[test]
fn member_that_starts_to_send_becomes_a_leaf_at_once() {
    let mut world = World::of_relays(6, 20);
    let top = world.status(0).unwrap().children[0].0.index() as usize;
    let since = world.net.events.len();
    world.limit(top, sender(1));
    world.run_secs(3);
    world.assert_is_tree();
    assert_eq!(
        (world.degree_max(0, since), world.degree_max(top, since)),
        (1, 1)
    );
}

#[test]
fn standby_takes_over_the_whole_tree_and_the_old_root_becomes_a_leaf() {
    let mut world = World::shaped(7, 20, 1);
    world.join_as(1, sender(1));
    for index in 2..20 {
        world.join_as(index, relay(40));
    }
    world.run_secs(30);
    let before = world.parents();
    for index in 0..20 {
        let (overlay, root) = (OVERLAY, contact(1));
        world.command(index, Command::Reroot { overlay, root });
    }
    world.run_secs(3);
    world.assert_is_tree();
    let moved = (2..20).filter(|index| world.parents()[index] != before[index]);
    assert_eq!(moved.count(), 1, "only the top relay has a new parent");
    assert_eq!((world.degree_max(0, 0), world.degree_max(1, 0)), (1, 1));
}

#[test]
fn stranded_member_replaces_a_child_that_it_cannot_reach() {
    let mut world = World::shaped(8, 3, 1);
    world.lose(|_, to, body| to == id(1) && matches!(body, Body::Offer(_)));
    world.join_as(1, relay(20));
    world.join_as(2, relay(20));
    world.run_secs(15);
    assert_eq!(
        (world.parents()[&1], world.parents()[&2]),
        (Some(2), Some(0))
    );
    assert_eq!(world.degree_max(0, 0), 1);
}

#[test]
fn members_of_an_earlier_release_end_up_below_current_ones() {
    let mut world = World::shaped(9, 8, 1);
    for index in 1..8 {
        // Without a shape, a member behaves like a release that ignores the new fields.
        let capacity = if index % 2 == 1 {
            Capacity::unlimited(12)
        } else {
            relay(20)
        };
        world.join_as(index, capacity);
    }
    world.run_secs(30);
    world.assert_is_tree();
    assert_eq!(world.status(0).unwrap().children[0].0.index() % 2, 0);
    assert_eq!(world.degree_max(0, 0), 1);
}

#[test]
fn reserve_carries_the_members_when_regular_slots_run_out() {
    let mut world = World::shaped(10, 8, 1);
    for index in 1..8 {
        world.join_as(index, relay(5));
    }
    world.run_secs(20);
    world.assert_is_tree();
    let switches = world.switches();
    world.run_secs(60);
    assert_eq!(world.switches(), switches);
}

#[test]
fn running_spanner_becomes_a_shaped_tree() {
    let mut world = World::new(11, 12);
    world.k_milli = Some(2_000);
    world.join_all(Duration::from_secs(2));
    world.run_secs(20);
    world.limit(0, sender(1));
    for index in 1..12 {
        world.limit(index, relay(30));
    }
    let since = world.net.events.len();
    world.run_secs(20);
    world.assert_is_tree();
    assert!((0..12).all(|index| world.status(index).unwrap().mesh.is_none()));
    assert!(world.degree_max(0, since) <= 1);
}
