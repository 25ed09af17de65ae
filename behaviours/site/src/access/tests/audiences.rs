//! Nodes that an audience includes, which need no permit, and guests.

use opus_apps::{Proof, RosterView};

use super::*;
use crate::DirectoryCommand;

impl World {
    /// Tells the `nodes` that node 3 is a guest, and which nodes are in the group `staff`.
    fn set_staff(&mut self, nodes: &[u8], staff: &[u8]) {
        let view = RosterView {
            is_closed: true,
            guests: [id(3)].into(),
            groups: [("staff".to_owned(), staff.iter().copied().map(id).collect())].into(),
            ..RosterView::default()
        };
        for &node in nodes {
            let roster = DirectoryCommand::Roster(view.clone().into());
            self.command(node, Command::Directory(roster));
        }
    }
}

/// Node 0 is staff, and so may send or serve.
fn served_by_staff(kind: AppKind, users: &str) -> World {
    let mut world = World::new(kind, None);
    world.set_staff(&[0, 1, 2, 3], &[0]);
    world.spec.set_users(users.parse().unwrap());

    let mut access = world.spec.access.clone().unwrap();
    *access.of_mut(world.spec.sending_role()) = "staff".parse().unwrap();
    world.update(Some(access));
    world
}

#[test]
fn group_member_is_the_root_until_it_leaves_the_group() {
    let mut world = served_by_staff(AppKind::Multicast, "members");
    world.attach(1, 1, Role::Source, &[]);
    assert_eq!(world.denials(1).len(), 1);
    world.attach(0, 1, Role::Source, &[]);
    assert_eq!(world.roots(), [Some(id(0)); 4]);

    // The root itself misses the change.
    world.set_staff(&[1, 2, 3], &[1]);
    assert_eq!(world.roots()[1..], [None; 3]);
    world.attach(1, 2, Role::Source, &[]);
    assert_eq!(world.roots()[1..], [Some(id(1)); 3]);

    world.set_staff(&[0], &[1]);
    assert!(matches!(world.ended(0)[..], [(1, Ending::Denied(_))]));
}

#[test]
fn stranger_cannot_speak_for_a_named_root() {
    let mut world = served_by_staff(AppKind::Multicast, "members");
    world.attach(0, 1, Role::Source, &[]);
    let mut forged = world.announcement(1).unwrap();
    forged.epoch += 1;
    forged.gone = true;

    let own = forged.proof.as_ref().unwrap().permit().clone();
    for proof in [
        forged.proof.clone(),
        None,
        Some(Proof::sign(own, b"", &[3; 32]).into()),
    ] {
        world.announce(
            1,
            RootAnnouncement {
                proof,
                ..forged.clone()
            },
        );
        assert_eq!(world.roots()[1], Some(id(0)));
    }
}

#[test]
fn root_refuses_a_guest_that_takes_itself_for_a_member() {
    let mut world = served_by_staff(AppKind::Multicast, "members");
    world.attach(0, 1, Role::Source, &[]);
    let unmarked = RosterView {
        is_closed: true,
        ..RosterView::default()
    };
    world.command(
        3,
        Command::Directory(DirectoryCommand::Roster(unmarked.into())),
    );

    for node in [2, 3] {
        world.attach(node, 1, Role::Sink, &[]);
    }
    assert!(world.denials(3).is_empty());
    assert!(world.members().contains(&id(2)) && !world.members().contains(&id(3)));
}

#[test]
fn serving_node_decides_on_each_client() {
    let named = format!("{}", opus_apps::PeerName(id(3)));
    for (users, expected) in [
        ("owner", [false, false]),
        (&named, [false, true]),
        ("members", [true, false]),
        ("any", [true, false]),
        ("anyone", [true, true]),
    ] {
        let world = served_by_staff(AppKind::Service, users);
        let site = &world.net.machine(id(0)).site;
        assert_eq!(
            [2, 3].map(|node| site.may_connect(overlay(), id(node))),
            expected,
            "{users}"
        );
    }
}
