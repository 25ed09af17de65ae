//! A chain of full nodes on loopback sockets, for benchmarks of the data path.
//!
//! The chain is configured directly in the data plane, because an overlay would choose a shorter
//! tree. Frames use the complete class, so the slowest node paces the source and no frame is lost.

use std::time::Duration;

use anyhow::{Context, ensure};
use futures::{FutureExt, future::BoxFuture};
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

/// The overlay of the chain. The first node is its source.
pub const OVERLAY: OverlayId = OverlayId(7);
/// The attachment that receives the frames at the last node.
pub const SINK: u32 = 1;
const KEY: [u8; 32] = [9; 32];
/// Startup timeout of a node.
const START_LIMIT: Duration = Duration::from_secs(20);

/// A running node of a chain. It ends with its last handle.
#[derive(Debug)]
pub struct ChainNode<H> {
    /// The node.
    pub handle: Handle,
    /// The threads that run it.
    pub host: H,
}

/// Starts `length` nodes that listen on `listen`, and connects each to its predecessor.
///
/// `host` receives each node's index and its future, which it must run in a tokio runtime.
pub async fn start<H>(
    length: usize,
    listen: &str,
    host: impl Fn(usize, BoxFuture<'static, ()>) -> anyhow::Result<H>,
) -> anyhow::Result<Vec<ChainNode<H>>> {
    let mut nodes: Vec<ChainNode<H>> = Vec::new();
    for index in 0..length {
        let (ready, started) = oneshot::channel();
        let host = host(index, run(index, listen.parse()?, ready).boxed())?;
        let handle = started.await.context("the node's thread ended")??;
        if let Some(parent) = nodes.last() {
            let address = address_of(&parent.handle).await?;
            let peer = opus_swarm::peer_id(&parent.handle.me());
            handle.ask(move |core| core.dial(peer, address)).await?;
        }
        nodes.push(ChainNode { handle, host });
    }
    let ids: Vec<NodeId> = nodes.iter().map(|node| node.handle.me()).collect();
    for (index, node) in nodes.iter().enumerate() {
        join(&node.handle, &ids, index);
    }
    Ok(nodes)
}

/// Builds the node in its own runtime, to which its sockets are bound, and runs it.
async fn run(index: usize, listen: Multiaddr, ready: oneshot::Sender<anyhow::Result<Handle>>) {
    match build(index, listen) {
        Ok((node, handle)) => {
            drop(ready.send(Ok(handle)));
            node.run().await;
        }
        Err(error) => drop(ready.send(Err(error))),
    }
}

fn build(index: usize, listen: Multiaddr) -> anyhow::Result<(Runtime, Handle)> {
    let seed = Seed::new(1).derive("chain", index as u64);
    let keypair = Keypair::ed25519_from_bytes(seed.bytes())?;
    let guard = Guard::new(Policy::Any, &[]);
    let (transport, relay_client) = transport::real(&keypair, None, false, guard.clone())?;
    let options = NetOptions {
        listen: vec![listen],
        ..NetOptions::isolated()
    };
    Ok(Runtime::new(Parts {
        gatekeeper: None,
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

async fn address_of(node: &Handle) -> anyhow::Result<Multiaddr> {
    let began = Instant::now();
    loop {
        if let Some(address) = node.ask(|core| core.listening().pop()).await? {
            return Ok(address);
        }
        ensure!(began.elapsed() < START_LIMIT, "a node does not listen");
        sleep(Duration::from_millis(5)).await;
    }
}

/// Configures `node` for position `index` of `chain`.
fn join(node: &Handle, chain: &[NodeId], index: usize) {
    let data = node.data();
    data.command(Command::Open {
        overlay: OVERLAY,
        class: Class::Complete,
        key: KEY,
    });
    data.command(Command::Root {
        overlay: OVERLAY,
        source: chain[0],
    });
    if index == 0 {
        data.command(Command::Source {
            overlay: OVERLAY,
            seq_first: 1,
        });
    }
    data.command(Command::Edges {
        overlay: OVERLAY,
        parent: index.checked_sub(1).map(|above| chain[above]),
        children: chain.get(index + 1).copied().into_iter().collect(),
    });
    if index + 1 == chain.len() {
        data.open_queue(SINK);
        data.command(Command::Sink {
            overlay: OVERLAY,
            att: SINK,
            resume: None,
        });
    }
}
