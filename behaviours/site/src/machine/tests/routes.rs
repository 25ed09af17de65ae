//! Tests of replica discovery for services.

use std::collections::BTreeSet;

use opus_core::{Hint, HomeRouter};

use super::{cell::form_cell, *};
use crate::routes::{Offer, Offers, Page, Port, REPLICAS_MAX, RouteMessage, Serving};

const PORT: Port = Port {
    udp: false,
    port: 80,
};

/// Reports the status of the replica at node `at`.
pub(super) fn serve(net: &mut Net<Site>, overlay: OverlayId, at: u32, load: f32, served: f32) {
    let serving = Some(Serving {
        ports: vec![PORT],
        slots: 1,
        load: Some(load),
        served: Some(served),
        ..Serving::default()
    });
    net.command(node(at), Command::Serving { overlay, serving });
}

/// Returns a service with replicas at the given nodes. The first one is the root.
fn service(nodes: u32, replicas: &[u32]) -> (Net<Site>, OverlayId) {
    let mut net = net(nodes);
    net.connect_all();
    let mut spec = spec("a", 1);
    spec.kind = AppKind::Service;
    deploy(&mut net, 0, &spec);
    net.run_for(Duration::from_secs(1));
    let overlay = net.machine(node(0)).overlay_of(&app()).unwrap();
    for &at in replicas {
        attach(&mut net, at, 1, Role::Peer);
        serve(&mut net, overlay, at, 0.5, 50.0);
        net.run_for(Duration::from_secs(3));
    }
    (net, overlay)
}

pub(super) fn subscribe(net: &mut Net<Site>, overlay: OverlayId, at: u32, asks: f32) {
    net.command(node(at), Command::Subscribe { overlay, asks });
}

/// Returns the latest replicas that node `at` emitted, and the slots needed per lookup.
fn known(net: &Net<Site>, at: u32) -> Option<(Vec<NodeId>, f32)> {
    let lists = events(net, at, |event| match event {
        Event::Replicas { replicas, need, .. } => {
            let ids = replicas.iter().map(|replica| replica.contact.id);
            Some((ids.collect(), *need))
        }
        _ => None,
    });
    lists.into_iter().next_back()
}

pub(super) fn replicas(net: &Net<Site>, at: u32) -> Vec<NodeId> {
    known(net, at).map_or_else(Vec::new, |(ids, _)| ids)
}

/// Returns the subscribers at node 0.
fn subscribers(net: &Net<Site>, overlay: OverlayId) -> Vec<NodeId> {
    let routes = net.machine(node(0)).services.routes();
    let subscribers = routes.get(&overlay).unwrap().subscribers();
    subscribers.map(|(id, _)| id).collect()
}

#[test]
fn subscriber_learns_of_new_and_crashed_replicas() {
    let (mut net, overlay) = service(5, &[0, 1]);
    subscribe(&mut net, overlay, 4, 1.0);
    net.run_for(Duration::from_secs(1));
    assert_eq!(replicas(&net, 4), [node(0), node(1)]);
    attach(&mut net, 2, 1, Role::Peer);
    serve(&mut net, overlay, 2, 0.0, 0.0);
    net.run_for(Duration::from_secs(3));
    assert_eq!(replicas(&net, 4), [node(0), node(1), node(2)]);
    net.crash(node(1));
    net.run_for(Duration::from_millis(500));
    assert_eq!(replicas(&net, 4), [node(0), node(2)]);
}

#[test]
fn agent_subscribes_for_cell_and_forwards_departures() {
    let (mut net, overlay) = service(5, &[0, 1]);
    form_cell(&mut net, &[3, 4], 3);
    for _ in 0..10 {
        subscribe(&mut net, overlay, 4, 1.0);
        net.run_for(Duration::from_secs(1));
    }
    assert_eq!(replicas(&net, 4), [node(0), node(1)]);
    assert_eq!(
        subscribers(&net, overlay),
        [node(3)],
        "only the agent subscribes at the root"
    );
    net.command(node(1), Command::Detach { att: 1 });
    net.run_for(Duration::from_millis(500));
    assert_eq!(replicas(&net, 4), [node(0)]);
    net.command(node(4), Command::Unserved(overlay));
    net.run_for(Duration::from_millis(500));
    assert_eq!(subscribers(&net, overlay), [node(3), node(4)]);
}

#[test]
fn empty_list_starts_a_bypass_if_the_root_is_reachable() {
    for is_reachable in [true, false] {
        let (mut net, overlay) = service(5, &[0]);
        if !is_reachable {
            net.dials_connect = false;
            net.disconnect(node(0), node(4));
        }
        form_cell(&mut net, &[3, 4], 3);
        subscribe(&mut net, overlay, 4, 0.0);
        net.run_for(Duration::from_secs(1));
        let word = RouteMessage::Found {
            replicas: Vec::new(),
            need: 1.0,
            settled: true,
            page: None,
        };
        let empty = Message::Route { overlay, word };
        plans::receive(&mut net, 4, 3, empty.clone());
        net.run_for(Duration::from_secs(30));
        assert_eq!(subscribers(&net, overlay).contains(&node(4)), is_reachable);
        assert_eq!(replicas(&net, 4), [node(0)]);

        // Just after the bypass, the root's list overrules the agent's.
        subscribe(&mut net, overlay, 4, 0.0);
        net.run_for(Duration::from_secs(32));
        plans::receive(&mut net, 4, 3, empty);
        assert_eq!(replicas(&net, 4).len(), usize::from(is_reachable));
    }
}

#[test]
fn replicas_stay_listed_during_root_takeover() {
    let (mut net, overlay) = service(5, &[0, 1, 2]);
    subscribe(&mut net, overlay, 4, 1.0);
    net.run_for(Duration::from_secs(1));
    net.crash(node(0));
    let since = net.events.len();
    for _ in 0..30 {
        subscribe(&mut net, overlay, 4, 1.0);
        net.run_for(Duration::from_secs(1));
        // The overlay machine emits this once its root is unresponsive.
        let lost = opus_overlay::Event::RootLost { overlay };
        net.command(node(1), Command::Overlay(lost));
    }
    assert_eq!(replicas(&net, 4), [node(1), node(2)]);
    let emitted = net.events[since..]
        .iter()
        .filter(|(_, emitter, _)| *emitter == node(4));
    let mut emitted = emitted.filter_map(|(_, _, event)| match event {
        Event::Replicas { replicas, .. } => Some(replicas.len()),
        _ => None,
    });
    assert!(
        emitted.all(|count| count >= 2),
        "the surviving replicas stayed listed throughout"
    );
}

#[test]
fn crashed_root_is_removed_as_only_replica() {
    let (mut net, overlay) = service(3, &[0]);
    subscribe(&mut net, overlay, 2, 1.0);
    net.run_for(Duration::from_secs(1));
    assert_eq!(replicas(&net, 2), [node(0)]);
    net.crash(node(0));
    net.run_for(Duration::from_millis(500));
    assert_eq!(replicas(&net, 2), []);
}

#[test]
fn cached_replica_expires_without_root() {
    let (mut net, overlay) = service(3, &[0, 1]);
    subscribe(&mut net, overlay, 2, 1.0);
    net.run_for(Duration::from_secs(1));
    assert_eq!(replicas(&net, 2), [node(0), node(1)]);
    net.crash(node(0));
    net.run_for(Duration::from_millis(500));
    assert_eq!(replicas(&net, 2), [node(1)]);
    // There is no root to notify.
    net.command(node(1), Command::Detach { att: 1 });
    net.run_for(Duration::from_secs(25));
    assert_eq!(replicas(&net, 2), []);
}

#[test]
fn demand_estimate_falls_only_without_overload() {
    let (mut net, overlay) = service(3, &[0]);
    let mut run = |load, served, asks| {
        for _ in 0..60 {
            serve(&mut net, overlay, 0, load, served);
            subscribe(&mut net, overlay, 2, asks);
            net.run_for(Duration::from_secs(1));
        }
        known(&net, 2).unwrap().1
    };
    // Each lookup leads to four requests, and a slot serves 40 per second at full load. The target
    // load is 0.7.
    let expected = 0.1 / 0.7;
    let need = run(0.5, 20.0, 5.0);
    assert!((need - expected).abs() < 0.01, "{need}");
    // The slot is overloaded and serves only part of the demand, so the estimate stays.
    let need = run(1.0, 40.0, 100.0);
    assert!((need - expected).abs() < 0.01, "{need}");
    // Requests per lookup double. The estimate rises even though the slot is overloaded.
    let need = run(1.0, 40.0, 5.0);
    assert!((need - 2.0 * expected).abs() < 0.01, "{need}");
}

#[test]
fn lookups_count_once_after_agent_change() {
    let (mut net, overlay) = service(5, &[0]);

    let asks = |net: &Net<Site>| {
        let routes = net.machine(node(0)).services.routes();
        routes.get(&overlay).unwrap().lookups_per_s()
    };
    subscribe(&mut net, overlay, 3, 10.0);
    subscribe(&mut net, overlay, 4, 5.0);
    for agent in [3, 4, 3] {
        form_cell(&mut net, &[3, 4], agent);
        net.run_for(Duration::from_secs(5));
        assert!((asks(&net) - 15.0).abs() < 1e-3, "{}", asks(&net));
    }
}

#[test]
fn idle_subscription_expires() {
    let (mut net, overlay) = service(3, &[0]);
    subscribe(&mut net, overlay, 2, 1.0);
    net.run_for(Duration::from_secs(1));
    let routes = net.machine(node(2)).services.routes();
    assert!(routes.contains_key(&overlay));
    net.run_for(Duration::from_secs(120));
    assert!(net.machine(node(2)).services.routes().is_empty());
    assert_eq!(subscribers(&net, overlay), []);
}

#[test]
fn replica_dials_back_to_subscriber() {
    let (mut net, overlay) = service(6, &[0, 1]);
    // Node 3 is the agent of node 4. Node 5 subscribes directly at the root.
    form_cell(&mut net, &[4, 3], 3);
    let has_dialled = |net: &Net<Site>, replica, guest| {
        let meetings = net.machine(replica).services.dial_backs();
        meetings.contains_key(&(overlay, node(guest)))
    };
    for asks in [4, 5] {
        subscribe(&mut net, overlay, asks, 1.0);
        net.run_for(Duration::from_secs(3));
        assert_eq!(replicas(&net, asks), [node(0), node(1)]);
        // The first replica is the root itself.
        for replica in [node(0), node(1)] {
            net.command(node(asks), Command::DialBack { overlay, replica });
            net.run_for(Duration::from_secs(1));
            assert!(has_dialled(&net, replica, asks), "{asks} is dialled");
            net.run_for(Duration::from_secs(15));
            assert!(!has_dialled(&net, replica, asks), "{asks} is released");
            subscribe(&mut net, overlay, asks, 1.0);
        }
    }
}

#[test]
fn ignores_dial_back_request_from_non_subscriber() {
    let (mut net, overlay) = service(5, &[0, 1]);
    for (to, replica) in [(0, 0), (0, 1), (1, 1)] {
        let word = RouteMessage::Meet {
            replica: node(replica),
            guest: Contact::bare(node(3)),
        };
        plans::receive(&mut net, to, 2, Message::Route { overlay, word });
        net.run_for(Duration::from_secs(1));
        let dial_backs = net.machine(node(replica)).services.dial_backs();
        assert_eq!(dial_backs.len(), 0, "{to}");
    }
}

/// Attaches a replica with a capacity and a URL at node `at`.
fn offer(net: &mut Net<Site>, overlay: OverlayId, at: u32) {
    let (capacity, url) = (Some(100), Some(format!("https://r{at}.example.org")));
    let serving = Some(Serving {
        offers: Offers::new([(0, Offer { capacity, url })]),
        ..Serving::default()
    });
    attach(net, at, 1, Role::Peer);
    net.command(node(at), Command::Serving { overlay, serving });
    subscribe(net, overlay, at, 1.0);
}

/// Reads all pages at node `at`, and returns the nodes in them.
fn listed(net: &mut Net<Site>, overlay: OverlayId, at: u32) -> Vec<NodeId> {
    let (mut all, mut after) = (Vec::new(), None);
    subscribe(net, overlay, at, 1.0);
    for _ in 0..30 {
        net.events.clear();
        net.command(node(at), Command::ListReplicas { overlay, after });
        net.run_for(Duration::from_millis(50));
        let pages = events(net, at, |event| match event {
            Event::ReplicaPage { replicas, page, .. } => Some((replicas.clone(), page.next)),
            _ => None,
        });
        for (replicas, next) in pages {
            all.extend(replicas.iter().map(|replica| replica.contact.id));
            after = next;
            if next.is_none() {
                return all;
            }
        }
    }
    panic!("the list does not end");
}

fn nodes(indices: std::ops::Range<u32>) -> Vec<NodeId> {
    let sorted: BTreeSet<NodeId> = indices.map(node).collect();
    sorted.into_iter().collect()
}

#[test]
#[ignore = "slow"]
fn lists_more_replicas_than_senders_across_crashes_of_the_root() {
    const REPLICAS: u32 = 150;
    let (mut net, overlay) = service(REPLICAS + 1, &[]);
    for at in 0..REPLICAS {
        offer(&mut net, overlay, at);
        net.run_for(Duration::from_millis(if at == 0 { 1_000 } else { 10 }));
    }
    net.run_for(Duration::from_secs(3));
    let samples = (0..REPLICAS).map(|at| replicas(&net, at));
    let used: BTreeSet<NodeId> = samples.flatten().collect();
    assert!(used.len() > 2 * REPLICAS_MAX, "{}", used.len());
    for reader in [0, 7, REPLICAS] {
        assert_eq!(listed(&mut net, overlay, reader), nodes(0..REPLICAS));
    }

    net.crash(node(0));
    net.run_for(Duration::from_secs(5));
    assert_eq!(listed(&mut net, overlay, REPLICAS), nodes(1..REPLICAS));

    net.insert(node(0), site(0, 2));
    net.connect(node(0), node(REPLICAS));
    net.run_for(Duration::from_secs(1));
    offer(&mut net, overlay, 0);
    net.run_for(Duration::from_secs(3));
    assert_eq!(replicas(&net, 0).len(), REPLICAS_MAX);
    assert_eq!(listed(&mut net, overlay, REPLICAS), nodes(0..REPLICAS));
}

#[test]
fn ignores_page_that_does_not_advance_or_is_not_the_roots() {
    let (mut net, overlay) = service(3, &[0]);
    assert_eq!(listed(&mut net, overlay, 2), [node(0)]);
    let [low, high] = [NodeId([1; 32]), NodeId([2; 32])].map(Some);
    for (from, next, is_taken) in [(0, low, false), (1, high, false), (0, high, true)] {
        net.events.clear();
        let word = RouteMessage::Found {
            replicas: Vec::new(),
            need: 1.0,
            settled: false,
            page: Some(Page { after: low, next }),
        };
        plans::receive(&mut net, 2, from, Message::Route { overlay, word });
        let is_page = |event: &Event| matches!(event, Event::ReplicaPage { .. }).then_some(());
        assert_eq!(events(&net, 2, is_page).len(), usize::from(is_taken));
    }
}

#[test]
fn home_with_a_list_outwaits_a_slow_agent_before_it_takes_a_circuit() {
    let (mut net, overlay) = service(5, &[0]);
    for home in [0, 4] {
        net.command(
            node(home),
            Command::Hint(Hint::behind(HomeRouter::KeepsPorts)),
        );
    }
    form_cell(&mut net, &[3, 4], 3);
    subscribe(&mut net, overlay, 4, 0.0);
    net.run_for(Duration::from_secs(1));
    net.disconnect(node(0), node(4));

    net.lose_if(|_, from, to, _| (from, to) == (node(3), node(4)));
    net.run_for(Duration::from_secs(8));
    assert_eq!(subscribers(&net, overlay), [node(3)]);
    assert_eq!(replicas(&net, 4), [node(0)]);

    net.run_for(Duration::from_secs(6));
    assert!(subscribers(&net, overlay).contains(&node(4)));
}
