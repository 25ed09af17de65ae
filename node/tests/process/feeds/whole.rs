//! `publish` and `subscribe` succeed only for the right bytes, at both ends, and never hang.

use std::{
    fs::{self, File},
    io::Write,
    os::unix::fs::PermissionsExt,
};

use opus_ipc::{
    client::{Batch, Receiver, Sender},
    message::{As, AttachParams, Code},
};
use rustix::process::Signal;
use tokio::io::AsyncReadExt;

use super::{file_becomes, network};
use crate::bench::{
    Bench, COMPLETE, Node, Process, Running, assert_has, chmod, code, ends, errors, noise, until,
};

const PUBLISH_FILE: &str = "--socket a/s publish feed --file sent";
const PUBLISH_PIPE: &str = "--socket a/s publish feed --sinks 1";

/// More than all buffers between a source without room on disk and a paused receiver.
const LARGE_BYTES: usize = 48 << 20;

fn spawn(bench: &Bench, name: &str, line: &str) -> Process {
    Process::spawn(&mut bench.command(line), &bench.path(name))
}

async fn assert_fails(process: &mut Process, words: &str) {
    assert_eq!(process.ended().await.code(), Some(1), "{}", process.log());
    assert_has(&process.log(), words);
}

/// Reads the rest of the output, and returns it with the exit code.
async fn drain(mut running: Running) -> (Vec<u8>, i32) {
    let mut rest = Vec::new();
    let reading = running.output.read_to_end(&mut rest);
    ends("the output", reading).await.unwrap();
    (rest, running.exit().await)
}

/// A publisher of a pipe whose first bytes have reached the file `begun`.
async fn begun_pipe(bench: &Bench) -> Running {
    let mut source = Running::start(bench, PUBLISH_PIPE);
    source.write("start\n").await;
    file_becomes(bench, "begun", "start\n").await;
    source
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_pipe_is_not_appended_to_its_first_attempt() {
    for flags in ["", "--lines"] {
        let (bench, _nodes) = network(["a", "b"], "multicast").await;
        let line = format!("--socket b/s subscribe feed {flags}");
        let mut on_file = spawn(&bench, "sink", &format!("{line} --out copy"));
        let mut on_output = Running::start(&bench, &line);
        let mut first = Running::start(&bench, &format!("{PUBLISH_PIPE} {flags}"));
        // Both receivers are attached once they have anything.
        until("the first attempt arrives", async || {
            first.write("start\n").await;
            fs::metadata(bench.path("copy")).is_ok_and(|copy| copy.len() > 0)
        })
        .await;
        on_output.line().await;
        first.signal(Signal::KILL);
        drop(first.child.wait().await);

        let again = format!("--socket a/s publish feed --standby {flags}");
        super::publish(&bench, &again, "start\nend\n").await;
        assert_fails(&mut on_file, "broke off and began again").await;
        assert_eq!(drain(on_output).await.1, 1, "{flags}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn rewritten_file_fails_at_both_ends() {
    let (bench, _nodes) = network(["a"], "multicast").await;
    bench.json("--socket a/s limit --disk 8MB").await;
    fs::write(bench.path("sent"), vec![b'a'; LARGE_BYTES]).unwrap();
    let mut sink = Running::start(&bench, "--socket a/s subscribe feed --patience 1");
    let mut source = spawn(&bench, "source", PUBLISH_FILE);
    ends("a byte", sink.output.read_u8()).await.unwrap();

    // The writer also restores the time of modification.
    let mut file = File::options()
        .write(true)
        .open(bench.path("sent"))
        .unwrap();
    let modified = file.metadata().unwrap().modified().unwrap();
    file.write_all(&vec![b'b'; LARGE_BYTES]).unwrap();
    file.set_modified(modified).unwrap();

    assert_eq!(drain(sink).await.1, 1);
    assert_fails(&mut source, "modified while it was sent").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn file_is_whole_after_a_restart_of_the_source_node() {
    for is_crash in [false, true] {
        let (bench, [_c, mut a, _b]) = network(["c", "a", "b"], "multicast").await;
        let sent = noise(12 << 20);
        fs::write(bench.path("sent"), &sent).unwrap();
        let mut sink = Running::start(&bench, "--socket b/s subscribe feed");
        let mut source = spawn(&bench, "source", PUBLISH_FILE);
        let mut start = vec![0; 1 << 20];
        let reading = sink.output.read_exact(&mut start);
        ends("the start", reading).await.unwrap();

        if is_crash {
            a.kill().await;
        } else {
            a.stop().await;
        }
        a.start().await;

        let (rest, exit) = drain(sink).await;
        assert_eq!(exit, 0);
        assert!([start, rest].concat() == sent);
        source.succeeds().await;
        assert_has(&source.log(), "resent");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn existing_file_is_replaced_only_by_a_whole_stream() {
    let (bench, _nodes) = network(["a"], "multicast").await;
    bench.replace("copy", "yesterday");
    chmod(bench.path("copy"), 0o640);
    let line = "--socket a/s subscribe feed --out copy --patience 1";
    let mut sink = spawn(&bench, "sink", line);
    let mut source = Running::start(&bench, PUBLISH_PIPE);
    // No pipe takes this much, so the first bytes have been sent.
    source.write(noise(4 << 20)).await;
    source.signal(Signal::KILL);

    assert_fails(&mut sink, "the source has left").await;
    assert_eq!(fs::read_to_string(bench.path("copy")).unwrap(), "yesterday");

    let mut sink = spawn(&bench, "sink", line);
    super::publish(&bench, PUBLISH_PIPE, "today").await;
    assert_eq!(fs::read_to_string(bench.path("copy")).unwrap(), "today");
    sink.succeeds().await;
    let mode = bench.path("copy").metadata().unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o640);
}

#[tokio::test(flavor = "multi_thread")]
async fn file_survives_being_source_and_output() {
    let (bench, _nodes) = network(["a"], "multicast").await;
    let sent = noise(3 << 20);
    fs::write(bench.path("sent"), &sent).unwrap();

    let receiving = bench.start("--socket a/s subscribe feed --out sent");
    bench.json(PUBLISH_FILE).await;
    ends("subscribe", receiving).await.unwrap();
    assert!(fs::read(bench.path("sent")).unwrap() == sent);
}

#[tokio::test(flavor = "multi_thread")]
async fn loop_of_receivers_gets_each_file_once() {
    let (bench, _nodes) = network(["a", "b"], "multicast").await;
    let files = [1, 2, 2 << 20, 3, (2 << 20) + 1, 4].map(noise);

    let sending = async {
        for file in &files {
            fs::write(bench.path("sent"), file).unwrap();
            let sent = bench.json(PUBLISH_FILE).await;
            assert_eq!(sent["receivers"][0]["whole"], true, "{sent}");
        }
    };
    let receiving = async {
        for file in &files {
            bench.json("--socket b/s subscribe feed --out copy").await;
            assert!(fs::read(bench.path("copy")).unwrap() == *file);
        }
    };
    tokio::join!(sending, receiving);
}

#[tokio::test(flavor = "multi_thread")]
async fn open_file_does_not_reach_its_receiver_again() {
    let (bench, _nodes) = network(["a", "b", "c"], "multicast").await;
    let sent = noise(2 << 20);
    fs::write(bench.path("sent"), &sent).unwrap();
    let paused = Running::start(&bench, "--socket c/s subscribe feed");
    let publishing = bench.start(&format!("{PUBLISH_FILE} --sinks 2"));
    bench.json("--socket b/s subscribe feed --out first").await;

    let mut next = spawn(&bench, "next", "--socket b/s subscribe feed --out second");
    assert!(drain(paused).await == (sent, 0));
    ends("publish", publishing).await.unwrap();
    bench.replace("sent", "second");
    bench.json(PUBLISH_FILE).await;
    next.succeeds().await;
    assert_eq!(fs::read_to_string(bench.path("second")).unwrap(), "second");
}

/// One node, and the feed `slow`, which waits 600 ms for a receiver that reads nothing.
async fn impatient() -> (Bench, Node) {
    let bench = Bench::new();
    let node = bench.local("a", "").await;
    let spec = format!("{COMPLETE}[delivery]\nstall_ms = 600\nkeep_kib = 64\n");
    bench.deploy("a", "slow", "multicast", &spec).await;
    (bench, node)
}

#[tokio::test(flavor = "multi_thread")]
async fn reader_that_is_left_behind_fails_both_ends() {
    let (bench, _node) = impatient().await;
    fs::write(bench.path("sent"), ("x".repeat(60_000) + "\n").repeat(300)).unwrap();
    let paused = Running::start(&bench, "--socket a/s subscribe slow --lines");

    let line = "--socket a/s publish slow --lines --sinks 1 --file sent";
    bench.fails(line, 1, "left behind").await;
    assert_eq!(drain(paused).await.1, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn new_feed_waits_longer_for_a_reader_than_for_a_lost_node() {
    let (bench, _nodes) = network(["a"], "multicast").await;
    let view = bench.json("--socket a/s app show feed").await;

    let delivery = &view["spec"]["delivery"];
    assert_eq!(delivery["stall_ms"], 60_000);
    assert_eq!(delivery["patience_ms"], 2_000);
}

#[tokio::test(flavor = "multi_thread")]
async fn same_file_still_deploys_over_a_spec_without_stall_ms() {
    let bench = Bench::new();
    let _node = bench.local("a", "").await;
    let earlier = format!("{COMPLETE}[delivery]\npatience_ms = 2000\n");
    bench.deploy("a", "feed", "multicast", &earlier).await;

    bench.deploy("a", "feed", "multicast", COMPLETE).await;
    let view = bench.json("--socket a/s app show feed").await;
    assert!(view["spec"]["delivery"]["stall_ms"].is_null(), "{view}");
}

#[tokio::test(flavor = "multi_thread")]
async fn rust_flush_fails_once_for_a_reader_that_is_left_behind() {
    let (_bench, node) = impatient().await;
    let _idle = node.attach("slow", As::Sink).await;
    let params = AttachParams::new("slow", As::Source);
    let sender = Sender::attach(node.connect("source").await, params, 0);
    let mut sender = sender.await.unwrap();

    sender.publish("unread".into()).await.unwrap();
    let error = ends("the flush", sender.flush()).await.unwrap_err();
    assert_eq!(error.fault().unwrap().code, Code::SlowConsumer);
    sender.flush().await.unwrap();
    sender.detach().await;

    let client = node.connect("plain").await;
    let source = client.attach_with(AttachParams::new("slow", As::Source));
    let source = source.await.unwrap();
    source.send(vec!["unread".into()], false).await.unwrap();
    let error = ends("the flush", source.flush()).await.unwrap_err();
    assert_eq!(error.fault().unwrap().code, Code::SlowConsumer);
    source.flush().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn receiver_that_is_killed_fails_the_publisher_by_name() {
    let (bench, [_a, b, _c]) = network(["a", "b", "c"], "multicast").await;
    let mut killed = spawn(&bench, "sink", "--socket b/s subscribe feed --out begun");
    let other = bench.start("--socket c/s subscribe feed --out copy");
    let mut source = Running::start(&bench, "--socket a/s publish feed --sinks 2 --json");
    source.write("start").await;
    file_becomes(&bench, "begun", "start").await;
    killed.kill().await;

    source.write("end").await;
    drop(source.child.stdin.take());
    let (summary, exit) = drain(source).await;
    let summary: serde_json::Value = serde_json::from_slice(&summary).unwrap();
    let receivers = summary["receivers"].as_array().unwrap().iter();
    let whole: Vec<_> = receivers.filter(|line| line["whole"] == true).collect();
    assert_eq!((exit, whole.len()), (1, 1), "{summary}");
    assert_ne!(whole[0]["node"], b.id().await);
    ends("the other receiver", other).await.unwrap();
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn receiver_that_cannot_write_fails_the_publisher() {
    let (bench, [_a, b]) = network(["a", "b"], "multicast").await;
    bench.replace("sent", "one frame");
    let line = "--socket b/s subscribe feed --out /dev/full";
    let mut sink = spawn(&bench, "sink", line);

    bench.fails(PUBLISH_FILE, 1, &b.id().await).await;
    assert_fails(&mut sink, "cannot write /dev/full").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn file_waits_for_a_receiver_or_fails() {
    let (bench, _nodes) = network(["a", "b"], "multicast").await;
    bench.replace("sent", "report");
    let line = format!("{PUBLISH_FILE} --wait 1");
    bench.fails(&line, 6, "0 of 1 sinks").await;

    let publishing = bench.start(PUBLISH_FILE);
    let received = bench.text("--socket b/s subscribe feed").await;
    assert_eq!(received, "report");
    ends("publish", publishing).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn timed_feed_refuses_a_file() {
    let bench = Bench::new();
    let _node = bench.local("a", "").await;
    bench.deploy("a", "feed", "multicast", "").await;
    bench.replace("sent", "report\n");

    bench.fails(PUBLISH_FILE, 1, "cannot carry a file").await;
    bench.json(&format!("{PUBLISH_FILE} --lines")).await;

    // That is how shells pass a here-document.
    let here = File::open(bench.path("sent")).unwrap();
    fs::remove_file(bench.path("sent")).unwrap();
    let mut publish = bench.command("--socket a/s publish feed");
    let mut publish = Process::spawn(publish.stdin(here), &bench.path("here"));
    publish.succeeds().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "only waits"]
async fn receiver_ends_when_the_source_node_is_dead() {
    let (bench, [mut a, _b]) = network(["a", "b"], "multicast").await;
    let line = "--socket b/s subscribe feed --out begun --patience 1";
    let mut sink = spawn(&bench, "sink", line);
    let _source = begun_pipe(&bench).await;

    a.kill().await;
    assert_fails(&mut sink, "the source has left").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "only waits"]
async fn receiver_that_slept_past_the_stream_ends() {
    let bench = Bench::new();
    let [_a, b] = bench.nodes(["a", "b"], "").await;
    let spec = format!("{COMPLETE}[delivery]\nkeep_s = 0\n");
    bench.deploy("a", "feed", "multicast", &spec).await;
    let line = "--socket b/s subscribe feed --out begun --patience 1";
    let mut sink = spawn(&bench, "sink", line);
    let mut source = begun_pipe(&bench).await;

    b.signal(Signal::STOP);
    source.write(noise(20 << 20)).await;
    assert_eq!(source.exit().await, 1);
    b.signal(Signal::CONT);
    assert_eq!(sink.ended().await.code(), Some(1), "{}", sink.log());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "only waits"]
async fn idle_source_does_not_use_up_the_patience() {
    let (bench, _nodes) = network(["a", "b"], "multicast").await;
    let line = "--socket b/s subscribe feed --out begun --patience 0";
    let mut sink = spawn(&bench, "sink", line);
    let mut source = begun_pipe(&bench).await;

    tokio::time::sleep(std::time::Duration::from_secs(5)).await;
    assert_eq!(source.exit().await, 0);
    sink.succeeds().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dash_is_standard_output() {
    let (bench, _nodes) = network(["a"], "multicast").await;
    bench.replace("sent", "report");
    let publishing = bench.start(PUBLISH_FILE);

    let output = bench.run("--socket a/s subscribe feed --out -").await;
    assert_eq!(code(&output), 0, "{}", errors(&output));
    assert_eq!(output.stdout, b"report");
    assert!(!bench.path("-").exists());
    ends("publish", publishing).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn marks_reach_only_receivers_that_ask() {
    let (_bench, [a]) = network(["a"], "multicast").await;
    let params = |role| AttachParams::new("feed", role);
    let client = a.connect("plain").await;
    let plain = client.attach_with(params(As::Sink)).await.unwrap();
    let asking = Receiver::attach(a.connect("sink").await, params(As::Sink), 0);
    let mut asking = asking.await.unwrap();
    let sender = Sender::attach(a.connect("source").await, params(As::Source), 0);
    let mut sender = sender.await.unwrap();

    let full = noise(64 << 10);
    sender.begin_file(full.len() as u64);
    let batch = Batch::of_file(full.clone().into(), true);
    sender.send(batch).await.unwrap();

    let frame = ends("a frame", plain.frames(Some(0), 8).next()).await;
    assert!(frame.unwrap().unwrap().data == full);
    let arrival = ends("a message", asking.next()).await.unwrap();
    assert!(arrival.message.unwrap().data == full && arrival.warnings.is_empty());
    assert_eq!(asking.counts().declared, Some(64 << 10));
}
