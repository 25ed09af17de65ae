//! `bridge` with plain sockets: datagrams, replies, TCP clients, restarts and exit codes.

use std::{net::SocketAddr, time::Duration};

use rustix::process::Signal;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
    time::timeout,
};

use crate::bench::{Bench, COMPLETE, Running, code, ends, eventually, noise};

/// A deadline that a busy machine meets, so that no frame is dropped as late.
const LENIENT: &str = "--within 60000";

/// How long to wait for a probe before sending the next one.
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);

/// Starts a bridge of the application `feed` at the node `at`, and returns it with its address.
pub(super) async fn bridge(bench: &Bench, at: &str, flags: &str) -> (Running, SocketAddr) {
    let (bridge, ready) = Running::ready(bench, at, &format!("bridge feed {flags}")).await;
    assert!(
        ready["app"].as_str().unwrap().starts_with("feed."),
        "{ready}"
    );
    (bridge, ready["at"].as_str().unwrap().parse().unwrap())
}

pub(super) async fn udp() -> (UdpSocket, SocketAddr) {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let at = socket.local_addr().unwrap();
    (socket, at)
}

/// Sends `probe` until it arrives at `to`. Returns the address from which it came.
async fn connect(from: &UdpSocket, via: SocketAddr, to: &UdpSocket, probe: &str) -> SocketAddr {
    let mut buffer = [0; 64];
    eventually(probe, async || {
        from.send_to(probe.as_bytes(), via).await.unwrap();
        loop {
            let (length, from) = timeout(PROBE_TIMEOUT, to.recv_from(&mut buffer))
                .await
                .ok()?
                .ok()?;
            if buffer[..length] == *probe.as_bytes() {
                return Some(from);
            }
        }
    })
    .await
}

/// The next datagram that is no probe.
async fn datagram(socket: &UdpSocket) -> Vec<u8> {
    loop {
        let mut buffer = vec![0; 1 << 16];
        let length = ends("a datagram", socket.recv(&mut buffer)).await.unwrap();
        buffer.truncate(length);
        if !buffer.starts_with(b"probe") {
            return buffer;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn datagrams_of_all_sizes_and_their_replies_arrive() {
    let bench = Bench::new();
    let _nodes = bench.nodes(["a", "b"], "").await;
    let ((caller, _), (listener, target)) = (udp().await, udp().await);
    let flags = format!("--in udp://127.0.0.1:0 --both {LENIENT}");
    let (_in, entry) = bridge(&bench, "a", &flags).await;
    let (_out, _) = bridge(&bench, "b", &format!("--out udp://{target} --both")).await;
    let exit = connect(&caller, entry, &listener, "probe").await;
    assert_eq!(connect(&listener, exit, &caller, "probe back").await, entry);
    for length in [0, 1, 1_316, 9_000, 65_507] {
        caller.send_to(&noise(length), entry).await.unwrap();
        assert!(datagram(&listener).await == noise(length), "{length}");
        listener.send_to(&noise(length / 2), exit).await.unwrap();
        assert!(datagram(&caller).await == noise(length / 2), "{length}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn burst_is_not_dropped_at_the_socket() {
    const DATAGRAMS: usize = 150;
    let bench = Bench::new();
    let _a = bench.local("a", "").await;
    let (mut bridge, entry) = bridge(&bench, "a", "--in udp://127.0.0.1:0 --reliability 1").await;
    let mut sink = Running::start(&bench, "--socket a/s subscribe feed --last 2000 --lines");
    let (encoder, _) = udp().await;
    // More than a default socket buffer holds, while the bridge is not scheduled.
    bridge.signal(Signal::STOP);
    for number in 0..DATAGRAMS {
        encoder
            .send_to(format!("{number:1316}").as_bytes(), entry)
            .await
            .unwrap();
    }
    bridge.signal(Signal::CONT);
    for number in 0..DATAGRAMS {
        assert_eq!(sink.line().await.trim(), number.to_string());
    }
    bridge.signal(Signal::INT);
    bridge.event("ended").await;
    assert_eq!((bridge.exit().await, sink.exit().await), (0, 0));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn stalled_tcp_client_is_reset_and_delays_no_other() {
    let bench = Bench::new();
    let _a = bench.local("a", "").await;
    let (_in, entry) = bridge(&bench, "a", "--in tcp://127.0.0.1:0 --reliability 1").await;
    let (mut out, exit) = bridge(&bench, "a", "--out tcp://127.0.0.1:0").await;
    let mut stalled = TcpStream::connect(exit).await.unwrap();
    let mut reader = TcpStream::connect(exit).await.unwrap();
    reader.shutdown().await.unwrap();
    let mut encoder = TcpStream::connect(entry).await.unwrap();
    eventually("the stream reaches the clients", async || {
        encoder.write_all(b"p").await.unwrap();
        timeout(PROBE_TIMEOUT, reader.read_u8())
            .await
            .ok()
            .map(drop)
    })
    .await;
    encoder.write_all(b"!").await.unwrap();
    while ends("the probes", reader.read_u8()).await.unwrap() != b'!' {}
    let sent = noise(1 << 20).repeat(32);
    let mut received = vec![0; sent.len()];
    let both =
        async { tokio::try_join!(encoder.write_all(&sent), reader.read_exact(&mut received)) };
    ends("the transfer", both).await.unwrap();
    assert!(received == sent);
    let cut = ends("the reset", stalled.read_to_end(&mut Vec::new())).await;
    assert_eq!(cut.unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
    out.signal(Signal::TERM);
    assert_eq!(
        ends("the clean end", reader.read(&mut [0])).await.unwrap(),
        0
    );
    assert_eq!(out.exit().await, 0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn hole_in_a_complete_stream_resets_the_clients_and_fails_the_bridge() {
    let bench = Bench::new();
    let _a = bench.local("a", "").await;
    let spec = format!("{COMPLETE}[delivery]\nstall_ms = 2000\n");
    bench.deploy("a", "feed", "multicast", &spec).await;
    let (mut out, exit) = bridge(&bench, "a", "--out tcp://127.0.0.1:0").await;
    let mut client = TcpStream::connect(exit).await.unwrap();
    let mut source = Running::start(&bench, "--socket a/s publish feed");
    eventually("the stream reaches the client", async || {
        source.write("p").await;
        timeout(PROBE_TIMEOUT, client.read_u8())
            .await
            .ok()
            .map(drop)
    })
    .await;

    // This is more than the node keeps.
    out.signal(Signal::STOP);
    for _ in 0..64 {
        source.write("x".repeat(1 << 20)).await;
    }
    assert_eq!(source.exit().await, 1);
    out.signal(Signal::CONT);

    let cut = ends("the reset", client.read_to_end(&mut Vec::new())).await;
    assert_eq!(cut.unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
    out.signal(Signal::TERM);
    assert_eq!(out.exit().await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn new_tcp_bridge_is_complete_and_any_break_resets() {
    for (flags, reliability) in [("", 1.0), (LENIENT, 0.999)] {
        let bench = Bench::new();
        let _a = bench.local("a", "").await;
        let flags = format!("--in tcp://127.0.0.1:0 {flags}");
        let (mut first, entry) = bridge(&bench, "a", &flags).await;
        let view = bench.json("--socket a/s app show feed").await;
        let promised = view["spec"]["sla"]["reliability"].as_f64().unwrap();
        assert!((promised - reliability).abs() < 1e-6, "{view}");

        let (_out, exit) = bridge(&bench, "a", "--out tcp://127.0.0.1:0").await;
        let mut client = TcpStream::connect(exit).await.unwrap();
        let mut encoder = TcpStream::connect(entry).await.unwrap();
        eventually("the stream reaches the client", async || {
            encoder.write_all(b"p").await.unwrap();
            timeout(PROBE_TIMEOUT, client.read_u8())
                .await
                .ok()
                .map(drop)
        })
        .await;

        // What the first bridge had read is lost with it.
        first.signal(Signal::KILL);
        drop(first.child.wait().await);
        let (_second, entry) = bridge(&bench, "a", &flags).await;
        let mut encoder = TcpStream::connect(entry).await.unwrap();
        encoder.write_all(b"after the hole").await.unwrap();

        let cut = ends("the reset", client.read_to_end(&mut Vec::new())).await;
        assert_eq!(cut.unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn continues_after_a_restart_and_fails_without_a_node() {
    let bench = Bench::new();
    let mut a = bench.local("a", "").await;
    let ((encoder, _), (player, target)) = (udp().await, udp().await);
    let (_in, entry) = bridge(&bench, "a", &format!("--in udp://127.0.0.1:0 {LENIENT}")).await;
    let (_out, _) = bridge(&bench, "a", &format!("--out udp://{target}")).await;
    let (mut impatient, _) = bridge(&bench, "a", "--out tcp://127.0.0.1:0 --patience 0").await;
    connect(&encoder, entry, &player, "probe").await;
    a.kill().await;
    impatient.event("ended").await;
    assert_eq!(impatient.exit().await, 3);
    a.start().await;
    connect(&encoder, entry, &player, "probe after the restart").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn refusals_have_their_exit_codes() {
    let bench = Bench::new();
    let _nodes = bench.nodes(["a", "b"], "").await;
    let (mut first, taken) = bridge(&bench, "a", "--in udp://127.0.0.1:0 --key own.key").await;
    let app = bench.json("--socket a/s app show feed").await["app"].clone();
    let app = app.as_str().unwrap();
    for (flags, exit) in [
        (String::new(), 2),
        ("--in srt://127.0.0.1:0".to_owned(), 2),
        ("--in udp://127.0.0.1:0 --reliability 99".to_owned(), 2),
        ("--out udp://127.0.0.1:0".to_owned(), 2),
        (format!("--in udp://{taken}"), 1),
        ("--out tcp://127.0.0.1:0 --both".to_owned(), 1),
        ("--in udp://127.0.0.1:0".to_owned(), 4),
    ] {
        let refused = bench
            .run(&format!("--socket b/s bridge {app} {flags}"))
            .await;
        assert_eq!(code(&refused), exit, "{flags}: {refused:?}");
    }
    first.signal(Signal::TERM);
    assert_eq!(first.exit().await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn signed_frames_arrive_and_the_setting_cannot_change() {
    let bench = Bench::new();
    let _nodes = bench.nodes(["a", "b"], "").await;
    let ((caller, _), (listener, target)) = (udp().await, udp().await);
    let flags = format!("--in udp://127.0.0.1:0 --signed --key owner.key {LENIENT}");
    let (_in, entry) = bridge(&bench, "a", &flags).await;
    let (_out, _) = bridge(&bench, "b", &format!("--out udp://{target}")).await;
    connect(&caller, entry, &listener, "probe").await;
    caller.send_to(&noise(65_507), entry).await.unwrap();
    assert!(datagram(&listener).await == noise(65_507));
    let view = bench.json("--socket b/s overlays feed").await;
    assert_eq!(view["line"]["signed"], true);
    assert_eq!(view["place"]["forged"], 0);

    let unsigned = "name = 'feed'\nkind = 'multicast'\nversion = 2\n[access]\n[delivery]";
    bench.sign("feed", unsigned).await;
    bench.json("--socket a/s app update feed.app").await;
    assert_eq!(
        bench.json("--socket a/s overlays feed").await["line"]["signed"],
        true
    );
    bench
        .json("--socket a/s app retire feed --key owner.key")
        .await;
    let _again = bridge(&bench, "a", &flags.replace("--signed", "")).await;
    assert_eq!(
        bench.json("--socket a/s overlays feed").await["line"]["signed"],
        true
    );
    bench.deploy_film("a").await;
    bench
        .fails(
            &format!("--socket a/s bridge film {flags}"),
            1,
            "cannot change",
        )
        .await;
}
