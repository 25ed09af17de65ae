//! Tuning the knob of a running application, and overlay statistics in the command line, the IPC
//! API and the metrics.

use opus_ipc::{
    client::Client,
    message::{AppAttach, As, Attached, OverlayShow, OverlayView},
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::{
    bench::{Bench, Node, TCP, ask, code, errors, eventually},
    page::assert_valid,
};

/// Attaches until the application is known; the attachment lives as long as the client.
async fn attached(client: &Client, role: As) {
    let attach = AppAttach {
        app: "film".to_owned(),
        role,
        lease: None,
        ports: None,
        resume: None,
    };
    eventually("an attachment", async || {
        let attached: Result<Attached, _> = client.call(&attach).await;
        attached.ok()
    })
    .await;
}

async fn program(node: &Node) -> Client {
    let sockets = [node.socket.clone()];
    Client::connect(&sockets, "film").await.unwrap()
}

/// Waits until the overlay's view at `node` satisfies `expected`.
async fn shows(node: &Node, what: &str, expected: impl Fn(&OverlayView) -> bool) -> OverlayView {
    let show = OverlayShow {
        app: "film".to_owned(),
    };
    eventually(&format!("{what} in {}", node.dir.display()), async || {
        let view = ask(&node.socket, &show).await.ok()?;
        expected(&view).then_some(view)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn owner_tunes_a_running_application() {
    let bench = Bench::new();
    let a = bench.node("a", &format!("--listen {TCP} --no-mdns")).await;
    let address = a.address("tcp").await;
    let flags = format!("--listen {TCP} --no-mdns --bootstrap {address}");
    let b = bench.node("b", &flags).await;
    bench.deploy_film("a").await;
    let (source, sink) = (program(&a).await, program(&b).await);
    attached(&source, As::Source).await;
    attached(&sink, As::Sink).await;

    let whole = |view: &OverlayView| view.line.sums.covered == 2;
    let at_root = shows(&a, "the whole", whole).await;
    assert!(at_root.line.sums.whole);
    assert_eq!(at_root.place.children.len(), 1);
    let below = shows(&b, "a parent", |view| view.place.path.len() == 1).await;
    assert!(!below.line.sums.whole);
    assert_eq!(below.place.path, [a.status().await.peer_id]);

    // Tune at the non-root node: the spec reaches the root, whose heartbeats spread the knob.
    let tune = "--socket b/s app tune film --alpha 1.1 --key owner.key";
    let update = bench.json(tune).await;
    assert_eq!(update["version"], 2, "{update}");
    for node in [&a, &b] {
        let reached = |view: &OverlayView| (view.line.knob - 1.1).abs() < 1e-9;
        let view = shows(node, "the new knob", reached).await;
        assert!(view.line.epoch > at_root.line.epoch);
    }
    let same = bench.run(tune).await;
    assert_eq!(code(&same), 1);
    assert!(
        errors(&same).contains("is already 1.1"),
        "{}",
        errors(&same)
    );
    refuses(&bench).await;

    let listed = bench.json("--socket a/s overlays").await;
    assert_eq!(listed[0]["knob"], 1.1, "{listed}");
    let text = bench.run("--socket b/s overlays film").await;
    let text = String::from_utf8(text.stdout).unwrap();
    assert!(text.contains("of the branch: 1 members"), "{text}");
}

async fn refuses(bench: &Bench) {
    bench.json("id new --out other.key").await;
    for (line, exit, words) in [
        (
            "film --alpha 2 --key other.key",
            4,
            "is not owned by the key",
        ),
        ("none --alpha 2 --key owner.key", 1, "none is not known"),
        ("film --alpha 0.5 --key owner.key", 2, "from 1 to 16"),
        ("film --k 2 --key owner.key", 2, "its knob is --alpha"),
    ] {
        let refused = bench.run(&format!("--socket a/s app tune {line}")).await;
        assert_eq!(code(&refused), exit, "{line}: {}", errors(&refused));
        assert!(errors(&refused).contains(words), "{}", errors(&refused));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_empty_overlay_list() {
    let bench = Bench::new();
    let _node = bench.node("n", &format!("--listen {TCP} --no-mdns")).await;
    bench.deploy_film("n").await;
    let text = bench.run("--socket n/s overlays").await;
    let text = String::from_utf8(text.stdout).unwrap();
    assert_eq!(text, "this node is not a member of any overlay\n");
    let none = bench.run("--socket n/s overlays film").await;
    assert_eq!(code(&none), 1);
    assert!(errors(&none).contains("not a member"), "{}", errors(&none));
}

/// The response to `GET /metrics` at `port`, with the Host header `host`.
async fn scrape(port: u16, host: &str) -> String {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let request = format!("GET /metrics HTTP/1.1\r\nHost: {host}\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer
}

#[tokio::test(flavor = "multi_thread")]
async fn metrics_include_overlays_and_refuse_foreign_hosts() {
    let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = free.local_addr().unwrap().port();
    drop(free);
    let bench = Bench::new();
    let flags = format!("--listen {TCP} --no-mdns --set metrics=127.0.0.1:{port}");
    let node = bench.node("n", &flags).await;
    bench.deploy_film("n").await;
    let source = program(&node).await;
    attached(&source, As::Source).await;
    shows(&node, "the root alone", |view| view.line.sums.covered == 1).await;
    let answer = scrape(port, &format!("localhost:{port}")).await;
    assert!(answer.starts_with("HTTP/1.1 200 OK\r\n"), "{answer}");
    assert!(
        answer.contains("opus_overlay_members{app=\"film."),
        "{answer}"
    );
    assert!(answer.ends_with("# EOF\n"), "{answer}");
    assert_valid(answer.split_once("\r\n\r\n").unwrap().1).await;
    let misled = scrape(port, "evil.example").await;
    assert!(misled.starts_with("HTTP/1.1 421 "), "{misled}");
}
