//! Closed networks: simultaneous uses of a code, and how fast expulsions and lists spread.

use std::time::Duration;

use opus_apps::{Access, AppKind, Audience, PeerName, Permit, PermitClaim, PermitRole, Spec};
use opus_core::{Seed, seed::test_seed};
use opus_ipc::message::{
    As, AttachParams, NodeStatus, Proto, ServedPort, TunnelOpen, Verdict,
    machines::NetworkAmend,
    network::{NetworkUpdate, NewInvitation},
};
use opus_lab::{ClosedLab, Lab, LabConfig, Town};
use opus_member::{Membership, NetworkKey, Refusal, Ticket};
use tempfile::TempDir;
use tokio::{
    net::TcpListener,
    time::{Instant, sleep},
};

const BAR: Duration = Duration::from_secs(5);
const LIST_BAR: Duration = Duration::from_secs(30);
const GROUPS: usize = 20;
const SETTLE: Duration = Duration::from_secs(20);

fn key() -> NetworkKey {
    NetworkKey::new("main", [1; 32])
}

/// Starts node 0 as the inviter, and all other nodes with one code.
async fn start(nodes: usize, uses: u32, seed: u64) -> (Lab, TempDir) {
    start_with(LabConfig::wide_area(nodes, Seed::new(seed)).unwrap(), uses).await
}

async fn start_with(mut config: LabConfig, uses: u32) -> (Lab, TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let secret = [2; 16];
    config.closed = Some(ClosedLab {
        network: key().network().clone(),
        secret,
        dir: dir.path().to_owned(),
    });
    let lab = Lab::start(config).unwrap();
    let inviter = lab.id(0);
    let update = NetworkUpdate {
        charter: Some(key().first_charter()),
        permit: Some(key().permit(inviter).encode()),
        invite: Some(NewInvitation {
            guest: false,
            digest: Ticket { inviter, secret }.digest(),
            uses,
            expires: u64::MAX,
            label: Some("home".to_owned()),
        }),
        cancel: None,
    };
    let client = lab.client(0).await.unwrap();
    client.update_network(&update).await.unwrap();
    (lab, dir)
}

fn count(lab: &Lab, membership: Membership) -> usize {
    let nodes = lab.running().filter_map(|(_, it)| it.gatekeeper());
    nodes
        .filter(|it| it.read().membership() == membership)
        .count()
}

async fn expel(lab: &Lab, at: usize, version: u64, nodes: &[usize]) {
    let nodes = nodes.iter().map(|&it| lab.id(it)).collect();
    let update = NetworkUpdate {
        charter: key().charter(version, nodes).ok(),
        ..NetworkUpdate::default()
    };
    let client = lab.client(at).await.unwrap();
    client.update_network(&update).await.unwrap();
}

/// Whether any member is connected to `node`, or would admit it.
async fn is_inside(lab: &Lab, node: usize) -> bool {
    let peer = opus_swarm::peer_id(&lab.id(node));
    for (_, handle) in lab.running().filter(|(other, _)| *other != node) {
        let peers = handle.ask(|core| core.peer_rows()).await.unwrap();
        let admission = handle.gatekeeper().unwrap().read();
        if peers.iter().any(|it| it.peer == peer)
            || admission.check(lab.id(node), lab.id(0)).is_ok()
        {
            return true;
        }
    }
    false
}

#[expect(
    clippy::print_stderr,
    reason = "docs/reference/performance.md has these figures"
)]
async fn within_bar(what: &str, mut is_done: impl AsyncFnMut() -> bool) {
    let began = Instant::now();
    while !is_done().await {
        assert!(began.elapsed() < BAR, "{what}");
        sleep(Duration::from_millis(100)).await;
    }
    eprintln!("{what}: {:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn one_of_ten_uses_succeeds_although_the_inviter_crashes() {
    // The crash comes as soon as the use is counted, or as soon as the guest has its certificate.
    for waits_for_guest in [false, true] {
        let (mut lab, _dir) = start(11, 1, test_seed(1)).await;
        let inviter = lab.handle(0).unwrap().gatekeeper().unwrap().clone();
        let began = Instant::now();
        while inviter.read().guests().admitted().is_empty()
            || (waits_for_guest && count(&lab, Membership::Member) < 2)
        {
            assert!(began.elapsed() < SETTLE);
            sleep(Duration::from_millis(1)).await;
        }
        lab.kill(0).await;
        lab.restart(0).unwrap();
        sleep(2 * SETTLE).await;
        assert_eq!(count(&lab, Membership::Member), 2);
        assert_eq!(count(&lab, Membership::Refused(Refusal::UsedUp)), 9);
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn expelled_node_is_not_reported_as_missing() {
    let (lab, _dir) = start(4, 3, test_seed(2)).await;
    sleep(3 * SETTLE).await;
    expel(&lab, 1, 2, &[3]).await;
    sleep(5 * SETTLE).await;
    for (node, verdict) in [(0, Verdict::Ok), (3, Verdict::Down)] {
        let client = lab.client(node).await.unwrap();
        let status = client.call(&NodeStatus {}).await.unwrap();
        assert_eq!(status.verdict, verdict, "{:?}", status.cause);
    }
}

fn permit(lab: &Lab, node: usize, role: PermitRole) -> Vec<u8> {
    let claim = PermitClaim {
        node: lab.id(node),
        role,
        serial: Access::OWNER_ONLY.serial,
        until_s: None,
    };
    let owner = lab.config().seed.derive("owner", 0).bytes();
    Permit::sign(claim, "db", "main", &owner).encode()
}

/// Nodes 7 to 9 use a private server at node 90. Node 0 revokes 8 and 9, and node 40 expels 7.
async fn revoke_and_expel_clients(lab: &Lab) {
    let mut spec = Spec::new("db", AppKind::Service, 1).unwrap();
    spec.access = Some(Access {
        connect: Audience::OWNER,
        ..Access::OWNER_ONLY
    });
    let app = lab.deploy(&spec).await.unwrap().app.to_string();
    sleep(BAR).await;
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = server.local_addr().unwrap().port();
    let mut params = AttachParams::new(&app, As::Replica);
    params.ports = vec![ServedPort::new(Proto::Tcp, port, port)];
    params.permit = Some(permit(lab, 90, PermitRole::Serve));
    let _replica = lab
        .client(90)
        .await
        .unwrap()
        .attach_with(params)
        .await
        .unwrap();
    let open = TunnelOpen {
        app,
        port: None,
        proto: None,
    };
    let connect = async |node| {
        let client = lab.client(node).await.unwrap();
        let permit = permit(lab, node, PermitRole::Receive);
        client
            .permit_tunnels(&open.app, Some(&permit))
            .await
            .unwrap();
        let tunnel = client.tunnel(&open).await.unwrap();
        (tunnel, server.accept().await.unwrap().0)
    };
    let (_first, revoked) = connect(8).await;
    let (_second, expelled) = connect(7).await;
    // A socket that was reset has no peer.
    assert!(revoked.peer_addr().is_ok());
    // Node 9 misses its revocation, and resumes its session with another client waiting.
    let (_third, absent) = connect(9).await;
    lab.wires().network().partition(&[9]).unwrap();
    spec.version += 1;
    spec.revoked.extend([lab.id(8), lab.id(9)]);
    lab.deploy(&spec).await.unwrap();
    within_bar("revocation", async || revoked.peer_addr().is_err()).await;
    let client = lab.client(9).await.unwrap();
    let (resumed, ()) = tokio::join!(client.tunnel(&open), async {
        sleep(Duration::from_secs(2)).await;
        lab.wires().network().repair_all();
    });
    assert!(resumed.is_err() && absent.peer_addr().is_err());
    assert!(server.into_std().unwrap().accept().is_err());
    assert!(expelled.peer_addr().is_ok());
    expel(lab, 40, 2, &[7]).await;
    within_bar("expulsion", async || {
        expelled.peer_addr().is_err() && !is_inside(lab, 7).await
    })
    .await;
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: 100 real nodes"]
async fn revocation_and_expulsion_take_under_5_s_among_100_nodes() {
    let (lab, _dir) = start(100, 99, test_seed(3)).await;
    sleep(SETTLE).await;
    assert_eq!(count(&lab, Membership::Member), 100);
    assert!(is_inside(&lab, 7).await);
    revoke_and_expel_clients(&lab).await;

    let side: Vec<usize> = (50..100).collect();
    lab.wires().network().partition(&side).unwrap();
    expel(&lab, 40, 3, &[7, 70]).await;
    sleep(2 * SETTLE).await;
    assert!(is_inside(&lab, 70).await);
    lab.wires().network().repair_all();
    within_bar("after a partition", async || !is_inside(&lab, 70).await).await;
    assert_eq!(count(&lab, Membership::Member), 98);
}

/// Gives node `at` the statements that put each node into its group, or take it out.
async fn set_groups(lab: &Lab, at: usize, groups: &[(usize, String)], is_in: bool, at_s: u64) {
    let mut amend = NetworkAmend::default();
    for (node, group) in groups {
        amend.push(key().set_group(lab.id(*node), group, is_in, at_s).encode());
    }
    let client = lab.client(at).await.unwrap();
    client.amend_network(&amend).await.unwrap();
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: 100 real nodes"]
async fn removal_takes_under_5_s_among_100_nodes() {
    let (lab, _dir) = start(100, 99, test_seed(5)).await;
    sleep(SETTLE).await;
    let staff = |node| (node, "staff".to_owned());
    set_groups(&lab, 40, &[staff(7), staff(70)], true, 1).await;
    let mut spec = Spec::new("db", AppKind::Service, 1).unwrap();
    spec.set_users(format!("staff,{}", PeerName(lab.id(8))).parse().unwrap());
    let app = lab.deploy(&spec).await.unwrap().app.to_string();
    sleep(BAR).await;

    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = server.local_addr().unwrap().port();
    let mut params = AttachParams::new(&app, As::Replica);
    params.ports = vec![ServedPort::new(Proto::Tcp, port, port)];
    params.permit = Some(permit(&lab, 90, PermitRole::Serve));
    let replica = lab.client(90).await.unwrap();
    let _replica = replica.attach_with(params).await.unwrap();
    let open = TunnelOpen {
        app,
        port: None,
        proto: None,
    };
    let connect = async |node| {
        let tunnel = lab.client(node).await.unwrap().tunnel(&open).await.unwrap();
        (tunnel, server.accept().await.unwrap().0)
    };
    let [(_first, grouped), (_second, named), (_third, beyond)] =
        [connect(7).await, connect(8).await, connect(70).await];

    let leaving = [staff(7)];
    let removal = set_groups(&lab, 40, &leaving, false, 2);
    // A socket that was reset has no peer.
    let cut = within_bar("removal from a group", async || {
        grouped.peer_addr().is_err()
    });
    tokio::join!(removal, cut);
    assert!(named.peer_addr().is_ok());
    spec.version += 1;
    spec.set_users("staff".parse().unwrap());
    lab.deploy(&spec).await.unwrap();
    within_bar("removal from an audience", async || {
        named.peer_addr().is_err()
    })
    .await;

    let side: Vec<usize> = (50..100).collect();
    lab.wires().network().partition(&side).unwrap();
    set_groups(&lab, 40, &[staff(70)], false, 2).await;
    sleep(2 * SETTLE).await;
    assert!(beyond.peer_addr().is_ok());
    lab.wires().network().repair_all();
    within_bar("removal across a partition", async || {
        beyond.peer_addr().is_err()
    })
    .await;
}

/// Waits until each of three nodes lists all machines by name, and exactly `offline` as such.
/// Returns the time that this takes.
#[expect(
    clippy::print_stderr,
    reason = "docs/reference/performance.md has these figures"
)]
async fn time_until_listed(lab: &Lab, what: &str, offline: &[usize]) -> Duration {
    let began = Instant::now();
    let mut expected: Vec<_> = offline
        .iter()
        .map(|&node| PeerName(lab.id(node)).to_string())
        .collect();
    expected.sort_unstable();

    for node in [0, 1, lab.len() - 1] {
        let client = lab.client(node).await.unwrap();
        loop {
            let machines = client.machines(true).await.unwrap().machines;
            let named = machines
                .iter()
                .filter(|machine| machine.name.is_some() && machine.version.is_some());
            let missing = machines.iter().filter(|machine| !machine.online);
            let mut missing: Vec<_> = missing.map(|machine| machine.peer.clone()).collect();
            missing.sort_unstable();

            let (named, waited) = (named.count(), began.elapsed());
            assert!(
                waited < 4 * LIST_BAR,
                "{what}: {node} has {named} names, and misses {}",
                missing.len()
            );
            if named == lab.len() - 1 && missing == expected {
                break;
            }
            sleep(Duration::from_millis(500)).await;
        }
    }
    eprintln!("{what}: {:?}", began.elapsed());
    began.elapsed()
}

/// The traffic of the server for each other node, bytes per second.
async fn idle_traffic(lab: &Lab) -> u64 {
    let traffic = || {
        let totals = lab.handle(0).unwrap().traffic().meter().totals();
        totals.sent + totals.received
    };
    let before = traffic();
    sleep(2 * SETTLE).await;
    (traffic() - before) / (2 * SETTLE.as_secs()) / (lab.len() as u64 - 1)
}

/// One server, and homes that all join at the same moment. Each is in a group.
#[expect(
    clippy::print_stderr,
    reason = "docs/reference/performance.md has these figures"
)]
async fn assert_town_lists_its_machines(homes: u32) {
    let town = Town {
        servers: 1,
        homes: homes as usize,
    };
    let config = LabConfig::town(town, Seed::new(test_seed(4))).unwrap();
    let (mut lab, _dir) = start_with(config, homes).await;
    for home in 1..lab.len() {
        lab.restart(home).unwrap();
    }

    let began = Instant::now();
    while count(&lab, Membership::Member) < lab.len() {
        assert!(
            began.elapsed() < 6 * SETTLE,
            "{} members",
            count(&lab, Membership::Member)
        );
        sleep(Duration::from_millis(100)).await;
    }
    eprintln!("all are admitted: {:?}", began.elapsed());
    let joined = time_until_listed(&lab, "after the last admission", &[]).await;
    sleep(3 * SETTLE).await;
    let without_groups = idle_traffic(&lab).await;

    let group_of = |home| (home, format!("group-{}", home % GROUPS));
    let groups: Vec<_> = (1..lab.len()).map(group_of).collect();
    set_groups(&lab, 0, &groups, true, 1).await;
    sleep(2 * SETTLE).await;
    let per_member = idle_traffic(&lab).await;
    eprintln!("idle server: {per_member} B/s for each member; {without_groups} without groups");

    lab.kill(2).await;
    lab.wires().network().partition(&[3]).unwrap();
    let lost = time_until_listed(&lab, "after a crash and a cut", &[2, 3]).await;

    lab.restart(2).unwrap();
    lab.wires().network().repair_all();
    let returned = time_until_listed(&lab, "after their return", &[]).await;

    // A large town takes long, so one miss must not hide the other figures.
    assert!(per_member <= 400);
    for time in [joined, lost, returned] {
        assert!(time < LIST_BAR, "{time:?}");
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn twenty_homes_list_each_other_and_idle_cheaply() {
    assert_town_lists_its_machines(20).await;
}

#[tokio::test(start_paused = true)]
#[ignore = "long: 300 real nodes"]
async fn three_hundred_homes_list_each_other_and_idle_cheaply() {
    assert_town_lists_its_machines(300).await;
}
