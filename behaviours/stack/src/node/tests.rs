//! Networks of simulated nodes in virtual time.

mod market;
mod overlays;

use std::time::Duration;

use opus_apps::{AppKind, AppRef, Component, SignedApp, Spec, overlay_of, owner_of};
use opus_core::{
    Contact, Deadline, Input, Machine, NodeId, Output, OverlayId, Seed, Time,
    testing::{Net, test_seed},
};
use opus_dicast::{Scope, aggregate::Value};
use opus_site::{
    Carry, Lending, MemberState, Role,
    routes::{Exposure, NewReplica, Offer, ReplicaReport},
    summary::MARKET_SLOTS,
};

use crate::{
    Config, MachineCommand, Message, Node, NodeEvent,
    wiring::{WiredNode, Wiring},
};

const NODES: u32 = 8;
const SLOTS: u32 = 4;
const OWNER: [u8; 32] = [3; 32];

/// A whole node whose commands are calls of its wiring.
#[derive(Debug)]
struct Whole(Node);

impl Machine for Whole {
    const PROTOCOL: &'static str = <Node>::PROTOCOL;
    type Command = Call;
    type Message = Message;
    type Event = NodeEvent;

    fn handle(&mut self, now: Time, input: Input<Call, Message>) {
        let input = match input {
            Input::Command(Call::Wiring(act)) => return self.0.wired(now, act),
            Input::Command(Call::Site(command)) => Input::Command(MachineCommand::Site(*command)),
            Input::Connected(peer) => Input::Connected(peer),
            Input::Disconnected(peer) => Input::Disconnected(peer),
            Input::DialFailed(peer) => Input::DialFailed(peer),
            Input::Received { from, message } => Input::Received { from, message },
        };
        self.0.handle(now, input);
    }

    fn handle_timeout(&mut self, now: Time) {
        self.0.handle_timeout(now);
    }

    fn poll_timeout(&self) -> Option<Deadline> {
        self.0.poll_timeout()
    }

    fn poll_output(&mut self) -> Option<Output<Message, NodeEvent>> {
        self.0.poll_output()
    }
}

#[derive(Clone, Debug)]
enum Call {
    Site(Box<opus_site::Command>),
    Wiring(fn(&mut Wiring, &mut dyn WiredNode)),
}

fn id(index: u32) -> NodeId {
    NodeId::from_index(index)
}

/// Creates unconnected nodes with all machines.
fn start(seed: u64, bootstrap: &[NodeId]) -> Net<Whole> {
    let node = |index: u32| {
        let mut config = Config::default();
        config.overlays.site.secret = [index.to_le_bytes()[0]; 32];
        config.trader.slots = SLOTS;
        config.surroundings.bootstrap = bootstrap.to_vec();
        let (me, seed) = (id(index), Seed::new(seed).derive("node", index.into()));
        let node = Node::with_all_machines(config, Contact::bare(me), &seed, 1);
        (me, Whole(node))
    };
    Net::new((0..NODES).map(node)).with_delay(|_, _| Duration::from_millis(2))
}

fn connect_to_first(net: &mut Net<Whole>) {
    for index in 1..NODES {
        net.connect(id(index), id(0));
    }
}

/// The number of members that each running node sees in its cluster.
fn cluster_sizes(net: &Net<Whole>) -> Vec<usize> {
    let leaves = net
        .ids()
        .into_iter()
        .map(|it| net.machine(it).0.dicast().leaf());
    let sizes = leaves.map(|leaf| leaf.map_or(0, |(view, _)| view.roster.len()));
    sizes.collect()
}

fn deploy(net: &mut Net<Whole>, id: u64, name: &str, kind: AppKind) {
    let mut spec = Spec::new(name, kind, 1).unwrap();
    if kind == AppKind::Service {
        spec.components = vec![Component::Wasm([1; 32])];
    }
    let deploy = opus_site::Command::Deploy {
        id,
        signed: SignedApp::sign(&spec, "main", &OWNER).unwrap().encode(),
        dry_run: false,
    };
    net.command(self::id(0), Call::Site(deploy.into()));
}

fn attach(net: &mut Net<Whole>, index: u32, att: u32, name: &str, role: Role) {
    let attach = opus_site::Command::Attach {
        att,
        app: AppRef::new(name, owner_of(&OWNER)),
        role,
        options: opus_site::AttachOptions::default(),
    };
    net.command(id(index), Call::Site(attach.into()));
    net.run_for(Duration::from_secs(2));
}

fn shop() -> OverlayId {
    overlay_of("shop", &owner_of(&OWNER))
}

/// Runs a replica of the shop at node 1, which ten clients a second at node 3 keep busy.
fn run_shop(net: &mut Net<Whole>, secs: u64) {
    let serve = Call::Wiring(|wiring, node| {
        let report = ReplicaReport {
            period: Duration::from_secs(1),
            served: 10,
            in_time: 10,
            load: Some(0.9),
            at: node.now(),
        };
        wiring.report(node, shop(), 2, report);
    });
    let look_up = Call::Wiring(|wiring, node| {
        let app = AppRef::new("shop", owner_of(&OWNER));
        let (_, service) = wiring.subscribe(node, &app, false).unwrap();
        wiring.subscriptions.count(service, 10);
    });
    for _ in 0..secs {
        net.command(id(1), serve.clone());
        net.command(id(3), look_up.clone());
        net.run_for(Duration::from_secs(1));
    }
}

fn leased_to_shop(net: &Net<Whole>) -> u32 {
    let tenants = (0..NODES).flat_map(|index| net.machine(id(index)).0.trader().tenants());
    let leased = tenants.filter(|(bidder, _)| bidder.app == shop());
    leased.map(|(_, slots)| slots).sum()
}

#[test]
fn young_network_survives_its_first_node() {
    let mut net = start(test_seed(1), &[id(0)]);
    connect_to_first(&mut net);
    net.run_for(Duration::from_secs(1));
    net.crash(id(0));
    net.run_for(Duration::from_secs(30));
    assert_eq!(cluster_sizes(&net), [7; 7]);
}

#[test]
fn nodes_that_founded_their_own_trees_merge() {
    // Eight older trees that meet at once need dicast's periodic announcements, 10 s apart.
    for (meet_after_ms, merge_s) in [(0, 3), (500, 3), (20_000, 20)] {
        let mut net = start(test_seed(1), &[]);
        net.run_for(Duration::from_millis(meet_after_ms));
        assert_eq!(cluster_sizes(&net), [1; 8]);
        connect_to_first(&mut net);
        net.run_for(Duration::from_secs(merge_s));
        let cluster = |index| net.machine(id(index)).0.dicast().leaf().unwrap().0.cluster;
        let is_merged = (1..NODES).all(|index| cluster(index).id == cluster(0).id);
        assert!(is_merged, "after {meet_after_ms} ms");
        // A leaf compares its roster at every fifth heartbeat.
        net.run_for(Duration::from_secs(6));
        assert_eq!(cluster_sizes(&net), [8; 8], "after {meet_after_ms} ms");
    }
}

#[test]
fn all_machines_run_together() {
    let seed = test_seed(1);
    let mut net = start(seed, &[id(0)]);
    connect_to_first(&mut net);
    deploy(&mut net, 10, "stream", AppKind::Multicast);
    deploy(&mut net, 11, "shop", AppKind::Service);
    net.run_for(Duration::from_secs(30));

    for index in 0..NODES {
        let role = if index == 0 { Role::Source } else { Role::Sink };
        attach(&mut net, index, 1, "stream", role);
    }
    attach(&mut net, 1, 2, "shop", Role::Peer);
    let add_replica = Call::Wiring(|wiring, _| {
        wiring.replicas.insert(NewReplica {
            overlay: shop(),
            att: 2,
            ports: Vec::new(),
            exposure: Exposure::Untested(Vec::new()),
            leased: false,
            offer: Offer::default(),
        });
    });
    net.command(id(1), add_replica);
    run_shop(&mut net, 30);

    // Site manager, overlay and probe have built a tree.
    let stream = overlay_of("stream", &owner_of(&OWNER));
    let members = net.machine(id(0)).0.site().members(stream).into_iter();
    let joined = members.filter(|member| member.state == MemberState::Joined);
    assert_eq!(joined.count(), NODES as usize - 1, "seed {seed}");

    // The clients know the replica, and their lookups have become demand. The traders got their
    // cell from dicast and the terms of the service from the site manager.
    let replicas = net.machine(id(3)).0.wiring().subscriptions.replicas(shop());
    assert!(replicas.iter().map(|it| it.contact.id).eq([id(1)]));
    assert_eq!(leased_to_shop(&net), 2, "seed {seed}");

    // dicast aggregates the slots that the traders offer.
    let dicast = net.machine(id(5)).0.dicast();
    let offered = dicast.view(net.now(), MARKET_SLOTS.id, Scope::Root);
    let offered = offered.map(|answer| answer.value);
    let expected = Value::Number(f64::from(NODES * SLOTS));
    assert_eq!(offered, Some(expected), "seed {seed}");

    // Nodes that carry nothing lease no slots.
    let carry_nothing = Call::Wiring(|wiring, node| {
        let policy = Lending {
            carry: Carry::Nothing,
            ..Lending::default()
        };
        wiring.lend(node, policy);
    });
    for index in 0..NODES {
        net.command(id(index), carry_nothing.clone());
    }
    run_shop(&mut net, 5);
    assert_eq!(leased_to_shop(&net), 0, "seed {seed}");
}
