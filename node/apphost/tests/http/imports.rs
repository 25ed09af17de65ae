//! Runs components that use the store, variables and logging, against an IPC server.
//!
//! The ignored tests take components that Rust's tools have built, from `OPUS_COMPONENTS`.

use std::{env, fs, net::SocketAddr, path::PathBuf, time::Duration};

use futures::future::join_all;
use opus_ipc::{message::Code, serve::Peer};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpStream, UnixListener},
    process::Child,
    time::sleep,
};

use super::{GUEST, compile_binary, memory_store::MemoryStore, start};

struct Replica {
    process: Child,
    address: SocketAddr,
    _home: TempDir,
}

impl Replica {
    async fn start(wasm: &[u8], store: &MemoryStore) -> Self {
        let home = tempfile::tempdir().unwrap();
        let digest = compile_binary(home.path(), wasm).await.unwrap();

        let socket = home.path().join("socket");
        let (listener, server) = (UnixListener::bind(&socket).unwrap(), store.server());
        tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            server.serve(stream, Peer::component("app")).await;
        });

        let env = [
            ("OPUS_SOCKET", socket.to_str().unwrap()),
            ("OPUS_APP", "app"),
        ];
        let (process, address) = start(home.path(), &digest, &env);
        Self {
            process,
            address,
            _home: home,
        }
    }

    async fn of_probe(name: &str, store: &MemoryStore) -> Self {
        let usual = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../../shared/state-component"
        );
        let dir = PathBuf::from(env::var_os("OPUS_COMPONENTS").unwrap_or(usual.into()));
        let wasm = fs::read(dir.join(format!("{name}.wasm")));
        Self::start(&wasm.expect("OPUS_COMPONENTS has the components"), store).await
    }

    /// Sends a method and a path. Returns the status, a space and the body.
    async fn send(&self, line: &str, body: &str) -> String {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        let length = body.len();
        let request =
            format!("{line} HTTP/1.0\r\nHost: a\r\nContent-Length: {length}\r\n\r\n{body}");
        stream.write_all(request.as_bytes()).await.unwrap();

        let mut reply = String::new();
        stream.read_to_string(&mut reply).await.unwrap();
        let (head, body) = reply.split_once("\r\n\r\n").unwrap();
        format!("{} {body}", head.split(' ').nth(1).unwrap())
    }

    async fn log(mut self) -> String {
        self.process.start_kill().unwrap();
        let output = self.process.wait_with_output().await.unwrap();
        String::from_utf8(output.stderr).unwrap()
    }
}

#[tokio::test]
async fn logging_is_escaped_masked_and_bounded() {
    for name in ["logging@0.1.0-draft", "logging"] {
        let store = MemoryStore::default();
        store.data().secrets = vec![("token".into(), "swordfish\n".into())];
        let guest = wat::parse_str(GUEST.replace("logging@0.1.0-draft", name)).unwrap();
        let replica = Replica::start(&guest, &store).await;
        assert_eq!(replica.send("GET /write/swordfish", "").await, "200 hello");

        let log = replica.log().await;
        assert_eq!(log.lines().next(), Some(r"warn a\u{1b}\n: /write/***"));
        assert!(log.contains("output cut") && log.len() < 17 << 10, "{log}");
    }
}

#[tokio::test]
async fn replica_refuses_requests_until_it_has_the_secrets() {
    let store = MemoryStore::default();
    store.data().failure = Some(Code::Unavailable);
    let replica = Replica::start(&wat::parse_str(GUEST).unwrap(), &store).await;
    assert!(replica.send("GET /", "").await.starts_with("503"));

    store.data().failure = None;
    assert_eq!(replica.send("GET /", "").await, "200 hello");
    let log = replica.log().await;
    assert!(log.contains("cannot read the secrets: planned"), "{log}");
}

#[tokio::test]
#[ignore = "needs components"]
async fn built_components_use_each_interface() {
    for name in ["spin", "draft", "draft2"] {
        let store = MemoryStore::default();
        store.data().failure = Some(Code::NotFound);
        let replica = Replica::of_probe(name, &store).await;
        assert_eq!(replica.send("GET /config/colour", "").await, "200 red");
        assert!(replica.send("GET /kv/a", "").await.contains("NoSuchStore"));

        store.data().failure = None;
        for (line, body, reply) in [
            ("GET /kv/a", "", "404 "),
            ("PUT /kv/a", "one", "200 ok"),
            ("POST /own/b", "two", "200 two"),
            ("GET /keys/", "", "200 a\nb"),
            ("DELETE /kv/b", "", "200 ok"),
            ("GET /exists/b", "", "200 false"),
            ("GET /exists/a", "", "200 true"),
        ] {
            assert_eq!(replica.send(line, body).await, reply, "{name}: {line}");
        }
        let refusal = replica.send("PUT /kv/a", &"x".repeat(2 << 20)).await;
        assert!(refusal.contains("\"too_large: "), "{name}: {refusal}");
        if name == "spin" {
            continue;
        }

        for prefix in 10..22 {
            replica.send(&format!("POST /many/{prefix}"), "v").await;
        }
        let keys = replica.send("GET /keys/", "").await;
        let numbers: Vec<_> = (1_000..2_200).map(|key| key.to_string()).collect();
        assert_eq!(keys, format!("200 {}\na", numbers.join("\n")), "{name}");

        let line = if name == "draft" {
            "POST /add/n"
        } else {
            "POST /swap/n"
        };
        join_all((0..40).map(|_| replica.send(line, ""))).await;
        assert_eq!(replica.send("POST /add/n", "").await, "200 41", "{name}");
    }
}

#[tokio::test]
#[ignore = "needs components"]
async fn secret_reaches_the_first_request_and_changes_within_five_seconds() {
    let store = MemoryStore::default();
    store.data().secrets = vec![("colour".into(), "green".into())];
    store.data().delay = Duration::from_millis(500);
    let replica = Replica::of_probe("config", &store).await;
    assert_eq!(replica.send("GET /env/colour", "").await, "200 green");
    assert_eq!(replica.send("GET /config/colour", "").await, "200 green");

    store.data().secrets.clear();
    sleep(Duration::from_secs(4)).await;
    assert_eq!(replica.send("GET /env/colour", "").await, "200 red");
}

#[tokio::test]
#[ignore = "needs components"]
async fn waiting_for_the_store_does_not_time_out_a_request() {
    let store = MemoryStore::default();
    let replica = Replica::of_probe("draft2", &store).await;
    assert_eq!(replica.send("GET /", "").await, "200 ready");

    // It writes and then reads, which takes longer than the 10 s for a response.
    store.data().delay = Duration::from_millis(5_200);
    assert_eq!(replica.send("POST /own/a", "one").await, "200 one");
}
