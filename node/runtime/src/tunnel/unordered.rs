//! Moves the datagrams of a session over QUIC, on the connection of its urgent lane.

use std::{future::poll_fn, time::Duration};

use futures::{AsyncReadExt, AsyncWriteExt, StreamExt};
use libp2p::Stream;
use opus_swarm::{
    frames::{Arrivals, TimedTransport},
    meter::Direction,
};
use opus_transport::{
    net::quic::Inbox,
    traffic::{Traffic, timed_transport},
};
use opus_tunnel::{Side, Slot, SubstreamId};
use tokio::time::sleep;

use super::{muxer::Muxer, substream};

/// A datagram that is too large for a packet takes a stream, which is reset after this time.
const LIFETIME: Duration = Duration::from_millis(250);

/// A channel's number, the largest body, and one byte that makes a longer one invalid.
const READ_BYTES_MAX: u64 = 4 + (64 << 10);

/// Streams that are read at once. Overflow: further ones wait.
const READING_MAX: usize = 64;

/// Interval at which a new download limit is noticed.
const LIMIT_INTERVAL: Duration = Duration::from_secs(2);

/// Like [`substream::run`]. On an urgent lane over QUIC, it also carries the datagrams.
pub(super) async fn run_with(traffic: Traffic, muxer: Muxer, id: SubstreamId, mut socket: Stream) {
    let inbox = match muxer.with(|session| session.side()) {
        Side::Dialler => Inbox::TunnelDialler,
        Side::Listener => Inbox::TunnelListener,
    };
    let transport = if id.slot == Slot::URGENT {
        timed_transport(&mut socket, inbox)
    } else {
        None
    };

    let lane = substream::run(muxer.clone(), id, socket);
    let Some(transport) = transport else {
        return lane.await;
    };

    let arrivals = transport.arrivals();
    let datagrams = async {
        tokio::join!(
            receive(&muxer, arrivals),
            send(&muxer, id, transport),
            announce(&traffic, &muxer, id)
        )
    };
    tokio::select! {
        () = lane => {}
        _ = datagrams => {}
    }
}

/// Only a substream can hold its sender to the owner's download limit.
async fn announce(traffic: &Traffic, muxer: &Muxer, id: SubstreamId) -> ! {
    loop {
        let limit = traffic.meter().rate(Direction::Down);
        muxer
            .with(|session| session.take_datagrams(id, limit.is_none_or(|limit| limit.is_default)));

        sleep(LIMIT_INTERVAL).await;
    }
}

async fn receive(muxer: &Muxer, arrivals: Arrivals) {
    arrivals
        .for_each_concurrent(READING_MAX, |arrival| async {
            let mut datagram = Vec::with_capacity(2 << 10);
            if arrival
                .take(READ_BYTES_MAX)
                .read_to_end(&mut datagram)
                .await
                .is_ok()
            {
                muxer.with(|session| session.on_datagram(&datagram));
            }
        })
        .await;
}

async fn send(muxer: &Muxer, id: SubstreamId, mut transport: Box<dyn TimedTransport>) -> ! {
    loop {
        let datagram = poll_fn(|cx| muxer.poll_datagram(cx, id)).await;

        if !transport.send_datagram(&datagram) {
            let mut stream = transport.open(LIFETIME);
            if stream.write_all(&datagram).await.is_ok() {
                drop(stream.close().await);
            }
        }
    }
}
