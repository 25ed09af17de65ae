//! Tests of several programs at one node, and of the member list.

use opus_apps::Delivery;
use opus_core::testing::LinkFault;

use super::{
    plans::{receive, timed},
    *,
};
use crate::wire::SENDERS_MAX;

const SECOND: Duration = Duration::from_secs(1);

fn join(net: &mut Net<Site>, at: u32, att: u32, name: &str) {
    let options = AttachOptions {
        name: Some(name.to_owned()),
        ..AttachOptions::default()
    };
    attach_with(net, at, att, Role::Peer, options);
}

fn id(net: &Net<Site>, at: u32, att: u32) -> NodeId {
    net.machine(node(at)).program_id(att).unwrap()
}

/// Returns the sorted names in the member list of node `at`.
fn names(net: &Net<Site>, at: u32, overlay: OverlayId) -> Vec<String> {
    let list = net.machine(node(at)).member_list(overlay);
    assert!(list.synced);
    let mut names: Vec<String> = list.senders.into_iter().filter_map(|it| it.name).collect();
    names.sort();
    names
}

#[test]
fn first_program_has_node_id_and_others_differ() {
    let (mut net, overlay) = timed(2, AppKind::MultiSender);
    join(&mut net, 1, 1, "alice");
    join(&mut net, 1, 2, "bob");
    attach(&mut net, 1, 3, Role::Source);
    net.run_for(SECOND);
    assert_eq!(attached(&net, 1), [1, 2, 3]);
    assert_eq!(id(&net, 1, 1), node(1));
    let list = net.machine(node(0)).member_list(overlay);
    assert_eq!(list.senders.len(), 4);
    for att in 1..=3 {
        let sender = list.senders.iter().find(|it| it.id == id(&net, 1, att));
        assert_eq!(sender.map(|it| it.node.id), Some(node(1)));
    }
}

#[test]
fn name_keeps_its_id_across_restarts() {
    let (mut net, _) = timed(2, AppKind::MultiSender);
    for (att, name) in [(1, "alice"), (2, "bob"), (3, "carol")] {
        join(&mut net, 1, att, name);
    }
    let (alice, carol) = (id(&net, 1, 1), id(&net, 1, 3));
    net.command(node(1), Command::Detach { att: 1 });
    join(&mut net, 1, 4, "dave");
    join(&mut net, 1, 5, "alice");
    assert_eq!(id(&net, 1, 5), alice);

    net.crash(node(1));
    net.run_for(SECOND);
    net.insert(node(1), site(1, 2));
    net.connect_all();
    net.run_for(SECOND);
    join(&mut net, 1, 1, "alice");
    join(&mut net, 1, 2, "carol");
    assert_eq!((id(&net, 1, 1), id(&net, 1, 2)), (alice, carol));
}

#[test]
fn refuses_sender_beyond_the_limit_until_one_leaves() {
    let (mut net, overlay) = timed(3, AppKind::MultiSender);
    for att in 1..u32::try_from(SENDERS_MAX).unwrap() {
        attach(&mut net, 1, att, Role::Peer);
    }
    net.run_for(SECOND);
    for at in 0..3 {
        attach(&mut net, at, 100, Role::Peer);
        net.run_for(SECOND);
        assert_eq!(refusals(&net, at), [Refusal::Senders(app().to_string())]);
        assert!(!attached(&net, at).contains(&100));
    }
    assert_eq!(state(&net, 2, overlay), AppState::Unattached);
    net.command(node(1), Command::Detach { att: 7 });
    net.run_for(SECOND);
    attach(&mut net, 2, 101, Role::Peer);
    net.run_for(SECOND);
    assert_eq!(attached(&net, 2), [101]);
}

#[test]
fn refuses_invalid_name() {
    let (mut net, _) = timed(1, AppKind::MultiSender);
    join(&mut net, 0, 2, &"n".repeat(crate::NAME_BYTES_MAX + 1));
    join(&mut net, 0, 3, "\u{1b}[2J");
    assert_eq!(refusals(&net, 0), [Refusal::Name, Refusal::Name]);
}

#[test]
fn sender_is_confirmed_although_the_root_is_silent() {
    let (mut net, _) = timed(2, AppKind::MultiSender);
    net.set_fault(|_, _, _, _| LinkFault::Lose);
    attach(&mut net, 1, 1, Role::Peer);
    assert_eq!(attached(&net, 1), []);
    net.run_for(3 * SECOND);
    assert_eq!(attached(&net, 1), [1]);
}

#[test]
fn silent_sender_is_hidden_but_still_carried() {
    let (mut net, overlay) = timed(2, AppKind::MultiSender);
    join(&mut net, 1, 1, "alice");
    net.run_for(2 * SECOND);
    net.stall(node(1), 10 * SECOND, opus_core::testing::Wake::TimersFirst);
    net.run_for(5 * SECOND);
    assert_eq!(names(&net, 0, overlay), [""; 0]);
    let root = net.machine(node(0)).memberships.get(overlay).unwrap();
    assert!(root.senders().list().ids().contains(&node(1)));
    net.run_for(7 * SECOND);
    assert_eq!(names(&net, 0, overlay), ["alice"]);
    assert_eq!(state(&net, 0, overlay), AppState::Rooted);
}

#[test]
fn member_below_a_silent_parent_gets_the_census_from_the_root() {
    let (mut net, overlay) = timed(3, AppKind::MultiSender);
    attach(&mut net, 1, 1, Role::Sink);
    attach(&mut net, 2, 1, Role::Sink);
    net.run_for(SECOND);
    net.lose_if(
        |_, from, _, message| matches!(message, Message::Senders { .. } if from == node(1)),
    );
    chain_edges(&mut net, overlay, 3);
    net.run_for(10 * SECOND);
    join(&mut net, 0, 2, "alice");
    net.run_for(2 * SECOND);
    assert_eq!(names(&net, 2, overlay), ["alice"]);
    assert_eq!(net.machine(node(2)).member_list(overlay).sinks, Some(2));
}

#[test]
fn relay_gets_the_delivery_policy_after_each_update() {
    let (mut net, _) = net_with_app(1);
    attach(&mut net, 0, 1, Role::Source);
    let mut update = spec("a", 2);
    update.delivery = Some(Delivery {
        keep_s: 7,
        ..Delivery::default_for(update.class())
    });
    deploy(&mut net, 0, &update);
    let kept = events(&net, 0, |event| match event {
        Event::Relay(opus_relay::Command::Policy { policy, .. }) => Some(policy.keep_for()),
        _ => None,
    });
    assert_eq!(kept, [60 * SECOND, 7 * SECOND]);
}

#[test]
fn root_stays_for_kept_frames_unless_the_node_drains() {
    for drains in [false, true] {
        let (mut net, overlay) = net_with_app(1);
        let mut kept = spec("a", 2);
        kept.delivery = Some(Delivery::default_for(kept.class()));
        deploy(&mut net, 0, &kept);
        attach(&mut net, 0, 1, Role::Source);
        net.command(node(0), Command::Detach { att: 1 });
        net.run_for(59 * SECOND);
        assert_eq!(state(&net, 0, overlay), AppState::Draining);
        if drains {
            net.command(node(0), Command::Drain);
        } else {
            net.run_for(2 * SECOND);
        }
        assert_eq!(state(&net, 0, overlay), AppState::Unattached);
    }
}

#[test]
fn late_notice_about_a_replaced_root_hides_no_sender() {
    let (mut net, overlay) = timed(3, AppKind::MultiSender);
    join(&mut net, 0, 2, "alice");
    attach(&mut net, 1, 1, Role::Sink);
    net.run_for(2 * SECOND);
    edges(&mut net, overlay, 1, Some(2), &[]);
    for (lost, listed) in [(9, vec!["alice"]), (0, vec![])] {
        let root = node(lost);
        receive(&mut net, 1, 2, Message::Lost { overlay, root });
        assert_eq!(names(&net, 1, overlay), listed);
    }
}

#[test]
fn first_sender_replaces_the_root_when_its_connection_closes() {
    let (mut net, overlay) = timed(4, AppKind::MultiSender);
    for at in 1..4 {
        attach(&mut net, at, 1, Role::Peer);
    }
    net.run_for(Duration::from_millis(2_500));
    net.crash(node(0));
    net.run_for(Duration::from_millis(200));
    for at in 1..4 {
        assert_eq!(
            state(&net, at, overlay) == AppState::Rooted,
            at == 1,
            "{at}"
        );
    }
}

#[test]
fn version_with_signatures_reopens_the_relay() {
    let (mut net, _) = net_with_source_and_sink(3);
    let mut second = spec("a", 2);
    second
        .delivery
        .get_or_insert(Delivery::default_for(second.class()))
        .signed = true;
    deploy(&mut net, 0, &second);
    assert!(matches!(refusals(&net, 0)[..], [Refusal::Spec(_)]));
    // A node that never saw the first version passes it on.
    let message = Message::Have {
        signed: Some(signed(&second).into()),
        root: None,
    };
    receive(&mut net, 0, 2, message);
    net.run_for(2 * SECOND);
    for at in 0..2 {
        let policies = events(&net, at, |event| match event {
            Event::Relay(opus_relay::Command::Policy { policy, .. }) => {
                Some(*policy == policy.with_signatures())
            }
            _ => None,
        });
        assert_eq!((policies, ended(&net, at)), (vec![false, true], vec![]));
    }
}
