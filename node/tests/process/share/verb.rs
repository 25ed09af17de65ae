//! `forward` and the permits of `share`, as the tests use them.

use std::net::SocketAddr;

use serde_json::Value;

use crate::bench::{Bench, Node, Running};

/// Starts `forward` with one port, and returns the address that it listens on.
pub(super) async fn start_forward(bench: &Bench, node: &str, line: &str) -> (Running, SocketAddr) {
    let (forward, ready) = Running::ready(bench, node, &format!("forward {line}")).await;
    (
        forward,
        ready["listen"][0].as_str().unwrap().parse().unwrap(),
    )
}

/// The arguments of `share` for a replica of `app` at `node`, with a permit from the default key.
pub(super) async fn with_permit(bench: &Bench, app: &Value, node: &Node) -> String {
    let (app, peer) = (app.as_str().unwrap(), node.id().await);
    let key = ".config/opus/owner.key";
    let line = format!("--socket a/s app permit {app} --node {peer} --role serve --key {key}");
    let permit = bench.text(&line).await;
    format!("--name {app} --permit {}", permit.trim())
}
