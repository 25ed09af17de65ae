//! The requests of hosted components: to their owner's private services, and to HTTPS servers.

mod internet;

use std::fs;

use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
};

use crate::bench::{Bench, Running, assert_has, ends, require_built, until};

/// The statuses of `caller.wat` for `HTTP-request-denied` and `destination-unavailable`.
const DENIED: &str = " 515 ";
const UNAVAILABLE: &str = " 503 ";

/// A bench with the component `caller.wasm`.
fn with_caller() -> Bench {
    require_built("opus-apphost");
    let bench = Bench::new();
    let component = wat::parse_str(include_str!("outgoing/caller.wat")).unwrap();
    fs::write(bench.path("caller.wasm"), component).unwrap();
    bench
}

/// A deployed `caller.wasm`, behind a `forward` at its only host, the node `a`.
struct Caller<'a> {
    bench: &'a Bench,
    name: &'a str,
    address: String,
    _forward: Running,
}

impl<'a> Caller<'a> {
    async fn deploy(bench: &'a Bench, name: &'a str, flags: &str) -> Self {
        let line = format!("deploy caller.wasm --name {name} --key k --copies 0 {flags}");
        bench.json(&format!("--socket a/s {line}")).await;

        let line = format!("forward {name} 0:80 --key k");
        let (forward, ready) = Running::ready(bench, "a", &line).await;
        Self {
            bench,
            name,
            address: ready["listen"][0].as_str().unwrap().to_owned(),
            _forward: forward,
        }
    }

    /// The component's response after it has requested `url`.
    async fn call(&self, url: &str) -> String {
        let path = url.replace("https://", "/s/").replace("http://", "/p/");
        let mut client = TcpStream::connect(&self.address).await.unwrap();
        let request = format!("GET {path} HTTP/1.0\r\nHost: a\r\n\r\n");
        client.write_all(request.as_bytes()).await.unwrap();

        let mut response = String::new();
        let read = client.read_to_string(&mut response);
        ends(url, read).await.unwrap();
        response
    }

    /// Expects `status`, and then a line of the log with `url` and all `words`.
    async fn fails(&self, url: &str, status: &str, words: &[&str]) {
        assert_has(&format!("{url}: {}", self.call(url).await), status);
        self.logs(url, words).await;
    }

    async fn logs(&self, url: &str, words: &[&str]) {
        let command = format!("--socket a/s app logs {}", self.name);
        let matches =
            |line: &str| line.contains(url) && words.iter().all(|word| line.contains(word));
        until(&format!("{url}: {words:?}"), async || {
            self.bench.text(&command).await.lines().any(matches)
        })
        .await;
    }
}

/// Starts a web server on loopback, and returns its port.
async fn start_server() -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let answer = async |mut client: BufReader<TcpStream>| {
        while client.read_line(&mut String::new()).await? > 2 {}
        client
            .write_all(b"HTTP/1.0 200 OK\r\n\r\nprivate data")
            .await
    };

    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(answer(BufReader::new(client)));
        }
    });
    port
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs opus-apphost"]
async fn private_service_needs_its_audience_or_named_hosts_and_a_permit() {
    const URL: &str = "http://db.opus";
    let bench = with_caller();
    let host = bench.local("a", "").await;
    let _server_node = bench.join("b", &host, "").await;
    bench.json("id new --out k").await;

    let port = start_server().await;
    let share = format!("share --name db --key k --private 80:{port}");
    let _share = Running::ready(&bench, "b", &share).await;
    let named = Caller::deploy(&bench, "named", "--private").await;
    let open = Caller::deploy(&bench, "open", "").await;

    let fix = ["app access db.", "--add"];
    named.fails(URL, DENIED, &fix).await;

    let node = format!("--node {}", host.id().await);
    let line = format!("--socket b/s app permit db --role connect --key k {node}");
    let line = format!("forward db 0 --permit {}", bench.text(&line).await);
    drop(Running::ready(&bench, "a", &line).await);
    assert_has(&named.call(URL).await, "private data");
    open.fails(URL, DENIED, &fix).await;

    let line = format!("--socket b/s app revoke db --key k {node}");
    bench.json(&line).await;
    until("a denial", async || named.call(URL).await.contains(DENIED)).await;

    let line = format!(
        "--socket b/s app access db --key k --add {}",
        host.id().await
    );
    bench.json(&line).await;
    until("an answer", async || {
        open.call(URL).await.contains("private data")
    })
    .await;
}
