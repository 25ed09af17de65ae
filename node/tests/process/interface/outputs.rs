//! The documented fields, events, checks, features and metrics, in the output of two real nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::SocketAddr,
    time::Duration,
};

use opus_ipc::message::{AppReport, As, Frame, OverlayShow, OverlayView, Status};
use rustix::process::Signal;
use serde_json::{Value, json};
use socket2::SockRef;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use super::{Entry, add_paths, assert_none, entries};
use crate::bench::{
    Bench, COMPLETE, Node, Running, attachment, ends, eventually, free_address, noise, output_of,
    poll_for, send_from, wait_timeout,
};

/// The nodes `a` and `b`, and the names that each output has had.
struct Outputs {
    names: BTreeMap<String, BTreeSet<String>>,
    nodes: [Node; 2],
    bench: Bench,
}

#[tokio::test(flavor = "multi_thread")]
async fn real_nodes_print_all_documented_fields() {
    let bench = Bench::new();
    let flags = "--set hosting=all --set metrics=127.0.0.1:0";
    let mut outputs = Outputs {
        names: BTreeMap::new(),
        nodes: bench.nodes(["a", "b"], flags).await,
        bench,
    };

    // Its first `stats` take 10 s, which pass during the other steps.
    let line = "--socket a/s bridge hall --in udp://127.0.0.1:0 --key owner.key --json";
    outputs.bench.json("id new --out owner.key").await;
    let mut bridge = Running::start(&outputs.bench, line);
    outputs.event("bridge", &mut bridge, "ready").await;

    outputs.store().await;
    outputs.site().await;
    outputs.file().await;
    outputs.event("bridge", &mut bridge, "stats").await;
    outputs.node().await;
    outputs.metrics().await;
    outputs.samples().await;
    outputs.rival_update().await;
    outputs.end("bridge", bridge).await;
    outputs.tunnel().await;

    let entries = entries("output");
    let missing = entries.iter().flat_map(|entry| outputs.missing(entry));
    assert_none(&missing.collect::<Vec<_>>());
}

impl Outputs {
    async fn store(&mut self) {
        for (name, arguments) in [
            ("state create", "api"),
            ("state set", "api key 1"),
            ("state add", "api key"),
            ("state get", "api key"),
            ("state list", "api"),
            ("state show", "api"),
            ("state delete", "api key"),
        ] {
            self.once(name, arguments).await;
        }

        self.bench.replace("secret", "value");
        let mut set = self
            .bench
            .command("--socket a/s secret set api TOKEN --json");
        set.stdin(fs::File::open(self.bench.path("secret")).unwrap());
        self.add(
            "secret set",
            &serde_json::from_str(&output_of(set).await).unwrap(),
        );
        self.once("secret list", "api").await;
        self.once("secret delete", "api TOKEN").await;

        let export = self.bench.run("--socket a/s state export api").await;
        fs::write(self.bench.path("export"), export.stdout).unwrap();
        let host = self.nodes[0].id().await;
        self.once("state restore", &format!("api export --host {host} --yes"))
            .await;
    }

    async fn site(&mut self) {
        for page in ["one", "two"] {
            self.bench.replace("www/index.html", page);
            self.once("deploy", "www --name site --copies 1 --private --dotfiles")
                .await;
        }
        self.once("app show", "site").await;

        let url = format!("http://localhost:{}", free_address().port());
        self.once("gateway add", &format!("api {url}")).await;
        self.once("gateway add", &format!("api {url}/other --login --port 80"))
            .await;
        self.once("gateway invite", &format!("{url}/other --label ann"))
            .await;
        self.once("gateway visitors", &format!("{url}/other")).await;
        self.once("gateway revoke", &format!("{url}/other ann"))
            .await;
        self.once("gateway", "").await;
        self.once("gateway remove", &url).await;
    }

    /// A receiver that reads nothing keeps the file open, until it starts to read.
    async fn file(&mut self) {
        self.bench.deploy("a", "film", "multicast", COMPLETE).await;
        fs::write(self.bench.path("sent"), noise(8 << 20)).unwrap();
        let client = self.nodes[1].connect("stalled").await;
        let stalled = client.attach(attachment("film", As::Sink)).await.unwrap();

        let publishing = self
            .bench
            .start("--socket a/s publish film --file sent --sinks 1");
        self.until_complete("overlays", "film").await;

        let mut frames = stalled.frames(Some(0), 8);
        while ends("a frame", frames.next()).await.unwrap().unwrap().flags & Frame::LAST == 0 {}
        self.add("publish", &ends("publish", publishing).await.unwrap());
    }

    async fn node(&mut self) {
        self.until_complete("status", "").await;

        let checks = self.nodes[0].doctor().await;
        self.add_names("checks", checks.into_iter().map(|check| check.name));
        let welcome = self.nodes[0].connect("test").await.welcome();
        self.add_names("features", welcome.features);

        let schema = self.bench.text("--socket a/s call ipc.schema").await;
        let words =
            schema.split(|letter: char| !letter.is_alphanumeric() && !"_:".contains(letter));
        let fields = words.filter_map(|word| word.strip_suffix(':'));
        self.add_names("schema", fields.map(str::to_owned));
    }

    async fn metrics(&mut self) {
        self.bench.deploy("a", "counted", "service", "").await;
        let replica = self.nodes[0].connect("replica").await;
        let attached = replica
            .call(&attachment("counted", As::Replica))
            .await
            .unwrap();
        let report = json!({
            "att": attached.att, "period_ms": 1_000, "served": 1, "in_time": 1, "hist": [[1, 1]],
        });
        let report: AppReport = serde_json::from_value(report).unwrap();
        replica.call(&report).await.unwrap();

        let page = self.nodes[0].status().await.page.unwrap();
        let at = page.trim_start_matches("http://").trim_end_matches('/');
        let request = format!("GET /metrics HTTP/1.0\r\nHost: {at}\r\n\r\n");
        let stream = send_from([127, 0, 0, 1], at.parse().unwrap(), &request).await;
        let mut metrics = String::new();
        ends("the metrics", stream.unwrap().read_to_string(&mut metrics))
            .await
            .unwrap();
        self.add_names("metrics", metrics.lines().flat_map(metric_names));
    }

    /// Adds the fields of rare states to real results, and passes them through their types.
    async fn samples(&mut self) {
        let mut status = json!(self.nodes[0].status().await);
        status["limited_by"] = json!("limits.up");
        let status: Status = serde_json::from_value(status).unwrap();
        self.add("status sample", &json!(status));

        let show = OverlayShow {
            app: "hall".to_owned(),
        };
        let mut view = json!(self.nodes[0].ask(&show).await);
        view["line"]["signed"] = json!(true);
        view["line"]["sums"]["mesh"] = json!({
            "edges": 1, "cost": 1, "degree_max": 1, "pairs": 1, "late": 0, "stretch_max": 1,
        });
        view["place"]["forged"] = json!(1);
        view["place"]["avoided"] = json!([{"peer": "x", "why": "forged", "for_s": 1}]);
        let view: OverlayView = serde_json::from_value(view).unwrap();
        self.add("overlay sample", &json!(view));
    }

    /// Two nodes deploy the same version before they meet, so that one has the check `updates`.
    async fn rival_update(&mut self) {
        self.bench.replace("c.toml", "");
        let rival = self.bench.local("c", "--config c.toml").await;
        for (node, latency_ms) in [("a", 100), ("c", 200)] {
            let rest = format!("sla.latency_ms = {latency_ms}");
            self.bench.deploy(node, "twice", "multicast", &rest).await;
        }

        let address = self.nodes[0].address("/tcp/").await;
        self.bench
            .replace("c.toml", &format!("bootstrap = ['{address}']"));
        self.bench.json("--socket c/s reload").await;
        let names = eventually("an overruled update", async || {
            let checks = [self.nodes[0].doctor().await, rival.doctor().await].concat();
            let names: Vec<_> = checks.into_iter().map(|check| check.name).collect();
            names.iter().any(|name| name == "updates").then_some(names)
        })
        .await;
        self.add_names("checks", names);
    }

    /// Ends with the death of the server's node.
    async fn tunnel(&mut self) {
        let address = free_address();
        let server = TcpListener::bind(address).await.unwrap();
        let line = format!("--socket a/s share 80:{} --name web --json", address.port());
        let mut share = Running::start(&self.bench, &line);
        self.event("share", &mut share, "ready").await;

        let mut forward = Running::start(&self.bench, "--socket b/s forward web 0:80 --json");
        let ready = self.event("forward", &mut forward, "ready").await;
        let at: SocketAddr = ready["listen"][0].as_str().unwrap().parse().unwrap();

        let (_client, accepted) = connect(at, &server).await;
        self.event("forward", &mut forward, "path").await;
        SockRef::from(&accepted)
            .set_linger(Some(Duration::ZERO))
            .unwrap();
        drop(accepted);
        self.event("forward", &mut forward, "cut").await;

        drop(server);
        let _refused = TcpStream::connect(at).await.unwrap();
        self.event("share", &mut share, "unhealthy").await;
        self.event("forward", &mut forward, "refused").await;

        let server = TcpListener::bind(address).await.unwrap();
        self.event("share", &mut share, "healthy").await;
        let _open = connect(at, &server).await;
        // A dead node would refuse the next dial, which ends the wait at once.
        self.nodes[0].signal(Signal::STOP);
        self.event("forward", &mut forward, "waiting").await;
        let checks = self.nodes[1].doctor().await;
        self.add_names("checks", checks.into_iter().map(|check| check.name));

        self.nodes[0].kill().await;
        self.end("share", share).await;
        self.end("forward", forward).await;
    }

    /// Runs a command at `a`.
    async fn once(&mut self, name: &str, arguments: &str) {
        let output = self
            .bench
            .json(&format!("--socket a/s {name} {arguments}"))
            .await;
        self.add(name, &output);
    }

    /// Repeats a command at `a` until it has printed all of its fields.
    async fn until_complete(&mut self, name: &str, arguments: &str) {
        let line = format!("--socket a/s {name} {arguments} --json");
        let mut entries = entries("output");
        entries.retain(|entry| entry.subject == name);

        // The end of the test names the missing fields.
        poll_for(wait_timeout(), async || {
            let output = self.bench.run(&line).await;
            self.add(name, &serde_json::from_slice(&output.stdout).ok()?);
            let is_complete = entries.iter().all(|entry| self.missing(entry).is_empty());
            is_complete.then_some(())
        })
        .await;
    }

    async fn event(&mut self, command: &str, running: &mut Running, name: &str) -> Value {
        let event = running.event(name).await;
        self.add(&format!("{command} {name}"), &event);
        event
    }

    async fn end(&mut self, command: &str, mut running: Running) {
        running.signal(Signal::TERM);
        self.event(command, &mut running, "ended").await;
    }

    fn add(&mut self, name: &str, output: &Value) {
        add_paths(self.names.entry(name.to_owned()).or_default(), "", output);
    }

    fn add_names(&mut self, name: &str, names: impl IntoIterator<Item = String>) {
        self.names.entry(name.to_owned()).or_default().extend(names);
    }

    fn missing(&self, entry: &Entry) -> Vec<String> {
        let names = self.names.get(entry.subject);
        entry.missing(|item| names.is_some_and(|names| names.contains(item)))
    }
}

/// Both ends of a connection through a forward.
async fn connect(at: SocketAddr, server: &TcpListener) -> (TcpStream, TcpStream) {
    let mut client = TcpStream::connect(at).await.unwrap();
    client.write_u8(1).await.unwrap();
    let (mut accepted, _) = ends("a client", server.accept()).await.unwrap();
    ends("its byte", accepted.read_u8()).await.unwrap();
    (client, accepted)
}

/// The metric that a line declares or samples, and `NAME{LABEL}` for each label.
fn metric_names(line: &str) -> Vec<String> {
    let line = line.trim_start_matches("# TYPE ");
    let name = line.split([' ', '{']).next().unwrap();
    let labels = line
        .split(['{', ','])
        .skip(1)
        .filter_map(|label| label.split_once('='));
    let labelled = labels.map(|(label, _)| format!("{name}{{{label}}}"));
    labelled.chain([name.to_owned()]).collect()
}
