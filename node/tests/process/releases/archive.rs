//! The nodes of a stored closed network, which run on loopback with a set clock.
//!
//! Node `N` has the data directory `node-N`, the home `home-N` and the socket `N/s`.

use std::process::Output;

use serde_json::Value;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    process::Command,
};

use super::{assert_contains, stored, with_state};
use crate::bench::{
    Bench, Clock, Node, Release, assert_has, code, ends, errors, output_of, require_programs, until,
};

/// Address of the first node in the stored codes and settings. Here it is on loopback.
const ADDRESS: &str = "11.7.1.2";

/// The first node's gateway, and the second node's forwards.
pub(super) const GATEWAY_PORT: u16 = 8_000;
pub(super) const DB_PORT: u16 = 9_000;
pub(super) const SITE_PORT: u16 = 9_001;

/// A copy of the state.
pub(super) struct Archive {
    pub(super) bench: Bench,
    clock: Clock,
}

impl Archive {
    /// Repeats the test in namespaces with only loopback. `None` outside them.
    pub(super) async fn open(release: Release, now_unix_s: i64) -> Option<Self> {
        require_programs(&["curl"]);
        if !Clock::enter_namespaces().await {
            return None;
        }

        let bench = with_state(release);
        output_of(bench.tool("ip", &format!("addr add {ADDRESS}/32 dev lo"))).await;
        let clock = Clock::at(&bench, now_unix_s).await;
        Some(Self { bench, clock })
    }

    pub(super) async fn start(&self, number: u16, line: &str) -> Node {
        let dir = self.bench.path(&number.to_string());
        Node::new(self.node_command(number, line), dir)
            .started()
            .await
    }

    /// The command that joins with `code-NAME.txt`.
    pub(super) fn join(&self, name: &str) -> String {
        let code = stored(&self.bench, &format!("code-{name}.txt"));
        format!("join --yes {code}")
    }

    /// The inviter must run. Uses the numbers from 6.
    pub(super) async fn assert_ended_codes_admit_no_node(&self) {
        let ended = [
            ("used", "used up"),
            ("cancelled", "cancelled"),
            ("expelled", "cancelled"),
        ];
        for (number, (name, cause)) in (6..).zip(ended) {
            let mut join = self.node_command(number, &self.join(name));
            let output = ends(name, join.output()).await.unwrap();
            assert_has(&errors(&output), cause);
            assert_eq!(code(&output), 4);
        }
    }

    /// Asserts that a command prints all of `STEM-NUMBER.json`, but for the figures that vary.
    pub(super) async fn assert_prints(&self, number: u16, line: &str, stem: &str) {
        let file = format!("{stem}-{number}.json");
        let home = self.bench.path(&format!("home-{number}/"));
        let text = stored(&self.bench, &file).replace("~/", &home.display().to_string());
        let mut expected: Value = serde_json::from_str(&text).unwrap();

        let varying: &[&str] = match stem {
            "app-list" => &["state", "slots"],
            "gateway" => &["ok", "cause", "fix"],
            "shares" => &["state", "why", "listen"],
            _ if stem.starts_with("app-show") => &["members", "holders", "replicas"],
            _ => &[],
        };
        remove_fields(&mut expected, varying);

        // The only machine that is online is the node itself, which runs this version.
        let members = expected.get_mut("members").and_then(Value::as_array_mut);
        for member in members.into_iter().flatten() {
            if member["online"] == true && member["version"].is_string() {
                member["version"] = env!("CARGO_PKG_VERSION").into();
            }
        }

        assert_contains(&self.json(number, line).await, &expected, &file);
    }

    pub(super) async fn json(&self, number: u16, line: &str) -> Value {
        serde_json::from_str(&self.text(number, &format!("{line} --json")).await).unwrap()
    }

    pub(super) async fn text(&self, number: u16, line: &str) -> String {
        output_of(self.command(number, line)).await
    }

    pub(super) async fn run(&self, number: u16, line: &str) -> Output {
        let mut command = self.command(number, line);
        ends(line, command.output()).await.unwrap()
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
        command.env("HOME", self.bench.path(&format!("home-{number}")));
        self.clock.apply(&mut command);
        command
    }
}

pub(super) fn remove_fields(value: &mut Value, names: &[&str]) {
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

/// Starts the server of the stored shares, which answers each request with "rows".
pub(super) async fn serve_rows() {
    let server = TcpListener::bind("127.0.0.1:8080").await.unwrap();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = server.accept().await {
            // The stored share has an HTTP health check.
            if matches!(client.read(&mut [0; 1_024]).await, Ok(1..)) {
                drop(client.write_all(b"HTTP/1.0 200 OK\r\n\r\nrows").await);
            }
        }
    });
}

/// Waits until a request for `HOST/PATH` at a local port returns `body`.
pub(super) async fn serves(port: u16, url: &str, body: &str) {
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
