//! Services: their replicas are found from any node, and missed as soon as they die.

use std::{fs, net::SocketAddr, time::Duration};

use hickory_proto::{
    op::{Message, Query, ResponseCode},
    rr::{Name, RData, Record, RecordType, rdata::svcb::SvcParamValue},
};
use opus_ipc::{
    client::{Attachment, Client},
    message::{AppAttach, AppReport, As, Port, Proto, RouteResolve, RouteWatch, Routes},
};

use opus_samples::kv::{self, serve::Options};
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream, UdpSocket},
    task::JoinHandle,
    time::{Instant, timeout},
};

use super::bench::{Bench, Node, TCP, ask, code, ends, errors, eventually, noise};

pub(crate) async fn deploy(bench: &Bench, name: &str) {
    let spec = format!("name = \"{name}\"\nkind = \"service\"\nversion = 1\n");
    fs::write(bench.path("app.toml"), spec).unwrap();
    if !bench.path("owner.key").exists() {
        bench.json("id new --out owner.key").await;
    }
    bench
        .json("app sign app.toml --key owner.key --out x.app")
        .await;
    bench.json("--socket a/s app deploy x.app").await;
}

/// A replica that listens on `port`, or says so.
pub(crate) async fn replica(node: &Node, app: &str, port: u16) -> (Client, Attachment) {
    let program = Client::connect(std::slice::from_ref(&node.socket), "replica")
        .await
        .unwrap();
    let attach = AppAttach {
        app: app.to_owned(),
        role: As::Replica,
        lease: None,
        ports: Some(vec![Port {
            proto: Proto::Tcp,
            port,
        }]),
        resume: None,
    };
    let attachment = eventually("the spec is known", async || {
        program.attach(attach.clone()).await.ok()
    });
    let attachment = attachment.await;
    (program, attachment)
}

/// Where a client at `node` is sent, by rising port.
async fn routes(node: &Node, app: &str) -> Option<Vec<String>> {
    let params = RouteResolve {
        app: app.to_owned(),
        n: Some(8),
        near: None,
    };
    let routes: Routes = ask(&node.socket, &params).await.ok()?;
    let mut at: Vec<String> = routes.nodes.into_iter().flat_map(|node| node.at).collect();
    at.sort_unstable();
    Some(at)
}

async fn finds(node: &Node, app: &str, expected: &[&str]) {
    eventually(&format!("clients go to {expected:?}"), async || {
        (routes(node, app).await? == expected).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_of_a_service_find_its_replicas_and_miss_the_dead() {
    let bench = Bench::new();
    let flags = format!("--listen {TCP} --no-mdns");
    let mut nodes = vec![bench.node("a", &flags).await];
    let first = nodes[0].address("tcp").await;
    for name in ["b", "c"] {
        let flags = format!("{flags} --bootstrap {first}");
        nodes.push(bench.node(name, &flags).await);
    }
    deploy(&bench, "kv").await;
    let early = bench.run("--socket a/s resolve kv").await;
    assert_eq!(code(&early), 1, "{}", errors(&early));
    assert!(
        errors(&early).contains("nobody serves"),
        "{}",
        errors(&early)
    );

    let (one, attachment) = replica(&nodes[1], "kv", 8_001).await;
    let (_two, _) = replica(&nodes[2], "kv", 8_002).await;
    let both = ["127.0.0.1:8001", "127.0.0.1:8002"];
    for node in &nodes {
        finds(node, "kv", &both).await;
    }

    // Who is busy gets fewer clients.
    let busy = AppReport {
        att: attachment.attached().att,
        period_ms: 1_000,
        served: 90,
        in_time: 90,
        hist: None,
        load: Some(0.9),
    };
    // So that clients do not swing from one to the other, that takes longer than other things, and
    // what a program said once is old by then: it goes on to say so, as programs do.
    let fewer = async || {
        let told = bench.json("--socket a/s resolve kv").await;
        let loaded = told["nodes"].as_array()?.iter().find(|node| {
            let why = node["why"].as_str().unwrap_or_default();
            why.contains("load 0.90")
        })?;
        (loaded["weight"].as_f64()? < 0.3).then_some(())
    };
    ends("who is busy gets fewer clients", async {
        while fewer().await.is_none() {
            one.call(&busy).await.unwrap();
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    })
    .await;

    let client = Client::connect(std::slice::from_ref(&nodes[0].socket), "client")
        .await
        .unwrap();
    let watch = RouteWatch {
        app: "kv".to_owned(),
        n: Some(8),
        near: None,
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
    eventually("nobody is left", async || {
        routes(&nodes[0], "kv").await.is_none().then_some(())
    })
    .await;
}

/// The address that a node's log names after `what`.
async fn place(node: &Node, what: &str) -> SocketAddr {
    eventually(&format!("a line with {what}"), async || {
        let said = node.said();
        let line = said.lines().find(|line| line.contains(what))?;
        line.rsplit(' ').next()?.parse().ok()
    })
    .await
}

/// A replica of the sample store at a node, until its node or this task ends.
async fn store(node: &Node) -> JoinHandle<()> {
    let client = Client::connect(std::slice::from_ref(&node.socket), "kv").await;
    let client = client.unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let options = Options {
        app: "kv".to_owned(),
        capacity: 1_000,
        lag_max: 64,
        lease: None,
    };
    // It ends with an error when its node dies.
    tokio::spawn(async move { drop(kv::serve::serve(&client, listener, options).await) })
}

/// One line to the store, one back; `None`: nobody answered.
async fn say(at: SocketAddr, line: &str) -> Option<String> {
    let mut stream = BufReader::new(TcpStream::connect(at).await.ok()?);
    stream
        .write_all(format!("{line}\n").as_bytes())
        .await
        .ok()?;
    let mut answer = String::new();
    stream.read_line(&mut answer).await.ok()?;
    (!answer.is_empty()).then(|| answer.trim_end().to_owned())
}

/// What a name has, by the node's responder: ports of services, by rising number.
async fn ports(at: SocketAddr, name: &str) -> Option<(ResponseCode, Vec<u16>)> {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let mut question = Message::query();
    let name = Name::from_ascii(name).unwrap();
    question.add_query(Query::query(name, RecordType::SVCB));
    socket.send_to(&question.to_vec().unwrap(), at).await.ok()?;
    let mut bytes = [0; 1_500];
    let received = timeout(Duration::from_secs(5), socket.recv(&mut bytes));
    let length = received.await.ok()?.ok()?;
    let answer = Message::from_vec(&bytes[..length]).unwrap();
    assert_eq!(answer.metadata.id, question.metadata.id);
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
async fn clients_who_know_a_port_or_a_name_alone_are_served_while_a_replica_dies() {
    let bench = Bench::new();
    let flags = format!("--listen {TCP} --no-mdns");
    let fronts = "--set gateway=kv=127.0.0.1:0 --set names.listen=127.0.0.1:0";
    let mut nodes = vec![bench.node("a", &format!("{flags} {fronts}")).await];
    let first = nodes[0].address("tcp").await;
    for name in ["b", "c"] {
        let flags = format!("{flags} --bootstrap {first}");
        nodes.push(bench.node(name, &flags).await);
    }
    fs::write(bench.path("kv.toml"), kv::APP_TOML).unwrap();
    bench.json("id new --out owner.key").await;
    bench
        .json("app sign kv.toml --key owner.key --out kv.app")
        .await;
    bench.json("--socket a/s app deploy kv.app").await;
    let (gate, names) = (
        place(&nodes[0], "clients of kv").await,
        place(&nodes[0], "names in opus.").await,
    );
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

    // What one replica takes, the other tells.
    eventually("a write", async || {
        (say(gate, "PUT colour green").await? == "OK").then_some(())
    })
    .await;
    let both = routes(&nodes[0], "kv").await.unwrap();
    for at in &both {
        let at = at.parse().unwrap();
        eventually("the write is everywhere", async || {
            (say(at, "GET colour").await? == "VALUE green").then_some(())
        })
        .await;
    }

    // Clients of the gateway notice nothing of a death.
    let asking = tokio::spawn(async move {
        let mut lost = 0;
        for _ in 0..300 {
            lost += u32::from(say(gate, "GET colour").await.is_none());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        lost
    });
    nodes[2].kill().await;
    eventually("the dead are no longer named", async || {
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

/// The gateway's node refuses the only address that the other one tells, and the program listens at
/// none that anybody is told: what is left is the connection by which the other node came.
#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_reaches_a_replica_that_nobody_can_dial() {
    let bench = Bench::new();
    let front = "--set gateway=kv=127.0.0.1:0 --set deny=127.0.0.2/32";
    let front = format!("--listen {TCP} --no-mdns {front}");
    let front = bench.node("a", &front).await;
    let first = front.address("tcp").await;
    let hidden = "--listen /ip4/127.0.0.2/tcp/0 --no-mdns";
    let back = bench
        .node("b", &format!("{hidden} --bootstrap {first}"))
        .await;
    deploy(&bench, "kv").await;
    let gate = place(&front, "clients of kv").await;
    let _store = store(&back).await;
    eventually("a write through the gateway", async || {
        (say(gate, "PUT colour green").await? == "OK").then_some(())
    })
    .await;
    let read = say(gate, "GET colour").await;
    assert_eq!(read.as_deref(), Some("VALUE green"));
    for at in routes(&front, "kv").await.unwrap() {
        let heard = say(at.parse().unwrap(), "GET colour").await;
        assert_eq!(heard, None, "there is another way to it");
    }
}

/// Sends each client back what it says, once it has said it all.
async fn echo() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut said = Vec::new();
                client.read_to_end(&mut said).await.unwrap();
                client.write_all(&said).await.unwrap();
            });
        }
    });
    port
}

/// `clients` at once say `bytes` each, and want them back. How long that took. No more than a
/// system lets wait for a listener.
async fn said_back(at: SocketAddr, clients: usize, bytes: usize) -> Duration {
    let begun = Instant::now();
    let client = move |index: usize| async move {
        let said = noise(bytes + index);
        let mut stream = TcpStream::connect(at).await.unwrap();
        stream.write_all(&said).await.unwrap();
        stream.shutdown().await.unwrap();
        let mut heard = Vec::new();
        stream.read_to_end(&mut heard).await.unwrap();
        assert!(heard == said, "client {index} of {clients}");
    };
    let clients: Vec<_> = (0..clients).map(client).map(tokio::spawn).collect();
    for client in clients {
        client.await.unwrap();
    }
    begun.elapsed()
}

/// Connections that the listener at a port of this machine has now.
fn taken(port: u16) -> usize {
    const ESTABLISHED: &str = "01";
    let table = fs::read_to_string("/proc/net/tcp").unwrap();
    let here = format!(":{port:04X}");
    let is_taken = |line: &&str| {
        let words: Vec<&str> = line.split_whitespace().collect();
        words[1].ends_with(&here) && words[3] == ESTABLISHED
    };
    table.lines().skip(1).filter(is_taken).count()
}

/// `--nocapture` shows what the way through two nodes costs.
#[tokio::test(flavor = "multi_thread")]
async fn clients_of_a_gateway_share_a_connection_and_get_their_own_bytes_back() {
    let bench = Bench::new();
    let gate = "--set gateway=echo=127.0.0.1:0";
    let front = bench
        .node("a", &format!("--listen {TCP} --no-mdns {gate}"))
        .await;
    let first = front.address("tcp").await;
    let flags = format!("--listen {TCP} --no-mdns --bootstrap {first}");
    let back = bench.node("b", &flags).await;
    deploy(&bench, "echo").await;
    let port = echo().await;
    let _replica = replica(&back, "echo", port).await;
    let gate = place(&front, "clients of echo").await;
    finds(&front, "echo", &[&format!("127.0.0.1:{port}")]).await;
    // Those that are silent hold up no other.
    let mut silent = Vec::new();
    for _ in 0..20 {
        silent.push(TcpStream::connect(gate).await.unwrap());
    }
    eventually("all are at the replica", async || {
        (taken(port) == silent.len()).then_some(())
    })
    .await;
    let between = first.split('/').nth(4).unwrap().parse().unwrap();
    let between = taken(between);
    assert!((1..5).contains(&between), "{between} for {}", silent.len());
    said_back(gate, 1, 10).await;
    said_back(gate, 1, 10).await;
    for (clients, bytes) in [(1, 16 << 20), (100, 256 << 10), (100, 10)] {
        let direct = said_back(([127, 0, 0, 1], port).into(), clients, bytes).await;
        let through = said_back(gate, clients, bytes).await;
        println!("{clients} clients with {bytes} bytes each: {through:?}, directly {direct:?}");
    }
    drop(silent);
}

/// The gateway's node has room for one application only, and knows another one than its clients
/// want. It finds the replica by the record that the replica wrote.
#[tokio::test(flavor = "multi_thread")]
async fn a_service_that_a_node_does_not_know_is_found_by_its_record() {
    let bench = Bench::new();
    let flags = format!("--listen {TCP} --no-mdns --set kademlia=server");
    let hub = bench.node("a", &flags).await;
    let first = hub.address("tcp").await;
    let flags = format!("{flags} --bootstrap {first}");
    let back = bench.node("b", &flags).await;
    deploy(&bench, "first").await;
    let narrow = bench
        .node("c", &format!("{flags} --set limits.apps=1"))
        .await;
    eventually("it knows the first", async || {
        let list = bench.json("--socket c/s app list").await;
        list.as_array()?.first().map(drop)
    })
    .await;
    deploy(&bench, "echo").await;
    let port = echo().await;
    let _replica = replica(&back, "echo", port).await;
    let apps = bench.json("--socket a/s app list").await;
    let named = |app: &Value| app["app"].as_str().unwrap().to_owned();
    let apps: Vec<String> = apps.as_array().unwrap().iter().map(named).collect();
    let app = apps.iter().find(|app| app.starts_with("echo.")).unwrap();
    let at = format!("127.0.0.1:{port}");
    finds(&narrow, app, &[&at]).await;
    let known = bench.json("--socket c/s app list").await;
    assert_eq!(known.as_array().unwrap().len(), 1, "{known}");
}
