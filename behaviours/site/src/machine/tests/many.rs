//! Tests of applications with many senders: the sender list and root takeover.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    rc::Rc,
};

use opus_apps::overlay_of;
use opus_core::testing::LinkFault;
use opus_model::{Coordinate, utility::Curve};

use super::{
    plans::{flowed, plain_join, plain_list, receive, timed, timed_spec},
    *,
};
use crate::{
    membership::senders::{EDITIONS_BURST, EDITIONS_PER_S},
    wire::{EPOCH_MAX, SENDERS_MAX},
};

/// Delivers a forged sender list from node `from` to node `at`, in the name of the current root.
fn forge_list(net: &mut Net<Site>, (at, from): (u32, u32), overlay: OverlayId, number: u64) {
    let membership = net.machine(node(at)).memberships.get(overlay).unwrap();
    let root = membership.current_root(node(at)).unwrap();
    let list = plain_list(overlay, root, number, vec![node(5)]);
    receive(net, at, from, list);
}

/// Returns the sender list of node `at`.
fn senders(net: &Net<Site>, at: u32, overlay: OverlayId) -> Vec<NodeId> {
    let membership = net.machine(node(at)).memberships.get(overlay);
    membership
        .expect("a member")
        .senders()
        .list()
        .ids()
        .to_vec()
}

/// Builds a chain of sinks below source 0.
fn chain(nodes: u32) -> (Net<Site>, OverlayId) {
    let (mut net, overlay) = timed(nodes, AppKind::MultiSender);
    for at in 1..nodes {
        attach(&mut net, at, 1, Role::Sink);
    }
    net.run_for(Duration::from_secs(1));
    chain_edges(&mut net, overlay, nodes);
    net.run_for(Duration::from_secs(2));
    (net, overlay)
}

#[test]
fn sink_becomes_sender_despite_lost_join() {
    let (mut net, overlay) = timed(2, AppKind::MultiSender);
    let mut lost = false;
    net.set_fault(move |_, _, _, message| match message {
        Message::Join(join) if join.role == Role::Source && !lost => {
            lost = true;
            LinkFault::Lose
        }
        _ => LinkFault::Deliver,
    });
    attach(&mut net, 1, 1, Role::Sink);
    attach(&mut net, 1, 2, Role::Source);
    net.run_for(Duration::from_secs(10));
    assert_eq!(senders(&net, 0, overlay), [node(0), node(1)]);
}

#[test]
fn next_report_recovers_lost_sender_list() {
    let (mut net, overlay) = chain(3);
    net.lose_if(|_, _, _, message| matches!(message, Message::Senders { .. }));
    attach(&mut net, 1, 2, Role::Source);
    net.run_for(Duration::from_secs(1));
    assert_eq!(senders(&net, 2, overlay), [node(0)]);
    net.set_fault(|_, _, _, _| LinkFault::Deliver);
    net.run_for(Duration::from_secs(80));
    for at in 0..3 {
        assert_eq!(senders(&net, at, overlay), [node(0), node(1)], "{at}");
    }
}

#[test]
fn many_senders_use_two_copies_when_worth_it() {
    for (worth, copies) in [(1.0, 1), (100.0, 2)] {
        let priced = |at| {
            let config = Config {
                cost_price: 0.002,
                ..config()
            };
            let site = Site::new(config, Contact::bare(node(at)), 1, Seed::new(at.into()));
            (node(at), site)
        };
        let mut net = Net::new((0..3).map(priced));
        net.connect_all();
        let mut spec = timed_spec(AppKind::MultiSender, 1, 300);
        spec.sla.reliability = 0.9;
        deploy(&mut net, 0, &spec);
        let overlay = overlay_of("a", &owner_of(&OWNER));
        let curve = Box::new(Curve {
            scale: worth,
            ..Curve::linear()
        });
        net.command(node(0), Command::Utility { overlay, curve });
        attach(&mut net, 0, 1, Role::Source);
        net.run_for(Duration::from_secs(1));
        for at in 0..3 {
            let mut point = [0.0; opus_model::coordinate::DIMENSIONS];
            point[0] = 50.0 * at as f32;
            let place = Coordinate::clamped(point, 0.0, 0.1);
            net.command(node(at), Command::Probe(opus_probe::Event::Moved(place)));
            if at > 0 {
                attach(&mut net, at, 1, Role::Sink);
            }
        }
        net.run_for(Duration::from_secs(1));
        chain_edges(&mut net, overlay, 3);
        for _ in 0..20 {
            flowed(&mut net, overlay, 1, (1_000, 950));
            flowed(&mut net, overlay, 2, (1_000, 950));
            net.run_for(Duration::from_secs(10));
        }
        let emitted = events(&net, 2, |event| match event {
            Event::Relay(opus_relay::Command::Senders { copies, .. }) => Some(*copies),
            _ => None,
        });
        assert_eq!(emitted.last(), Some(&copies), "{worth}");
        let second = net.machine(node(0)).second_copy(overlay);
        assert_eq!(second.is_some(), copies == 2);
    }
}

#[test]
fn new_parent_corrects_forged_sender_list() {
    for lead in [1, 2, EPOCH_MAX] {
        let (mut net, overlay) = chain(3);
        let root = net.machine(node(0)).memberships.get(overlay).unwrap();
        let number = (root.senders().list().edition().number + lead).min(EPOCH_MAX);
        forge_list(&mut net, (2, 1), overlay, number);
        assert_eq!(senders(&net, 2, overlay), [node(5)]);
        edges(&mut net, overlay, 1, Some(0), &[]);
        edges(&mut net, overlay, 0, None, &[1, 2]);
        edges(&mut net, overlay, 2, Some(0), &[]);
        attach(&mut net, 1, 2, Role::Source);
        net.run_for(Duration::from_secs(100));
        assert_eq!(senders(&net, 2, overlay), [node(0), node(1)], "{number}");
    }
}

#[test]
fn accepts_older_list_only_if_parent_repeats_it() {
    let (mut net, overlay) = chain(3);
    net.lose_if(|_, _, _, message| matches!(message, Message::Senders { .. }));
    let number = |net: &Net<Site>| {
        let member = net.machine(node(2)).memberships.get(overlay).unwrap();
        member.senders().list().edition().number
    };
    forge_list(&mut net, (2, 1), overlay, 9);
    forge_list(&mut net, (2, 1), overlay, 8);
    net.run_for(Duration::from_secs(60));
    forge_list(&mut net, (2, 1), overlay, 8);
    assert_eq!(number(&net), 9, "a mismatch from a minute ago has expired");
    net.run_for(Duration::from_secs(30));
    forge_list(&mut net, (2, 1), overlay, 8);
    assert_eq!(number(&net), 8);
}

#[test]
fn root_survives_short_outage() {
    let (mut net, overlay) = timed(3, AppKind::MultiSender);
    net.lose_if(|_, from, to, _| ![from, to].contains(&node(2)));
    attach(&mut net, 1, 1, Role::Source);
    net.run_for(Duration::from_millis(4_500));
    net.set_fault(|_, _, _, _| LinkFault::Deliver);
    net.run_for(Duration::from_secs(30));
    let root = net.machine(node(2)).app(&app()).unwrap().root;
    assert_eq!(root.map(|root| root.id), Some(node(0)));
    assert_eq!(senders(&net, 0, overlay), [node(0), node(1)]);
}

#[test]
fn disconnected_senders_do_not_alternate_as_root() {
    let (mut net, _) = timed(4, AppKind::MultiSender);
    attach(&mut net, 2, 1, Role::Sink);
    attach(&mut net, 3, 1, Role::Source);
    net.run_for(Duration::from_secs(5));
    let notes = Rc::new(RefCell::new(BTreeSet::new()));
    let seen = Rc::clone(&notes);
    let pair = [node(0), node(1)];
    net.lose_if(move |_, from, to, message| {
        if let Message::Have {
            root: Some(note), ..
        } = message
        {
            seen.borrow_mut().insert((note.epoch, note.root.id));
        }
        pair.contains(&from) && pair.contains(&to)
    });
    attach(&mut net, 1, 1, Role::Source);
    net.run_for(Duration::from_secs(500));
    let roots = notes.borrow().len();
    assert!(roots <= 4, "{roots} roots in eight minutes");
}

#[test]
fn single_sender_app_ignores_sender_lists() {
    let (mut net, overlay) = timed(2, AppKind::Multicast);
    attach(&mut net, 1, 1, Role::Sink);
    net.run_for(Duration::from_secs(1));
    edges(&mut net, overlay, 1, Some(0), &[]);
    forge_list(&mut net, (1, 0), overlay, 1);
    let emitted = events(&net, 1, |event| match event {
        Event::Relay(opus_relay::Command::Senders { .. }) => Some(()),
        _ => None,
    });
    assert_eq!(emitted, []);
}

#[test]
fn sender_lists_are_rate_limited_under_repeated_joins() {
    let (mut net, overlay) = chain(3);
    net.input(node(0), Input::Connected(node(7)));
    let lists = Rc::new(Cell::new(0));
    let count = Rc::clone(&lists);
    net.set_fault(move |_, _, _, message| {
        let is_list = matches!(message, Message::Senders { .. });
        count.set(count.get() + u32::from(is_list));
        LinkFault::Deliver
    });
    for generation in 1..=2_000 {
        let role = [Role::Sink, Role::Source][usize::from(generation % 2 == 0)];
        receive(&mut net, 0, 7, plain_join(7, overlay, role, generation));
        net.run_for(Duration::from_millis(5));
    }
    // The loop covers ten seconds, and each list crosses two edges.
    let limit = 2 * (EDITIONS_BURST + 10 * EDITIONS_PER_S);
    assert!(lists.get() <= limit, "{}", lists.get());
    assert_eq!(
        senders(&net, 0, overlay).len(),
        2,
        "the last join was as a source"
    );
}

#[test]
fn late_sender_replaces_crashed_root() {
    let (mut net, overlay) = chain(3);
    net.crash(node(0));
    let lost = opus_overlay::Event::RootLost { overlay };
    net.command(node(1), Command::Overlay(lost));
    net.run_for(Duration::from_secs(60));
    attach(&mut net, 2, 2, Role::Source);
    net.run_for(Duration::from_secs(30));
    let member = net.machine(node(2)).memberships.get(overlay);
    assert!(member.unwrap().is_rooted());
}

#[test]
fn list_of_winning_root_prevails_at_equal_epochs() {
    let lives = [(0, 5), (1, 1), (2, 1), (3, 1)];
    let mut net = Net::new(lives.map(|(at, boots)| (node(at), site(at, boots))));
    net.connect_all();
    deploy(&mut net, 0, &timed_spec(AppKind::MultiSender, 1, 300));
    attach(&mut net, 0, 1, Role::Source);
    net.run_for(Duration::from_secs(1));
    let overlay = net.machine(node(0)).overlay_of(&app()).unwrap();
    attach(&mut net, 1, 1, Role::Source);
    attach(&mut net, 2, 1, Role::Source);
    net.run_for(Duration::from_secs(2));
    net.lose_if(|_, from, to, _| [from, to].contains(&node(1)));
    net.crash(node(0));
    for at in [1, 2] {
        let lost = opus_overlay::Event::RootLost { overlay };
        net.command(node(at), Command::Overlay(lost));
    }
    net.run_for(Duration::from_secs(10));
    // Make node 1 publish more lists than node 2.
    for _ in 0..3 {
        net.command(node(1), Command::Detach { att: 1 });
        attach(&mut net, 1, 1, Role::Source);
    }
    net.set_fault(|_, _, _, _| LinkFault::Deliver);
    net.run_for(Duration::from_secs(200));
    attach(&mut net, 3, 1, Role::Source);
    net.run_for(Duration::from_secs(1));
    edges(&mut net, overlay, 2, None, &[1, 3]);
    edges(&mut net, overlay, 1, Some(2), &[]);
    edges(&mut net, overlay, 3, Some(2), &[]);
    net.run_for(Duration::from_secs(100));
    for at in 1..4 {
        assert_eq!(senders(&net, at, overlay), [node(1), node(2), node(3)]);
    }
}

#[test]
fn descendant_sender_replaces_lost_root() {
    let (mut net, overlay) = chain(4);
    attach(&mut net, 3, 2, Role::Source);
    net.run_for(Duration::from_secs(2));
    net.crash(node(0));
    let lost = opus_overlay::Event::RootLost { overlay };
    net.command(node(1), Command::Overlay(lost));
    net.run_for(Duration::from_secs(10));
    let member = net.machine(node(3)).memberships.get(overlay);
    assert!(member.unwrap().is_rooted());
}

#[test]
fn full_sender_list_keeps_earlier_senders() {
    let (mut net, overlay) = timed(1, AppKind::MultiSender);
    let limit = u32::try_from(SENDERS_MAX).unwrap();
    let join = |net: &mut Net<Site>, from: u32| {
        net.input(node(0), Input::Connected(node(from)));
        receive(net, 0, from, plain_join(from, overlay, Role::Source, 1));
    };
    for from in 100..100 + limit - 1 {
        join(&mut net, from);
    }
    net.run_for(Duration::from_secs(6));
    let first = senders(&net, 0, overlay);
    assert_eq!(first.len(), SENDERS_MAX);
    join(&mut net, 7);
    net.run_for(Duration::from_secs(6));
    let then = senders(&net, 0, overlay);
    assert_eq!(then, first, "a smaller node id displaces no sender");
}

#[test]
fn reordered_join_does_not_demote_sender() {
    let (mut net, overlay) = timed(1, AppKind::MultiSender);
    net.input(node(0), Input::Connected(node(7)));
    for (role, generation) in [(Role::Source, 2), (Role::Sink, 1)] {
        receive(&mut net, 0, 7, plain_join(7, overlay, role, generation));
        let membership = net.machine(node(0)).memberships.get(overlay).unwrap();
        assert!(
            membership.senders().list().ids().contains(&node(7)),
            "{role:?}"
        );
    }
}

#[test]
fn root_without_source_keeps_role_for_its_members() {
    let (mut net, overlay) = timed(3, AppKind::MultiSender);
    attach(&mut net, 1, 1, Role::Source);
    net.run_for(Duration::from_secs(1));
    net.command(node(0), Command::Detach { att: 1 });
    net.run_for(Duration::from_secs(1));
    let lost = opus_overlay::Event::RootLost { overlay };
    net.command(node(1), Command::Overlay(lost));
    net.run_for(Duration::from_secs(10));
    let root = net.machine(node(2)).app(&app()).unwrap().root;
    assert_eq!(root.map(|root| root.id), Some(node(0)));
}

#[test]
fn many_senders_use_no_plan() {
    let (mut net, overlay) = timed(2, AppKind::MultiSender);
    attach(&mut net, 1, 1, Role::Sink);
    net.run_for(Duration::from_secs(1));
    flowed(&mut net, overlay, 0, (1_000, 0));
    flowed(&mut net, overlay, 1, (1_000, 500));
    net.run_for(Duration::from_secs(1));
    let root = net.machine(node(0)).memberships.get(overlay).unwrap();
    assert!(root.root.planner.is_none());
    let sink = net.machine(node(1)).memberships.get(overlay).unwrap();
    assert_eq!(sink.delivery.complaint(), None);
}

#[test]
fn low_bits_of_plan_epochs_differ_across_restarts() {
    let low = |boots| {
        let epoch = site(0, boots).ctx.next_plan_epoch();
        assert!(epoch >> 32 >= boots, "epochs increase across restarts");
        epoch & 0xffff
    };
    let names: BTreeSet<u64> = (1..=50).map(low).collect();
    assert_eq!(names.len(), 50);
}

#[test]
fn roots_that_cannot_dial_each_other_stop_outbidding() {
    let mut net = net(3);
    net.dials_connect = false;
    for at in 0..2 {
        net.connect(node(at), node(2));
        deploy(&mut net, at, &timed_spec(AppKind::MultiSender, 1, 300));
    }
    net.run_for(Duration::from_secs(1));
    let overlay = net.machine(node(0)).overlay_of(&app()).unwrap();
    let epoch = |net: &Net<Site>| {
        let directory = &net.machine(node(2)).ctx.directory;
        directory.root(overlay).unwrap().epoch
    };
    attach(&mut net, 0, 1, Role::Source);
    attach(&mut net, 1, 1, Role::Source);
    net.run_for(Duration::from_millis(15));
    let first = epoch(&net);
    net.run_for(Duration::from_secs(10));
    let changes = epoch(&net) - first;
    assert!(changes <= 6, "the root changed {changes} times");
}

#[test]
fn root_that_crashes_at_each_start_is_replaced_each_time() {
    // Against a higher count, the epochs of the restarted root do not show its own.
    for survivor_boots in [1, 500] {
        let boots = [1, survivor_boots, 1];
        let mut net = Net::new(
            (0..3)
                .zip(boots)
                .map(|(at, boots)| (node(at), site(at, boots))),
        );
        net.connect_all();
        deploy(&mut net, 2, &timed_spec(AppKind::MultiSender, 1, 300));
        net.run_for(Duration::from_secs(1));
        let overlay = net.machine(node(2)).overlay_of(&app()).unwrap();
        attach(&mut net, 1, 1, Role::Source);
        net.lose_if(|_, from, to, _| ![from, to].contains(&node(2)));
        net.crash(node(0));
        net.run_for(Duration::from_secs(1));

        for start in 2..6 {
            net.insert(node(0), site(0, start));
            net.connect(node(0), node(2));
            net.run_for(Duration::from_secs(1));
            attach(&mut net, 0, 1, Role::Source);
            let has_taken_over = (0..60).any(|_| {
                net.run_for(Duration::from_secs(1));
                state(&net, 0, overlay) == AppState::Rooted
            });
            assert!(has_taken_over, "start {start}: {:?}", refusals(&net, 0));

            net.crash(node(0));
            net.run_for(Duration::from_secs(20));
            let root = net.machine(node(2)).app(&app()).unwrap().root.unwrap();
            assert_eq!(root.id, node(1), "start {start} against {survivor_boots}");
        }
    }
}
