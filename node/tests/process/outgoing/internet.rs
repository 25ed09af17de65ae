//! `deploy --allow` and `limit --outbound`, against mock servers in namespaces of the test.

use tokio::net::TcpStream;

use super::{Caller, DENIED, UNAVAILABLE, with_caller};
use crate::bench::{
    Bench, Namespaces, Node, PROGRAM, Process, assert_has, require_programs, until,
};

const API: &str = "https://api.mock.test";
const BIG: &str = "https://big.mock.test";
const SLOW: &str = "https://slow.mock.test";
const FORGED: &str = "https://forged.test";
const UNKNOWN: &str = "https://unknown.mock.test";

/// The hosts of `network.sh` at which the world's server listens.
const PUBLIC: [&str; 5] = [
    "api.mock.test",
    "six.mock.test",
    "mixed.mock.test",
    "11.7.2.2",
    "[3fff:2::2]",
];

/// The hosts at which the servers of the home and of its router listen, and why they are refused.
const FORBIDDEN: [(&str, &str); 10] = [
    ("127.0.0.1", "no public address"),
    ("loopback.mock.test", "no public address"),
    ("mapped.mock.test", "no public address"),
    ("private.mock.test", "no public address"),
    ("link.mock.test", "no public address"),
    ("carrier.mock.test", "no public address"),
    ("own.mock.test", "belongs to this host"),
    ("lan.mock.test", "belongs to this host"),
    ("lan6.mock.test", "belongs to this host"),
    ("router.mock.test", "belongs to this host"),
];

/// The servers of `network.sh`. One certificate covers all, so only the guard protects any.
struct Servers {
    home: Process,
    router: Process,
    world: Process,
}

impl Servers {
    async fn start(bench: &Bench) -> Self {
        bench.replace("network.sh", include_str!("network.sh"));
        bench.replace("server.py", include_str!("server.py"));
        let mut network = bench.tool("sh", "network.sh");
        let mut network = Process::spawn(&mut network, &bench.path("network"));
        network.succeeds().await;

        let [home, router, world] = [
            ("home", "python3 server.py"),
            ("router", "ip netns exec router python3 server.py"),
            ("world", "ip netns exec world python3 server.py"),
        ]
        .map(|(name, line)| Process::spawn(&mut bench.tool("env", line), &bench.path(name)));
        for server in [&home, &router, &world] {
            until("a server", async || count(server, "listening") == 1).await;
        }

        Self {
            home,
            router,
            world,
        }
    }

    fn forbidden_connections(&self) -> usize {
        count(&self.home, "accepted") + count(&self.router, "accepted")
    }
}

fn count(server: &Process, line: &str) -> usize {
    server.output().matches(line).count()
}

/// The node `a` in the home, and a public one from which it learns its router's address.
async fn start_nodes(bench: &Bench) -> [Node; 2] {
    let flags = "--profile isolated --listen /ip4/0.0.0.0/tcp/4801";
    let line = format!("netns exec world {PROGRAM} run --socket b/s --data-dir b/d {flags}");
    let public = Node::new(bench.tool("ip", &line), bench.path("b"));
    let public = public.started().await;

    let line = format!("run --socket a/s --data-dir a/d {flags}");
    let mut command = bench.command(&format!("{line} --bootstrap /ip4/11.7.2.2/tcp/4801"));
    command.env("SSL_CERT_FILE", bench.path("mock.pem"));
    let home = Node::new(command, bench.path("a")).started().await;
    home.knows(&public.id().await).await;
    [home, public]
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs routers, IPv6, openssl, python3, opus-apphost"]
async fn component_calls_only_allowed_public_servers() {
    require_programs(&["ip", "nft", "openssl", "python3"]);
    if !Namespaces::ALL.enter().await {
        return;
    }
    let bench = with_caller();
    let servers = Servers::start(&bench).await;
    let [home, _public] = start_nodes(&bench).await;

    let hosts = PUBLIC.into_iter().chain(FORBIDDEN.map(|(host, _)| host));
    let urls = hosts.map(|host| format!("https://{host}"));
    let urls = urls.chain([BIG, SLOW, FORGED, UNKNOWN].map(str::to_owned));
    let flags: Vec<_> = urls.map(|url| format!("--allow {url}")).collect();
    bench.json("id new --out k").await;
    let caller = Caller::deploy(&bench, "api", &flags.join(" ")).await;

    caller.fails(API, DENIED, &["limit --outbound"]).await;
    assert_eq!(count(&servers.world, "accepted"), 0);

    let limits = bench.json("--socket a/s limit --outbound own").await;
    assert_eq!(limits["outbound"]["value"], "own");
    for host in PUBLIC {
        let response = caller.call(&format!("https://{host}")).await;
        assert_has(&response, &format!("\r\n\r\n{host}"));
    }

    for url in [
        "https://other.mock.test",
        "https://api.mock.test:444",
        "http://api.mock.test",
    ] {
        caller.fails(url, DENIED, &["--allow https://"]).await;
    }
    caller.fails(FORGED, UNAVAILABLE, &["certificate"]).await;
    caller.fails(UNKNOWN, UNAVAILABLE, &["resolve"]).await;

    home_is_not_reached(&caller, &servers).await;
    traffic_counts(&caller, &home).await;

    tokio::select! {
        () = async { drop(caller.call(SLOW).await); std::future::pending().await } => {}
        () = setting_cuts_connection(&caller, &servers) => {}
    }
    assert_has(&caller.call(API).await, DENIED);
}

async fn home_is_not_reached(caller: &Caller<'_>, servers: &Servers) {
    for (host, cause) in FORBIDDEN {
        let url = format!("https://{host}");
        caller.fails(&url, DENIED, &[cause, "share"]).await;
    }
    assert_eq!(servers.forbidden_connections(), 0);

    // Without the guard, each of these would have been reached.
    for (host, _) in FORBIDDEN {
        TcpStream::connect((host, 443)).await.expect(host);
    }
    let is_complete = async || servers.forbidden_connections() == FORBIDDEN.len();
    until("a connection to each", is_complete).await;
}

async fn traffic_counts(caller: &Caller<'_>, node: &Node) {
    let month = async || node.status().await.traffic.unwrap().month;
    let before = month().await;

    assert!(caller.call(BIG).await.ends_with(&"x".repeat(1_000_000)));
    until("the bytes", async || month().await > before + 1_000_000).await;
}

async fn setting_cuts_connection(caller: &Caller<'_>, servers: &Servers) {
    until("a request", async || count(&servers.world, "stalling") == 1).await;

    let line = "--socket a/s limit --outbound none";
    caller.bench.json(line).await;
    caller.logs(SLOW, &["cut", "outbound"]).await;
}
