//! Clients reach replicas through gateways and tunnels, and can tell a cut from a clean end.

use std::{fs, io::ErrorKind, net::SocketAddr, time::Duration};

use opus_ipc::{
    client::{Attachment, CallError, Client},
    message::{AppReport, As, AttachParams, Code, Proto, ServedPort, TunnelOpen},
    tunnel::Tunnel,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpSocket, TcpStream, UdpSocket},
    sync::mpsc,
    task::JoinHandle,
    time::{Instant, timeout},
};

use super::{
    bench::{Bench, Node, ends, eventually, new_client, noise},
    services::{echo, logged_address, replica},
};

mod dns;
mod login;
mod manners;
mod mirror;
mod ports;
mod proxy;
mod web;

/// Node `a` with a gateway for the service `web`, and node `b`.
struct Pair {
    front: Node,
    back: Node,
    gate: SocketAddr,
    bench: Bench,
}

impl Pair {
    async fn new() -> Self {
        Self::on(Bench::new(), "").await
    }

    async fn on(bench: Bench, flags: &str) -> Self {
        let front = bench
            .local("a", &format!("--set gateway=web=127.0.0.1:0 {flags}"))
            .await;
        let back = bench.join("b", &front, flags).await;
        bench.deploy("a", "web", "service", "").await;
        Self {
            gate: logged_address(&front, "clients of web").await,
            front,
            back,
            bench,
        }
    }

    /// Connects a client, and returns it with the name of the server that greets it.
    async fn greeted(&self) -> (TcpStream, u8) {
        let mut client = new_client(self.gate).await.unwrap();
        client.write_u8(b'?').await.unwrap();
        let name = ends("a greeting", client.read_u8()).await.unwrap();
        (client, name)
    }
}

/// A server that answers each client's first byte with its name, then hands the socket over.
struct Server {
    port: u16,
    clients: mpsc::Receiver<TcpStream>,
    task: JoinHandle<()>,
}

impl Server {
    fn new(name: u8) -> Self {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_reuseaddr(true).unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listener: TcpListener = socket.listen(1_024).unwrap();
        let port = listener.local_addr().unwrap().port();
        let (greeted, clients) = mpsc::channel(1_024);
        let task = tokio::spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                let greeted = greeted.clone();
                tokio::spawn(async move {
                    if client.read_u8().await.is_ok() && client.write_u8(name).await.is_ok() {
                        drop(greeted.send(client).await);
                    }
                });
            }
        });
        Self {
            port,
            clients,
            task,
        }
    }

    async fn accept(&mut self) -> TcpStream {
        ends("a client", self.clients.recv()).await.unwrap()
    }
}

async fn serve(node: &Node, ports: Vec<ServedPort>) -> (Client, Attachment) {
    let program = node.connect("test").await;
    let mut params = AttachParams::new("web", As::Replica);
    params.ports = ports;
    let attach = async || program.attach_with(params.clone()).await.ok();
    let attachment = eventually("the spec is known", attach).await;
    (program, attachment)
}

async fn tunnel(node: &Node, port: u16, proto: Proto) -> Result<Tunnel, CallError> {
    let open = TunnelOpen {
        app: "web".to_owned(),
        port: Some(port),
        proto: Some(proto),
    };
    let opened = node.connect("test").await.tunnel(&open).await;
    opened.map(|(_, tunnel)| tunnel)
}

async fn assert_reset(what: &str, mut socket: impl AsyncRead + Unpin) {
    let end = ends(what, socket.read_to_end(&mut Vec::new())).await;
    let end = end.map_err(|error| error.kind());
    assert_eq!(end, Err(ErrorKind::ConnectionReset), "{what}");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_cut_ends_with_a_reset() {
    let mut pair = Pair::new().await;
    let mut server = Server::new(1);
    let attached = replica(&pair.back, "web", server.port).await;

    let (mut client, _) = pair.greeted().await;
    drop(server.accept().await);
    assert_eq!(client.read(&mut [0]).await.unwrap(), 0, "a clean end");

    let (client, _) = pair.greeted().await;
    client.set_zero_linger().unwrap();
    drop(client);
    assert_reset("the client resets", server.accept().await).await;

    let (client, _) = pair.greeted().await;
    drop(attached);
    assert_reset("the replica's program is gone", client).await;
    assert_reset("its own end", server.accept().await).await;

    let _attached = replica(&pair.back, "web", server.port).await;
    let (client, _) = pair.greeted().await;
    let socket = server.accept().await;
    server.task.abort();
    assert!(server.task.await.is_err());
    drop(socket);
    assert_reset("the server closes all sockets, as in a crash", client).await;

    let mut server = Server::new(2);
    let _attached = replica(&pair.back, "web", server.port).await;
    let (mut client, _) = pair.greeted().await;
    client.shutdown().await.unwrap();
    let mut socket = server.accept().await;
    assert_eq!(socket.read(&mut [0]).await.unwrap(), 0, "a half-close");
    let ((other, _), other_socket) = (pair.greeted().await, server.accept().await);
    pair.back.kill().await;
    assert_reset("the replica's node is killed", other).await;
    assert_reset("the same after a half-close", client).await;
    assert_reset("the same at the server", other_socket).await;

    let _attached = replica(&pair.front, "web", server.port).await;
    let (client, _) = pair.greeted().await;
    pair.front.kill().await;
    assert_reset("the gateway's node is killed", client).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn only_the_settings_limit_clients() {
    const CLIENTS: usize = 400;
    let bench = Bench::new();
    let limit = format!("limits.clients = {CLIENTS}");
    fs::write(bench.path("limits.toml"), &limit).unwrap();
    let pair = Pair::on(bench, "--config limits.toml").await;
    let server = Server::new(1);
    let _attached = replica(&pair.back, "web", server.port).await;
    let clients = (0..CLIENTS).map(|_| pair.greeted());
    let mut clients = futures::future::join_all(clients).await;
    assert!(!pair.front.log().contains("limits.clients"));

    let mut waiting = TcpStream::connect(pair.gate).await.unwrap();
    waiting.write_u8(b'?').await.unwrap();
    let lines = || pair.front.log().matches("raise limits.clients").count();
    eventually("the limit is logged", async || (lines() > 0).then_some(())).await;
    let early = timeout(Duration::from_millis(500), waiting.read_u8()).await;
    assert!(early.is_err() && lines() == 1);
    clients.pop().unwrap().0.set_zero_linger().unwrap();
    assert_eq!(ends("its turn", waiting.read_u8()).await.unwrap(), 1);

    pair.bench.replace("limits.toml", "limits.idle_s = 1");
    pair.bench.json("--socket a/s reload").await;
    assert_reset("an idle client", pair.greeted().await.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tunnels_reach_requested_tcp_and_udp_ports() {
    let pair = Pair::new().await;
    let greeter = Server::new(7);
    let udp = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let ports = vec![
        ServedPort::new(Proto::Tcp, greeter.port, 80),
        ServedPort::new(Proto::Tcp, echo().await, 7),
        ServedPort::new(Proto::Udp, udp.local_addr().unwrap().port(), 7),
    ];
    tokio::spawn(async move {
        let mut buffer = vec![0; 1 << 16];
        while let Ok((length, from)) = udp.recv_from(&mut buffer).await {
            udp.send_to(&buffer[..length], from).await.unwrap();
        }
    });
    let _attached = serve(&pair.back, ports).await;
    assert_eq!(pair.greeted().await.1, 7, "gateways use the first port");
    for node in [&pair.front, &pair.back] {
        let (sent, mut received) = (noise(5 << 20), Vec::new());
        let mut stream = tunnel(node, 7, Proto::Tcp).await.unwrap();
        stream.write_all(&sent).await.unwrap();
        stream.shutdown().await.unwrap();
        stream.read_to_end(&mut received).await.unwrap();
        assert!(received == sent);

        let (mut reader, mut writer) = tunnel(node, 7, Proto::Udp).await.unwrap().split();
        let datagrams = [1, 60_000, 2, 1_200].map(noise);
        for datagram in &datagrams {
            writer.datagram(datagram).await.unwrap();
        }
        for datagram in datagrams {
            let reply = ends("a reply", reader.datagram()).await.unwrap();
            assert!(reply.unwrap() == datagram);
        }
    }
    let refused = tunnel(&pair.front, greeter.port, Proto::Tcp).await;
    let is_unknown = matches!(&refused, Err(CallError::Fault(it)) if it.code == Code::NotFound);
    assert!(is_unknown, "only the number in `as` counts: {refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn rolling_restart_refuses_no_client_and_keeps_connected_ones() {
    let pair = Pair::new().await;
    let mut servers = [0, 1, 2].map(Server::new);
    let (old, attachment) = replica(&pair.back, "web", servers[0].port).await;
    let (mut kept, _) = pair.greeted().await;
    let (_second, second) = replica(&pair.back, "web", servers[1].port).await;
    let (_busy, name) = pair.greeted().await;
    assert_eq!(name, 1, "the least busy replica comes first");

    let draining = AppReport::ready(attachment.attached().att, false);
    assert_eq!(old.call(&draining).await.unwrap().clients, Some(1));
    let mut held = Vec::new();
    for _ in 0..3 {
        held.push(pair.greeted().await);
    }
    assert!(held.iter().all(|(_, name)| *name == 1));
    let mut socket = servers[0].accept().await;
    socket.write_all(b"!").await.unwrap();
    assert_eq!(kept.read_u8().await.unwrap(), b'!');

    // A client that arrives while no replica is ready waits for the next one.
    second.set_ready(false).await.unwrap();
    let next = replica(&pair.front, "web", servers[2].port);
    let ((_, name), _attached) = tokio::join!(pair.greeted(), next);
    assert_eq!(name, 2);
}

/// `--nocapture` shows the delay, which should stay below 2 s.
#[tokio::test(flavor = "multi_thread")]
async fn clients_fail_over_from_a_frozen_node() {
    let pair = Pair::new().await;
    let servers = [0, 1].map(Server::new);
    let _near = replica(&pair.front, "web", servers[0].port).await;
    let _far = replica(&pair.back, "web", servers[1].port).await;
    let is_far = async || (pair.greeted().await.1 == 1).then_some(());
    eventually("a client reaches the other node", is_far).await;
    pair.back.signal(rustix::process::Signal::STOP);
    let frozen = Instant::now();
    for _ in 0..20 {
        assert_eq!(pair.greeted().await.1, 0);
    }
    println!("20 clients after a freeze: {:?}", frozen.elapsed());
}
