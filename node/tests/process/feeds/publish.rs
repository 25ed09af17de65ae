//! `publish`: live input, long lines, restarts of its node, standby and permits.

use std::collections::BTreeSet;

use rustix::process::Signal;
use tokio::{io::AsyncReadExt, time::Instant};

use super::{PUBLISH, network};
use crate::bench::{Bench, Running, assert_has, code, ends, eventually, noise};

#[tokio::test(flavor = "multi_thread")]
async fn live_bytes_arrive_before_the_input_ends() {
    let (bench, [_a]) = network(["a"], "multicast").await;
    let mut sink = Running::start(&bench, "--socket a/s subscribe feed");
    let mut source = Running::start(&bench, "--socket a/s publish feed --sinks 1");
    for length in [1, 2_500, 100_000, 1] {
        let (sent, mut received) = (noise(length), vec![0; length]);
        let started = Instant::now();
        source.write(&sent).await;
        ends("the bytes", sink.output.read_exact(&mut received))
            .await
            .unwrap();
        println!("{length} bytes arrived after {:?}", started.elapsed());
        assert!(received == sent);
    }
    assert_eq!((source.exit().await, sink.exit().await), (0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn long_lines_arrive_whole_and_longer_ones_fail() {
    let (bench, _nodes) = network(["a", "b"], "multicast").await;
    let lengths = [65_536, 65_537, 0, 1 << 20, (1 << 20) + 1, 3];
    let lines = lengths.map(|length| "x".repeat(length));
    std::fs::write(bench.path("in"), lines.join("\n")).unwrap();
    let mut sink = Running::start(&bench, "--socket b/s subscribe feed --lines --out out");
    let command = "--socket a/s publish feed --lines --file in --sinks 1";
    bench.fails(command, 1, "line 5 is longer").await;
    assert_eq!(sink.exit().await, 0);
    let out = std::fs::read_to_string(bench.path("out")).unwrap();
    let received: Vec<usize> = out.lines().map(str::len).collect();
    assert_eq!(received, [65_536, 65_537, 0, 1 << 20, 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn no_line_is_lost_when_the_own_node_crashes() {
    let (bench, [_b, mut a]) = network(["b", "a"], "multicast").await;
    let mut sink = Running::start(&bench, "--socket b/s subscribe feed --lines");
    let mut source = Running::start(&bench, "--socket a/s publish feed --lines --sinks 1");
    source.write("before\n").await;
    assert_eq!(sink.line().await, "before");
    a.signal(Signal::STOP);
    source.write("in flight\n").await;
    a.kill().await;
    source.write("meanwhile\n").await;
    a.start().await;
    source.write("after\n").await;
    let mut lines = BTreeSet::new();
    while !lines.contains("after") {
        lines.insert(sink.line().await);
    }
    assert!(
        lines.contains("in flight") && lines.contains("meanwhile"),
        "{lines:?}"
    );
    assert_eq!((source.exit().await, sink.exit().await), (0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_publisher_gives_up_on_a_node_that_stays_away() {
    let (bench, [mut a]) = network(["a"], "multicast").await;
    let mut sink = Running::start(&bench, "--socket a/s subscribe feed --lines --patience 1");
    let line = "--socket a/s publish feed --lines --sinks 1 --patience 1";
    let mut source = Running::start(&bench, line);
    source.write("one\n").await;
    sink.line().await;
    let _open_input = source.child.stdin.take();
    a.kill().await;
    assert_eq!((source.exit().await, sink.exit().await), (3, 3));
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_takes_over_without_its_old_input() {
    let (bench, [_a]) = network(["a"], "multicast").await;
    let mut sink = Running::start(&bench, "--socket a/s subscribe feed --lines --follow");
    let mut first = Running::start(&bench, "--socket a/s publish feed --lines --sinks 1");
    first.write("first\n").await;
    assert_eq!(sink.line().await, "first");
    let mut standby = Running::start(&bench, "--socket a/s publish feed --lines --standby");
    // More than a standby keeps, so the write returns only after it has begun to discard.
    standby
        .write(format!("old{}\n", " ".repeat(1 << 10)).repeat(20 << 10))
        .await;
    standby.write("filler\n".repeat(200_000)).await;
    first.signal(Signal::KILL);
    let writing = eventually("the takeover", async || {
        standby.write("new\n").await;
        None::<()>
    });
    let line = tokio::select! {
        line = sink.line() => line,
        () = writing => unreachable!(),
    };
    assert!(line == "new" || line == "filler", "{line}");
}

#[tokio::test(flavor = "multi_thread")]
async fn several_publishers_share_a_group() {
    let (bench, _nodes) = network(["a", "b"], "multi-sender").await;
    let mut sink = Running::start(&bench, "--socket b/s subscribe feed --lines --count 4");
    let start = |at| {
        let line = format!("--socket {at}/s publish feed --lines --sinks 1");
        Running::start(&bench, &line)
    };
    let mut sources = [start("a"), start("b")];
    for (source, letter) in sources.iter_mut().zip(["a", "b"]) {
        source
            .write(format!("{letter}\n{}\n", letter.repeat(200_000)))
            .await;
    }
    let mut lines = BTreeSet::new();
    for _ in 0..4 {
        lines.insert(sink.line().await);
    }
    let expected = ["a", "b"].map(|letter| [letter.to_owned(), letter.repeat(200_000)]);
    assert!(lines == expected.into_iter().flatten().collect());
    for source in &mut sources {
        assert_eq!(source.exit().await, 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn key_or_permit_admits_a_publisher() {
    let bench = Bench::new();
    let [a, _deploying] = bench.nodes(["a", "b"], "").await;
    bench
        .deploy("b", "feed", "multicast", "[access]\nsend = \"owner\"\n")
        .await;
    let exit = async |flags: &str| {
        let line = format!("--socket a/s publish feed {flags}");
        code(&bench.run(&line).await)
    };
    assert_eq!(exit("").await, 4);
    assert_eq!(exit("--permit 12x").await, 2);
    let peer = a.id().await;
    let sign = format!("--socket a/s app permit feed --node {peer} --role send --key owner.key");
    let permit = String::from_utf8(bench.run(&sign).await.stdout).unwrap();
    assert_eq!(exit(&format!("--permit {permit}")).await, 0);
    assert_eq!(exit("--key owner.key").await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn receiver_that_is_left_behind_fails_the_publisher() {
    let (bench, [_a, b]) = network(["a", "b"], "multicast").await;
    let mut sink = Running::start(&bench, "--socket b/s subscribe feed --lines --follow");
    let mut source = Running::start(&bench, &format!("{PUBLISH} --sinks 1 --json"));
    source.write("one\n").await;
    assert_eq!(sink.line().await, "one");

    b.signal(Signal::STOP);
    source.write("two\n").await;
    assert_eq!(source.exit().await, 1);
    let mut summary = String::new();
    while !summary.ends_with('}') {
        summary += &source.line().await;
    }
    assert_has(&summary, r#""left_behind": true"#);

    b.signal(Signal::CONT);
    assert_eq!(sink.line().await, "two");
}

#[tokio::test(flavor = "multi_thread")]
async fn receiver_that_ends_with_the_stream_is_not_left_behind() {
    let (bench, _nodes) = network(["a", "b"], "multicast").await;
    bench.replace("file", "content");
    let mut sink = Running::start(&bench, "--socket b/s subscribe feed --out copy");

    let sent = bench
        .json("--socket a/s publish feed --file file --sinks 1")
        .await;
    assert_eq!(sent["left_behind"], false);
    assert_eq!(sink.exit().await, 0);
}
