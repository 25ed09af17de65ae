//! What roots and carriers of plans owe each other; the test plays their probes and relays.

use std::{cell::Cell, rc::Rc};

use opus_core::{pack::Few, testing::LinkFault};
use opus_model::Class;
use opus_probe::{
    delay::Quantiles,
    ring::Word,
    state::{LinkState, LinkStates, Told},
};
use opus_relay::FlowId;

use super::*;
use crate::{CellNews, plans::Job, wire::Enlistment};

/// Node 0 has the source of a timed application that all know.
pub(super) fn timed(nodes: u32, kind: Kind) -> (Net<Site>, OverlayId) {
    started(nodes, &timed_spec(kind, 1, 300))
}

fn started(nodes: u32, spec: &Spec) -> (Net<Site>, OverlayId) {
    let mut net = net(nodes);
    net.connect_all();
    deploy(&mut net, 0, spec);
    attach(&mut net, 0, 1, Role::Source);
    net.run_for(Duration::from_secs(1));
    let overlay = net.machine(node(0)).overlay_of(&app()).unwrap();
    (net, overlay)
}

pub(super) fn timed_spec(kind: Kind, version: u64, deadline_ms: u32) -> Spec {
    let mut spec = Spec::new("a", kind, version).unwrap();
    spec.sla.reliability = 0.999;
    (spec.sla.latency_ms, spec.sla.deadline_ms) = (deadline_ms, deadline_ms);
    spec
}

pub(super) fn hear(net: &mut Net<Site>, at: u32, from: u32, message: Message) {
    let from = node(from);
    net.input(node(at), Input::Received { from, message });
}

/// Node 0 asks node 1 to look at `peers`.
fn enlist(net: &mut Net<Site>, overlay: OverlayId, peers: Vec<Contact>) {
    let enlistment = Enlistment {
        rate: None,
        key: [1; 32].into(),
        prior: None,
        peers,
    };
    let message = Message::Enlist {
        overlay,
        enlistment,
    };
    hear(net, 1, 0, message);
}

/// The relay of node `at` tells what became of frames of node 0.
pub(super) fn flowed(
    net: &mut Net<Site>,
    overlay: OverlayId,
    at: u32,
    (offered, on_time): (u64, u64),
) {
    let flow = FlowId {
        overlay,
        source: node(0),
        flow: 0,
    };
    let event = opus_relay::Event::Flowed {
        flow,
        offered,
        on_time,
    };
    net.command(node(at), Command::Relay(event));
}

#[test]
fn a_peer_that_is_named_twice_is_let_go() {
    let (mut net, overlay) = timed(2, Kind::Multicast);
    enlist(&mut net, overlay, vec![Contact::bare(node(7)); 2]);
    net.run_for(Duration::from_secs(61));
    let told = said(&net, 1, |event| match event {
        Event::Probe(opus_probe::Command::Follow(peer)) => Some((*peer, true)),
        Event::Probe(opus_probe::Command::Unfollow(peer)) => Some((*peer, false)),
        _ => None,
    });
    assert_eq!(told, [(node(7), true), (node(7), false)]);
}

#[test]
fn who_helps_carries_an_overlay_in_the_class_of_its_newest_spec() {
    let (mut net, overlay) = timed(2, Kind::Multicast);
    enlist(&mut net, overlay, Vec::new());
    deploy(&mut net, 0, &timed_spec(Kind::Multicast, 2, 900));
    net.run_for(Duration::from_secs(1));
    enlist(&mut net, overlay, Vec::new());
    let told = said(&net, 1, |event| match event {
        Event::Relay(opus_relay::Command::Open { class, .. }) => Some(Some(*class)),
        Event::Relay(opus_relay::Command::Close { .. }) => Some(None),
        _ => None,
    });
    let of = |ms| {
        let deadline = Duration::from_millis(ms);
        Some(Class::Timed { deadline })
    };
    assert_eq!(told, [of(300), None, of(900)]);
}

#[test]
fn a_helper_that_falls_silent_is_done_without() {
    let (mut net, overlay) = timed(4, Kind::Multicast);
    for mate in 1..4 {
        let up = CellNews::Up(Contact::bare(node(mate)));
        net.command(node(0), Command::Cell(up));
    }
    let present = |net: &Net<Site>| {
        let site = net.machine(node(0));
        let planner = site.memberships.get(&overlay).unwrap().planner.as_ref();
        let present = planner.unwrap().present().map(|(id, _)| id);
        present.collect::<Vec<_>>()
    };
    let stream = |net: &mut Net<Site>, secs| {
        for _ in 0..secs {
            flowed(net, overlay, 0, (100, 0));
            net.run_for(Duration::from_secs(1));
        }
    };
    stream(&mut net, 10);
    assert_eq!(present(&net), (0..4).map(node).collect::<Vec<_>>());
    net.crash(node(2));
    stream(&mut net, 28);
    assert_eq!(present(&net), [node(0), node(1), node(3)]);
}

#[test]
fn who_complains_keeps_no_connection_once_frames_have_ended() {
    let (mut net, overlay) = timed(2, Kind::Multicast);
    attach(&mut net, 1, 1, Role::Sink);
    net.run_for(Duration::from_secs(1));
    flowed(&mut net, overlay, 1, (1_000, 500));
    let complains = |net: &Net<Site>| {
        let mut wanted = net.machine(node(1)).interests.values().flatten();
        wanted.any(|&(_, why)| why == Interest::Complaint)
    };
    assert!(complains(&net));
    net.run_for(Duration::from_secs(70));
    assert!(!complains(&net));
}

#[test]
fn only_the_source_of_a_plan_can_tell_it_and_nobody_logs_what_others_make_up() {
    let (mut net, overlay) = timed(3, Kind::Multicast);
    attach(&mut net, 1, 1, Role::Sink);
    net.run_for(Duration::from_secs(1));
    let part = opus_relay::Install {
        flow: FlowId {
            overlay,
            source: node(0),
            flow: 0,
        },
        epoch: 1,
        rate: 1,
        burst: 1,
        deadline: Duration::from_millis(300),
        before: Few(Vec::new()),
        after: Few(Vec::new()),
        hot: Few(Vec::new()),
        mends: false,
        standby: Few(Vec::new()),
        serves: true,
    };
    let installs = |net: &Net<Site>| {
        said(net, 1, |event| match event {
            Event::Relay(opus_relay::Command::Install { signer, .. }) => Some(*signer),
            _ => None,
        })
    };
    for from in [2, 0] {
        let part = Box::new(part.clone());
        hear(&mut net, 1, from, Message::Install { part });
    }
    assert_eq!(installs(&net), [node(0)]);
}

/// Node 1 is a sink in the tree; the probes of both know the links between them.
fn with_sink(reliability: f64) -> (Net<Site>, OverlayId) {
    let mut spec = timed_spec(Kind::Multicast, 1, 300);
    spec.sla.reliability = reliability;
    let (mut net, overlay) = started(2, &spec);
    attach(&mut net, 1, 1, Role::Sink);
    net.run_for(Duration::from_secs(1));
    edges(&mut net, overlay, 0, None, &[1]);
    edges(&mut net, overlay, 1, Some(0), &[]);
    net.run_for(Duration::from_secs(1));
    (net, overlay)
}

/// Frames flow until a plan is to be reckoned.
fn job(net: &mut Net<Site>, overlay: OverlayId) -> Job {
    let before = net.events.len();
    for _ in 0..20 {
        flowed(net, overlay, 0, (100, 0));
        let slot = net.now().as_micros() / 100_000;
        for (at, to) in [(0, 1), (1, 0)] {
            let delay = Quantiles {
                least_us: 10_000,
                mean_us: 10_000,
                p95_us: 10_000,
                p99_us: 10_000,
            };
            let link = LinkState {
                to: node(to),
                delay,
                planned: Told::default(),
                expected: Told::default(),
                slots: Word {
                    known: u64::MAX,
                    up: u64::MAX,
                },
            };
            let states = LinkStates {
                slot,
                hints: Few::default(),
                links: Few(vec![link]),
            };
            let told = opus_probe::Event::LinkStates(states);
            net.command(node(at), Command::Probe(told));
        }
        net.run_for(Duration::from_secs(1));
        let job = net.events[before..]
            .iter()
            .find_map(|(_, _, event)| match event {
                Event::Plan(job) => Some((**job).clone()),
                _ => None,
            });
        if let Some(job) = job {
            return job;
        }
    }
    panic!("no plan is reckoned");
}

#[test]
fn a_carrier_cannot_answer_for_the_flow_of_another_source() {
    let (mut net, overlay) = with_sink(0.999);
    let job = job(&mut net, overlay);
    net.command(node(0), job.answer());
    let part = said(&net, 0, |event| match event {
        Event::Relay(opus_relay::Command::Install { part, .. }) => Some(part.clone()),
        _ => None,
    });
    let (flow, epoch) = (part[0].flow, part[0].epoch);
    let own = opus_relay::Event::Installed {
        flow,
        epoch,
        refused: None,
    };
    net.command(node(0), Command::Relay(own));
    let followed = |net: &Net<Site>| {
        said(net, 0, |event| match event {
            Event::Relay(opus_relay::Command::Follow { flow, .. }) => Some(flow.source),
            _ => None,
        })
    };
    let source = node(9);
    let other = FlowId { source, ..flow };
    hear(&mut net, 0, 1, Message::Installed { flow: other, epoch });
    assert_eq!(followed(&net), []);
    hear(&mut net, 0, 1, Message::Installed { flow, epoch });
    assert_eq!(followed(&net), [node(0)]);
}

#[test]
fn a_plan_that_the_source_itself_has_forgotten_is_made_anew() {
    let (mut net, overlay) = with_sink(0.999);
    let first = job(&mut net, overlay);
    net.command(node(0), first.answer());
    let parts = |net: &Net<Site>| {
        said(net, 0, |event| match event {
            Event::Relay(opus_relay::Command::Install { part, .. }) => Some(part.clone()),
            _ => None,
        })
    };
    let (flow, epoch) = (parts(&net)[0].flow, parts(&net)[0].epoch);
    let own = |net: &mut Net<Site>, refused| {
        let told = opus_relay::Event::Installed {
            flow,
            epoch,
            refused,
        };
        net.command(node(0), Command::Relay(told));
    };
    own(&mut net, None);
    hear(&mut net, 0, 1, Message::Installed { flow, epoch });
    own(&mut net, Some(opus_relay::InstallError::NoFlow));
    let later = job(&mut net, overlay);
    net.command(node(0), later.answer());
    assert!(parts(&net).iter().any(|part| part.epoch > epoch));
}

#[test]
fn a_carrier_that_starts_anew_is_told_its_part_when_it_is_back() {
    let (mut net, overlay) = with_sink(0.999);
    let job = job(&mut net, overlay);
    net.command(node(0), job.answer());
    let parts = |net: &Net<Site>, at| {
        said(net, at, |event| match event {
            Event::Relay(opus_relay::Command::Install { part, .. }) => Some(part.clone()),
            _ => None,
        })
    };
    let (flow, epoch) = (parts(&net, 0)[0].flow, parts(&net, 0)[0].epoch);
    let own = opus_relay::Event::Installed {
        flow,
        epoch,
        refused: None,
    };
    net.command(node(0), Command::Relay(own));
    hear(&mut net, 0, 1, Message::Installed { flow, epoch });
    net.crash(node(1));
    net.run_for(Duration::from_millis(500));
    let before = parts(&net, 1).len();
    net.insert(node(1), site(1, 2));
    net.connect(node(0), node(1));
    net.run_for(Duration::from_secs(2));
    let told = parts(&net, 1);
    let told: Vec<u64> = told[before..].iter().map(|part| part.epoch).collect();
    assert_eq!(told, [epoch], "once");
}

#[test]
fn a_carrier_that_joins_again_and_again_is_asked_once_a_second() {
    let (mut net, overlay) = with_sink(0.999);
    let job = job(&mut net, overlay);
    net.command(node(0), job.answer());
    let asked = Rc::new(Cell::new(0));
    let count = Rc::clone(&asked);
    net.set_fault(move |_, _, to, message| {
        let asks = matches!(message, Message::Enlist { .. }) && to == node(1);
        count.set(count.get() + u32::from(asks));
        LinkFault::Deliver
    });
    for generation in 100..400 {
        let join = Message::Join {
            uplink: None,
            stranded: false,
            overlay,
            role: Role::Sink,
            contact: Contact::bare(node(1)),
            generation,
        };
        hear(&mut net, 0, 1, join);
        net.run_for(Duration::from_millis(10));
    }
    assert!((1..=5).contains(&asked.get()), "{}", asked.get());
}

#[test]
fn the_answer_to_a_job_of_before_is_not_taken_for_the_present_one() {
    let (mut net, overlay) = with_sink(0.999);
    let old = job(&mut net, overlay);
    // Faster than a plan can carry: it is given up.
    flowed(&mut net, overlay, 0, (1_000_000, 0));
    let new = job(&mut net, overlay);
    assert_ne!(old.number, new.number);
}

#[test]
fn the_complaint_of_a_sink_of_a_slow_flow_is_remembered() {
    let (mut net, overlay) = with_sink(0.9);
    let (due, on_time) = (100, 50);
    let served = Message::Served {
        overlay,
        due,
        on_time,
    };
    flowed(&mut net, overlay, 0, (1, 0));
    hear(&mut net, 0, 1, served);
    net.run_for(Duration::from_secs(3));
    flowed(&mut net, overlay, 0, (1, 0));
    net.run_for(Duration::from_secs(2));
    let root = net.machine(node(0)).memberships.get(&overlay).unwrap();
    let planner = root.planner.as_ref().expect("it plans");
    assert_eq!(planner.present().count(), 2);
}

#[test]
fn a_root_makes_nobody_dial_without_end() {
    let (mut net, overlay) = timed(2, Kind::Multicast);
    for ask in 0..100 {
        let peers = (0..24).map(|peer| Contact::bare(node(1_000 + ask * 24 + peer)));
        enlist(&mut net, overlay, peers.collect());
    }
    let dialled = said(&net, 1, |event| match event {
        Event::Contact(contact) => Some(contact.id).filter(|id| id.index() >= 1_000),
        _ => None,
    });
    assert!((24..300).contains(&dialled.len()), "{}", dialled.len());
}
