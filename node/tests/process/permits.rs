//! Only nodes with the owner's permit send, serve and receive, also next to a stranger.

use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt},
    net::TcpListener,
    time::{Duration, timeout},
};

use super::bench::{Bench, Clock, Node, Running, TCP, code, eventually, printed, until};

const DENIED: i32 = 4;
/// Interval at which a test repeats a line until it arrives.
const REPEAT_INTERVAL: Duration = Duration::from_millis(200);

/// A node that acts without a valid permit. Its clock is behind, so it accepts an expired one, and
/// only the checks of the other nodes stop it.
const STRANGER: usize = 3;
const STRANGER_LAG_S: i64 = 3_600;

/// Nodes in the directories "0", "1" and so on. Node 0 is the others' bootstrap peer.
struct Network {
    nodes: Vec<Node>,
    stranger_clock: Option<Clock>,
    bench: Bench,
}

/// A running `publish` or `subscribe`, and the part of a line that it has printed.
struct Program(Running, Vec<u8>);

impl Network {
    async fn start(count: usize) -> Self {
        let bench = Bench::new();
        let mut nodes = vec![bench.local("0", "").await];
        for index in 1..count {
            nodes.push(bench.join(&index.to_string(), &nodes[0], "").await);
        }
        Self {
            nodes,
            stranger_clock: None,
            bench,
        }
    }

    /// Three nodes and the [`STRANGER`]. Repeats the test in namespaces. `None` outside them.
    async fn with_stranger() -> Option<Self> {
        if !Clock::enter_namespaces().await {
            return None;
        }

        let mut network = Self::start(STRANGER).await;
        let clock = Clock::at(&network.bench, Clock::real_unix_s() - STRANGER_LAG_S).await;
        let first = network.nodes[0].address("/tcp/").await;
        let flags = format!("--listen {TCP} --no-mdns --bootstrap {first}");
        let mut stranger = network.bench.unstarted(&STRANGER.to_string(), &flags);
        clock.apply(&mut stranger.command);
        network.nodes.push(stranger.started().await);
        network.stranger_clock = Some(clock);
        Some(network)
    }

    /// Starts a command at the stranger, with a permit for `role` that only its node accepts.
    async fn spawn_stranger(&self, role: &str, line: &str) -> Program {
        let until = Clock::real_unix_s() - STRANGER_LAG_S / 3;
        let flags = format!("--role {role} --until {until}");
        let permit = self.permit(STRANGER, &flags).await;

        let line = format!("--socket {STRANGER}/s {line} --permit {permit}");
        let mut command = self.bench.command(&line);
        self.stranger_clock.as_ref().unwrap().apply(&mut command);
        Program(Running::spawn(&mut command), Vec::new())
    }

    /// Signs a version of "news" into `news.app`.
    async fn sign(&self, kind: &str, version: u64, tables: &str) {
        let spec = format!("name = \"news\"\nkind = \"{kind}\"\nversion = {version}\n{tables}");
        self.bench.sign("news", &spec).await;
    }

    /// Deploys a version of "news" at node 0, and waits until all nodes have it.
    async fn deploy(&self, kind: &str, version: u64, tables: &str) {
        self.sign(kind, version, tables).await;
        self.bench.json("--socket 0/s app deploy news.app").await;
        for at in 0..self.nodes.len() {
            eventually("the spec has spread", async || {
                let apps = self.bench.json(&format!("--socket {at}/s app list")).await;
                (apps[0]["version"] == version).then_some(())
            })
            .await;
        }
    }

    async fn permit(&self, node: usize, flags: &str) -> String {
        let peer = self.nodes[node].id().await;
        let line = format!("--socket 0/s app permit news --node {peer} --key owner.key {flags}");
        self.bench.text(&line).await.trim().to_owned()
    }

    async fn exit_code(&self, at: usize, line: &str) -> i32 {
        code(&self.bench.run(&format!("--socket {at}/s {line}")).await)
    }

    fn spawn(&self, at: usize, line: &str) -> Program {
        let line = format!("--socket {at}/s {line}");
        Program(Running::start(&self.bench, &line), Vec::new())
    }
}

impl Program {
    /// Writes a line, unless the program has ended.
    async fn write(&mut self, line: &str) {
        let stdin = self.0.child.stdin.as_mut().unwrap();
        drop(stdin.write_all(format!("{line}\n").as_bytes()).await);
    }

    /// Makes each sender repeat its line until this subscriber has printed `expected`. Returns the
    /// lines before that.
    async fn until(&mut self, expected: &str, senders: &mut [(&mut Self, &str)]) -> Vec<String> {
        let mut before = Vec::new();
        eventually(expected, async || {
            for (sender, line) in senders.iter_mut() {
                sender.write(line).await;
            }
            while let Ok(line) = timeout(REPEAT_INTERVAL, self.next_line()).await {
                let line = line.expect("the subscriber keeps running");
                if line.ends_with(expected) {
                    return Some(());
                }
                before.push(line);
            }
            None
        })
        .await;
        before
    }

    /// The next line, or `None` at the end. It may be cancelled.
    async fn next_line(&mut self) -> Option<String> {
        self.0.output.read_until(b'\n', &mut self.1).await.unwrap();
        self.1.pop()?;
        String::from_utf8(std::mem::take(&mut self.1)).ok()
    }

    async fn exit_code(&mut self) -> i32 {
        // `wait` would close the input, which also ends a publisher.
        let _input = self.0.child.stdin.take();
        self.0.exit().await
    }
}

const SEND: &str = "[access]\nsend = \"owner\"\n";

#[tokio::test(flavor = "multi_thread")]
async fn permit_is_stored_until_the_serial_rises() {
    let mut network = Network::start(2).await;
    network.deploy("multicast", 1, SEND).await;
    assert_eq!(network.exit_code(1, "publish news").await, DENIED);
    for (node, flags) in [
        (0, "--role send"),
        (1, "--role receive"),
        (1, "--role send --until 2020-01-01"),
    ] {
        let permit = network.permit(node, flags).await;
        let publish = format!("publish news --permit {permit}");
        assert_eq!(network.exit_code(1, &publish).await, DENIED, "{flags}");
    }
    let permit = network.permit(1, "--role send --until 2200-01-01").await;
    let publish = format!("publish news --permit {permit}");
    assert_eq!(network.exit_code(1, &publish).await, 0);

    network.nodes[1].kill().await;
    network.nodes[1].start().await;
    let mut subscriber = network.spawn(0, "subscribe news --follow");
    let mut publisher = network.spawn(1, "publish news");
    subscriber
        .until("stored", &mut [(&mut publisher, "stored")])
        .await;

    network
        .deploy("multicast", 2, &format!("{SEND}serial = 2"))
        .await;
    assert_eq!(publisher.exit_code().await, DENIED);
    assert_eq!(network.exit_code(1, &publish).await, DENIED);
    let mut owner = network.spawn(1, "publish news --key owner.key");
    subscriber
        .until("again", &mut [(&mut owner, "again")])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn receiver_leaves_its_partners_when_its_permit_ends() {
    let network = Network::start(2).await;
    let tables = "[sla]\nreliability = 1.0\n[delivery]\npatience_ms = 120000\nkeep_s = 600\n\
                  [access]\nsend = \"any\"\nreceive = \"owner\"\n";
    network.deploy("multicast", 1, tables).await;
    std::fs::write(network.bench.path("sent"), vec![7; 40 << 20]).unwrap();
    let has_partners = async || {
        let output = network.bench.run("--socket 0/s overlays news --json").await;
        let overlay: serde_json::Value = serde_json::from_slice(&output.stdout).ok()?;
        Some(!overlay["partners"].as_array()?.is_empty())
    };

    // The output is not read, so the file stays open.
    let permit = network.permit(1, "--role receive").await;
    let _leaving = network.spawn(1, &format!("subscribe news --permit {permit}"));
    let _publisher = network.spawn(0, "publish news --file sent --sinks 1");
    until("a partner", async || has_partners().await == Some(true)).await;

    let revoke = format!("{tables}serial = 2");
    network.deploy("multicast", 2, &revoke).await;
    until("no partner", async || has_partners().await == Some(false)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tables_survive_tuning_and_updates() {
    let network = Network::start(1).await;
    let tables = format!("[sla]\nreliability = 1.0\n{SEND}");
    network.deploy("multicast", 1, &tables).await;
    let bench = &network.bench;
    bench
        .json("--socket 0/s app tune news --key owner.key --alpha 2")
        .await;
    let spec = &bench.json("--socket 0/s app show news").await["spec"];
    assert_eq!(spec["version"], 2);
    assert_eq!(spec["access"]["send"], "owner");
    assert_eq!(spec["delivery"]["patience_ms"], 2_000);
    network.sign("multicast", 3, "").await;
    assert_eq!(network.exit_code(0, "app update news.app").await, 0);
    let spec = &bench.json("--socket 0/s app show news").await["spec"];
    assert_eq!(spec["version"], 3);
    assert_eq!(spec["access"]["send"], "owner");
}

async fn stranger_reaches_no_other_node(kind: &str) {
    let Some(network) = Network::with_stranger().await else {
        return;
    };
    network.deploy(kind, 1, SEND).await;
    let mut subscriber = network.spawn(2, "subscribe news --follow");
    let mut unprotected = network.spawn(STRANGER, "subscribe news --follow");
    let mut stranger = network.spawn_stranger("send", "publish news").await;
    unprotected
        .until("stranger", &mut [(&mut stranger, "stranger")])
        .await;

    let mut owner = network.spawn(1, "publish news --key owner.key");
    let senders = &mut [(&mut stranger, "stranger"), (&mut owner, "owner")];
    let mut received = subscriber.until("owner", senders).await;
    senders[1].1 = "later";
    received.extend(subscriber.until("later", senders).await);

    // The owner moves to another node, which the stranger must not prevent either.
    drop(owner);
    let mut owner = network.spawn(0, "publish news --key owner.key --standby");
    let senders = &mut [(&mut stranger, "stranger"), (&mut owner, "moved")];
    received.extend(subscriber.until("moved", senders).await);
    assert!(!received.concat().contains("stranger"), "{received:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, faketime; only waits"]
async fn stranger_cannot_take_a_stream() {
    stranger_reaches_no_other_node("multicast").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, faketime; only waits"]
async fn stranger_cannot_take_a_group() {
    stranger_reaches_no_other_node("multi-sender").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, faketime; only waits"]
async fn private_stream_drops_a_stranger() {
    let Some(network) = Network::with_stranger().await else {
        return;
    };
    network.deploy("multicast", 1, SEND).await;
    let mut stranger = network.spawn_stranger("receive", "subscribe news").await;
    let mut owner = network.spawn(0, "publish news --key owner.key");
    stranger.until("open", &mut [(&mut owner, "open")]).await;

    let private = format!("{SEND}receive = \"owner\"");
    network.deploy("multicast", 2, &private).await;
    eventually("the stranger has left the tree", async || {
        let view = network.bench.json("--socket 0/s app show news").await;
        (view["members"] == 0 && view["edges"][0].is_null()).then_some(())
    })
    .await;
    assert_eq!(network.exit_code(1, "subscribe news").await, DENIED);
    let permit = network.permit(1, "--role receive").await;
    let mut member = network.spawn(1, &format!("subscribe news --permit {permit}"));
    for line in ["secret", "another secret"] {
        member.until(line, &mut [(&mut owner, line)]).await;
    }
    stranger.0.child.kill().await.unwrap();
    while let Some(line) = stranger.next_line().await {
        assert_eq!(line, "open");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn private_stream_reaches_only_a_receiver_with_a_permit() {
    let network = Network::start(2).await;
    let private = format!("{SEND}receive = \"owner\"");
    network.deploy("multicast", 1, &private).await;
    let mut owner = network.spawn(0, "publish news --key owner.key");
    assert_eq!(network.exit_code(1, "subscribe news").await, DENIED);
    let permit = network.permit(1, "--role receive").await;
    let mut member = network.spawn(1, &format!("subscribe news --permit {permit}"));
    member.until("secret", &mut [(&mut owner, "secret")]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, faketime; only waits"]
async fn clients_reach_only_permitted_replicas() {
    let Some(network) = Network::with_stranger().await else {
        return;
    };
    network
        .deploy("service", 1, "[access]\nserve = \"owner\"")
        .await;
    let mut servers = Vec::new();
    for _ in 0..3 {
        servers.push(TcpListener::bind("127.0.0.1:0").await.unwrap());
    }
    let ports = [0, 1, 2].map(|index| servers[index].local_addr().unwrap().port());
    let share = format!("share 80:{} --name news --json", ports[0]);
    let mut stranger = network.spawn_stranger("serve", &share).await;
    stranger.0.event("ready").await;
    let share = format!("share 80:{} --name news --key owner.key", ports[1]);
    let _owner = network.spawn(1, &share);
    let [wrong, right] = [
        network.permit(1, "--role serve").await,
        network.permit(2, "--role serve").await,
    ];
    let share = format!("share 80:{} --name news --permit", ports[2]);
    assert_eq!(
        network.exit_code(2, &format!("{share} {wrong}")).await,
        DENIED
    );
    let _guest = network.spawn(2, &format!("{share} {right}"));
    eventually("both permitted replicas are resolved", async || {
        let line = "--socket 0/s resolve news --count 8";
        let resolved = printed(&network.bench.run(line).await);
        let [stranger, owner, guest] = ports.map(|port| resolved.contains(&format!(":{port}")));
        assert!(!stranger, "{resolved}");
        (owner && guest).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn revocations_end_a_running_receiver_and_sender() {
    let network = Network::start(3).await;
    let tables = format!("{SEND}receive = \"owner\"");
    network.deploy("multicast", 1, &tables).await;
    let mut sender = network.spawn(1, "publish news --key owner.key");
    let mut receiver = network.spawn(2, "subscribe news --key owner.key");
    receiver.until("on", &mut [(&mut sender, "on")]).await;
    for (at, mut program) in [(2, receiver), (1, sender)] {
        let peer = network.nodes[at].id().await;
        let line = format!("app revoke news --key owner.key --node {peer}");
        assert_eq!(network.exit_code(0, &line).await, 0);
        assert_eq!(program.exit_code().await, DENIED);
    }
}
