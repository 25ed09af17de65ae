//! The events of `forward`, its standard input and output, and the port that it passes to its node.

use std::{net::SocketAddr, os::fd::OwnedFd, process::Stdio, time::Duration};

use opus_ipc::message::{TunnelEvent, TunnelOpen};
use rustix::process::Signal;
use serde_json::{Value, json};
use socket2::SockRef;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, UdpSocket, UnixStream},
};

use crate::bench::{Bench, Node, Running, assert_reset, ends, eventually, free_address, noise};

/// The service `box` at node `a`, with TCP port 22 and UDP port 53, and node `b` for its clients.
struct Fixture {
    tcp: TcpListener,
    udp: UdpSocket,
    _share: Running,
    a: Node,
    b: Node,
    bench: Bench,
}

impl Fixture {
    async fn start() -> Self {
        let bench = Bench::new();
        let [a, b] = bench.nodes(["a", "b"], "").await;
        let tcp = TcpListener::bind(free_address()).await.unwrap();
        let udp = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let line = format!(
            "share 22:{} 53:{}/udp --name box --check none",
            tcp.local_addr().unwrap().port(),
            udp.local_addr().unwrap().port()
        );
        let (share, _) = Running::ready(&bench, "a", &line).await;
        Self {
            tcp,
            udp,
            _share: share,
            a,
            b,
            bench,
        }
    }

    async fn forward(&self, node: &str, port: &str) -> (Running, SocketAddr) {
        let line = format!("forward box {port}");
        let (forward, ready) = Running::ready(&self.bench, node, &line).await;
        let at = ready["listen"][0].as_str().unwrap().parse().unwrap();
        (forward, at)
    }

    /// Returns the server's side of the next connection that sends a byte.
    async fn accept(&self) -> TcpStream {
        loop {
            let (mut server, _) = ends("a client", self.tcp.accept()).await.unwrap();
            if ends("its first byte", server.read_u8()).await.is_ok() {
                return server;
            }
        }
    }

    /// Returns both sides of a new connection, the client's first.
    async fn connect(&self, at: SocketAddr) -> (TcpStream, TcpStream) {
        let mut client = TcpStream::connect(at).await.unwrap();
        client.write_u8(1).await.unwrap();
        (client, self.accept().await)
    }

    /// Ends three connections in different ways, and returns the event for the one that was cut.
    async fn cut_one_of_three(&self, forward: &mut Running, at: SocketAddr) -> Value {
        let (client, mut server) = self.connect(at).await;
        drop(client);
        assert_eq!(rest_of(&mut server).await, b"");
        drop(server);
        let (client, server) = self.connect(at).await;
        reset(client);
        assert_reset(server).await;
        let (client, server) = self.connect(at).await;
        reset(server);
        let cut = next_event(forward).await;
        assert_eq!(cut["event"], "cut");
        assert_eq!(cut["client"], client.local_addr().unwrap().to_string());
        assert_eq!(cut["peer"], self.a.id().await);
        assert_reset(client).await;
        cut
    }
}

fn reset(socket: TcpStream) {
    SockRef::from(&socket)
        .set_linger(Some(Duration::ZERO))
        .unwrap();
    drop(socket);
}

async fn rest_of(from: &mut (impl AsyncRead + Unpin)) -> Vec<u8> {
    let mut bytes = Vec::new();
    ends("the end", from.read_to_end(&mut bytes)).await.unwrap();
    bytes
}

async fn next_event(forward: &mut Running) -> Value {
    serde_json::from_str(&forward.line().await).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn reports_the_path_once_and_each_cut() {
    let mut net = Fixture::start().await;
    let (mut forward, at) = net.forward("b", "0:22").await;
    let mut connections = Vec::new();
    for _ in 0..300 {
        connections.push(net.connect(at).await);
    }
    let path = json!({"event": "path", "via": "direct", "peer": net.a.id().await});
    assert_eq!(next_event(&mut forward).await, path);
    let cut = net.cut_one_of_three(&mut forward, at).await;
    assert!(
        !cut["why"].as_str().unwrap().contains("local node"),
        "{cut}"
    );

    net.b.kill().await;
    for (client, _) in connections {
        assert_reset(client).await;
        assert_eq!(
            forward.event("cut").await["why"],
            "the local node has stopped"
        );
    }
    let mut early = TcpStream::connect(at).await.unwrap();
    early.write_u8(1).await.unwrap();
    net.b.start().await;
    net.accept().await;

    let (mut forward, at) = net.forward("b", "0:23").await;
    assert_reset(TcpStream::connect(at).await.unwrap()).await;
    assert_eq!(forward.event("refused").await["port"], 23);
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_path_and_cut_of_a_udp_client() {
    let mut net = Fixture::start().await;
    let (mut forward, at) = net.forward("b", "0:53/udp").await;
    let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    client.send_to(b"x", at).await.unwrap();
    ends("the datagram", net.udp.recv(&mut [0])).await.unwrap();
    assert_eq!(forward.event("path").await["via"], "direct");
    net.b.kill().await;
    let cut = forward.event("cut").await;
    assert_eq!(cut["client"], client.local_addr().unwrap().to_string());
    assert_eq!(cut["why"], "the local node has stopped");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "measures time"]
async fn first_datagram_of_each_client_arrives_promptly() {
    let net = Fixture::start().await;
    let (_forward, at) = net.forward("b", "0:53/udp").await;
    for number in 0..=u8::MAX {
        let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let sent = tokio::time::Instant::now();
        client.send_to(&[number], at).await.unwrap();
        let mut received = [0];
        ends("the datagram", net.udp.recv(&mut received))
            .await
            .unwrap();
        assert_eq!(received, [number]);
        // A lost descriptor costs the node's timeout. The first client also waits for the route.
        assert!(number == 0 || sent.elapsed() < Duration::from_secs(5));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_bypass_the_command_and_end_with_it() {
    let net = Fixture::start().await;
    let (forward, at) = net.forward("b", "0").await;
    net.connect(at).await;
    forward.signal(Signal::STOP);
    let (client, server) = net.connect(at).await;
    forward.signal(Signal::KILL);
    assert_reset(client).await;
    assert_reset(server).await;
    eventually("the port closes", async || {
        TcpStream::connect(at).await.err()
    })
    .await;

    // A regular end frees the port without the node's help.
    let (forward, at) = net.forward("b", "0").await;
    net.connect(at).await;
    net.b.signal(Signal::STOP);
    forward.signal(Signal::TERM);
    assert_eq!(forward.ended().await, 0);
    TcpListener::bind(at).await.unwrap();
    net.b.signal(Signal::CONT);
}

#[tokio::test(flavor = "multi_thread")]
async fn standard_streams_close_separately_and_report_a_cut() {
    let net = Fixture::start().await;
    let data = noise(2 << 20);
    let mut forward = Running::start(&net.bench, "--socket b/s forward box -:22 --json");
    forward.write("1").await;
    let mut server = net.accept().await;
    server.write_all(b"bye").await.unwrap();
    server.shutdown().await.unwrap();
    assert_eq!(rest_of(&mut forward.output).await, b"bye");
    let send = async {
        forward.write(&data).await;
        assert_eq!(forward.exit().await, 0);
    };
    assert!(tokio::join!(send, rest_of(&mut server)).1 == data);

    // One non-blocking socket for both, whose input ends first.
    let (mut client, theirs) = UnixStream::pair().unwrap();
    let theirs = OwnedFd::from(theirs.into_std().unwrap());
    let mut command = net.bench.command("--socket b/s forward box -");
    command.stdin(theirs.try_clone().unwrap()).stdout(theirs);
    let _child = command.kill_on_drop(true).spawn().unwrap();
    client.write_all(b"1question").await.unwrap();
    let mut server = net.accept().await;
    client.shutdown().await.unwrap();
    assert_eq!(rest_of(&mut server).await, b"question");
    let send = async {
        server.write_all(&data).await.unwrap();
        drop(server);
    };
    assert!(tokio::join!(send, rest_of(&mut client)).1 == data);

    let mut forward = Running::spawn(command.stderr(Stdio::piped()));
    forward.write("1").await;
    reset(net.accept().await);
    let errors = rest_of(forward.child.stderr.as_mut().unwrap()).await;
    let errors = String::from_utf8(errors).unwrap();
    assert!(
        errors.contains("was cut: ") && !errors.contains("local node"),
        "{errors}"
    );
    assert_eq!(rest_of(&mut forward.output).await, b"");
    assert_eq!(forward.exit().await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_bad_ports_and_listeners() {
    let net = Fixture::start().await;
    for (ports, exit, text) in [
        ("-:23", 1, "port 23"),
        ("- 80", 2, "one connection"),
        ("-:53/udp", 2, "TCP"),
        ("-22", 2, "-:PORT"),
    ] {
        let line = format!("--socket b/s forward box {ports}");
        assert_eq!(net.bench.fails(&line, exit, text).await.stdout, b"");
    }
    let client = net.b.connect("test").await;
    let target = TunnelOpen {
        app: "box".to_owned(),
        port: None,
        proto: None,
    };
    let unbound = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None);
    let wrong: [OwnedFd; 3] = [
        tempfile::tempfile().unwrap().into(),
        std::net::UdpSocket::bind("127.0.0.1:0").unwrap().into(),
        unbound.unwrap().into(),
    ];
    for descriptor in wrong {
        let mut events = client
            .forward_listener(&target, &descriptor.into())
            .await
            .unwrap();
        let event = ends("the refusal", events.next()).await;
        assert!(
            matches!(event, Some(TunnelEvent::Refused { client: None, .. })),
            "{event:?}"
        );
        assert_eq!(ends("the end", events.next()).await, None);
    }
}
