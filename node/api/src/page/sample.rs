//! A status and a network for the tests of their renderings.

use opus_apps::PeerName;
use opus_config::preflight;
use opus_core::{NodeId, Seed};
use opus_ipc::message::{
    AppTraffic, Check, ListedReplica, NodeLimits, OverlayLine, OverlaySums, ReplicaPage, Resources,
    Status, Traffic, Verdict, Via,
    machines::{MachineLine, RunningApp},
    network::{NetworkMember, NetworkView},
    survey::{OverlayTree, TreeMember},
};
use opus_transport::traffic::PastRates;
use rand::RngExt;

use super::overview::{AppOverview, NearNode, Overview};

/// 26 December 2026, 00:00 UTC.
pub const NOW_S: u64 = 1_798_243_200;

/// A healthy home node that carries for one application.
pub fn status() -> Status {
    Status {
        peer_id: "12D3".to_owned(),
        listen: vec!["/ip4/192.0.2.1/tcp/1/p2p/12D3".to_owned()],
        peers: 5,
        verdict: Verdict::Ok,
        cause: None,
        fix: None,
        version: "0.1.0".to_owned(),
        network: "main".to_owned(),
        profile: "home".to_owned(),
        socket: "/run/opus/main.sock".to_owned(),
        pid: 7,
        uptime_ms: 1_500,
        reach: "yes".to_owned(),
        draining: false,
        nodes: None,
        peers_relayed: Some(2),
        membership: None,
        uplink: Some(opus_ipc::message::UplinkStatus {
            bits_per_s: 18_400_000,
            state: "measured".to_owned(),
            age_s: 90,
        }),
        limited_by: None,
        carry: Some("all".to_owned()),
        page: Some("http://127.0.0.1:4880/".to_owned()),
        traffic: Some(Traffic {
            sent: 5 << 30,
            received: 2 << 30,
            carried: 3 << 30,
            up: 3_100_000,
            down: 1_200_000,
            month: 125 << 30,
        }),
        limits: Some(NodeLimits {
            up: Some(10_000_000),
            down: Some(50_000_000),
            month: Some(500 << 30),
            memory: Some(512 << 20),
            disk: None,
        }),
        resources: Some(Resources {
            memory: 40 << 20,
            disk: 3 << 20,
            disk_reserved: None,
            started_s: NOW_S - 2,
            month_ends_s: NOW_S + 6 * 86_400,
            month_runs_out_s: None,
            local_exempt: vec!["down".to_owned(), "month".to_owned()],
        }),
        apps: Some(vec![app("news.yqzr2w3kabcd", "plan", 3 << 30)]),
        checks: Some(vec![check("ports", None)]),
    }
}

/// An application with three receivers.
pub fn app(name: &str, why: &str, carried: u64) -> AppTraffic {
    AppTraffic {
        app: name.to_owned(),
        why: why.to_owned(),
        own: 0,
        carried,
        to: 3,
        dropped: 0,
    }
}

/// A check that fails if there is a `problem`, which is both its cause and its fix.
pub fn check(name: &str, problem: Option<&str>) -> Check {
    let fix = problem.unwrap_or_default();
    preflight::check(name, problem.map(str::to_owned), fix)
}

/// The tree of `app`, with 200 members that still move.
pub fn overlay(app: &str) -> OverlayLine {
    OverlayLine {
        signed: false,
        app: app.to_owned(),
        kind: "tree".to_owned(),
        root: "12D3root".to_owned(),
        knob: 1.5,
        epoch: 3,
        sums: OverlaySums {
            whole: true,
            covered: 200,
            unattached: Some(1),
            age_ms: 9_250,
            cost: 612.5,
            floor: 490.0,
            times: None,
            rdp_max: Some(1.5),
            rdp_mean: Some(1.125),
            violators: 0,
            moves: 14,
            probes: 120,
            mesh: None,
        },
    }
}

/// A closed network of `size` nodes around the node of [`status`], with a stream and a service.
pub fn overview(size: usize) -> Overview {
    let mut rng = Seed::new(1).rng();
    let mut peers: Vec<_> = (0..size)
        .map(|_| PeerName(NodeId(rng.random())).to_string())
        .collect();
    let me = status().peer_id;
    peers[size / 4].clone_from(&me);
    let nodes = peers.iter().filter(|it| **it != me).map(|peer| {
        let via = Some(if rng.random_bool(0.8) {
            Via::Direct
        } else {
            Via::Relay
        });
        let rtt_ms = Some(rng.random_range(1.5..15.0_f64).powi(2));
        (
            peer.clone(),
            NearNode {
                via,
                rtt_ms,
                angle: None,
            },
        )
    });
    let closed = network(&peers, &me);
    let machines = closed.members.iter().cloned().map(machine).collect();
    let tree = OverlayTree {
        app: "news.yqzr2w3kabcd".to_owned(),
        kind: "tree".to_owned(),
        root: peers[0].clone(),
        complete: true,
        age_ms: 0,
        nodes: branch(&peers, 0, 0),
    };
    let stream = AppOverview {
        app: tree.app.clone(),
        tree: Some(tree),
        takes_part: true,
        ..AppOverview::default()
    };
    let replicas = peers
        .iter()
        .map(|it| ListedReplica::new(it.clone(), vec!["192.0.2.9:80".to_owned()]));
    let service = AppOverview {
        app: "web.yqzr2w3kabcd".to_owned(),
        is_service: true,
        replicas: Some(Ok(ReplicaPage::new(replicas.collect(), None))),
        ..AppOverview::default()
    };
    let history = (0..360).map(|step| PastRates {
        from_s: 3_600 - 10 * step,
        up: step / 100 * 1_000_000,
        down: 1_200_000,
    });
    Overview {
        reach: opus_ipc::message::reach::ReachView::default(),
        nodes: nodes.collect(),
        closed: Some(closed),
        machines,
        running: running(),
        apps: vec![stream, service],
        history: history.collect(),
    }
}

/// The member `at` and its descendants, in a tree with three children for each member.
fn branch(peers: &[String], at: usize, depth: u8) -> Vec<TreeMember> {
    let children = 3 * at + 1..peers.len().min(3 * at + 4);
    let mut members = vec![TreeMember {
        peer: peers[at].clone(),
        label: None,
        parent: at.checked_sub(1).map(|it| peers[it / 3].clone()),
        depth,
        state: "reported".to_owned(),
        rtt_ms: (at > 0).then_some(12.0),
        rate_in: Some(1_000_000),
        rate_out: Some(1_000_000 * children.len() as u64),
        unlisted: 0,
    }];
    members.extend(children.flat_map(|child| branch(peers, child, depth + 1)));
    members
}

fn network(peers: &[String], inviter: &str) -> NetworkView {
    let members = peers.iter().enumerate().map(|(at, peer)| NetworkMember {
        peer: peer.clone(),
        state: "member".to_owned(),
        label: Some(format!("room {at}")),
        invitation: None,
        joined: NOW_S - 9_000,
    });
    NetworkView {
        members: members.collect(),
        invitations: Vec::new(),
        expelled: Vec::new(),
        inviter: Some(inviter.to_owned()),
        version: 1,
        unlisted: None,
    }
}

fn machine(member: NetworkMember) -> MachineLine {
    let mut line = MachineLine::default();
    (line.peer, line.state, line.name) = (member.peer, member.state, member.label);
    (line.online, line.version) = (true, Some("0.4.0".to_owned()));
    line
}

fn running() -> Vec<RunningApp> {
    let mut site = RunningApp::default();
    (site.app, site.kind) = ("blog.yqzr2w3kabcd".to_owned(), "site".to_owned());
    "held by 3 nodes".clone_into(&mut site.state);
    site.urls.push("https://blog.example.org".to_owned());
    vec![site]
}
