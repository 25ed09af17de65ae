//! Commands that would leak or lose something refuse, or keep it.

mod files;
mod machines;
mod sites;
mod variables;

use std::process::{Output, Stdio};

use tokio::io::AsyncWriteExt;

use super::bench::{Bench, Node, Running, ends, send_from};

const AT: &str = "--socket a/s";

/// Starts the node `a`, with the store `api`.
async fn node_with_store(bench: &Bench) -> Node {
    let node = bench.local("a", "--set hosting=all").await;
    bench.text(&format!("{AT} state create api")).await;
    node
}

/// Runs a command with `input` in a pipe.
async fn piped(bench: &Bench, line: &str, input: &[u8]) -> Output {
    let mut command = bench.command(line);
    command.stdin(Stdio::piped());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());

    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(input).await.unwrap();
    ends(line, child.wait_with_output()).await.unwrap()
}

/// The response of the service `site` at the node `a`.
async fn get(bench: &Bench, path: &str) -> String {
    let (_forward, ready) = Running::ready(bench, "a", "forward site 0:80").await;
    let address = ready["listen"][0].as_str().unwrap().parse().unwrap();
    let request = format!("GET {path} HTTP/1.0\r\nHost: a\r\n\r\n");
    let mut stream = send_from([127, 0, 0, 1], address, &request).await.unwrap();

    let mut response = String::new();
    let read = tokio::io::AsyncReadExt::read_to_string(&mut stream, &mut response);
    ends("the response", read).await.unwrap();
    response
}
