//! Components under the owner's settings, and their status reports.

use std::{fs, net::Ipv4Addr};

use rustix::process::Signal;

use super::{App, Approved, PYTHON, deploy, deploy_as, log, port, process, wait_for_log};
use crate::{
    bench::{Bench, Namespaces, Node, eventually, until},
    disk::bytes_below,
};

/// Starts a node with `settings`, and deploys an application whose component runs `script`.
async fn run(bench: &Bench, name: &str, script: &str, settings: &str) -> (Node, App) {
    let mut approved = Approved::new(bench);
    let digest = approved.script(name, 1, script).await;
    let node = approved.node_with(settings).await;
    let app = deploy(&node, name, 1, &digest).await;
    (node, app)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs /usr/bin/python3"]
async fn documented_threads_fit_and_further_memory_does_not() {
    crate::bench::require_programs(&[PYTHON]);

    let program = "import os, threading\n\
                   done = threading.Event()\n\
                   for _ in range(64): threading.Thread(target=done.wait).start()\n\
                   heap = bytearray(32 << 20)\n\
                   open('a', 'w').close(); os.rename('a', 'b')\n\
                   here = os.open('.', 0); os.rename('b', 'c', src_dir_fd=here, dst_dir_fd=here)\n\
                   print('threads', threading.active_count(), os.listdir())\n\
                   import resource, time\n\
                   print('stack', resource.getrlimit(resource.RLIMIT_STACK)[0])\n\
                   done.set()\n\
                   for it in threading.enumerate()[1:]: it.join()\n\
                   more = b'x' * (150 << 20); time.sleep(99)\n";
    let bench = Bench::new();
    let script = format!("exec {PYTHON} -u -c \"{program}\"");
    let (node, app) = run(&bench, "many", &script, "market.slots = 1").await;
    wait_for_log(&node, &app.name, "threads 65 ['c']").await;
    let stack = rustix::process::getrlimit(rustix::process::Resource::Stack).current;
    let stack = stack.map_or_else(|| "-1".to_owned(), |bytes| bytes.to_string());
    wait_for_log(&node, &app.name, &format!("stack {stack}")).await;
    wait_for_log(&node, &app.name, "more memory than its slots allow").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn why_shows_the_last_line_of_a_failing_program() {
    let bench = Bench::new();
    let script = r"echo first; printf 'no \033[2Jtable\n\n'; exit 3";
    let (_node, _app) = run(&bench, "crash", script, "market.slots = 8").await;
    let output = eventually("app why reports the failures", async || {
        let output = bench.run("--socket a/s app why crash").await;
        Some(String::from_utf8(output.stdout).unwrap()).filter(|it| it.contains("keeps failing"))
    })
    .await;
    assert!(output.contains("exit code 3"), "{output}");
    assert!(output.contains("no \u{fffd}[2Jtable"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn approval_and_slots_change_while_the_node_runs() {
    let bench = Bench::new();
    let nothing = Approved::new(&bench);
    let mut approved = Approved::new(&bench);
    let digest = approved.script("tool", 1, "exec sleep 99").await;
    let node = nothing.node_with("market.slots = 0").await;
    let app = deploy(&node, "tool", 1, &digest).await;
    assert_eq!(log(&node, &app.name).await, None);
    approved.configure("market.slots = 2");
    node.signal(Signal::HUP);
    let process = process(&node, &app.name).await;
    nothing.configure("market.slots = 2");
    node.signal(Signal::HUP);
    until("the component ends", async || !process.exists()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn component_gets_at_most_half_of_the_disk_limit() {
    let bench = Bench::new();
    let script = "exec dd if=/dev/zero of=data bs=64k count=100";
    let (node, app) = run(&bench, "hog", script, "limits.disk = \"2 MiB\"").await;
    eventually("the component is stopped", async || {
        assert!(bytes_below(&node.dir.join("d")) <= 2 << 20);
        let lines = log(&node, &app.name).await?;
        lines
            .into_iter()
            .find(|line| line.contains("restarting in"))
    })
    .await;
    assert!(bytes_below(&node.dir.join("d")) <= 2 << 20);
}

#[tokio::test(flavor = "multi_thread")]
async fn component_with_too_many_bytes_gets_the_longest_pause() {
    let bench = Bench::new();
    let script = "for i in 1 2 3 4 5 6; do printf %300000s >$i; done; exec sleep 99";
    let (node, app) = run(&bench, "hog", script, "limits.disk = \"2 MiB\"").await;
    wait_for_log(&node, &app.name, "were removed; restarting in 60 s").await;
    assert!(bytes_below(&node.dir.join("d/apps")) < 100_000);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces; only waits"]
async fn traffic_limit_moves_a_services_port_to_loopback() {
    if !Namespaces::NETWORK.enter().await {
        return;
    }
    let bench = Bench::new();
    let mut approved = Approved::new(&bench);
    let digest = approved.script("door", 1, "exec sleep 99").await;
    approved.configure("");
    let flags = "--listen /ip4/0.0.0.0/tcp/0 --no-mdns --no-upnp --config apps.toml";
    let node = bench.node("a", flags).await;
    let app = deploy_as(&node, ("service", 1.0), "door", 1, &digest).await;
    let port = port(&node, &app.name).await;
    let accepts = |last: u8| std::net::TcpStream::connect((Ipv4Addr::new(127, 0, 0, last), port));
    // A listener on 127.0.0.1 does not serve 127.0.0.2, which stands for all other addresses.
    for (settings, is_open) in [("", true), ("limits.up = \"1 Mbit/s\"", false), ("", true)] {
        approved.configure(settings);
        node.signal(Signal::HUP);
        until(&format!("the port follows {settings:?}"), async || {
            accepts(1).is_ok() && accepts(2).is_ok() == is_open
        })
        .await;
    }
    assert_eq!(fs::read_dir(node.dir.join("d/apps")).unwrap().count(), 1);
}
