//! The replica's end of a tunnel of version 1.

use std::{future::poll_fn, io, time::Duration};

use futures::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use opus_core::{NodeId, OverlayId};
use opus_places::{Claimant, Door};
use opus_site::routes::Target;
use opus_transport::{
    task::spawn,
    traffic::{Counted, Payload, SendReason},
};
use tokio::time::timeout;
use yamux::{Connection, Mode, Stream};

use super::stream::{ACCEPTED, LegacyStream, POLL_INTERVAL, REFUSED, config};
use crate::tunnel::{ClientOrigin, Tunnels, program, proxy::proxy};

/// Timeout for reading the service id.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// Total growth of the receive windows, bytes. It is lower than at the gateway, because an
/// untrusted peer influences the measured round trip.
const UPLOAD_WINDOW_GROWTH: usize = 4 << 20;

/// Connects each client of `peer` to a local replica, until the tunnel closes.
pub(in crate::tunnel) async fn serve_tunnel(
    tunnels: Tunnels,
    peer: NodeId,
    socket: libp2p::Stream,
) {
    let claimant = Claimant::new(Door::Node(peer), None);
    let on_open = |stream| {
        // Dropping the stream resets it, and its gateway tries another replica.
        let Some(permit) = tunnels.try_admit(claimant) else {
            return;
        };
        let tunnels = tunnels.clone();
        spawn(async move {
            if let Err(error) = permit.during(serve_stream(&tunnels, peer, stream)).await {
                tracing::debug!(?peer, %error, "failed to serve a tunnel client");
            }
        });
    };
    accept(socket, on_open).await;
}

/// Passes each new stream to `client` until the tunnel closes.
async fn accept<T>(socket: T, mut client: impl FnMut(Stream))
where
    T: AsyncRead + AsyncWrite + Unpin,
{
    let mut muxer = Connection::new(socket, config(UPLOAD_WINDOW_GROWTH), Mode::Server);
    loop {
        match timeout(POLL_INTERVAL, poll_fn(|cx| muxer.poll_next_inbound(cx))).await {
            Ok(Some(Ok(stream))) => client(stream),
            Ok(Some(Err(_)) | None) => return,
            Err(_) => {}
        }
    }
}

async fn serve_stream(tunnels: &Tunnels, peer: NodeId, mut stream: Stream) -> io::Result<()> {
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
            proxy(&mut client, &mut *program, tunnels.clients(), || ()).await
        }
        Err(why) => {
            stream.write_all(&[REFUSED]).await?;
            stream.close().await?;
            Err(io::Error::other(why))
        }
    }
}
