//! Across restarts of either node, lines of a complete application arrive or a gap is reported.

use opus_ipc::{
    client::{Receiver, Sender, Warning},
    message::{As, AttachParams},
};
use rustix::process::Signal;

use super::{PUBLISH, file_becomes, network, publish};
use crate::bench::{Running, ends};

const FOLLOW: &str = "--socket b/s subscribe feed --lines --follow --out log";
/// The nodes `a` and `b` find each other again through a third one.
const NODES: [&str; 3] = ["c", "a", "b"];

async fn stop(mut sink: Running) -> i32 {
    sink.signal(Signal::TERM);
    sink.exit().await
}

#[tokio::test(flavor = "multi_thread")]
async fn new_publisher_reveals_only_lines_that_were_missed() {
    for is_missed in [false, true] {
        let (bench, [_c, mut a, mut b]) = network(NODES, "multicast").await;
        let sink = Running::start(&bench, FOLLOW);
        publish(&bench, &format!("{PUBLISH} --sinks 1"), "1\n").await;
        file_becomes(&bench, "log", "1\n").await;
        b.stop().await;
        if is_missed {
            publish(&bench, PUBLISH, "2\n").await;
        }
        a.kill().await;
        a.start().await;
        b.start().await;
        publish(&bench, PUBLISH, "3\n").await;
        file_becomes(&bench, "log", "1\n3\n").await;
        assert_eq!(stop(sink).await, i32::from(is_missed));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn end_that_is_lost_during_an_absence_fails() {
    let (bench, [_c, mut a, mut b]) = network(NODES, "multicast").await;
    let sink = Running::start(&bench, FOLLOW);
    let mut source = Running::start(&bench, &format!("{PUBLISH} --sinks 1"));
    source.write("1\n").await;
    file_becomes(&bench, "log", "1\n").await;
    b.stop().await;
    source.write("2\n").await;
    assert_eq!(source.exit().await, 0);
    a.stop().await;
    b.start().await;
    // Another source shows that the subscriber is back.
    publish(&bench, "--socket c/s publish feed --lines", "3\n").await;
    file_becomes(&bench, "log", "1\n3\n").await;
    assert_eq!(stop(sink).await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn restarted_root_still_lists_an_ended_sender() {
    let (bench, [_c, mut a, mut b]) = network(NODES, "multi-sender").await;
    let sink = Running::start(&bench, FOLLOW);
    let mut root = Running::start(&bench, &format!("{PUBLISH} --sinks 1"));
    root.write("1\n").await;
    file_becomes(&bench, "log", "1\n").await;
    b.stop().await;
    publish(&bench, "--socket c/s publish feed --lines", "2\n").await;
    a.stop().await;
    a.start().await;
    b.start().await;
    file_becomes(&bench, "log", "1\n2\n").await;
    root.write("3\n").await;
    file_becomes(&bench, "log", "1\n2\n3\n").await;
    assert_eq!(stop(sink).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn rust_programs_survive_crashes_and_report_only_real_gaps() {
    let (_bench, [_c, mut a, mut b]) = network(NODES, "multicast").await;
    let params = |role| AttachParams::new("feed", role);
    let sink = Receiver::attach(b.connect("sink").await, params(As::Sink), 0);
    let mut sink = sink.await.unwrap();
    let source = Sender::attach(a.connect("source").await, params(As::Source), 0);
    let mut source = source.await.unwrap();
    for text in ["1", "2", "3"] {
        source.publish(text.into()).await.unwrap();
        source.flush().await.unwrap();
        let arrival = ends("a message", sink.next()).await.unwrap();
        assert_eq!(arrival.message.unwrap().data, text);
        if text != "3" {
            a.kill().await;
            a.start().await;
        }
    }
    assert_eq!((sink.counts().restarts, sink.counts().gaps), (0, 0));

    b.stop().await;
    source.publish("missed".into()).await.unwrap();
    source.flush().await.unwrap();
    a.kill().await;
    a.start().await;
    b.start().await;
    // The sender attaches again, and stays silent.
    let error = source.progress().await.unwrap_err();
    source.reattach(error).await.unwrap();
    let receiving = tokio::spawn(async move { sink.next().await });
    let arrival = ends("the gap", receiving).await.unwrap().unwrap();
    assert!(matches!(arrival.warnings[..], [Warning::Gap { .. }]));
    let closing = tokio::spawn(source.close());
    assert_eq!(ends("the end", closing).await.unwrap().unwrap().frames, 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn retirement_is_not_taken_for_a_restart() {
    let (bench, _nodes) = network(NODES, "multicast").await;
    let mut sink = Running::start(&bench, FOLLOW);
    publish(&bench, &format!("{PUBLISH} --sinks 1"), "1\n").await;
    let retire = "--socket a/s app retire feed --key owner.key";
    bench.json(retire).await;
    assert_eq!(sink.exit().await, 1);
}
