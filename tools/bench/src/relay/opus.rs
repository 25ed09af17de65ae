//! The Opus side: full nodes in a chain over TCP with TLS and yamux, with programs on IPC.
//!
//! Each node runs the daemon's behaviour in its own runtime with the daemon's thread count. The
//! chain is configured directly in the data plane, because an overlay would choose a shorter tree.
//! Frames use the complete class, which is lossless and applies back-pressure.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, ensure};
use libp2p::{Multiaddr, identity::Keypair};
use opus_core::{NodeId, OverlayId, Seed};
use opus_model::Class;
use opus_relay::Command;
use opus_runtime::{Handle, MachineConfigs, Parts, Runtime};
use opus_transport::net::{Guard, NetOptions, addr::Policy, transport};
use tokio::{
    sync::oneshot,
    time::{Instant, sleep},
};

use super::{host::Host, ipc, line::Line};

const OVERLAY: OverlayId = OverlayId(7);
const KEY: [u8; 32] = [9; 32];
/// The attachment of the program that receives.
const SINK: u32 = 1;
/// Startup timeout of a node.
const START_LIMIT: Duration = Duration::from_secs(20);

/// A running node. Its threads end when the last handle is gone.
struct Node {
    handle: Handle,
    address: Multiaddr,
    host: Host,
}

/// Nodes in a line, `relays` of them between the first and the last.
pub(super) async fn start(relays: usize) -> anyhow::Result<Line> {
    let mut nodes = Vec::new();
    for index in 0..relays + 2 {
        nodes.push(Node::start(index).await?);
    }
    for pair in nodes.windows(2) {
        connect(&pair[1], &pair[0]).await?;
    }
    let ids: Vec<NodeId> = nodes.iter().map(|node| node.handle.me()).collect();
    for (index, node) in nodes.iter().enumerate() {
        let parent = index.checked_sub(1).map(|above| ids[above]);
        let children = ids.get(index + 1).copied().into_iter().collect();
        node.join(ids[0], parent, children);
    }
    let (first, last) = (&nodes[0], &nodes[relays + 1]);
    last.handle.data().open_queue(SINK);
    last.command(Command::Sink {
        overlay: OVERLAY,
        att: SINK,
        resume: None,
    });
    let publisher = ipc::publisher(first.plane()).await?;
    let subscriber = ipc::subscriber(last.plane()).await?;
    let middle = nodes[1..=relays].iter();
    let meters = middle.map(|node| node.host.meter()).collect();
    Ok(Line::new(publisher, subscriber, meters, nodes))
}

async fn connect(from: &Node, to: &Node) -> anyhow::Result<()> {
    let (peer, address) = (opus_swarm::peer_id(&to.handle.me()), to.address.clone());
    from.handle
        .ask(move |core| core.dial(peer, address))
        .await?;
    Ok(())
}

impl Node {
    async fn start(index: usize) -> anyhow::Result<Self> {
        let (ready, started) = oneshot::channel();
        let host = Host::start(&format!("opus-{index}"), move || async move {
            match build(index as u64) {
                Ok((node, handle)) => {
                    drop(ready.send(Ok(handle)));
                    Box::pin(node.run()).await;
                }
                Err(error) => drop(ready.send(Err(error))),
            }
        })?;
        let handle = started.await.context("the node's thread ended")??;
        let began = Instant::now();
        let address = loop {
            if let Some(address) = handle.ask(|core| core.listening().pop()).await? {
                break address;
            }
            ensure!(began.elapsed() < START_LIMIT, "a node does not listen");
            sleep(Duration::from_millis(5)).await;
        };
        Ok(Self {
            handle,
            address,
            host,
        })
    }

    fn command(&self, command: Command) {
        self.handle.data().command(command);
    }

    /// Configures the node's position in the chain.
    fn join(&self, source: NodeId, parent: Option<NodeId>, children: Vec<NodeId>) {
        self.command(Command::Open {
            overlay: OVERLAY,
            class: Class::Complete,
            key: KEY,
        });
        self.command(Command::Root {
            overlay: OVERLAY,
            source,
        });
        if parent.is_none() {
            self.command(Command::Source {
                overlay: OVERLAY,
                seq_first: 1,
            });
        }
        self.command(Command::Edges {
            overlay: OVERLAY,
            parent,
            children,
        });
    }

    /// Returns the parts of the node that serve a program.
    fn plane(&self) -> ipc::DataPlane {
        ipc::DataPlane {
            data: Arc::clone(self.handle.data()),
            runtime: self.host.runtime().clone(),
            me: self.handle.me(),
            overlay: OVERLAY,
            sink: SINK,
        }
    }
}

fn build(index: u64) -> anyhow::Result<(Runtime, Handle)> {
    let seed = Seed::new(1).derive("line", index);
    let keypair = Keypair::ed25519_from_bytes(seed.bytes())?;
    let guard = Guard::new(Policy::Any, &[]);
    let (transport, relay_client) = transport::real(&keypair, None, false, guard.clone())?;
    let options = NetOptions {
        listen: vec!["/ip4/127.0.0.1/tcp/0".parse()?],
        ..NetOptions::isolated()
    };
    Ok(Runtime::new(Parts {
        keypair,
        transport,
        line: None,
        relay_client,
        guard,
        options,
        machines: MachineConfigs::default(),
        boots: 1,
        seed,
    })?)
}
