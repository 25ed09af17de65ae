//! `/opus/member/1` on each new connection, before the swarm sees it.
//!
//! Each end writes on its own first substream, because the roles of dialler and listener are
//! ambiguous after hole punching. A message is CBOR, after its length in two bytes.

use std::{future::poll_fn, io, task::Poll, time::Duration};

use futures::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use libp2p::{
    PeerId,
    core::{
        Transport,
        muxing::{StreamMuxerBox, StreamMuxerExt, SubstreamBox},
    },
};
use opus_config::wall_clock::since_1970;
use opus_core::codec;
use opus_member::{Hello, LIMITS, Refusal};
use opus_transport::net::Connections;
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::timeout;

use super::{gatekeeper::Gatekeeper, muxer::MemberMuxer};

/// A proposal of multistream-select, which other nodes decline like any unknown protocol.
/// It is frozen like the messages, so it has no number of the wire.
const PREAMBLE: [u8; 36] = *b"\x13/multistream/1.0.0\n\x0f/opus/member/1\n";

/// Longest exchange; as long as the handshake before it.
const EXCHANGE_MAX: Duration = Duration::from_secs(10);
/// Longest wait for a refused peer to read the reason. Closing discards undelivered bytes.
const LINGER_MAX: Duration = Duration::from_secs(2);

/// Lets only the connections between two members pass.
pub(crate) fn members_only(transport: Connections, gatekeeper: Gatekeeper) -> Connections {
    let checked = transport.and_then(move |(peer, muxer), _| async move {
        let muxer = timeout(EXCHANGE_MAX, exchange(gatekeeper, peer, muxer)).await??;
        Ok::<_, io::Error>((peer, muxer))
    });
    checked.boxed()
}

async fn exchange(
    gatekeeper: Gatekeeper,
    peer: PeerId,
    mut muxer: StreamMuxerBox,
) -> io::Result<StreamMuxerBox> {
    let node = opus_swarm::node_id(&peer).ok_or_else(|| io::Error::other(Refusal::Stranger))?;
    let mut outbound = poll_fn(|cx| muxer.poll_outbound_unpin(cx)).await?;
    let own = gatekeeper.read().hello(node);
    driven(&mut muxer, write(&mut outbound, &PREAMBLE, &own)).await?;
    let mut inbound = poll_fn(|cx| muxer.poll_inbound_unpin(cx)).await?;
    let hello = driven(&mut muxer, read_hello(&mut inbound)).await?;

    let now_s = since_1970().as_secs();
    let sent = gatekeeper.change(|it| it.answer(now_s, node, &hello));
    if sent.certificate.is_some() {
        // After a crash, the inviter must still know that the code was used.
        driven(&mut muxer, gatekeeper.flush_guests()).await?;
        tracing::info!(%peer, "admitted a node to the network");
    }
    driven(&mut muxer, write(&mut outbound, &[], &sent)).await?;
    // This fails if the peer has read everything and has dropped its end.
    drop(driven(&mut muxer, outbound.close()).await);
    let received = driven(&mut muxer, read(&mut inbound)).await?;

    match gatekeeper.change(|it| it.conclude(now_s, node, &hello, &sent, received)) {
        Ok(inviter) => {
            gatekeeper.flush_later();
            Ok(MemberMuxer::boxed(muxer, gatekeeper, node, inviter))
        }
        Err(refusal) => {
            drop(timeout(LINGER_MAX, poll_fn(|cx| muxer.poll_inbound_unpin(cx))).await);
            Err(io::Error::other(refusal))
        }
    }
}

/// Awaits `task` while it polls `muxer`, without which yamux moves no bytes.
async fn driven<T>(
    muxer: &mut StreamMuxerBox,
    task: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let mut task = std::pin::pin!(task);
    poll_fn(|cx| {
        let event = muxer.poll_unpin(cx);
        // The last bytes may arrive together with the end of the connection.
        match (task.as_mut().poll(cx), event) {
            (Poll::Pending, Poll::Ready(Err(error))) => Poll::Ready(Err(error)),
            (step, _) => step,
        }
    })
    .await
}

async fn write(to: &mut SubstreamBox, preamble: &[u8], message: &impl Serialize) -> io::Result<()> {
    let bytes = codec::encode(message);
    let length = u16::try_from(bytes.len()).map_err(io::Error::other)?;
    to.write_all(&[preamble, &length.to_be_bytes(), &bytes].concat())
        .await?;
    to.flush().await
}

pub(super) async fn read_hello(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Hello> {
    let mut preamble = [0; PREAMBLE.len()];
    from.read_exact(&mut preamble).await?;
    if preamble != PREAMBLE {
        return Err(io::Error::other("it is not in a closed network"));
    }
    read(from).await
}

pub(super) async fn read<T: DeserializeOwned>(
    from: &mut (impl AsyncRead + Unpin),
) -> io::Result<T> {
    let mut length = [0; 2];
    from.read_exact(&mut length).await?;
    let length = usize::from(u16::from_be_bytes(length));
    if length > LIMITS.bytes {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut bytes = vec![0; length];
    from.read_exact(&mut bytes).await?;
    codec::decode(&bytes, LIMITS).map_err(io::Error::other)
}
