//! Tests of plans between roots and relay nodes, with the test in the role of their probes and
//! relays.

use std::{cell::Cell, rc::Rc};

use opus_core::{pack::Few, testing::LinkFault};
use opus_model::Class;
use opus_probe::{
    delay::Quantiles,
    ring::SlotWord,
    state::{LinkState, LinkStates, ReportedLoss},
};
use opus_relay::FlowId;

use super::*;
use crate::{
    CellEvent,
    plans::Job,
    wire::{Census, Edition, Enlistment, JoinRequest, Program, SenderRow},
};

/// Returns a network in which node 0 is the source of a timed application that all nodes know.
pub(super) fn timed(nodes: u32, kind: AppKind) -> (Net<Site>, OverlayId) {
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

pub(super) fn timed_spec(kind: AppKind, version: u64, deadline_ms: u32) -> Spec {
    let mut spec = Spec::new("a", kind, version).unwrap();
    spec.sla.reliability = 0.999;
    (spec.sla.latency_ms, spec.sla.deadline_ms) = (deadline_ms, deadline_ms);
    spec
}

/// The join of node `from` without any optional field.
pub(super) fn plain_join(from: u32, overlay: OverlayId, role: Role, generation: u64) -> Message {
    Message::Join(JoinRequest {
        overlay,
        role,
        contact: Contact::bare(node(from)),
        generation,
        permit: None,
        programs: declared(role),
        uplink: None,
        stranded: false,
    })
}

/// The sender list of a root and epoch without any optional field.
pub(super) fn plain_list(
    overlay: OverlayId,
    (root, epoch): (NodeId, u64),
    number: u64,
    senders: Vec<NodeId>,
) -> Message {
    let row = |id| SenderRow {
        node: Contact::bare(id),
        program: Program::default(),
        state: MemberState::Joined,
    };
    let rows = senders.into_iter().map(row).collect();
    let edition = Edition {
        epoch,
        root: root.folded(),
        number,
        digest: 0,
    };
    Message::Senders {
        overlay,
        edition,
        twice: false,
        permits: Vec::new(),
        census: Census { rows, sinks: 0 },
    }
}

pub(super) fn receive(net: &mut Net<Site>, at: u32, from: u32, message: Message) {
    net.receive(node(at), node(from), message);
}

/// Makes node 0 ask node 1 to monitor its links to `peers`.
fn enlist(net: &mut Net<Site>, overlay: OverlayId, peers: Vec<Contact>) {
    let enlistment = Enlistment {
        rate: 0,
        key: [1; 32].into(),
        prior: None,
        peers,
    };
    let message = Message::Enlist {
        overlay,
        enlistment,
    };
    receive(net, 1, 0, message);
}

/// Delivers the relay's frame counts for the flow of node 0 at node `at`.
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
    let event = opus_relay::Event::FlowCounts {
        flow,
        offered,
        on_time,
    };
    net.command(node(at), Command::Relay(event));
}

#[test]
fn duplicate_peer_is_monitored_and_released_once() {
    let (mut net, overlay) = timed(2, AppKind::Multicast);
    enlist(&mut net, overlay, vec![Contact::bare(node(7)); 2]);
    net.run_for(Duration::from_secs(61));
    let emitted = events(&net, 1, |event| match event {
        Event::Probe(opus_probe::Command::Monitor(peer)) => Some((*peer, true)),
        Event::Probe(opus_probe::Command::Unmonitor(peer)) => Some((*peer, false)),
        _ => None,
    });
    assert_eq!(emitted, [(node(7), true), (node(7), false)]);
}

#[test]
fn relay_node_uses_class_of_newest_spec() {
    let (mut net, overlay) = timed(2, AppKind::Multicast);
    enlist(&mut net, overlay, Vec::new());
    deploy(&mut net, 0, &timed_spec(AppKind::Multicast, 2, 900));
    net.run_for(Duration::from_secs(1));
    enlist(&mut net, overlay, Vec::new());
    let emitted = events(&net, 1, |event| match event {
        Event::Relay(opus_relay::Command::Open { class, .. }) => Some(Some(*class)),
        Event::Relay(opus_relay::Command::Close { .. }) => Some(None),
        _ => None,
    });
    let of = |ms| {
        let deadline = Duration::from_millis(ms);
        Some(Class::Timed { deadline })
    };
    assert_eq!(emitted, [of(300), None, of(900)]);
}

#[test]
fn unresponsive_relay_node_is_excluded() {
    let (mut net, overlay) = timed(4, AppKind::Multicast);
    for mate in 1..4 {
        let up = CellEvent::Up(Contact::bare(node(mate)));
        net.command(node(0), Command::Cell(up));
    }
    let present = |net: &Net<Site>| {
        let site = net.machine(node(0));
        let planner = site.memberships.get(overlay).unwrap().root.planner.as_ref();
        let present = planner.unwrap().nodes().active();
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
fn complaining_sink_releases_root_when_frames_end() {
    let (mut net, overlay) = timed(2, AppKind::Multicast);
    attach(&mut net, 1, 1, Role::Sink);
    net.run_for(Duration::from_secs(1));
    flowed(&mut net, overlay, 1, (1_000, 500));
    let complains = |net: &Net<Site>| {
        let mut wanted = net.machine(node(1)).ctx.interests().values().flatten();
        wanted.any(|&(_, why)| why == Interest::Complaint)
    };
    assert!(complains(&net));
    net.run_for(Duration::from_secs(70));
    assert!(!complains(&net));
}

#[test]
fn accepts_plan_parts_only_from_source() {
    let (mut net, overlay) = timed(3, AppKind::Multicast);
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
        inbound: Few(Vec::new()),
        outbound: Few(Vec::new()),
        primary: Few(Vec::new()),
        retransmits: false,
        standby: Few(Vec::new()),
        serves: true,
    };
    let installs = |net: &Net<Site>| {
        events(net, 1, |event| match event {
            Event::Relay(opus_relay::Command::Install { signer, .. }) => Some(*signer),
            _ => None,
        })
    };
    for from in [2, 0] {
        let part = Box::new(part.clone());
        receive(&mut net, 1, from, Message::Install { part });
    }
    assert_eq!(installs(&net), [node(0)]);
}

/// Returns a network with source 0 and sink 1 in the tree.
fn with_sink(reliability: f64) -> (Net<Site>, OverlayId) {
    let mut spec = timed_spec(AppKind::Multicast, 1, 300);
    spec.sla.reliability = reliability;
    let (mut net, overlay) = started(2, &spec);
    attach(&mut net, 1, 1, Role::Sink);
    net.run_for(Duration::from_secs(1));
    chain_edges(&mut net, overlay, 2);
    net.run_for(Duration::from_secs(1));
    (net, overlay)
}

/// Sends frames and link states until the root emits a planning job.
fn job(net: &mut Net<Site>, overlay: OverlayId) -> Job {
    let before = net.events.len();
    for _ in 0..20 {
        flowed(net, overlay, 0, (100, 0));
        let slot = net.now().as_micros() / 100_000;
        for (at, to) in [(0, 1), (1, 0)] {
            let delay = Quantiles {
                min_us: 10_000,
                mean_us: 10_000,
                p95_us: 10_000,
                p99_us: 10_000,
            };
            let link = LinkState {
                to: node(to),
                delay,
                planned: ReportedLoss::default(),
                expected: ReportedLoss::default(),
                slots: SlotWord {
                    known: u64::MAX,
                    up: u64::MAX,
                },
            };
            let states = LinkStates {
                slot,
                hints: Few::default(),
                links: Few(vec![link]),
            };
            let emitted = opus_probe::Event::LinkStates(states);
            net.command(node(at), Command::Probe(emitted));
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
    panic!("the root emitted no planning job");
}

/// Returns the plan parts that node `at` passed to its relay.
fn parts(net: &Net<Site>, at: u32) -> Vec<opus_relay::Install> {
    events(net, at, |event| match event {
        Event::Relay(opus_relay::Command::Install { part, .. }) => {
            Some(opus_relay::Install::clone(part))
        }
        _ => None,
    })
}

/// Computes a plan, which the root's own relay confirms. Returns its flow and epoch.
fn install_at_root(net: &mut Net<Site>, overlay: OverlayId) -> (FlowId, u64) {
    let job = job(net, overlay);
    net.command(node(0), job.answer());
    let opus_relay::Install { flow, epoch, .. } = parts(net, 0)[0];
    let own = opus_relay::Event::Installed {
        flow,
        epoch,
        refused: None,
    };
    net.command(node(0), Command::Relay(own));
    (flow, epoch)
}

#[test]
fn ignores_acknowledgement_for_another_source() {
    let (mut net, overlay) = with_sink(0.999);
    let (flow, epoch) = install_at_root(&mut net, overlay);
    let followed = |net: &Net<Site>| {
        events(net, 0, |event| match event {
            Event::Relay(opus_relay::Command::Follow { flow, .. }) => Some(flow.source),
            _ => None,
        })
    };
    let source = node(9);
    let other = FlowId { source, ..flow };
    receive(&mut net, 0, 1, Message::Installed { flow: other, epoch });
    assert_eq!(followed(&net), []);
    receive(&mut net, 0, 1, Message::Installed { flow, epoch });
    assert_eq!(followed(&net), [node(0)]);
}

#[test]
fn replans_when_own_relay_loses_plan() {
    let (mut net, overlay) = with_sink(0.999);
    let (flow, epoch) = install_at_root(&mut net, overlay);
    receive(&mut net, 0, 1, Message::Installed { flow, epoch });
    let refused = Some(opus_relay::InstallError::NoFlow);
    let lost = opus_relay::Event::Installed {
        flow,
        epoch,
        refused,
    };
    net.command(node(0), Command::Relay(lost));
    let later = job(&mut net, overlay);
    net.command(node(0), later.answer());
    assert!(parts(&net, 0).iter().any(|part| part.epoch > epoch));
}

#[test]
fn restarted_relay_node_receives_its_part_again() {
    let (mut net, overlay) = with_sink(0.999);
    let (flow, epoch) = install_at_root(&mut net, overlay);
    receive(&mut net, 0, 1, Message::Installed { flow, epoch });
    net.crash(node(1));
    net.run_for(Duration::from_millis(500));
    let before = parts(&net, 1).len();
    net.insert(node(1), site(1, 2));
    net.connect(node(0), node(1));
    net.run_for(Duration::from_secs(2));
    let emitted = parts(&net, 1);
    let emitted: Vec<u64> = emitted[before..].iter().map(|part| part.epoch).collect();
    assert_eq!(emitted, [epoch], "once");
}

#[test]
fn rejoining_relay_node_is_enlisted_once_per_second() {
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
        let join = plain_join(1, overlay, Role::Sink, generation);
        receive(&mut net, 0, 1, join);
        net.run_for(Duration::from_millis(10));
    }
    assert!((1..=5).contains(&asked.get()), "{}", asked.get());
}

/// Whether node 1 is a relay node of the plan in each of 20 seconds with frames.
fn stays_in_plan(net: &mut Net<Site>, overlay: OverlayId) -> bool {
    (0..20).all(|_| {
        flowed(net, overlay, 0, (100, 0));
        net.run_for(Duration::from_millis(1_100));

        let root = &net.machine(node(0)).memberships.get(overlay).unwrap().root;
        let mut active = root.planner.as_ref().unwrap().nodes().active();
        active.any(|id| id == node(1))
    })
}

#[test]
fn only_sink_may_take_long_to_answer() {
    let (mut net, overlay) = with_sink(0.999);
    net.set_fault(|_, _, _, message| match message {
        Message::Enlist { .. } => LinkFault::Late(Duration::from_secs(9)),
        _ => LinkFault::Deliver,
    });

    assert!(stays_in_plan(&mut net, overlay));
}

#[test]
fn sink_joins_a_plan_faster_than_its_upload_unless_that_is_narrow() {
    for (up_limit, joins) in [(500_000, true), (100_000, false)] {
        let (mut net, overlay) = with_sink(0.999);
        let lending = crate::Lending {
            up_limit: Some(up_limit),
            ..crate::Lending::default()
        };
        let (lending, traffic) = (Box::new(lending), crate::Traffic::default());
        net.command(node(1), Command::Lend { lending, traffic });

        let enlistment = Enlistment {
            rate: 1_000_000,
            key: [1; 32].into(),
            prior: None,
            peers: vec![Contact::bare(node(0)), Contact::bare(node(7))],
        };
        let message = Message::Enlist {
            overlay,
            enlistment,
        };
        receive(&mut net, 1, 0, message);

        let monitored = net.machine(node(1)).monitored();
        assert_eq!(monitored, Vec::from_iter(joins.then_some(node(0))));
    }
}

#[test]
fn job_numbers_differ_across_planners() {
    let (mut net, overlay) = with_sink(0.999);
    let old = job(&mut net, overlay);
    // The root abandons the plan, because this rate exceeds what a plan supports.
    flowed(&mut net, overlay, 0, (1_000_000, 0));
    let new = job(&mut net, overlay);
    assert_ne!(old.number, new.number);
}

#[test]
fn keeps_complaint_between_frames_of_slow_flow() {
    let (mut net, overlay) = with_sink(0.9);
    let (due, on_time) = (100, 50);
    let served = Message::Served {
        overlay,
        due,
        on_time,
    };
    flowed(&mut net, overlay, 0, (1, 0));
    receive(&mut net, 0, 1, served);
    net.run_for(Duration::from_secs(3));
    flowed(&mut net, overlay, 0, (1, 0));
    net.run_for(Duration::from_secs(2));
    let root = net.machine(node(0)).memberships.get(overlay).unwrap();
    let planner = root.root.planner.as_ref().expect("the root has a planner");
    assert_eq!(planner.nodes().active().count(), 2);
}

#[test]
fn dials_requested_by_root_are_rate_limited() {
    let (mut net, overlay) = timed(2, AppKind::Multicast);
    for ask in 0..100 {
        let peers = (0..24).map(|peer| Contact::bare(node(1_000 + ask * 24 + peer)));
        enlist(&mut net, overlay, peers.collect());
    }
    let dialled = events(&net, 1, |event| match event {
        Event::Contact(contact) => Some(contact.id).filter(|id| id.index() >= 1_000),
        _ => None,
    });
    assert!((24..300).contains(&dialled.len()), "{}", dialled.len());
}
