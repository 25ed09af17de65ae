//! Frames between nodes behind home routers, over helpers.

use opus_core::{Hint, HomeRouter};
use opus_site::{AppState, help};

use super::*;

impl World {
    /// The first `homes` nodes reach each other only through circuits. The others are public and
    /// help up to `overlays_max` overlays. The nodes in `informed` know all helpers.
    fn with_helpers(homes: u32, helpers: u32, overlays_max: usize, informed: &[u32]) -> Self {
        let mut world = Self::with_homes(homes + helpers, homes, 1);
        let contacts: Vec<Contact> = (homes..homes + helpers)
            .map(|at| Contact::bare(node(at)))
            .collect();
        for at in homes..homes + helpers {
            let reach = help::Reachability {
                public: true,
                overlays_max,
            };
            world.help(at, help::Command::Reach(reach));
        }
        for &at in informed {
            world.help(at, help::Command::Helpers(contacts.clone()));
        }
        world
    }

    /// The same with a source at node 0, and sinks at the other homes.
    fn at_home(homes: u32, helpers: u32, overlays_max: usize, informed: &[u32]) -> Self {
        let mut world = Self::with_helpers(homes, helpers, overlays_max, informed);
        world.start(1..homes);
        world
    }

    fn help(&mut self, at: u32, command: help::Command) {
        let command = TestCommand::Machine(MachineCommand::Help(command));
        self.net.command(node(at), command);
    }

    fn overlays_at(&self, at: u32) -> usize {
        self.peer(at).overlay().overlays().count()
    }

    fn assert_all_delivered(&mut self, sinks: usize) {
        assert_eq!(self.joined().len(), sinks, "helpers are not members");
        self.publish(300);
        self.run(5);
        assert_eq!(self.delivered().len(), sinks);
        self.assert_sinks_are_complete();
    }
}

#[test]
fn without_a_helper_no_frame_passes_a_circuit() {
    let mut world = World::at_home(2, 1, 0, &[0, 1]);
    world.run(60);
    assert_eq!(world.joined(), []);
}

#[test]
fn root_behind_a_router_names_its_helper_to_sinks() {
    let mut world = World::at_home(2, 1, 4, &[0]);
    world.run(4);
    world.assert_all_delivered(1);
    let helper = world.peer(2).site();
    assert_eq!(helper.state(world.overlay), AppState::Unattached);
}

#[test]
fn sink_without_a_parent_finds_a_helper() {
    let mut world = World::at_home(2, 1, 4, &[1]);
    world.run(15);
    world.assert_all_delivered(1);
}

#[test]
#[ignore = "slow"]
fn full_helpers_name_others() {
    let mut world = World::at_home(40, 6, 4, &(0..46).collect::<Vec<_>>());
    world.run(60);
    world.assert_all_delivered(39);
}

#[test]
#[ignore = "slow"]
fn source_with_one_copy_reaches_all_homes_over_helpers() {
    // In the first world, the source is behind a router too. In the second, it is public.
    for source in [0, 24] {
        let mut world = World::with_helpers(20, 5, 4, &(0..25).collect::<Vec<_>>());
        (world.reliability, world.deadline_ms, world.source) = (0.0, 8_000, source);
        world.deploy(one_copy);
        world.run(5);
        world.attach(source, Role::Source);
        world.run(2);
        for at in 1..20 {
            world.attach(at, Role::Sink);
        }
        world.run(60);
        world.assert_all_delivered(19);
        let root = world.peer(source).site();
        assert_eq!(root.edges(world.overlay).unwrap().1.len(), 1);
    }
}

#[test]
#[ignore = "slow"]
fn one_helper_takes_sixty_homes_from_a_source_with_one_copy() {
    // In the first world, the source is behind a router too. In the second, it is public.
    for source in [0, 61] {
        let mut world = World::with_helpers(60, 2, 4, &[]);
        for at in 0..60 {
            world.site(at, Command::Hint(Hint::behind(HomeRouter::ChangesPorts)));
            world.help(at, help::Command::Helpers(vec![Contact::bare(node(60))]));
        }
        (world.reliability, world.deadline_ms, world.source) = (0.0, 8_000, source);
        world.deploy(one_copy);
        world.run(5);
        world.attach(source, Role::Source);
        world.run(2);
        for at in 1..60 {
            world.attach(at, Role::Sink);
        }
        world.run(30);

        world.assert_all_delivered(59);
        let root = world.peer(source).site();
        assert_eq!(root.edges(world.overlay).unwrap().1, [node(60)]);
    }
}

#[test]
fn lease_ends_a_minute_after_the_last_child() {
    let mut world = World::at_home(2, 1, 4, &[0, 1]);
    world.run(20);
    assert_eq!(world.overlays_at(2), 1);
    world.site(1, Command::Detach { att: 1 });
    world.run(50);
    assert_eq!(world.overlays_at(2), 1);
    world.run(20);
    assert_eq!(world.overlays_at(2), 0);
}

#[test]
fn many_senders_behind_routers_receive_from_each_other() {
    let mut world = World::with_helpers(6, 2, 4, &(0..8).collect::<Vec<_>>());
    (world.kind, world.reliability) = (AppKind::MultiSender, 0.99);
    world.start(0..6);
    world.attach(3, Role::Source);
    world.run(30);
    many::send(&mut world, &[0, 3], 50);
    let received = many::received(&world, 0);
    assert_eq!(received.len(), 6 * 2, "{received:?}");
    assert!(
        received.values().all(|&frames| frames == 50),
        "{received:?}"
    );
}

#[test]
fn members_find_another_helper_after_a_crash() {
    let mut world = World::at_home(4, 2, 4, &(0..6).collect::<Vec<_>>());
    world.run(20);
    world.publish(100);
    let helps = |at: &u32| world.overlays_at(*at) > 0;
    let helper = (4..6).find(helps).expect("one of them helps");
    world.net.crash(node(helper));
    world.run(40);
    world.assert_all_delivered(3);
}

#[test]
fn helper_that_lost_the_root_has_room_for_others() {
    let mut world = World::at_home(3, 1, 4, &[0, 1, 2]);
    world.run(20);
    assert_eq!(world.overlays_at(3), 1);
    world.net.crash(node(0));
    let mut seconds = 0..60;
    let left = seconds.any(|_| {
        world.run(1);
        world.overlays_at(3) == 0
    });
    assert!(left, "only its children kept it in the overlay");
}
