//! `subscribe`: several sources in turn, kept frames, and what happens to its output.

use std::fs;

use rustix::process::Signal;

use super::{PUBLISH, file_becomes, network, publish};
use crate::bench::{Bench, COMPLETE, Running, code, eventually, noise};

#[tokio::test(flavor = "multi_thread")]
async fn follow_appends_each_source_until_a_signal() {
    let (bench, _nodes) = network(["a", "b"], "multicast").await;
    fs::write(bench.path("log"), "old\n").unwrap();
    let line = "--socket b/s subscribe feed --lines --follow --out log --append";
    let mut sink = Running::start(&bench, line);
    publish(&bench, &format!("{PUBLISH} --sinks 1"), "one").await;
    file_becomes(&bench, "log", "old\none\n").await;
    publish(&bench, &format!("{PUBLISH} --sinks 1"), "two").await;
    // The publisher's exit says that the line was delivered, so no signal may lose it.
    sink.signal(Signal::TERM);
    assert_eq!(sink.exit().await, 0);
    assert_eq!(
        fs::read_to_string(bench.path("log")).unwrap(),
        "old\none\ntwo\n"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn late_subscriber_starts_with_kept_lines() {
    let (bench, _nodes) = network(["a", "b"], "multicast").await;
    publish(&bench, PUBLISH, "1\n2\n3\n").await;
    let late = bench
        .run("--socket b/s subscribe feed --lines --last 2")
        .await;
    assert_eq!((code(&late), &late.stdout[..]), (0, &b"2\n3\n"[..]));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn unfinished_stream_is_written_but_no_success() {
    for (signal, exit) in [(Signal::INT, 1), (Signal::TERM, 143), (Signal::ALARM, 142)] {
        // Each sink needs a stream of its own: one that misses the start always exits with 1.
        let (bench, [_a]) = network(["a"], "multicast").await;
        let mut sink = Running::start(&bench, "--socket a/s subscribe feed --out copy");
        let mut source = Running::start(&bench, "--socket a/s publish feed --sinks 1");
        source.write("x").await;
        file_becomes(&bench, "copy", "x").await;

        sink.signal(signal);
        assert_eq!(sink.exit().await, exit);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn file_is_untouched_without_a_frame() {
    let (bench, [_a]) = network(["a"], "multicast").await;
    fs::write(bench.path("copy"), "precious").unwrap();
    for (line, exit) in [
        ("--socket a/s subscribe fede --out copy --patience 0", 1),
        ("--socket none subscribe feed --out copy", 3),
        ("--socket a/s subscribe feed --out copy --count 0", 0),
        ("--socket a/s subscribe feed --out no/such/directory", 1),
    ] {
        assert_eq!(code(&bench.run(line).await), exit, "{line}");
        assert_eq!(fs::read_to_string(bench.path("copy")).unwrap(), "precious");
    }
    let mut sink = Running::start(&bench, "--socket a/s subscribe feed --out copy");
    bench.json("--socket a/s publish feed --sinks 1").await;
    assert_eq!(sink.exit().await, 0);
    assert_eq!(
        fs::read(bench.path("copy")).unwrap(),
        b"",
        "an empty stream"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn broken_outputs_fail_instead_of_hanging() {
    let bench = Bench::new();
    let _a = bench.local("a", "").await;
    let spec = format!("{COMPLETE}[delivery]\nstall_ms = 2000\n");
    bench.deploy("a", "feed", "multicast", &spec).await;
    let mut source = Running::start(&bench, "--socket a/s publish feed --sinks 1");
    source.write("x").await;
    if cfg!(target_os = "linux") {
        let command = "--socket a/s subscribe feed --last 1 --out /dev/full";
        bench.fails(command, 1, "cannot write /dev/full").await;
    }
    let mut blocked = Running::start(&bench, "--socket a/s subscribe feed --last 1 --follow");
    source.write("\n").await;
    blocked.line().await;
    source.write(noise(8 << 20)).await;
    assert_eq!(source.exit().await, 1);
    blocked.signal(Signal::TERM);
    assert_eq!(blocked.exit().await, 1, "frames were left unwritten");
}

#[tokio::test(flavor = "multi_thread")]
async fn resumes_without_a_gap_after_its_node_restarts() {
    let (bench, [_a, mut b]) = network(["a", "b"], "multicast").await;
    let mut sink = Running::start(&bench, "--socket b/s subscribe feed --lines --out log");
    let mut source = Running::start(&bench, "--socket a/s publish feed --lines --sinks 1");
    source.write("1\n").await;
    file_becomes(&bench, "log", "1\n").await;
    b.stop().await;
    source.write("2\n").await;
    b.start().await;
    file_becomes(&bench, "log", "1\n2\n").await;
    assert_eq!((source.exit().await, sink.exit().await), (0, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_receiver_that_missed_the_start_fails() {
    let (bench, _nodes) = network(["a", "b"], "multicast").await;
    // The second stream does not begin with the source's first number.
    for round in 0..2 {
        let [early, late] = ["early", "late"].map(|name| format!("{name}{round}"));
        let sink =
            |file| Running::start(&bench, &format!("--socket b/s subscribe feed --out {file}"));
        let mut whole = sink(&early);
        let mut source = Running::start(&bench, "--socket a/s publish feed --sinks 1");
        source.write("start").await;
        file_becomes(&bench, &early, "start").await;

        let mut partial = sink(&late);
        eventually("the late receiver's first frame", async || {
            source.write("x").await;
            (fs::metadata(bench.path(&late)).ok()?.len() > 0).then_some(())
        })
        .await;
        assert_eq!(
            [
                source.exit().await,
                whole.exit().await,
                partial.exit().await
            ],
            [0, 0, 1]
        );
    }
}
