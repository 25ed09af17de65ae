//! Trees that limit the neighbours of their senders.

use std::time::Duration;

use super::{OVERLAY, World, contact, id};
use crate::{Capacity, Command, Event, SenderLimit, wire::Body};

/// A member with an uplink of `mbit`, in a stream of 3 Mbit/s.
fn relay(mbit: u16) -> Capacity {
    let slots = |percent: u16| u8::try_from(mbit * percent / 300).unwrap().min(12);
    Capacity {
        keep: slots(90),
        sender_limit: Some(SenderLimit {
            copies: 1,
            sends: false,
        }),
        ..Capacity::unlimited(slots(80))
    }
}

fn sender(copies: u8) -> Capacity {
    Capacity {
        sender_limit: Some(SenderLimit {
            copies,
            sends: true,
        }),
        ..relay(50)
    }
}

/// Uplinks from 5 to 50 Mbit/s, the weakest first.
fn ascending(index: usize, nodes: usize) -> u16 {
    u16::try_from(5 + 45 * index / nodes).unwrap()
}

impl World {
    /// A spanner, as for many senders, whose root has joined.
    fn limited(seed: u64, nodes: usize, sender_copies: u8) -> Self {
        let mut world = Self::new(seed, nodes);
        world.k_milli = Some(16_000);
        world.join_as(0, sender(sender_copies));
        world
    }

    /// A settled tree whose members joined in the worst order.
    fn of_relays(seed: u64, nodes: usize) -> Self {
        let mut world = Self::limited(seed, nodes, 1);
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
fn tree_settles_although_one_copy_cannot_meet_the_bound() {
    let mut runs = Vec::new();
    for (seed, knob_milli) in [(1, 1_100), (2, 1_500), (3, 2_000), (4, 16_000)] {
        let nodes = 40;
        let mut world = World::new(seed, nodes);
        world.alpha_milli = knob_milli;
        world.join_as(0, sender(1));
        for index in 1..nodes {
            world.join_as(index, relay(ascending(index, nodes)));
            world.introduce(index, nodes);
        }

        let mut switches = Vec::new();
        for _ in 0..5 {
            let before = world.switches();
            world.run_secs(120);
            switches.push(world.switches() - before);
        }
        world.assert_is_tree();
        assert_eq!(world.degree_max(0, 0), 1);
        runs.push(switches);
    }

    println!("switches in each two minutes: {runs:?}");
    assert!(runs.iter().all(|switches| switches[4] <= 2));
}

#[test]
#[ignore = "slow"]
fn tree_recovers_when_the_only_child_dies() {
    let mut world = World::of_relays(3, 40);
    let top = world.status(0).unwrap().children[0].0;
    world.net.crash(top);
    world.run_secs(2);
    world.assert_is_tree();
    assert_eq!(world.degree_max(0, 0), 1);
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
        let mut world = World::limited(4, 3, 1);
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
        let mut world = World::limited(5, 12, copies);
        for index in 1..12 {
            let sender_limit = Some(SenderLimit {
                copies,
                sends: false,
            });
            let capacity = if index < 3 {
                sender(copies)
            } else {
                Capacity {
                    sender_limit,
                    ..relay(20)
                }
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
    let mut world = World::limited(7, 20, 1);
    world.join_as(1, sender(1));
    for index in 2..20 {
        world.join_as(index, relay(40));
    }
    world.run_secs(30);
    let since = world.net.events.len();
    for index in 0..20 {
        let (overlay, root) = (OVERLAY, contact(1));
        world.command(index, Command::Reroot { overlay, root });
    }
    world.run_secs(3);
    world.assert_is_tree();
    let orphaned = world.net.events[since..]
        .iter()
        .filter(|(_, node, event)| node.index() >= 2 && matches!(event, Event::Unattached { .. }));
    assert_eq!(orphaned.count(), 1, "only the top relay loses its parent");
    assert_eq!((world.degree_max(0, 0), world.degree_max(1, 0)), (1, 1));
}

#[test]
fn stranded_member_replaces_a_child_that_it_cannot_reach() {
    let mut world = World::limited(8, 3, 1);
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
fn relay_takes_the_only_slot_when_its_parent_loses_its_capacity() {
    let mut world = World::limited(12, 4, 1);
    for index in 1..4 {
        world.join_as(index, relay(20));
    }
    world.limit(1, relay(3));
    world.run_secs(2);

    world.assert_is_tree();
    assert_eq!(world.status(1).unwrap().children, []);
    assert_eq!(world.degree_max(0, 0), 1);
}

#[test]
fn helper_gets_no_extra_slot_at_a_sender() {
    let mut world = World::limited(13, 3, 1);
    world.join_as(1, relay(20));
    let (overlay, lends) = (OVERLAY, true);
    world.command(2, Command::Lend { overlay, lends });
    world.join_as(2, relay(50));
    world.run_secs(5);

    assert_eq!(world.parents()[&2], Some(1));
    assert_eq!(world.status(0).unwrap().children.len(), 1);
}

#[test]
fn helper_without_capacity_is_displaced_in_an_ordinary_tree() {
    let mut world = World::new(13, 3);
    world.join_as(0, Capacity::unlimited(1));
    let (overlay, lends) = (OVERLAY, true);
    world.command(1, Command::Lend { overlay, lends });
    world.join_as(1, Capacity::unlimited(0));
    world.run_secs(5);
    assert_eq!(world.parents()[&1], Some(0));

    world.join_as(2, Capacity::unlimited(12));
    world.run_secs(10);

    assert_eq!(world.parents()[&2], Some(0));
    assert_eq!(world.parents()[&1], Some(2));
}

#[test]
fn members_that_ignore_the_limit_join_the_tree() {
    let mut world = World::limited(9, 8, 1);
    for index in 1..8 {
        // A member has no limit until the version of the spec with `sender_copies` reaches it.
        let capacity = if index % 2 == 1 {
            Capacity::unlimited(12)
        } else {
            relay(20)
        };
        world.join_as(index, capacity);
    }
    world.run_secs(30);
    world.assert_is_tree();
    assert_eq!(world.degree_max(0, 0), 1);
}

#[test]
fn members_with_one_slot_each_form_a_chain() {
    let mut world = World::limited(10, 8, 1);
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
fn running_spanner_becomes_a_tree() {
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
