//! The replica's end of a tunnel.

use std::{collections::BTreeMap, io, time::Duration};

use futures::{AsyncReadExt, AsyncWriteExt, FutureExt, StreamExt, stream::select};
use libp2p::Stream;
use opus_core::{NodeId, OverlayId};
use opus_site::routes::{Target, Unreached};
use opus_transport::traffic::{Counted, Payload, SendReason};
use tokio::{task::AbortHandle, time::timeout};

use super::{
    ClientOrigin, Tunnels,
    legacy::{self, ACCEPTED, LegacyStream, REFUSED},
    muxer::{Channel, Muxer},
    program,
    proxy::proxy,
};

/// Timeout for reading the service id of version 1.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// The task of the tunnel from one peer. It ends when this is dropped.
struct InboundTunnel(AbortHandle);

impl Drop for InboundTunnel {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Serves the tunnels of peers until dropped.
pub async fn serve(tunnels: Tunnels) {
    let inbound = tunnels.handle().ask(|core| core.replicas().take_inbound());
    let Ok(Some((legacy, current))) = inbound.await else {
        return;
    };
    let mut inbound = select(legacy.map(|it| (it, true)), current.map(|it| (it, false)));
    let mut open: BTreeMap<(NodeId, bool), InboundTunnel> = BTreeMap::new();
    while let Some(((peer, socket), is_legacy)) = inbound.next().await {
        let task = if is_legacy {
            accept_legacy(tunnels.clone(), peer, socket).boxed()
        } else {
            accept(tunnels.clone(), peer, socket).boxed()
        };
        open.retain(|_, tunnel| !tunnel.0.is_finished());
        // A peer has one tunnel, so a new one replaces its broken predecessor.
        let task = InboundTunnel(tokio::spawn(task).abort_handle());
        open.insert((peer, is_legacy), task);
    }
}

async fn accept(tunnels: Tunnels, peer: NodeId, socket: Stream) {
    let muxer = Muxer::new(tunnels.clients().budget.clone());
    let on_open = move |channel: Channel, target| {
        let Some(permit) = tunnels.clients().try_admit(tunnels.handle()) else {
            return channel.reply(Err(Unreached::Full));
        };
        let tunnels = tunnels.clone();
        opus_transport::task::spawn(async move {
            if let Err(error) = serve_channel(&tunnels, peer, channel, target).await {
                tracing::debug!(?peer, %error, "failed to serve a tunnel client");
            }
            drop(permit);
        });
    };
    muxer.run(socket, Some(Box::new(on_open))).await;
}

async fn serve_channel(
    tunnels: &Tunnels,
    peer: NodeId,
    channel: Channel,
    target: Target,
) -> io::Result<()> {
    let origin = ClientOrigin {
        node: peer,
        address: None,
    };
    let program = program::reach(tunnels.handle(), target, origin).await;
    channel.reply(program.as_ref().map(drop).map_err(|why| *why));
    let mut program = program.map_err(io::Error::other)?;
    let payload = Payload::own(target.service, SendReason::Attached, Some(peer));
    let mut client = channel.counted(tunnels.handle().traffic(), payload);
    proxy(&mut client, &mut *program, tunnels.clients()).await
}

async fn accept_legacy(tunnels: Tunnels, peer: NodeId, socket: Stream) {
    let on_open = |stream| {
        // Dropping the stream resets it, and its gateway tries another replica.
        let Some(permit) = tunnels.clients().try_admit(tunnels.handle()) else {
            return;
        };
        let tunnels = tunnels.clone();
        opus_transport::task::spawn(async move {
            if let Err(error) = serve_stream(&tunnels, peer, stream).await {
                tracing::debug!(?peer, %error, "failed to serve a tunnel client");
            }
            drop(permit);
        });
    };
    legacy::accept(socket, on_open).await;
}

async fn serve_stream(
    tunnels: &Tunnels,
    peer: NodeId,
    mut stream: yamux::Stream,
) -> io::Result<()> {
    let mut service = [0; 8];
    timeout(HANDSHAKE_TIMEOUT, stream.read_exact(&mut service)).await??;
    let service = OverlayId(u64::from_be_bytes(service));
    let origin = ClientOrigin {
        node: peer,
        address: None,
    };
    match program::reach(tunnels.handle(), Target::first_of(service), origin).await {
        Ok(mut program) => {
            stream.write_all(&[ACCEPTED]).await?;
            let payload = Payload::own(service, SendReason::Attached, Some(peer));
            let stream = Counted::new(stream, tunnels.handle().traffic(), Some(payload));
            let mut client = LegacyStream::new(stream, None);
            proxy(&mut client, &mut *program, tunnels.clients()).await
        }
        Err(why) => {
            stream.write_all(&[REFUSED]).await?;
            stream.close().await?;
            Err(io::Error::other(why))
        }
    }
}
