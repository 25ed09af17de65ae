//! Servers without Opus code: programs that listen on `$PORT`, and hosted applications.

use std::net::SocketAddr;

use futures::future::try_join_all;

use super::{Approved, PYTHON, deploy_as, wait_for_log};
use crate::bench::{Bench, ask_line, assert_has, chmod, free_address, until};

/// Serves files, unless it reaches the gateway's port or opens another one.
const PYTHON_SERVER: &str = "import os, sys, http.server as h; from socket import *
at = ('127.0.0.1', int(sys.argv[1]))
for way in ['socket().connect(at)', 'socket().sendto(b\"x\", MSG_FASTOPEN, at)',
        'socket(type=SOCK_DGRAM)', 'socket(proto=262)', 'socket().bind((at[0], 0))']:
    try: eval(way); sys.exit(way)
    except OSError: pass
h.ThreadingHTTPServer(('', int(os.environ['PORT'])), h.SimpleHTTPRequestHandler).serve_forever()";
const NODE_SERVER: &str =
    "require('http').createServer((_, r) => r.end()).listen(process.env.PORT)";
const UNBOUND: &str = "import socket; s = socket.socket(); s.listen(); s.accept()";

async fn answers(gateway: SocketAddr) -> bool {
    let status = ask_line(gateway, "GET / HTTP/1.0\r\nHost: a\r\n\r").await;
    status.is_ok_and(|line| line.contains(" 200 "))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Landlock, /usr/bin/python3, /usr/bin/node"]
async fn unmodified_server_is_a_replica_on_its_port_only() {
    let run = async |interpreter: &str, script: &str| {
        crate::bench::require_programs(&[interpreter]);

        let bench = Bench::new();
        let at = free_address();
        bench.replace("web", &format!("#!{interpreter}\n{script}"));
        chmod(bench.path("web"), 0o700);
        let mut approved = Approved::new(&bench);
        let digest = approved.program("web", 1, &[&at.port().to_string()]).await;
        let node = approved.node_with(&format!("gateway = ['web={at}']")).await;
        let app = deploy_as(&node, ("service", 1.0), "web", 1, &digest).await;
        if script == UNBOUND {
            wait_for_log(&node, &app.name, "but $PORT is").await;
        } else {
            until(interpreter, async || answers(at).await).await;
        }
    };
    let node = run("/usr/bin/node", NODE_SERVER);
    tokio::join!(node, run(PYTHON, PYTHON_SERVER), run(PYTHON, UNBOUND));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs opus-apphost; only waits"]
async fn three_standbys_share_two_places_without_losing_a_client() {
    let bench = crate::hosting::with_component();
    let gateways = [0, 1, 2].map(|_| free_address());
    let [a, b, c] = gateways;
    let config = format!("gateway = ['s0={a}', 's1={b}', 's2={c}']\nmarket.slots = 0");
    bench.replace("a.toml", &config);
    let node = bench.local("a", "--config a.toml --set hosting=all").await;
    bench.json("id new --out k").await;
    let deploy = |n| bench.start(&format!("--socket a/s deploy www --name s{n} --key k"));
    try_join_all([0, 1, 2].map(deploy)).await.unwrap();
    assert!(!node.log().contains("started as process"));
    for at in gateways.repeat(3) {
        assert!(answers(at).await);
    }
    node.logs("another application needs its memory").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn site_needs_neither_a_process_nor_a_slot() {
    let bench = Bench::new();
    let at = free_address();
    bench.replace(
        "a.toml",
        &format!("gateway = ['site={at}']\nmarket.slots = 0\napps.host = '/none'"),
    );
    let node = bench.local("a", "--config a.toml --set hosting=all").await;
    bench.replace("www/index.html", "here");
    bench
        .json("--socket a/s deploy www --name site --copies 0")
        .await;

    assert!(answers(at).await && !node.log().contains("started as process"));
    let checks = format!("{:?}", node.doctor().await);
    assert_has(&checks, "install opus-apphost");
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_host_of_components_names_its_installation() {
    const COMMAND: &str = r#"cargo install --locked --git "file://$PWD" opus-apphost"#;
    let bench = Bench::new();
    let _node = bench.local("a", "--set apps.host=/none").await;
    let limited = bench.run("--socket a/s limit --hosting all").await;
    assert!(limited.status.success());
    assert_has(&String::from_utf8_lossy(&limited.stderr), COMMAND);

    let component = wat::parse_str(include_str!("../../../apphost/tests/guest.wat")).unwrap();
    std::fs::write(bench.path("app.wasm"), component).unwrap();
    bench
        .fails("--socket a/s deploy app.wasm --name app", 1, COMMAND)
        .await;
}
