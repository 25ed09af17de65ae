//! Peer discovery, and the isolation of a node that listens on loopback.

use std::{
    fs,
    path::Path,
    process::{Output, Stdio},
};

use tokio::process::{Child, Command};

use super::bench::{Bench, Namespaces, Node, PROGRAM, QUIC, TCP, until};

/// Runs one node in each of two network namespaces, linked by a veth pair. The script stops both
/// nodes when its standard input closes. They share its PID namespace, so killing it kills them
/// too. `$0` is the program; the addresses are from the benchmarking block.
const TWO_HOSTS: &str = r#"
set -e
mkfifo made go
unshare -n sh -c '
  echo >made; read -r _ <go
  ip link set lo up; ip addr add 198.18.7.2/24 dev right; ip link set right up
  exec "$0" run --data-dir right/d --socket right/s --listen /ip4/198.18.7.2/tcp/0 --no-upnp \
    >right/log 2>&1 </dev/null' "$0" &
right=$!
read -r _ <made
ip link add left type veth peer name right netns $right
ip link set lo up; ip addr add 198.18.7.1/24 dev left; ip link set left up
echo >go
"$0" run --data-dir left/d --socket left/s --listen /ip4/198.18.7.1/tcp/0 --no-upnp \
  >left/log 2>&1 </dev/null &
left=$!
cat >/dev/null
kill $left $right
wait
"#;

/// Probes for the features that [`TWO_HOSTS`] needs, which a container may forbid.
const MAY_NAMESPACES: &str =
    "unshare -n true && ip link add left type veth peer name right && ip link set left up";

fn isolated(bench: &Bench, script: &str) -> Command {
    // With a PID namespace, killing the outermost process kills all others.
    let mut command = Namespaces::NETWORK_AND_PROCESSES.command();
    command
        .args(["sh", "-c", script])
        .arg(PROGRAM)
        .current_dir(bench.path(""))
        .env_clear()
        .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
        .env("HOME", bench.path(""));
    command
}

/// The reason why namespaces are unavailable, if they are.
async fn forbidden(bench: &Bench) -> Option<String> {
    match isolated(bench, MAY_NAMESPACES).output().await {
        Ok(Output { status, .. }) if status.success() => None,
        Ok(output) => Some(String::from_utf8_lossy(&output.stderr).trim().to_owned()),
        Err(error) => Some(format!("unshare: {error}")),
    }
}

/// The two nodes of [`TWO_HOSTS`].
struct Hosts {
    #[expect(dead_code, reason = "dropping it stops the nodes")]
    holder: Child,
    nodes: [Node; 2],
    bench: Bench,
}

impl Hosts {
    /// Panics if the system does not permit namespaces.
    async fn start() -> Self {
        let bench = Bench::new();
        if let Some(why) = forbidden(&bench).await {
            panic!("this test needs network namespaces: {why}");
        }
        let nodes = ["left", "right"].map(|name| bench.unstarted(name, ""));
        let holder = isolated(&bench, TWO_HOSTS)
            .stdin(Stdio::piped())
            .spawn()
            .unwrap();
        Self {
            holder,
            nodes,
            bench,
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces; only waits"]
async fn two_nodes_find_each_other_by_mdns_alone() {
    let hosts = Hosts::start().await;
    let [left, right] = &hosts.nodes;
    let id = right.answers_elsewhere().await.peer_id;
    left.answers_elsewhere().await;
    left.knows(&id).await;
    let started = processes_in(&hosts.bench.path(""));
    assert!(
        started.len() >= 2,
        "both nodes run in the bench: {started:?}"
    );
    drop(hosts);
    until("all processes of the test have exited", async || {
        !started.iter().copied().any(is_running)
    })
    .await;
}

/// Processes whose working directory is `directory`.
fn processes_in(directory: &Path) -> Vec<u32> {
    let directory = fs::canonicalize(directory).unwrap();
    let processes = fs::read_dir("/proc").unwrap();
    let pids = processes.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
    let cwd = |pid: u32| fs::read_link(format!("/proc/{pid}/cwd")).ok();
    pids.filter(|&pid| cwd(pid).as_deref() == Some(&*directory))
        .collect()
}

/// Whether the process exists and is not a zombie.
fn is_running(pid: u32) -> bool {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let state = status.lines().find(|line| line.starts_with("State:"));
    state.is_some_and(|state| !state.contains('Z'))
}

#[tokio::test(flavor = "multi_thread")]
async fn one_bootstrap_address_finds_all_nodes() {
    let bench = Bench::new();
    let flags = "--set kademlia=server";
    let hub = bench.local("hub", flags).await;
    let address = hub.address("/tcp/").await;
    let (nameless, _) = address.split_once("/p2p/").unwrap();
    let a = bench
        .local("a", &format!("{flags} --bootstrap {nameless}"))
        .await;
    let b = bench.join("b", &hub, flags).await;
    a.knows(&hub.id().await).await;
    b.knows(&hub.id().await).await;
    a.knows(&b.id().await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn loopback_node_opens_only_loopback_sockets() {
    let bench = Bench::new();
    // The home profile enables mDNS and UPnP.
    let node = bench
        .node("n", &format!("--listen {TCP} --listen {QUIC}"))
        .await;
    node.address("/quic-v1").await;
    let other = format!("--listen {TCP} --bootstrap {}", node.address("/tcp/").await);
    let other = bench.node("o", &other).await;
    node.knows(&other.id().await).await;
    for node in [&node, &other] {
        let sockets = internet_sockets(node.pid());
        assert!(!sockets.is_empty());
        for socket in sockets {
            assert!(
                socket.starts_with("0100007F:"),
                "not bound to 127.0.0.1: {socket}"
            );
        }
    }
}

/// Local addresses of the process's TCP and UDP sockets, as the kernel writes them.
fn internet_sockets(pid: u32) -> Vec<String> {
    let links = fs::read_dir(format!("/proc/{pid}/fd")).unwrap();
    let inodes: Vec<String> = links
        .filter_map(|link| fs::read_link(link.ok()?.path()).ok())
        .filter_map(|target| {
            let name = target.to_str()?.strip_prefix("socket:[")?;
            Some(name.strip_suffix(']')?.to_owned())
        })
        .collect();
    let mut sockets = Vec::new();
    for table in ["tcp", "tcp6", "udp", "udp6"] {
        let table = fs::read_to_string(format!("/proc/{pid}/net/{table}")).unwrap_or_default();
        for line in table.lines().skip(1) {
            let columns: Vec<&str> = line.split_whitespace().collect();
            if inodes.iter().any(|inode| inode == columns[9]) {
                sockets.push(columns[1].to_owned());
            }
        }
    }
    sockets
}
