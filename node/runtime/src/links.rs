//! Opens a substream on the best connection to a peer, and seeks one if there is none.
//!
//! Users only say that they need the peer. [`opus_tunnel::PeerPath`] decides when to dial it.

use std::time::Duration;

use libp2p::Stream;
use opus_core::NodeId;
use opus_tunnel::Carrier;
use tokio::time::{sleep, timeout};

use crate::{
    Handle,
    paths::{LinkPath, LinkProtocol},
};

/// Time after which a connection that does not answer is checked.
const OPEN_TIMEOUT: Duration = Duration::from_secs(3);
/// Bounds of the interval between two looks for a connection.
const POLL_INTERVALS: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(1));

/// A new substream.
#[derive(Debug)]
pub struct OpenLink {
    pub stream: Stream,
    pub path: LinkPath,
    /// The time that the peer took to accept it.
    pub round_trip: Duration,
}

/// Tries until it succeeds.
pub async fn open(handle: &Handle, peer: NodeId, protocol: LinkProtocol) -> OpenLink {
    let begun = handle.clock().now();
    let mut is_first = true;
    loop {
        let dials = std::mem::take(&mut is_first);
        let opening = handle.ask(move |core| {
            core.need(peer);
            if dials {
                core.paths().dial_known(peer);
            }
            (core.now(), core.paths().open_link(peer, protocol))
        });

        if let Ok((asked_at, Some((path, opening)))) = opening.await {
            if let Ok(Ok(stream)) = timeout(OPEN_TIMEOUT, opening).await {
                return OpenLink {
                    stream,
                    path,
                    round_trip: handle.clock().now().since(asked_at),
                };
            }
            check(handle, peer);
        }

        // Most dials succeed within a few round trips, whereas a dead peer is needed for hours.
        let (shortest, longest) = POLL_INTERVALS;
        sleep((handle.clock().now().since(begun) / 16).clamp(shortest, longest)).await;
    }
}

/// Returns once a substream on `path` should move to a direct connection, if ever.
pub(crate) async fn until_better(handle: &Handle, peer: NodeId, path: LinkPath) {
    if path.carrier != Carrier::Circuit {
        return std::future::pending().await;
    }

    loop {
        sleep(POLL_INTERVALS.1 / 2).await;
        let is_direct = handle.ask(move |core| {
            core.need(peer);
            core.paths().is_direct(peer)
        });
        if is_direct.await == Ok(true) {
            return;
        }
    }
}

/// Closes the dead connections to a peer that has not answered. It may have restarted.
pub(crate) fn check(handle: &Handle, peer: NodeId) {
    handle.order(move |core| {
        if core.paths().is_connected(peer) {
            core.paths().check(peer);
        }
    });
}
