//! Serves the substreams that other nodes open to this node's stores.
//!
//! Nodes that a local copy's spec names have limits of their own, so no stranger can delay them.

use std::{collections::BTreeMap, io, pin::pin, sync::Arc, time::Duration};

use futures::{AsyncReadExt, FutureExt, StreamExt, io::BufReader, stream};
use libp2p::Stream;
use opus_core::NodeId;
use opus_store::{ReadTurns, Stores};
use opus_transport::task::spawn;
use tokio::{
    sync::{Semaphore, mpsc},
    task::{JoinHandle, coop::unconstrained},
    time::{sleep, timeout},
};

use super::frames::{self, Frame, Header};
use crate::runtime::Handle;

/// Substreams of one peer: three lanes and their successors. Overflow: the oldest ends.
const PEER_SUBSTREAMS_MAX: usize = 6;
/// Peers from which on strangers are refused.
const PEERS_MAX: usize = 512;
/// Concurrent requests on the substream of a named node, and of a stranger. Further ones wait.
const NAMED_REQUESTS_MAX: usize = 1_024;
const STRANGER_REQUESTS_MAX: usize = 64;
/// Bytes of the large requests of all named nodes, and of all strangers. Further ones wait.
const NAMED_BYTES_MAX: usize = 32 << 20;
const STRANGER_BYTES_MAX: usize = 8 << 20;
/// Heartbeats and other requests up to this size never wait for memory.
const SMALL_BYTES_MAX: u32 = 1 << 10;
/// Time for a request's bytes, and between two requests. A link closes sooner when it is idle.
const READ_TIMEOUT: Duration = Duration::from_secs(90);
const CLOSE_TIME: Duration = Duration::from_millis(50);
/// Replies that wait for the substream. Overflow: requests wait.
const REPLIES_MAX: usize = 8;
const READ_BUFFER_BYTES: usize = 2 << 10;

#[derive(Clone)]
struct Limits {
    requests_max: usize,
    bytes: Arc<Semaphore>,
}

pub(super) async fn serve(handle: Handle, stores: Arc<Stores>) {
    let Ok(Some(mut inbound)) = handle.ask(|core| core.paths().take_store_links()).await else {
        return;
    };
    let limits = |requests_max, bytes| Limits {
        requests_max,
        bytes: Arc::new(Semaphore::new(bytes)),
    };
    let named = limits(NAMED_REQUESTS_MAX, NAMED_BYTES_MAX);
    let strangers = limits(STRANGER_REQUESTS_MAX, STRANGER_BYTES_MAX);

    let mut open: BTreeMap<NodeId, Vec<JoinHandle<()>>> = BTreeMap::new();
    while let Some((peer, socket)) = inbound.next().await {
        open.retain(|_, tasks| {
            tasks.retain(|task| !task.is_finished());
            !tasks.is_empty()
        });
        let is_named = stores.names(peer);
        if !is_named && open.len() >= PEERS_MAX {
            continue;
        }

        let tasks = open.entry(peer).or_default();
        if tasks.len() == PEER_SUBSTREAMS_MAX {
            tasks.remove(0).abort();
        }
        let limits = if is_named { &named } else { &strangers };
        let served = serve_substream(Arc::clone(&stores), peer, socket, limits.clone());
        let (handle, stores) = (handle.clone(), Arc::clone(&stores));
        tasks.push(spawn(async move {
            let result = served.await;
            tracing::debug!(?peer, ?result, "a substream to the stores has ended");
            if is_named && is_gone(&handle, peer).await {
                stores.on_closed(peer);
            }
        }));
    }
}

/// Whether `peer` has no connection. The swarm reports a closed one just after its substreams.
async fn is_gone(handle: &Handle, peer: NodeId) -> bool {
    sleep(CLOSE_TIME).await;
    let is_gone = handle.ask(move |core| !core.paths().is_connected(peer));
    is_gone.await == Ok(true)
}

async fn serve_substream(
    stores: Arc<Stores>,
    peer: NodeId,
    socket: Stream,
    limits: Limits,
) -> io::Result<()> {
    let (input, output) = socket.split();
    let input = BufReader::with_capacity(READ_BUFFER_BYTES, input);
    let (stores, bytes, turns) = (&stores, &limits.bytes, &ReadTurns::default());

    let requests = stream::unfold(input, |mut input| async move {
        let header = timeout(READ_TIMEOUT, Header::read(&mut input))
            .await
            .ok()?
            .ok()?;
        let counted = if header.length > SMALL_BYTES_MAX {
            header.length
        } else {
            0
        };
        let memory = match counted {
            0 => None,
            counted => Some(Arc::clone(bytes).acquire_many_owned(counted).await.ok()?),
        };

        let frame = timeout(READ_TIMEOUT, header.read_rest(&mut input))
            .await
            .ok()?
            .ok()?;
        Some(((frame, memory), input))
    })
    .boxed();
    // With tokio's budget, a request could be suspended before it has taken its place in line.
    let replies = requests.map(|(Frame { number, message }, memory)| {
        let reply = stores.serve(peer, message, turns).boxed();
        unconstrained(reply).map(move |message| {
            drop(memory);
            Frame { number, message }
        })
    });

    let (sender, frames) = mpsc::channel(REPLIES_MAX);
    let answer = async {
        let mut replies = pin!(replies.buffer_unordered(limits.requests_max));
        while let Some(reply) = replies.next().await {
            timeout(READ_TIMEOUT, sender.send(reply))
                .await?
                .map_err(io::Error::other)?;
        }
        Ok(())
    };

    tokio::select! {
        biased;
        result = answer.boxed() => result,
        result = frames::write_all(frames, output) => result,
    }
}
