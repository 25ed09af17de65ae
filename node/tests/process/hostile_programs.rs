//! Programs that send garbage to the socket, or stop reading it, get an error or are disconnected
//! and reported. The node and other programs are unaffected.

use std::{fs, path::Path};

use bytes::BytesMut;
use opus_apps::{AppKind, SignedApp, Spec};
use opus_ipc::{
    Code, Method, json as encode,
    message::{As, Attached, EventItem, Frame, FromClient, FromNode, NodeEvents, frame::Named},
    wire::{FRAME_MAX, ReadError, Reader},
};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::{
    io::AsyncWriteExt,
    net::{
        UnixStream,
        unix::{OwnedReadHalf, OwnedWriteHalf},
    },
};

use super::bench::{Bench, attachment, ends, noise};

/// Maximum memory growth of the node during a test, bytes.
const GROWTH_MAX: u64 = 64 << 20;

const HELLO: &str = "0000001c8200a36570726f746f686f7075732d69706361768101636170706178";

const MALFORMED: &str = include_str!("../../ipc/vectors/malformed.json");

/// A vector of `malformed.json`.
#[derive(Debug, Deserialize)]
struct Malformed {
    name: String,
    after_hello: bool,
    hex: String,
    call: u32,
    code: Code,
}

/// A raw connection to the socket.
struct RawClient {
    reader: Reader<OwnedReadHalf>,
    write: OwnedWriteHalf,
}

impl RawClient {
    /// Connects, and if it `greets`, completes the HELLO and WELCOME handshake.
    async fn connect(socket: &Path, greets: bool) -> Self {
        let (read, write) = UnixStream::connect(socket).await.unwrap().into_split();
        let reader = Reader::new(read, FRAME_MAX);
        let mut raw = Self { reader, write };
        if greets {
            raw.send(&encode::unhex(HELLO).unwrap()).await;
            assert!(matches!(raw.frame().await, Some(FromNode::Welcome(_))));
        }
        raw
    }

    /// Ignores write errors, since the node may have closed the connection.
    async fn send(&mut self, bytes: &[u8]) {
        drop(self.write.write_all(bytes).await);
    }

    async fn ask(&mut self, call: u32, method: Method, params: &Value) {
        let mut out = BytesMut::new();
        let (method, params) = (Named::Known(method), encode::to_raw(params).unwrap());
        FromClient::Req {
            call,
            method,
            params,
        }
        .write(&mut out);
        self.send(&out).await;
    }

    /// Attaches as a sink and opens the stream of frames.
    async fn receive(&mut self, app: &str, credit: u64) {
        self.ask(1, Method::AppAttach, &json!({"app": app, "as": "sink"}))
            .await;
        let Some(FromNode::Res { result, .. }) = self.frame().await else {
            panic!("no RES")
        };
        let att = result.get::<Attached>().unwrap().att;
        let params = json!({"att": att, "credit": credit});
        self.ask(2, Method::FramesRecv, &params).await;
    }

    /// The next frame; `None` when the node closed.
    async fn frame(&mut self) -> Option<FromNode> {
        match ends("a frame or the end", self.reader.next()).await {
            Ok(frame) => Some(FromNode::read(&frame).unwrap()),
            Err(ReadError::Closed | ReadError::Io(_)) => None,
            Err(error) => panic!("the node broke the protocol: {error}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_frames_are_refused_with_their_code() {
    let bench = Bench::new();
    let node = bench.local("n", "").await;
    let before = node.rss();
    let table: Vec<Malformed> = serde_json::from_str(MALFORMED).unwrap();
    assert!(table.len() > 40);
    for case in table {
        // The test runs as the node's owner, so admin methods are allowed.
        if case.name == "an admin's method" {
            continue;
        }
        let mut raw = RawClient::connect(&node.socket, case.after_hello).await;
        raw.send(&encode::unhex(&case.hex).unwrap()).await;
        match raw.frame().await {
            Some(FromNode::Err { call, fault }) => {
                assert_eq!((call, fault.code), (case.call, case.code), "{}", case.name);
            }
            other => panic!("{}: {other:?}", case.name),
        }
        if case.call == 0 {
            assert_eq!(
                raw.frame().await,
                None,
                "{}: the connection must close",
                case.name
            );
        }
    }
    node.status().await;
    assert!(node.rss() < before + GROWTH_MAX);
}

#[tokio::test(flavor = "multi_thread")]
async fn garbage_and_partial_frames_use_bounded_memory() {
    let bench = Bench::new();
    let node = bench.local("n", "").await;
    let before = node.rss();
    // A length of 2^31, followed by a large body.
    let mut long = 0x8000_0000_u32.to_be_bytes().to_vec();
    long.resize(4 << 20, 0x41);
    // The deepest and the widest item that fit a frame.
    let item = |fill: u8| {
        let mut frame = u32::try_from(FRAME_MAX).unwrap().to_be_bytes().to_vec();
        frame.resize(4 + FRAME_MAX, fill);
        frame
    };
    for bytes in [long, item(0x81), item(0x9b), item(0xa1), noise(1 << 20)] {
        for greeted in [false, true] {
            let mut raw = RawClient::connect(&node.socket, greeted).await;
            raw.send(&bytes).await;
            let answer = raw.frame().await;
            assert!(
                matches!(answer, None | Some(FromNode::Err { call: 0, .. })),
                "{answer:?}"
            );
        }
    }
    // An incomplete frame may cost only the bytes sent so far.
    let mut halves = Vec::new();
    for _ in 0..64 {
        let mut raw = RawClient::connect(&node.socket, true).await;
        raw.send(&item(0x40)[..FRAME_MAX / 2]).await;
        halves.push(raw);
    }
    node.status().await;
    let grown = node.rss().saturating_sub(before);
    assert!(grown < GROWTH_MAX, "{grown} bytes more");
    drop(halves);
    node.status().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn slow_consumer_is_disconnected_without_affecting_others() {
    let bench = Bench::new();
    let node = bench.local("n", "").await;
    fs::write(bench.path("file"), vec![7; 16 << 20]).unwrap();
    // With the table `[delivery]`, a slow consumer would only be left behind.
    let mut spec = Spec::new("film", AppKind::Multicast, 1).unwrap();
    spec.sla.reliability = 1.0;
    let signed = SignedApp::sign(&spec, "main", &[1; 32]).unwrap();
    fs::write(bench.path("film.app"), signed.encode()).unwrap();
    bench.json("--socket n/s app deploy film.app").await;
    let watcher = node.connect("watcher").await;
    let mut events = watcher.watch(&NodeEvents::default()).await.unwrap();
    let before = node.rss();
    // One client does not read its socket; the other reads but grants no credit.
    let mut not_reading = RawClient::connect(&node.socket, true).await;
    not_reading.receive("film", 4_096).await;
    let mut without_credit = RawClient::connect(&node.socket, true).await;
    without_credit.receive("film", 1).await;
    let reader = node.connect("reader").await;
    let sink = reader.attach(attachment("film", As::Sink)).await.unwrap();
    let reading = async {
        let (mut frames, mut file) = (sink.frames(None, 64), Vec::new());
        loop {
            let frame = frames.next().await.unwrap().unwrap();
            file.extend_from_slice(&frame.data);
            if frame.flags & Frame::LAST != 0 {
                return file;
            }
        }
    };
    let line = "--socket n/s publish film --file file --sinks 1 --json";
    let publishing = bench.fails(line, 1, "was left behind");
    let (file, sent) = ends("the transfer", async { tokio::join!(reading, publishing) }).await;
    let sent: Value = serde_json::from_slice(&sent.stdout).unwrap();
    assert_eq!(sent["bytes"], file.len());
    assert!(file == fs::read(bench.path("file")).unwrap());
    while let Some(frame) = without_credit.frame().await {
        if let FromNode::End { end, .. } = frame {
            assert!(end.msg.unwrap().contains("slow_consumer"));
            break;
        }
    }
    // The socket's timeout may end just after the relay's, and reading would restart it.
    tokio::time::sleep(std::time::Duration::from_secs(3)).await;
    while not_reading.frame().await.is_some() {}
    let pid = format!("pid={}", std::process::id());
    let names = |text: &str| {
        ["slow_consumer", "stream=frames.recv", &pid]
            .iter()
            .all(|part| text.contains(part))
    };
    let mut reports = 0;
    while reports < 2 {
        let event = ends("events name the programs", events.next()).await;
        if let EventItem::Event(line) = event.unwrap().unwrap() {
            reports += u32::from(names(&line.msg));
        }
    }
    let checks = node.doctor().await;
    let is_reported = checks
        .iter()
        .filter_map(|check| check.cause.as_deref())
        .any(names);
    assert!(is_reported, "{checks:?}");
    assert!(node.rss() < before + GROWTH_MAX);
}
