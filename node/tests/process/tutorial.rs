//! Runs pages as written: creates their files, runs their commands and compares the output.

use std::{fs, net::TcpListener};

use super::{
    bench::{Bench, Process, TCP, until},
    clients::shell::{HAS_NODE_JS, HAS_PYTHON, is_available, run},
};

/// The fenced blocks of the page: language and text.
fn blocks(page: &str) -> impl Iterator<Item = (&str, &str)> {
    let fenced = page.split("\n```").skip(1).step_by(2);
    fenced.filter_map(|block| block.split_once('\n'))
}

/// Replaces the ports of the page, which may be in use here, with free ones.
fn with_free_ports(script: &str) -> String {
    let listeners = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let [server, client] = listeners.map(|it| it.local_addr().unwrap().port().to_string());
    let parts = script.split("8000").map(|it| it.replace("9000", &client));
    parts.collect::<Vec<_>>().join(&server)
}

#[tokio::test]
async fn tutorial_runs_as_written() {
    let bench = Bench::new();
    let probe = format!("curl --version && {HAS_PYTHON} && {HAS_NODE_JS}");
    if is_available(&bench, &probe).await {
        run_page(&bench, include_str!("../../../docs/tutorial.md")).await;
    }
}

#[tokio::test]
async fn hosting_page_runs_as_written() {
    run_page_with_node(include_str!("../../../docs/hosting.md")).await;
}

#[tokio::test]
#[ignore = "takes minutes, and needs --release, opus-apphost and the page's three toolchains"]
async fn components_page_runs_as_written() {
    run_page_with_node(include_str!("../../../docs/components.md")).await;
}

async fn run_page_with_node(page: &str) {
    let bench = Bench::new();
    let line = format!("run --listen {TCP} --no-mdns");
    let _node = Process::spawn(&mut bench.command(&line), &bench.path("node"));
    until("the node", async || {
        bench.run("status").await.status.success()
    })
    .await;
    if is_available(&bench, "curl --version").await {
        run_page(&bench, page).await;
    }
}

async fn run_page(bench: &Bench, page: &str) {
    let (mut commands, mut printed) = (Vec::new(), Vec::new());
    for (language, text) in blocks(page) {
        match language {
            "sh" => commands.push(text),
            "text" => printed.push(text),
            "" => {}
            _ => {
                // The first line is a comment with the file's name.
                let name = text.split_whitespace().nth(1).unwrap();
                fs::write(bench.path(name), text).unwrap();
            }
        }
    }
    let output = run(bench, &with_free_ports(&commands.join("\n"))).await;
    assert!(!printed.is_empty());
    for line in printed {
        assert!(output.lines().any(|it| it == line), "{line}: {output}");
    }
}
