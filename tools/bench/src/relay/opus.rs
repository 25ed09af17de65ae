//! The Opus side: full nodes in a chain over TCP with TLS and yamux, with programs on IPC.
//!
//! Each node runs the daemon's behaviour in its own runtime with the daemon's thread count.

use std::sync::Arc;

use opus_lab::chain::{self, ChainNode};

use super::{host::Host, ipc, line::Line};

/// Nodes in a line, `relays` of them between the first and the last.
pub(super) async fn start(relays: usize) -> anyhow::Result<Line> {
    let nodes = chain::start(relays + 2, "/ip4/127.0.0.1/tcp/0", |index, node| {
        Host::start(&format!("opus-{index}"), move || node)
    });
    let nodes = nodes.await?;
    let publisher = ipc::publisher(plane(&nodes[0])).await?;
    let subscriber = ipc::subscriber(plane(&nodes[relays + 1])).await?;
    let middle = nodes[1..=relays].iter();
    let meters = middle.map(|node| node.host.meter()).collect();
    Ok(Line::new(publisher, subscriber, meters, nodes))
}

/// Returns the parts of the node that serve a program.
fn plane(node: &ChainNode<Host>) -> ipc::DataPlane {
    ipc::DataPlane {
        data: Arc::clone(node.handle.data()),
        runtime: node.host.runtime().clone(),
        me: node.handle.me(),
        overlay: chain::OVERLAY,
        sink: chain::SINK,
    }
}
