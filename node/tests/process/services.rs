//! Replicas of services are found from any node, and removed promptly after a crash.

use std::{fs, net::SocketAddr, time::Duration};

use hickory_proto::{
    op::{Message, Query, ResponseCode},
    rr::{Name, RData, Record, RecordType, rdata::svcb::SvcParamValue},
};
use opus_ipc::{
    client::{Attachment, Client},
    message::{AppReport, As, Port, Proto, Resolved, RouteResolve, WorkReport},
};

use opus_samples::kv::{self, serve::Options};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, UdpSocket},
    task::JoinHandle,
    time::{Instant, timeout},
};

use super::bench::{
    Bench, Node, ask, ask_line, attachment, ends, eventually, free_address, noise, until,
};

mod offers;

/// Attaches a replica that registers `port`, whether or not anything listens there.
pub(crate) async fn replica(node: &Node, app: &str, port: u16) -> (Client, Attachment) {
    let (program, mut attach) = (node.connect("replica").await, attachment(app, As::Replica));
    let proto = Proto::Tcp;
    attach.ports = Some(vec![Port { proto, port }]);
    let attachment = eventually("the spec is known", async || {
        program.attach(attach.clone()).await.ok()
    });
    let attachment = attachment.await;
    (program, attachment)
}

/// The replica addresses that `node` resolves, ascending.
pub(crate) async fn routes(node: &Node, app: &str) -> Option<Vec<String>> {
    let params = RouteResolve {
        app: app.to_owned(),
        n: Some(8),
        near: None,
        client: None,
    };
    let routes: Resolved = ask(&node.socket, &params).await.ok()?;
    let mut at: Vec<String> = routes.nodes.into_iter().flat_map(|node| node.at).collect();
    at.sort_unstable();
    Some(at)
}

pub(crate) async fn finds(node: &Node, app: &str, expected: &[&str]) {
    eventually(&format!("clients go to {expected:?}"), async || {
        (routes(node, app).await? == expected).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; only waits"]
async fn resolve_follows_load_and_crashes_of_replicas() {
    let bench = Bench::new();
    let mut nodes = bench.nodes(["a", "b", "c"], "").await;
    bench.deploy("a", "kv", "service", "").await;
    bench
        .fails("--socket a/s resolve kv", 1, "nobody serves")
        .await;

    let mut ports = [echo().await, echo().await];
    ports.sort_by_key(ToString::to_string);
    let (one, attachment) = replica(&nodes[1], "kv", ports[0]).await;
    let (_two, _) = replica(&nodes[2], "kv", ports[1]).await;
    let both = ports.map(|port| format!("127.0.0.1:{port}"));
    let both = both.each_ref().map(String::as_str);
    for node in &nodes {
        finds(node, "kv", &both).await;
    }

    // A busy replica gets fewer clients.
    let work = WorkReport {
        period_ms: 1_000,
        served: 90,
        in_time: 90,
        hist: None,
        load: Some(0.9),
    };
    let busy = AppReport::work(attachment.attached().att, work);
    // Weights change slowly to avoid oscillation, so a single report would expire first. Keep
    // reporting, as real programs do.
    let fewer = async || {
        let resolved = bench.json("--socket a/s resolve kv").await;
        let loaded = resolved["nodes"].as_array()?.iter().find(|node| {
            let why = node["why"].as_str().unwrap_or_default();
            why.contains("load 0.90")
        })?;
        (loaded["weight"].as_f64()? < 0.3).then_some(())
    };
    ends("the busy replica gets fewer clients", async {
        while fewer().await.is_none() {
            one.call(&busy).await.unwrap();
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    })
    .await;

    let client = nodes[0].connect("client").await;
    let watch = RouteResolve {
        app: "kv".to_owned(),
        n: Some(8),
        near: None,
        client: None,
    };
    let mut items = client.watch(&watch).await.unwrap();
    assert_eq!(items.next().await.unwrap().unwrap().nodes.len(), 2);
    nodes[2].kill().await;
    loop {
        let left = items.next().await.unwrap().unwrap().nodes;
        if left.len() == 1 {
            assert_eq!(left[0].at, both[..1]);
            break;
        }
    }
    finds(&nodes[0], "kv", &both[..1]).await;
    drop((one, attachment));
    until("no replica is left", async || {
        routes(&nodes[0], "kv").await.is_none()
    })
    .await;
}

/// The address that a node's log names after `what`.
pub(crate) async fn logged_address(node: &Node, what: &str) -> SocketAddr {
    let line = node.logs(what).await;
    line.rsplit(' ').next().unwrap().parse().unwrap()
}

/// Runs a replica of the sample store, until its node or the task ends.
async fn store(node: &Node) -> JoinHandle<()> {
    let client = node.connect("kv").await;
    let listener = TcpListener::bind(free_address()).await.unwrap();
    let options = Options {
        app: "kv".to_owned(),
        capacity: 1_000,
        lag_max: 64,
        lease: None,
    };
    // It fails when its node is killed.
    tokio::spawn(async move { drop(kv::serve::serve(&client, listener, options).await) })
}

/// Sends one line to the store, and returns the reply if there is one.
async fn request(at: SocketAddr, line: &str) -> Option<String> {
    let answer = ask_line(at, line).await.ok()?;
    (!answer.is_empty()).then(|| answer.trim_end().to_owned())
}

/// Queries the node's DNS responder. Returns the response code and the ports, ascending.
async fn ports(at: SocketAddr, name: &str) -> Option<(ResponseCode, Vec<u16>)> {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let mut query_message = Message::query();
    let name = Name::from_ascii(name).unwrap();
    query_message.add_query(Query::query(name, RecordType::SVCB));
    socket
        .send_to(&query_message.to_vec().unwrap(), at)
        .await
        .ok()?;
    let mut bytes = [0; 1_500];
    let received = timeout(Duration::from_secs(5), socket.recv(&mut bytes));
    let length = received.await.ok()?.ok()?;
    let answer = Message::from_vec(&bytes[..length]).unwrap();
    assert_eq!(answer.metadata.id, query_message.metadata.id);
    let port = |record: &Record| {
        let RData::SVCB(service) = &record.data else {
            return None;
        };
        service.svc_params.iter().find_map(|(_, value)| {
            if let SvcParamValue::Port(port) = value {
                return Some(*port);
            }
            None
        })
    };
    let mut ports: Vec<u16> = answer.answers.iter().filter_map(port).collect();
    ports.sort_unstable();
    Some((answer.metadata.response_code, ports))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn gateway_and_dns_survive_a_replica_crash() {
    let bench = Bench::new();
    let fronts = "--set gateway=kv=127.0.0.1:0 --set names.listen=127.0.0.1:0";
    let mut nodes = vec![bench.local("a", fronts).await];
    for name in ["b", "c"] {
        nodes.push(bench.join(name, &nodes[0], "").await);
    }
    bench.sign("kv", kv::APP_TOML).await;
    bench.json("--socket a/s app deploy kv.app").await;
    let gate = logged_address(&nodes[0], "clients of kv").await;
    let names = logged_address(&nodes[0], "names in opus.").await;
    eventually("the others know the service", async || {
        for name in ["b", "c"] {
            let list = bench.json(&format!("--socket {name}/s app list")).await;
            list.as_array()?.first()?;
        }
        Some(())
    })
    .await;
    let _stores = [store(&nodes[1]).await, store(&nodes[2]).await];
    eventually("both are known by name", async || {
        let (_, ports) = ports(names, "kv.opus.").await?;
        (ports.len() == 2).then_some(())
    })
    .await;

    // A write to one replica becomes visible at the other.
    eventually("a write", async || {
        (request(gate, "PUT colour green").await? == "OK").then_some(())
    })
    .await;
    let both = routes(&nodes[0], "kv").await.unwrap();
    for at in &both {
        let at = at.parse().unwrap();
        eventually("the write is everywhere", async || {
            (request(at, "GET colour").await? == "VALUE green").then_some(())
        })
        .await;
    }

    // A crash is invisible to clients of the gateway.
    let asking = tokio::spawn(async move {
        let mut lost = 0;
        for _ in 0..300 {
            lost += u32::from(request(gate, "GET colour").await.is_none());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        lost
    });
    nodes[2].kill().await;
    eventually("the crashed replica leaves the DNS responses", async || {
        let (_, ports) = ports(names, "kv.opus.").await?;
        (ports.len() == 1).then_some(())
    })
    .await;
    assert_eq!(asking.await.unwrap(), 0);
    let (code, _) = ports(names, "nobody.opus.").await.unwrap();
    assert_eq!(code, ResponseCode::NXDomain);
    let (code, _) = ports(names, "kv.example.").await.unwrap();
    assert_eq!(code, ResponseCode::Refused);
}

/// The gateway's node denies the replica node's only address, and the program does not listen on an
/// advertised one. The only remaining path is the connection that the replica's node opened.
#[tokio::test(flavor = "multi_thread")]
async fn gateway_reaches_a_replica_that_cannot_be_dialled() {
    let bench = Bench::new();
    let front = "--set gateway=kv=127.0.0.1:0 --set deny=127.0.0.2/32";
    let front = bench.local("a", front).await;
    let first = front.address("tcp").await;
    let hidden = "--listen /ip4/127.0.0.2/tcp/0 --no-mdns";
    let back = bench
        .node("b", &format!("{hidden} --bootstrap {first}"))
        .await;
    bench.deploy("a", "kv", "service", "").await;
    let gate = logged_address(&front, "clients of kv").await;
    let _store = store(&back).await;
    eventually("a write through the gateway", async || {
        (request(gate, "PUT colour green").await? == "OK").then_some(())
    })
    .await;
    let read = request(gate, "GET colour").await;
    assert_eq!(read.as_deref(), Some("VALUE green"));
}

/// Starts a server that echoes each client's data after the client has finished sending.
pub(crate) async fn echo() -> u16 {
    let listener = TcpListener::bind(free_address()).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut data = Vec::new();
                if client.read_to_end(&mut data).await.is_ok() {
                    drop(client.write_all(&data).await);
                }
            });
        }
    });
    port
}

/// Sends about `bytes` from each of `clients` concurrent clients, and checks the echoes. Returns
/// the elapsed time. `clients` must fit the listener's backlog.
async fn echo_time(at: SocketAddr, clients: usize, bytes: usize) -> Duration {
    let begun = Instant::now();
    let client = move |index: usize| async move {
        let data = noise(bytes + index);
        let mut stream = TcpStream::connect(at).await.unwrap();
        stream.write_all(&data).await.unwrap();
        stream.shutdown().await.unwrap();
        let mut reply = Vec::new();
        stream.read_to_end(&mut reply).await.unwrap();
        assert!(reply == data, "client {index} of {clients}");
    };
    let clients: Vec<_> = (0..clients).map(client).map(tokio::spawn).collect();
    for client in clients {
        client.await.unwrap();
    }
    begun.elapsed()
}

/// Number of established connections to a local port.
fn established(port: u16) -> usize {
    const ESTABLISHED: &str = "01";
    let table = fs::read_to_string("/proc/net/tcp").unwrap();
    let here = format!(":{port:04X}");
    let is_established = |line: &&str| {
        let words: Vec<&str> = line.split_whitespace().collect();
        words[1].ends_with(&here) && words[3] == ESTABLISHED
    };
    table.lines().skip(1).filter(is_established).count()
}

/// `--nocapture` shows the overhead of the path through two nodes.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn gateway_multiplexes_clients_over_one_connection() {
    let bench = Bench::new();
    let gate = "--set gateway=echo=127.0.0.1:0";
    let front = bench.local("a", gate).await;
    let first = front.address("tcp").await;
    let back = bench.join("b", &front, "").await;
    bench.deploy("a", "echo", "service", "").await;
    let port = echo().await;
    let _replica = replica(&back, "echo", port).await;
    let gate = logged_address(&front, "clients of echo").await;
    finds(&front, "echo", &[&format!("127.0.0.1:{port}")]).await;
    // Idle clients do not block others.
    let mut silent = Vec::new();
    for _ in 0..20 {
        silent.push(TcpStream::connect(gate).await.unwrap());
    }
    until("all are at the replica", async || {
        established(port) == silent.len()
    })
    .await;
    let between = first.split('/').nth(4).unwrap().parse().unwrap();
    let between = established(between);
    assert!((1..5).contains(&between), "{between} for {}", silent.len());
    echo_time(gate, 1, 10).await;
    echo_time(gate, 1, 10).await;
    for (clients, bytes) in [(1, 16 << 20), (100, 256 << 10), (100, 10)] {
        let direct = echo_time(([127, 0, 0, 1], port).into(), clients, bytes).await;
        let through = echo_time(gate, clients, bytes).await;
        println!("{clients} clients with {bytes} bytes each: {through:?}, directly {direct:?}");
    }
    drop(silent);
}

/// The gateway's node can store only one application, and holds a different one. It finds the
/// replica through the replica's directory record.
#[tokio::test(flavor = "multi_thread")]
async fn unknown_service_is_found_by_its_record() {
    let bench = Bench::new();
    let [hub, back] = bench.nodes(["a", "b"], "--set kademlia=server").await;
    bench.deploy("a", "first", "service", "").await;
    let narrow = bench
        .join("c", &hub, "--set kademlia=server --set limits.apps=1")
        .await;
    // A spec that was deployed through the node keeps its place.
    bench.json("--socket c/s app deploy first.app").await;
    let app = bench.deploy("a", "echo", "service", "").await;
    let port = echo().await;
    let _replica = replica(&back, "echo", port).await;
    let at = format!("127.0.0.1:{port}");
    finds(&narrow, &app, &[&at]).await;
    let known = bench.json("--socket c/s app list").await;
    assert_eq!(known.as_array().unwrap().len(), 1, "{known}");
}
