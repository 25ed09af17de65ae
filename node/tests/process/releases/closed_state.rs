//! The closed network that `9f07bb16` left on disk. The archive's `README.txt` describes its nodes.

use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    process::Command,
};

use super::{assert_contains, becomes, stored, with_state};
use crate::bench::{
    Bench, Namespaces, Node, Release, assert_has, code, ends, errors, printed, require_built,
    require_programs, until,
};

/// Address of the first node in the stored codes and settings. Here it is on loopback.
const ADDRESS: &str = "11.7.1.2";

/// Noon on 31 December 2026, two hours after the state was written. Its codes are still open.
const NOW_UNIX_S: i64 = 1_798_718_400;

/// The rate that the first node has measured and stored.
const UPLINK_BITS_PER_S: u64 = 8_179_440;

/// The first node's gateway, and the second node's forwards.
const GATEWAY_PORT: u16 = 8_000;
const DB_PORT: u16 = 9_000;
const SITE_PORT: u16 = 9_001;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, releases, faketime, curl"]
async fn each_node_gives_its_stored_output() {
    let Some(archive) = Archive::open().await else {
        return;
    };

    for (number, membership) in (1..).zip(["member", "member", "expelled", "joining"]) {
        let mut node = archive.start(number, "run").await;
        becomes(&node, membership).await;
        archive.text(number, "config check --strict").await;

        let id = format!("id show --key node-{number}/identity.key");
        archive.assert_prints(number, &id, "id").await;
        archive.assert_prints(number, "members", "members").await;
        if membership == "member" {
            for line in [
                "app list",
                "app show site",
                "app show db",
                "name",
                "limit",
                "gateway",
                "shares",
                "usage",
                "usage --by epoch",
                "usage --by month",
            ] {
                let stem = line.replace(" --by", "").replace(' ', "-");
                archive.assert_prints(number, line, &stem).await;
            }
        }

        if number == 1 {
            let status = archive.json(number, "status").await;
            assert_eq!(status["uplink"]["bits_per_s"], UPLINK_BITS_PER_S);
        }

        node.kill().await;
        assert!(
            !archive
                .bench
                .path(&format!("node-{number}/corrupt"))
                .exists()
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, releases, faketime, curl, opus-apphost"]
async fn owner_and_holder_each_serve_stored_content_alone() {
    let Some(archive) = Archive::open().await else {
        return;
    };
    let large = stored(&archive.bench, "site-2/large.txt");

    let mut holder = archive.start(2, "run").await;
    serves(SITE_PORT, "site.test/", "two\n").await;
    serves(SITE_PORT, "site.test/large.txt", &large).await;
    holder.kill().await;

    let _owner = archive.start(1, "run").await;
    serves(GATEWAY_PORT, "site.test/large.txt", &large).await;
    serves(GATEWAY_PORT, "inner.test/any/path", "small\n").await;
    require_built("opus-apphost");
    serves(GATEWAY_PORT, "hello.test/", "hello").await;

    // No authority runs, so both certificates come from the disk.
    for host in ["own.test", "site.test"] {
        let line = format!("-sSk --resolve {host}:8443:127.0.0.1 https://{host}:8443/");
        assert_eq!(output_of(archive.bench.tool("curl", &line)).await, "two\n");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, releases, faketime, curl"]
async fn stored_shares_permits_and_previous_content_work() {
    let Some(archive) = Archive::open().await else {
        return;
    };
    let server = TcpListener::bind("127.0.0.1:8080").await.unwrap();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = server.accept().await {
            // The stored share has an HTTP health check.
            if matches!(client.read(&mut [0; 1_024]).await, Ok(1..)) {
                drop(client.write_all(b"HTTP/1.0 200 OK\r\n\r\nrows").await);
            }
        }
    });

    let _owner = archive.start(1, "run").await;
    let _holder = archive.start(2, "run").await;
    serves(DB_PORT, "db.test/", "rows").await;

    let subscribe = "subscribe news --count 0";
    let permit = stored(&archive.bench, "permit-receive.txt");
    archive.text(2, subscribe).await;
    archive
        .text(2, &format!("{subscribe} --permit {permit}"))
        .await;

    archive
        .text(1, "deploy --rollback --name site --key owner.key")
        .await;
    serves(SITE_PORT, "site.test/", "one\n").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, releases, faketime, curl"]
async fn only_open_codes_admit_nodes() {
    let Some(archive) = Archive::open().await else {
        return;
    };
    let join = |name: &str| {
        format!(
            "join --yes {}",
            stored(&archive.bench, &format!("code-{name}.txt"))
        )
    };

    let _inviter = archive.start(1, "run").await;
    becomes(&archive.start(4, "run").await, "member").await;
    becomes(&archive.start(5, &join("open")).await, "member").await;

    let ended = [
        ("used", "used up"),
        ("cancelled", "cancelled"),
        ("expelled", "cancelled"),
    ];
    for (number, (name, cause)) in (6..).zip(ended) {
        let output = ends(name, archive.node_command(number, &join(name)).output())
            .await
            .unwrap();
        assert_has(&errors(&output), cause);
        assert_eq!(code(&output), 4);
    }

    // The stored key of the network still signs.
    archive.text(1, "invite").await;
}

/// A copy of the state, whose programs run with a set clock.
struct Archive {
    bench: Bench,
    /// Path of libfaketime.
    library: String,
    clock_offset_s: i64,
}

impl Archive {
    /// Repeats the test in namespaces with only loopback. `None` outside them.
    async fn open() -> Option<Self> {
        require_programs(&["faketime", "curl"]);
        if !Namespaces::ALL.enter().await {
            return None;
        }

        let bench = with_state(Release::THIRD);
        output_of(bench.tool("ip", &format!("addr add {ADDRESS}/32 dev lo"))).await;
        // faketime names a semaphore after its process id, which other namespaces use too.
        output_of(bench.tool("mount", "-t tmpfs none /dev/shm")).await;

        let library = output_of(bench.tool("faketime", "-m -f +0 printenv LD_PRELOAD")).await;
        let now = output_of(bench.tool("date", "+%s")).await;
        Some(Self {
            bench,
            library: library.trim().to_owned(),
            clock_offset_s: NOW_UNIX_S - now.trim().parse::<i64>().unwrap(),
        })
    }

    async fn start(&self, number: u16, line: &str) -> Node {
        let dir = self.bench.path(&number.to_string());
        Node::new(self.node_command(number, line), dir)
            .started()
            .await
    }

    /// Asserts that a command prints all of `STEM-NUMBER.json`, but for the figures that vary.
    async fn assert_prints(&self, number: u16, line: &str, stem: &str) {
        let file = format!("{stem}-{number}.json");
        let mut expected = serde_json::from_str(&stored(&self.bench, &file)).unwrap();
        let varying: &[&str] = match stem {
            "app-list" => &["state", "slots"],
            "app-show-site" | "app-show-db" => &["members", "holders", "replicas"],
            "gateway" => &["ok", "cause", "fix"],
            "shares" => &["state", "why", "listen"],
            _ => &[],
        };
        remove_fields(&mut expected, varying);

        assert_contains(&self.json(number, line).await, &expected, &file);
    }

    async fn json(&self, number: u16, line: &str) -> Value {
        serde_json::from_str(&self.text(number, &format!("{line} --json")).await).unwrap()
    }

    async fn text(&self, number: u16, line: &str) -> String {
        output_of(self.command(number, line)).await
    }

    fn node_command(&self, number: u16, line: &str) -> Command {
        let listen = format!("--listen /ip4/{ADDRESS}/tcp/{}", 4_800 + number);
        self.command(
            number,
            &format!("{line} --data-dir node-{number} {listen} --no-mdns --no-upnp"),
        )
    }

    fn command(&self, number: u16, line: &str) -> Command {
        let mut command = self.bench.command(&format!("{line} --socket {number}/s"));
        command
            .env("HOME", self.bench.path(&format!("home-{number}")))
            .env("LD_PRELOAD", &self.library)
            .env("FAKETIME", format!("{:+}", self.clock_offset_s))
            .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        command
    }
}

async fn output_of(mut command: Command) -> String {
    let line = format!("{:?}", command.as_std());
    let output = ends(&line, command.output()).await.unwrap();
    assert!(output.status.success(), "{line}: {}", errors(&output));
    printed(&output)
}

fn remove_fields(value: &mut Value, names: &[&str]) {
    if let Value::Object(fields) = value {
        fields.retain(|name, _| !names.contains(&name.as_str()));
        for field in fields.values_mut() {
            remove_fields(field, names);
        }
    } else if let Value::Array(items) = value {
        for item in items {
            remove_fields(item, names);
        }
    }
}

/// Waits until a request for `HOST/PATH` at a local port returns `body`.
async fn serves(port: u16, url: &str, body: &str) {
    let (host, path) = url.split_once('/').unwrap();
    let request = format!("GET /{path} HTTP/1.0\r\nHost: {host}\r\n\r\n");
    let get = async || {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
        stream.write_all(request.as_bytes()).await?;

        let mut reply = String::new();
        stream.read_to_string(&mut reply).await.map(|_| reply)
    };

    until(url, async || {
        get().await.is_ok_and(|reply| reply.ends_with(body))
    })
    .await;
}
