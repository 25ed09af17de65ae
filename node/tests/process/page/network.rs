//! The network on the page, in `overlays --tree` and in `ping`.

use opus_api::page::{render, sample};
use opus_ipc::{
    client::Client,
    message::{As, OverlayShow},
};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpListener,
};

use super::browser::{
    CONTRAST_MIN, URL, assert_fits, assert_quiet, enter_with_browser, unfold, updated,
};
use crate::bench::{Bench, Chromium, Node, Running, TCP, ask, assert_has, until};

const SHOWN_PARENTS: &str = "Object.fromEntries([...document.querySelectorAll('.tree tbody tr')]
    .filter((row) => row.cells[1].textContent.includes(row.dataset.parent?.slice(8, 14) ?? 'none'))
    .map((row) => [row.dataset.node, row.dataset.parent ?? null]))";

/// The parent of each node by its own `overlay.show`, which involves no survey.
async fn real_parents(nodes: &[&Node]) -> Value {
    let mut parents = json!({});
    for node in nodes {
        let app = "film".to_owned();
        let view = ask(&node.socket, &OverlayShow { app }).await.ok();
        parents[node.id().await] = json!(view.as_ref().and_then(|it| it.place.path.first()));
    }
    parents
}

/// Builds the tree in which `nodes[n + 1]` has the parent `parents[n]`, by pricing all other links.
async fn grow(bench: &Bench, nodes: &[&Node], parents: &[usize]) -> Vec<Client> {
    // The tree of a mesh has no delay bound, which the jitter of loopback would exceed.
    bench.deploy("a", "film", "multi-sender", "").await;
    let mut clients = vec![nodes[0].attach("film", As::Source).await];
    for (at, (node, &parent)) in nodes[1..].iter().zip(parents).enumerate() {
        for other in (0..=at).filter(|&it| it != parent) {
            let link = format!("--link {}=5000", nodes[other].id().await);
            bench
                .json(&format!(
                    "--socket {} prices set {link}",
                    node.socket.display()
                ))
                .await;
        }
        clients.push(node.attach("film", As::Sink).await);
        let wanted = json!({node.id().await: nodes[parent].id().await});
        until("the cheap parent", async || {
            real_parents(&[node]).await == wanted
        })
        .await;
    }
    clients
}

/// Waits until all `nodes` are in one tree, which the page and the command at each node show.
async fn shows_real_tree(bench: &Bench, page: &mut Chromium, nodes: &[&Node]) {
    until("the real tree", async || {
        let real = real_parents(nodes).await;
        for node in nodes {
            let line = format!("--socket {} overlays film --tree", node.socket.display());
            let tree = bench.json(&line).await;
            let members = tree["nodes"].as_array().unwrap().iter();
            let parents = members.map(|it| (it["peer"].as_str().unwrap(), it["parent"].clone()));
            if tree["complete"] != true || parents.collect::<Value>() != real {
                return false;
            }
        }
        page.eval(SHOWN_PARENTS).await == real
    })
    .await;
}

async fn draws(bench: &Bench, node: &str, parts: &[&str]) {
    until(&format!("{parts:?} at {node}"), async || {
        let text = bench
            .text(&format!("--socket {node}/s overlays film --tree"))
            .await;
        parts.iter().all(|it| text.contains(it))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, chromium"]
async fn tree_equals_real_parents_before_and_after_a_crash() {
    if !enter_with_browser().await {
        return;
    }
    let bench = Bench::new();
    // The first node has the page.
    let [leaf, root, mut inner, uncle, cousin] = bench.nodes(["a", "b", "c", "d", "e"], "").await;
    let nodes = [&root, &inner, &uncle, &leaf, &cousin];
    let _clients = grow(&bench, &nodes, &[0, 0, 1, 2]).await;
    let mut page = Chromium::open(&bench, URL).await;
    shows_real_tree(&bench, &mut page, &nodes).await;
    draws(
        &bench,
        "a",
        &["2 hops below", "\n├─ 12D3", "\n│  └─ 12D3", "\n   └─ 12D3"],
    )
    .await;
    inner.kill().await;
    shows_real_tree(&bench, &mut page, &[&root, &uncle, &leaf, &cousin]).await;
    assert_eq!(
        page.eval("document.querySelectorAll('.drawing line').length")
            .await,
        3
    );
    assert_quiet(&page);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, chromium"]
async fn multicast_tree_equals_real_parents_around_a_crash() {
    if !enter_with_browser().await {
        return;
    }
    let bench = Bench::new();
    let [sink, root, mut lost] = bench.nodes(["a", "b", "c"], "").await;
    bench.deploy_film("a").await;
    let _source = root.attach("film", As::Source).await;
    let _first = lost.attach("film", As::Sink).await;
    let _second = sink.attach("film", As::Sink).await;
    let mut page = Chromium::open(&bench, URL).await;
    shows_real_tree(&bench, &mut page, &[&root, &lost, &sink]).await;
    lost.kill().await;
    shows_real_tree(&bench, &mut page, &[&root, &sink]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, chromium"]
async fn members_have_labels_and_no_addresses_or_codes() {
    if !enter_with_browser().await {
        return;
    }
    let [host, guest] = [Bench::new(), Bench::new()];
    let start = |home: &Bench, words: &str| {
        let line = format!("{words} --socket n/s --data-dir n/d --listen {TCP}");
        Node::new(home.command(&line), home.path("n")).started()
    };
    let _first = start(&host, "create").await;
    let label = "<img/src=x>@10.1.2.3";
    let invitation = host
        .json(&format!("--socket n/s invite --label {label}"))
        .await;
    let open = host.json("--socket n/s invite").await;
    let [code, code_id] = [&invitation["code"], &open["id"]].map(|text| text.as_str().unwrap());
    let second = start(&guest, &format!("join {code}")).await;
    let _server = TcpListener::bind("127.0.0.1:8080").await.unwrap();
    let _share = Running::ready(&guest, "n", "share 8080 --name web").await;
    let mut page = Chromium::open(&host, URL).await;
    let id = second.id().await;
    unfold(&mut page).await;
    for (table, rest) in [("members", "onlinedirect"), ("replicas", "direct")] {
        let row = format!("document.querySelector('.{table} [data-node=\"{id}\"]')?.textContent");
        page.until(&format!(
            "{row}.startsWith('<img/src=x>@[address] {}{rest}')",
            &id[8..14]
        ))
        .await;
    }
    host.text("--socket n/s gateway add web http://127.0.0.1:8081")
        .await;
    page.until("running.parentNode.querySelector('a')?.href == 'http://127.0.0.1:8081/'")
        .await;
    assert_fits(&mut page, 320).await;
    let html = page.eval("document.documentElement.outerHTML").await;
    let html = html.as_str().unwrap().replace("http://127.0.0.1:8081", "");
    for hidden in [
        "127.0.0.", "10.1.2.3", "/ip4", ":8080", "<img", code, code_id,
    ] {
        assert!(!html.contains(hidden), "{hidden}");
    }
    assert_eq!(
        host.json(&format!("--socket n/s ping {label}")).await["peer"],
        id
    );
    host.json(&format!("--socket n/s expel {id}")).await;
    host.fails(&format!("--socket n/s ping {label}"), 4, "is expelled")
        .await;
    page.until("machines.parentNode.textContent.includes('expelled')")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, chromium"]
async fn three_machines_and_four_applications_fit_one_screen() {
    if !enter_with_browser().await {
        return;
    }
    let [server, laptop, nas] = [Bench::new(), Bench::new(), Bench::new()];
    let start = |home: &Bench, words: &str| {
        let line = format!("{words} --socket n/s --data-dir n/d --listen {TCP}");
        Node::new(home.command(&line), home.path("n")).started()
    };
    let mut nodes = vec![start(&server, "create").await];
    for (home, label) in [(&laptop, "laptop"), (&nas, "nas")] {
        let code = server
            .text(&format!("--socket n/s invite --label {label}"))
            .await;
        nodes.push(start(home, &format!("join {code}")).await);
    }

    let _server = TcpListener::bind("127.0.0.1:8080").await.unwrap();
    let _web = Running::ready(&laptop, "n", "share 8080 --name web").await;
    let _files = Running::ready(&nas, "n", "share 8080 --name files").await;
    server.replace("www/index.html", "hello");
    server
        .text("--socket n/s deploy www --name blog --copies 0")
        .await;
    server
        .text("--socket n/s gateway add blog http://localhost:8081")
        .await;
    server.deploy_film("n").await;
    let _source = nodes[0].attach("film", As::Source).await;

    let answers = [
        "3 of 3 online",
        "served by laptop",
        "served by nas",
        "held by this node",
        "sent by this node",
        "http://localhost:8081",
    ];
    until("the answers in `status`", async || {
        let status = server.text("--socket n/s status").await;
        assert!(status.lines().count() <= 24, "{status}");
        answers.iter().all(|words| status.contains(words))
    })
    .await;

    let mut page = Chromium::open(&server, URL).await;
    page.until(&format!(
        "{answers:?}.every((words) => document.body.innerText.includes(words))"
    ))
    .await;
    for width in [320, 1_280] {
        assert_fits(&mut page, width).await;
    }
    let bottom = page
        .eval("running.parentNode.getBoundingClientRect().bottom")
        .await;
    assert!(bottom.as_f64() < Some(650.0), "{bottom}");
}

#[tokio::test(flavor = "multi_thread")]
async fn ping_measures_anew_and_explains_failures() {
    let bench = Bench::new();
    let [a, mut b] = bench.nodes(["a", "b"], "").await;
    let id = b.id().await;
    let ping = |peer: &str| format!("--socket a/s ping {peer}");
    for name in [&id[..], &id[..14], &format!("`{}`.", &id[8..14])] {
        assert_has(
            &bench.text(&ping(name)).await,
            &format!("{id}\npath   direct, over tcp\n"),
        );
    }
    bench.fails(&ping("12D3KooW"), 1, "matches 2 nodes").await;
    bench.fails(&ping("laptop"), 1, "no known node").await;
    bench.fails(&ping(&a.id().await), 1, "is this node").await;
    let hurried = ping(&format!("{id} --wait 1"));
    b.signal(Signal::STOP);
    bench.fails(&hurried, 6, "no reply within 1s").await;
    b.kill().await;
    bench.fails(&hurried, 6, "there is no path").await;
}

/// Serves the page of a made-up network, which a node joins or leaves with each request.
async fn serve_sample(listener: TcpListener) {
    let mut status = sample::status();
    while let Ok((mut stream, _)) = listener.accept().await {
        let mut lines = BufReader::new(&mut stream).lines();
        while lines
            .next_line()
            .await
            .is_ok_and(|it| it.is_some_and(|it| !it.is_empty()))
        {}
        status.uptime_ms += 1;
        let overview = sample::overview(500 + usize::from(status.uptime_ms.is_multiple_of(2)));
        let page = render(&status, &overview, sample::NOW_S);
        let response = format!("HTTP/1.0 200 OK\r\ncontent-type: text/html\r\n\r\n{page}");
        drop(stream.write_all(response.as_bytes()).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces, chromium"]
async fn five_hundred_nodes_stay_short_and_keep_the_place() {
    if !enter_with_browser().await {
        return;
    }
    tokio::spawn(serve_sample(
        TcpListener::bind("127.0.0.1:4880").await.unwrap(),
    ));
    let bench = Bench::new();
    let mut page = Chromium::open(&bench, URL).await;
    unfold(&mut page).await;
    assert!(page.eval(SHOWN_PARENTS).await.as_object().unwrap().len() >= 500);
    assert!(page.eval(CONTRAST_MIN).await.as_f64() >= Some(4.5));
    let spoken = page.accessibility().await;
    assert!(spoken.iter().filter(|it| it.role == "row").count() < 60);
    assert!(
        spoken
            .iter()
            .any(|it| it.name.contains("5 hops below the root"))
    );
    page.eval("document.querySelector('.tree + details summary').focus()")
        .await;
    page.press("Enter").await;
    for width in [1_000, 320] {
        assert_fits(&mut page, width).await;
    }
    page.eval("document.activeElement.scrollIntoView()").await;
    let place = "(it => [it.parentNode.open, Math.round(it.getBoundingClientRect().top)])
        (document.activeElement)";
    let before = page.eval(place).await;
    assert_eq!(before[0], true);
    updated(&mut page).await;
    assert_eq!(page.eval(place).await, before);
    assert_quiet(&page);
}
