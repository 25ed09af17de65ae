//! Tests of several site managers together, with the test in the role of their overlay and relay
//! machines.
#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "each test selects the events that it checks"
)]

mod cell;
mod help;
mod holders;
mod hostile;
mod many;
mod members;
mod plans;
mod programs;
mod proxy;
mod roots;
mod routes;
mod specs;
mod standby;
mod suspicion;

use std::time::Duration;

use opus_apps::{AppKind, AppRef, SignedApp, Spec, owner_of};
use opus_core::{
    Contact, Input, NodeId, Offence, OverlayId, Rng, Seed, Time,
    testing::{Net, contract, node},
};

use super::*;
use crate::{AppState, AttachOptions, MemberState, Refusal, Role, ctx::Interest};

const OWNER: [u8; 32] = [9; 32];

impl Command {
    pub(crate) const fn deploy(signed: Vec<u8>) -> Self {
        Self::Deploy {
            id: 1,
            signed,
            dry_run: false,
        }
    }

    pub(crate) const fn attach(att: u32, app: AppRef, role: Role, options: AttachOptions) -> Self {
        Self::Attach {
            att,
            app,
            role,
            options,
        }
    }
}

fn config() -> Config {
    Config {
        secret: [5; 32],
        ..Config::default()
    }
}

fn site(index: u32, boots: u64) -> Site {
    let seed = Seed::new(u64::from(index));
    Site::new(config(), Contact::bare(node(index)), boots, seed)
}

fn net(nodes: u32) -> Net<Site> {
    Net::new((0..nodes).map(|index| (node(index), site(index, 1))))
}

/// Returns a network in which node 0 has deployed the application "a".
fn net_with_app(nodes: u32) -> (Net<Site>, OverlayId) {
    let mut net = net(nodes);
    net.connect_all();
    deploy(&mut net, 0, &spec("a", 1));
    net.run_for(Duration::from_secs(1));
    let overlay = net.machine(node(0)).overlay_of(&app()).unwrap();
    (net, overlay)
}

/// Like [`net_with_app`], a second after a source has attached at node 0 as attachment 1.
fn net_with_source(nodes: u32) -> (Net<Site>, OverlayId) {
    let (mut net, overlay) = net_with_app(nodes);
    attach(&mut net, 0, 1, Role::Source);
    net.run_for(Duration::from_secs(1));
    (net, overlay)
}

/// Like [`net_with_source`], with a sink at node 1 as attachment 2.
fn net_with_source_and_sink(nodes: u32) -> (Net<Site>, OverlayId) {
    let (mut net, overlay) = net_with_app(nodes);
    attach(&mut net, 0, 1, Role::Source);
    attach(&mut net, 1, 2, Role::Sink);
    net.run_for(Duration::from_secs(1));
    (net, overlay)
}

fn spec(name: &str, version: u64) -> Spec {
    let mut spec = Spec::new(name, AppKind::Multicast, version).unwrap();
    spec.sla.reliability = 1.0;
    spec
}

fn signed(spec: &Spec) -> Vec<u8> {
    SignedApp::sign(spec, "main", &OWNER).unwrap().encode()
}

fn app() -> AppRef {
    AppRef::new("a", owner_of(&OWNER))
}

fn deploy(net: &mut Net<Site>, at: u32, spec: &Spec) {
    net.command(node(at), Command::deploy(signed(spec)));
}

fn attach(net: &mut Net<Site>, at: u32, att: u32, role: Role) {
    attach_with(net, at, att, role, AttachOptions::default());
}

fn attach_with(net: &mut Net<Site>, at: u32, att: u32, role: Role, options: AttachOptions) {
    net.command(node(at), Command::attach(att, app(), role, options));
}

/// Delivers an `Edges` event as if from the overlay machine of node `at`.
fn edges(net: &mut Net<Site>, overlay: OverlayId, at: u32, parent: Option<u32>, children: &[u32]) {
    let event = opus_overlay::Event::Edges {
        overlay,
        parent: parent.map(node),
        children: children.iter().map(|&child| node(child)).collect(),
        path: Vec::new(),
        mesh: Vec::new(),
    };
    net.command(node(at), Command::Overlay(event));
}

/// Delivers the edges of a chain of the first `nodes` nodes, from node 0 down.
fn chain_edges(net: &mut Net<Site>, overlay: OverlayId, nodes: u32) {
    for at in 0..nodes {
        let child = (at + 1 < nodes).then_some(at + 1);
        edges(net, overlay, at, at.checked_sub(1), child.as_slice());
    }
}

/// Returns the events of node `at` since the start of the test that `pick` selects.
fn events<T>(net: &Net<Site>, at: u32, pick: impl Fn(&Event) -> Option<T>) -> Vec<T> {
    net.events_at(node(at)).filter_map(pick).collect()
}

fn refusals(net: &Net<Site>, at: u32) -> Vec<Refusal> {
    events(net, at, |event| match event {
        Event::Refused { reason, .. } => Some(reason.clone()),
        _ => None,
    })
}

fn attached(net: &Net<Site>, at: u32) -> Vec<u32> {
    events(net, at, |event| match event {
        Event::Attached { att, .. } => Some(*att),
        _ => None,
    })
}

fn ended(net: &Net<Site>, at: u32) -> Vec<u32> {
    events(net, at, |event| match event {
        Event::Ended { att, .. } => Some(*att),
        _ => None,
    })
}

fn state(net: &Net<Site>, at: u32, overlay: OverlayId) -> AppState {
    net.machine(node(at)).state(overlay)
}

#[test]
fn keeps_machine_contract() {
    let attach =
        |att, role| Input::Command(Command::attach(att, app(), role, AttachOptions::default()));
    let deploy = Input::Command(Command::deploy(signed(&spec("a", 1))));
    let inputs = [
        (Time::from_secs(1), Input::Connected(node(2))),
        (Time::from_secs(2), deploy),
        (Time::from_secs(3), attach(1, Role::Sink)),
        (Time::from_secs(4), attach(2, Role::Source)),
        (
            Time::from_secs(500),
            Input::Command(Command::Detach { att: 2 }),
        ),
        (Time::from_secs(900), Input::Disconnected(node(2))),
    ];
    let log = contract::check(|| site(1, 1), &inputs);
    assert!(log.iter().any(|line| line.contains("Attached")));
}

/// The programs of a node that has one, in `role`.
pub(crate) fn declared(role: Role) -> crate::Programs {
    let listens = role == Role::Sink;
    crate::Programs {
        senders: vec![crate::Program::default(); usize::from(!listens)],
        listens,
        ..crate::Programs::default()
    }
}
