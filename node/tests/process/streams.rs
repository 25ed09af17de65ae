//! Tests `publish`, `subscribe` and the inspecting subcommands against a mock node.
//!
//! The mock serves opus-ipc on a real socket, and stores a source's frames for all receivers. Other
//! tests cover forwarding by real nodes.

use std::{
    fs,
    path::PathBuf,
    process::{Output, Stdio},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use opus_core::NodeId;
use opus_ipc::{
    Code, Fault,
    message::{
        As, AttachParams, Attached, Check, Empty, EventItem, EventLine, Flushed, Frame, Lease,
        Member, MemberEvent, MemberState, Resume, Sent, Status, crowd::CrowdView,
    },
    serve::{About, Conn, Request, Roles, Server, Service, Sink},
};
use serde_json::Value;
use tokio::{
    io::AsyncWriteExt,
    net::UnixListener,
    process::Command,
    sync::{Notify, watch},
    task::JoinHandle,
};

use super::bench::{Bench, code, ends, errors, noise, printed};

/// First sequence number of the mock's source.
const FIRST: u64 = 1 << 40 | 1;

const SOURCE: NodeId = NodeId([1; 32]);

/// State and scripted faults of the mock node.
#[derive(Debug, Default)]
struct MockNode {
    frames: Mutex<Vec<Frame>>,
    /// Number of stored frames.
    count: watch::Sender<usize>,
    /// Number of receivers.
    joined: watch::Sender<u64>,
    resume: Mutex<Option<Resume>>,
    atts: AtomicU64,
    /// The first receiver stalls after this many frames, until its connection closes.
    stop_after: Mutex<Option<usize>>,
    stopped: Notify,
    /// Sequence numbers that are withheld from all receivers.
    gaps: Vec<u64>,
}

impl MockNode {
    fn attach(&self, params: &AttachParams) -> Attached {
        if params.role == As::Sink {
            *self.resume.lock().unwrap() = params.resume;
        }
        Attached {
            att: self.atts.fetch_add(1, Ordering::Relaxed) + 1,
            app: format!("{}.{}", params.app, "a".repeat(52)),
            node: "12D3KooWboard".to_owned(),
            id: SOURCE,
            lease: Lease::edge(vec![1]),
        }
    }

    fn keep(&self, data: Vec<bytes::Bytes>, is_last: bool) -> Sent {
        let mut frames = self.frames.lock().unwrap();
        let seq = FIRST + frames.len() as u64;
        let n = data.len() as u64;
        frames.extend((seq..).zip(data).map(|(seq, data)| Frame {
            src: SOURCE,
            seq,
            flags: 0,
            data,
        }));
        if let Some(last) = frames.last_mut().filter(|_| is_last) {
            last.flags = Frame::LAST;
        }
        self.count.send_replace(frames.len());
        Sent {
            seq,
            n,
            attainable: None,
        }
    }
}

#[derive(Clone, Debug)]
struct MockService(Arc<MockNode>);

impl Service for MockService {
    #[expect(clippy::wildcard_enum_match_arm, reason = "all others are refused")]
    fn call(&self, _: &Arc<Conn>, request: Request) {
        match request {
            Request::NodeStatus(_, reply) => reply.ok(&degraded()),
            Request::NodeDoctor(_, reply) => reply.ok(&vec![Check {
                name: "disk".to_owned(),
                ok: false,
                cause: Some("full".to_owned()),
                fix: Some("rm junk".to_owned()),
            }]),
            Request::NodeEvents(_, sink) => drop(tokio::spawn(stream_events(sink))),
            Request::AppAttach(params, reply) => reply.ok(&self.0.attach(&params)),
            Request::AppDetach(_, reply)
            | Request::BeginFile(_, reply)
            | Request::FramesConfirm(_, reply) => reply.ok(&Empty {}),
            Request::FramesFlush(_, reply) => reply.ok(&Flushed::default()),
            Request::CrowdShow(_, reply) => reply.ok(&CrowdView::default()),
            Request::NodeConfigCheck(_, reply) => reply.ok(&Vec::new()),
            Request::FramesSend(params, reply) => {
                reply.ok(&self.0.keep(params.data, params.last == Some(true)));
            }
            Request::FramesRecv(_, sink) => {
                drop(tokio::spawn(stream_frames(Arc::clone(&self.0), sink)));
            }
            Request::MembershipWatch(_, sink) => {
                drop(tokio::spawn(stream_members(Arc::clone(&self.0), sink)));
            }
            other => {
                let fault = Fault::new(Code::Denied, "not supported by the mock");
                other.refuse(fault.help("ask another"));
            }
        }
    }
}

async fn stream_frames(mock: Arc<MockNode>, sink: Sink<Frame>) {
    let resume = *mock.resume.lock().unwrap();
    let mut at = resume.map_or(0, |resume| usize::try_from(resume.seq + 1 - FIRST).unwrap());
    let stop_after = mock.stop_after.lock().unwrap().take();
    mock.joined.send_modify(|joined| *joined += 1);
    let mut count = mock.count.subscribe();
    loop {
        if count.wait_for(|&count| count > at).await.is_err() {
            return;
        }
        let frame = mock.frames.lock().unwrap()[at].clone();
        if Some(at) == stop_after {
            mock.stopped.notify_one();
            return sink.over().await;
        }
        at += 1;
        if !mock.gaps.contains(&frame.seq) && sink.send(&frame).await.is_err() {
            return;
        }
    }
}

async fn stream_members(mock: Arc<MockNode>, sink: Sink<MemberEvent>) {
    let mut joined = mock.joined.subscribe();
    for index in 1..=u8::MAX {
        let has_joined = |&joined: &u64| joined >= u64::from(index);
        if joined.wait_for(has_joined).await.is_err() {
            return;
        }
        let member = MemberEvent::Member(Member::new(
            format!("12D3KooW{index}"),
            NodeId([index; 32]),
            As::Sink,
            MemberState::Joined,
        ));
        if sink.send(&member).await.is_err() {
            return;
        }
    }
}

async fn stream_events(sink: Sink<EventItem>) {
    for index in 0.. {
        let line = EventLine {
            age_ms: 0,
            level: "info".to_owned(),
            kind: "test".to_owned(),
            msg: format!("event {index}"),
        };
        if sink.send(&EventItem::Event(line)).await.is_err() {
            return;
        }
    }
}

fn degraded() -> Status {
    let status = serde_json::json!({
        "peer_id": "12D3KooWboard", "listen": [], "peers": 0,
        "verdict": "degraded", "cause": "full", "fix": "rm junk",
        "version": "0.1.0", "network": "main", "profile": "isolated", "socket": "s", "pid": 1,
        "uptime_ms": 1, "reach": "unknown", "draining": false,
    });
    serde_json::from_value(status).unwrap()
}

/// A temporary directory, a mock node and its socket.
struct Mocked {
    bench: Bench,
    mock: Arc<MockNode>,
    server: Server,
    accepting: JoinHandle<()>,
}

impl Mocked {
    fn new(mock: MockNode) -> Self {
        let bench = Bench::new();
        let mock = Arc::new(mock);
        let (server, accepting) = serve(&mock, bench.path("s"));
        Self {
            bench,
            mock,
            server,
            accepting,
        }
    }

    /// Simulates a crash and restart of the node.
    fn restart(&mut self) {
        self.accepting.abort();
        self.server.close();
        fs::remove_file(self.path("s")).unwrap();
        (self.server, self.accepting) = serve(&self.mock, self.path("s"));
    }

    fn path(&self, name: &str) -> PathBuf {
        self.bench.path(name)
    }

    fn start(&self, line: &str) -> JoinHandle<Output> {
        let mut command = self.command(line);
        tokio::spawn(async move { command.output().await.unwrap() })
    }

    fn command(&self, line: &str) -> Command {
        self.bench.command(&format!("--socket s --json {line}"))
    }

    async fn run(&self, line: &str) -> Output {
        self.start(line).await.unwrap()
    }
}

fn serve(mock: &Arc<MockNode>, socket: PathBuf) -> (Server, JoinHandle<()>) {
    let about = About {
        node: "12D3KooWboard".to_owned(),
        id: SOURCE,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        network: "main".to_owned(),
    };
    let listener = UnixListener::bind(socket).unwrap();
    let server = Server::new(Arc::new(MockService(Arc::clone(mock))), about);
    let accepting = server.clone();
    let task = tokio::spawn(async move {
        accepting.accept(listener, Roles::of_this_machine()).await;
    });
    (server, task)
}

fn json(output: &Output) -> Value {
    let errors = errors(output);
    serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {errors}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn file_arrives_unchanged() {
    let bench = Mocked::new(MockNode::default());
    let file = noise(5_000_001);
    fs::write(bench.path("in"), &file).unwrap();
    let receiving = [1, 2].map(|n| bench.start(&format!("subscribe x --out out{n}")));
    let sent = bench.run("publish x --file in --sinks 2").await;
    assert_eq!(code(&sent), 0, "{sent:?}");
    let frames = file.len().div_ceil(64 << 10);
    let sent = json(&sent);
    assert_eq!(sent["frames"], frames);
    assert_eq!(sent["sinks"], 2);
    for (n, receiving) in (1..).zip(receiving) {
        let received = receiving.await.unwrap();
        assert_eq!(code(&received), 0, "{received:?}");
        assert!(fs::read(bench.path(&format!("out{n}"))).unwrap() == file);
        let received = json(&received);
        assert_eq!(received["frames"], sent["frames"]);
        assert_eq!(received["ended"], true);
        assert_eq!(received["missing"], 0);
        assert_eq!(received["last_seq"], sent["last_seq"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn subscriber_resumes_after_node_restart() {
    let mut bench = Mocked::new(MockNode {
        stop_after: Mutex::new(Some(40)),
        ..MockNode::default()
    });
    let file = noise(4_000_000);
    fs::write(bench.path("in"), &file).unwrap();
    let receiving = bench.start("subscribe x --out out");
    let sent = bench.run("publish x --file in --sinks 1").await;
    assert_eq!(code(&sent), 0, "{sent:?}");
    bench.mock.stopped.notified().await;
    bench.restart();
    let received = receiving.await.unwrap();
    assert_eq!(code(&received), 0, "{received:?}");
    assert!(fs::read(bench.path("out")).unwrap() == file);
    let received = json(&received);
    assert_eq!(received["frames"], json(&sent)["frames"]);
    assert_eq!(received["gaps"], 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn gap_is_reported_and_fails_a_file() {
    let bench = Mocked::new(MockNode {
        gaps: vec![FIRST + 3, FIRST + 4, FIRST + 7],
        ..MockNode::default()
    });
    fs::write(bench.path("in"), noise(1_000_000)).unwrap();
    let receiving = bench.start("subscribe x --out out");
    assert_eq!(code(&bench.run("publish x --file in --sinks 1").await), 0);
    let received = receiving.await.unwrap();
    assert_eq!(code(&received), 1);
    let summary = json(&received);
    assert_eq!(summary["gaps"], 2);
    assert_eq!(summary["missing"], 3);
    assert!(errors(&received).contains("gap: 2 frames before"));
}

#[tokio::test(flavor = "multi_thread")]
async fn frames_go_to_standard_output_until_the_count() {
    let bench = Mocked::new(MockNode::default());
    fs::write(bench.path("in"), "one\ntwo\nthree\n").unwrap();
    assert_eq!(code(&bench.run("publish x --file in --lines").await), 0);
    let received = bench.run("subscribe x --count 2 --lines").await;
    assert_eq!(code(&received), 0, "{received:?}");
    assert_eq!(received.stdout, b"one\ntwo\n");
    assert!(errors(&received).contains("\"frames\":2"));
}

#[tokio::test(flavor = "multi_thread")]
async fn each_line_is_sent_immediately() {
    let bench = Mocked::new(MockNode::default());
    let mut publisher = bench.command("publish x --lines");
    let publisher = publisher.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut publisher = publisher.spawn().unwrap();
    let mut input = publisher.stdin.take().unwrap();
    let mut count = bench.mock.count.subscribe();
    for (line, frames) in [(&b"one\n"[..], 1), (b"two\n", 2)] {
        input.write_all(line).await.unwrap();
        let arrived = count.wait_for(|&count| count == frames);
        ends("the line", arrived).await.unwrap();
    }
    drop(input);
    let output = publisher.wait_with_output().await.unwrap();
    assert_eq!((code(&output), &json(&output)["frames"]), (0, &2.into()));
    let received = bench.run("subscribe x --lines").await;
    assert_eq!(
        received.stdout, b"one\ntwo\n",
        "the end marker is not a line"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_for_sinks_times_out() {
    let bench = Mocked::new(MockNode::default());
    let output = bench
        .run("publish x --file /dev/null --sinks 1 --wait 0")
        .await;
    assert_eq!(code(&output), 6, "{output:?}");
    assert!(errors(&output).contains("0 of 1 sinks joined"));
    assert_eq!(bench.mock.frames.lock().unwrap().len(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn exit_codes_reflect_the_reply_of_the_node() {
    let bench = Mocked::new(MockNode::default());
    let status = bench.run("status").await;
    assert_eq!(code(&status), 0);
    assert_eq!(json(&status)["verdict"], "degraded");
    assert_eq!(code(&bench.run("status --check").await), 5);
    assert_eq!(code(&bench.run("doctor --data-dir .").await), 5);
    let denied = bench.run("drain").await;
    assert_eq!(code(&denied), 4);
    assert!(errors(&denied).contains("try: ask another"));
    assert_eq!(code(&bench.run("call app.fly").await), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn any_method_can_be_called_by_name() {
    let bench = Mocked::new(MockNode::default());
    let status = bench.run("call node.status").await;
    assert_eq!(json(&status)["peer_id"], "12D3KooWboard");
    let events = bench.run("call node.events --count 2").await;
    let lines: Vec<Value> = printed(&events)
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    assert_eq!(lines.len(), 2);
    assert_eq!(lines[1]["msg"], "event 1");
    assert_eq!(code(&bench.run("events --count 3").await), 0);
}
