//! Components run in their slots, isolated from the node and from each other.

use std::{fmt::Write as _, fs, path::PathBuf};

use opus_apps::{AppRef, SignedApp, Spec, owner_of};
use opus_ipc::{
    Code,
    client::Client,
    message::{AppDeploy, AppLogs, As, LogItem},
};
use tokio::{io::AsyncReadExt as _, net::TcpStream};

use super::{
    bench::{Bench, Node, PROGRAM, attachment, chmod, ends, eventually, until},
    market::users,
};

mod owner;
mod servers;

const PYTHON: &str = "/usr/bin/python3";

/// Programs and the configuration that approves them.
struct Approved<'a> {
    bench: &'a Bench,
    config: String,
}

/// A deployed application, and a client that holds its demand for one slot.
struct App {
    name: String,
    _users: Client,
}

/// The port on which an application's component listens.
pub(crate) async fn port(node: &Node, app: &str) -> u16 {
    let line = wait_for_log(node, app, "listening on port ").await;
    line.rsplit(' ').next().unwrap().parse().unwrap()
}

fn app_ref(name: &str, key: u8) -> String {
    AppRef::new(name, owner_of(&[key; 32])).to_string()
}

impl<'a> Approved<'a> {
    fn new(bench: &'a Bench) -> Self {
        let config = "[apps]\nrun = \"approved\"\n".to_owned();
        Self { bench, config }
    }

    /// Approves a program for one owner, and returns its digest.
    async fn program(&mut self, path: &str, key: u8, args: &[&str]) -> String {
        let output = self.bench.json(&format!("app digest {path}")).await;
        let digest = output["digest"].as_str().unwrap().to_owned();
        let (path, owner) = (&output["file"], app_ref("x", key));
        let owner = owner.trim_start_matches("x.");
        writeln!(
            self.config,
            "[[apps.approved]]\npath = {path}\ndigest = \"{digest}\"\nowners = [\"{owner}\"]\n\
             args = {args:?}"
        )
        .unwrap();
        digest
    }

    /// Writes and approves a shell script.
    async fn script(&mut self, name: &str, key: u8, lines: &str) -> String {
        let path = self.bench.path(name);
        fs::write(&path, format!("#!/bin/sh\n{lines}\n")).unwrap();
        chmod(&path, 0o700);
        self.program(name, key, &[]).await
    }

    /// Writes the configuration, with these lines before it.
    fn configure(&self, lines: &str) {
        let text = format!("{lines}\n{}", self.config);
        self.bench.replace("apps.toml", &text);
    }

    async fn node(&self) -> Node {
        self.node_with("market.slots = 8").await
    }

    async fn node_with(&self, lines: &str) -> Node {
        self.configure(lines);
        self.bench.local("a", "--config apps.toml").await
    }
}

/// Deploys an application whose slots start the program of this digest.
async fn deploy(node: &Node, name: &str, key: u8, digest: &str) -> App {
    deploy_as(node, ("multicast", 1.0), name, key, digest).await
}

/// Like [`deploy`], with the given kind and utility per slot.
async fn deploy_as(
    node: &Node,
    (kind, scale): (&str, f64),
    name: &str,
    key: u8,
    digest: &str,
) -> App {
    let spec = format!(
        "name = \"{name}\"\nkind = \"{kind}\"\nversion = 1\n\
         components = [{{ start = \"native\", digest = \"{digest}\" }}]\n[sla]\n\
         curve = \"linear\"\nscale = {scale}\ndrain_ms = 100\nreliability = 1.0\n"
    );
    let spec = Spec::from_toml(&spec).unwrap();
    let signed = SignedApp::sign(&spec, "main", &[key; 32]).unwrap();
    let deploy = AppDeploy {
        signed: signed.encode(),
        dry_run: None,
    };
    assert!(!format!("{:?}", node.ask(&deploy).await).contains("costs no slot"));
    let name = app_ref(name, key);
    App {
        _users: users(node, &name, 1.0).await,
        name,
    }
}

/// The log of an application's component so far.
pub(crate) async fn log(node: &Node, app: &str) -> Option<Vec<String>> {
    let client = Client::connect(std::slice::from_ref(&node.socket), "test");
    let params = AppLogs {
        app: app.to_owned(),
        follow: Some(false),
    };
    let mut items = client.await.ok()?.watch(&params).await.ok()?;
    let mut lines = Vec::new();
    while let Some(item) = items.next().await {
        if let LogItem::Line(line) = item.ok()? {
            lines.push(line.line);
        }
    }
    Some(lines)
}

/// Waits for a log line that contains `words`, and returns it.
pub(crate) async fn wait_for_log(node: &Node, app: &str, words: &str) -> String {
    eventually(&format!("{app} logs {words}"), async || {
        let lines = log(node, app).await?;
        lines.into_iter().find(|line| line.contains(words))
    })
    .await
}

/// The `/proc` directory of an application's process.
async fn process(node: &Node, app: &str) -> PathBuf {
    let line = wait_for_log(node, app, "started as process ").await;
    let pid = line.rsplit(' ').next().unwrap();
    PathBuf::from(format!("/proc/{pid}"))
}

/// Sends frames to an application, as its source, until its component has printed one.
pub(crate) async fn serves(node: &Node, app: &str) {
    let client = node.connect("source").await;
    let attach = attachment(app, As::Source);
    let source = client.attach(attach).await.unwrap();
    eventually(&format!("{app} prints a frame"), async || {
        source.send(vec!["tick".into()], false).await.unwrap();
        let lines = log(node, app).await?;
        lines.contains(&"tick".to_owned()).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn component_gets_its_documented_variables() {
    let bench = Bench::new();
    let mut approved = Approved::new(&bench);
    let script = r#"test -S "$OPUS_SOCKET" && test "$OPUS_LEASE" &&
                    echo "variables $OPUS_APP $OPUS_NODE $OPUS_SLOTS""#;
    let digest = approved.script("show", 1, script).await;
    let node = approved.node().await;
    let app = deploy(&node, "show", 1, &digest).await;

    let line = wait_for_log(&node, &app.name, "variables").await;
    assert_eq!(
        line,
        format!("variables {} {} 1", app.name, node.id().await)
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn component_reaches_only_its_own_application() {
    let bench = Bench::new();
    let mut approved = Approved::new(&bench);
    let (good, main) = (app_ref("good", 1), bench.path("a/s"));
    let digest = approved
        .program(PROGRAM, 1, &["subscribe", &good, "--lines"])
        .await;
    // Another owner's component tries to reach the node through the operator's socket.
    let spying = ["--socket", main.to_str().unwrap(), "peers", "--json"];
    approved.program(PROGRAM, 2, &spying).await;
    let mut node = approved.node().await;
    let good = deploy(&node, "good", 1, &digest).await;
    let spy = deploy(&node, "spy", 2, &digest).await;
    let unapproved = deploy(&node, "stranger", 3, &digest).await;
    serves(&node, &good.name).await;
    wait_for_log(&node, &spy.name, "it ended with exit code").await;
    let lines = log(&node, &spy.name).await.unwrap();
    assert!(!lines.iter().any(|line| line.starts_with('[')), "{lines:?}");
    assert_eq!(
        log(&node, &unapproved.name).await,
        None,
        "approved for others only"
    );

    let process = process(&node, &good.name).await;
    assert!(process.exists());
    let mut checks = node.doctor().await.into_iter();
    let sandbox = checks.find(|check| check.name == "sandbox").unwrap();
    let lacks = sandbox.cause.unwrap_or_default();
    assert!(
        sandbox.ok || lacks.starts_with("the kernel has no"),
        "{lacks}"
    );
    node.kill().await;
    until("the component exits with its node", async || {
        !process.exists()
    })
    .await;
    assert!(bench.path("a/d/apps").exists());
    node.start().await;
    until("leftover files are removed", async || {
        !bench.path("a/d/apps").exists()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn misbehaving_components_do_not_affect_others() {
    let bench = Bench::new();
    let mut approved = Approved::new(&bench);
    let good = app_ref("good", 1);
    let subscriber = approved
        .program(PROGRAM, 1, &["subscribe", &good, "--lines"])
        .await;
    let grow = "x=0123456789abcdef; while [ ${#x} -lt";
    let bad = [
        ("crash", "echo here; exit 3".to_owned(), "exit code 3"),
        (
            "eat",
            format!("{grow} 9999999999 ]; do x=$x$x; done"),
            "it ended",
        ),
        (
            "write",
            format!("{grow} 1000000 ]; do x=$x$x; done; while :; do i=$((i+1)); echo $x >$i; done"),
            "files exceeded the limit of its slots",
        ),
        ("fork", "(echo forked); echo over".to_owned(), "it ended"),
        (
            "print",
            "while :; do echo 0123456789abcdef; done".to_owned(),
            "0123456789abcdef",
        ),
        ("hang", "echo here; while :; do :; done".to_owned(), "here"),
    ];
    let mut digests = Vec::new();
    for (name, lines, _) in &bad {
        digests.push(approved.script(name, 2, lines).await);
    }
    let mut node = approved.node().await;
    let good = deploy(&node, "good", 1, &subscriber).await;
    let mut apps = Vec::new();
    // The last two spin. Components have the lowest priority, so the others would starve.
    for batch in [0..4, 4..6] {
        for index in batch.clone() {
            apps.push(deploy(&node, bad[index].0, 2, &digests[index]).await);
        }
        for index in batch {
            wait_for_log(&node, &apps[index].name, bad[index].2).await;
        }
    }
    let forked = log(&node, &apps[3].name).await.unwrap();
    assert!(!forked.iter().any(|line| line == "forked"), "{forked:?}");
    // A well-behaved component is still served.
    serves(&node, &good.name).await;
    assert!(node.rss() < 512 << 20);

    let mut processes = Vec::new();
    for app in [&good, &apps[5]] {
        processes.push(process(&node, &app.name).await);
    }
    node.stop().await;
    assert!(!processes.iter().any(|process| process.exists()));
}

#[tokio::test(flavor = "multi_thread")]
async fn modified_program_does_not_run() {
    let bench = Bench::new();
    let mut approved = Approved::new(&bench);
    let digest = approved.script("tool", 1, "echo as approved").await;
    fs::write(bench.path("tool"), "#!/bin/sh\necho another\n").unwrap();
    let node = approved.node().await;
    let app = deploy(&node, "tool", 1, &digest).await;
    wait_for_log(&node, &app.name, "does not match the approved digest").await;
    wait_for_log(&node, &app.name, "restarting in").await;
    let lines = log(&node, &app.name).await.unwrap();
    assert!(!lines.iter().any(|line| line == "another"), "{lines:?}");

    // An ordinary client cannot pose as a component by naming a lease.
    let mut attach = attachment(&app.name, As::Sink);
    attach.lease = Some(vec![0; 8]);
    let refused = node.connect("test").await.attach(attach).await.unwrap_err();
    assert_eq!(refused.fault().unwrap().code, Code::Denied);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs /usr/bin/python3"]
async fn service_answers_until_its_lease_ends() {
    let bench = Bench::new();
    let mut approved = Approved::new(&bench);
    let program = "import signal, socket, sys\n\
                   signal.signal(signal.SIGTERM, lambda *_: sys.exit(print('bye')))\n\
                   door = socket.socket(fileno=0)\n\
                   while True: door.accept()[0].sendall(b'here')\n";
    crate::bench::require_programs(&[PYTHON]);

    let script = format!("exec {PYTHON} -u -c \"{program}\"");
    let digest = approved.script("door", 1, &script).await;
    let other = approved.script("other", 1, "exec sleep 99").await;
    let node = approved.node().await;
    let app = deploy_as(&node, ("service", 0.25), "door", 1, &digest).await;
    let port = port(&node, &app.name).await;
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let mut answer = String::new();
    ends("an answer", stream.read_to_string(&mut answer))
        .await
        .unwrap();
    assert_eq!(answer, "here");
    let apps_dir = bench.path("a/d/apps");
    let files: Vec<_> = fs::read_dir(&apps_dir).unwrap().collect();
    assert_eq!(files.len(), 1);
    let files = files[0].as_ref().unwrap().path();
    // A more valuable application takes all slots.
    let rival = deploy(&node, "rival", 1, &other).await;
    let _many = users(&node, &rival.name, 99.0).await;
    wait_for_log(&node, &app.name, "bye").await;
    until("its files are gone", async || !files.exists()).await;
}
