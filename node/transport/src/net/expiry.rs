//! Makes reservations at circuit relays independent of the wall clocks of both nodes.
//!
//! A relay states the end of a reservation by its own clock. libp2p rejects the reservation if that
//! time seems past, and renews it too late if it seems distant. It offers no hook, so the substream
//! replaces an implausible expiry in the relay's reply.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
    time::UNIX_EPOCH,
};

use futures::{AsyncRead, AsyncWrite};
use libp2p::relay::HOP_PROTOCOL_NAME;
use prost::Message;

/// The request `RESERVE`, with its length.
const RESERVE: [u8; 3] = [2, 8, 0];
/// libp2p's limit on a message, and two bytes of length.
const REPLY_BYTES_MAX: usize = 4_098;
/// The duration that the relays of all releases grant, seconds.
const GRANTED_S: u64 = 3_600;
/// Shortest plausible duration, seconds. It bounds the rate of renewals.
const GRANTED_S_MIN: u64 = 120;

/// A substream. It changes only the reply to a reservation request.
pub(crate) struct LocalExpiry<S> {
    inner: S,
    phase: HopPhase,
}

enum HopPhase {
    New,
    Proposed,
    Receiving(Vec<u8>),
    Corrected(io::Cursor<Vec<u8>>),
    Unrelated,
}

#[derive(Message)]
struct HopReply {
    #[prost(message, optional, tag = "3")]
    reservation: Option<HopReservation>,
}

#[derive(Message)]
struct HopReservation {
    #[prost(uint64, tag = "1")]
    expire: u64,
}

impl<S> LocalExpiry<S> {
    pub(crate) const fn new(inner: S) -> Self {
        let phase = HopPhase::New;
        Self { inner, phase }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for LocalExpiry<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let Self { inner, phase } = self.get_mut();
        while let HopPhase::Receiving(reply) = phase {
            let read = ready!(Pin::new(&mut *inner).poll_read(cx, buf))?;
            reply.extend_from_slice(&buf[..read]);
            // The relay closes the substream after its reply.
            if read == 0 || reply.len() > REPLY_BYTES_MAX {
                let now_s = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
                let reply = corrected(reply, now_s).unwrap_or_else(|| reply.clone());
                *phase = HopPhase::Corrected(io::Cursor::new(reply));
            }
        }
        if let HopPhase::Corrected(reply) = phase {
            return Poll::Ready(io::Read::read(reply, buf));
        }
        Pin::new(inner).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for LocalExpiry<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.phase {
            HopPhase::New if proposes_hop(buf) => self.phase = HopPhase::Proposed,
            HopPhase::Proposed if buf == RESERVE => self.phase = HopPhase::Receiving(Vec::new()),
            // The rest of the proposal.
            HopPhase::Proposed if buf.ends_with(b"\n") => {}
            HopPhase::New | HopPhase::Proposed => self.phase = HopPhase::Unrelated,
            HopPhase::Receiving(_) | HopPhase::Corrected(_) | HopPhase::Unrelated => {}
        }
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_close(cx)
    }
}

fn proposes_hop(bytes: &[u8]) -> bool {
    let line = bytes.trim_ascii_end();
    line.ends_with(HOP_PROTOCOL_NAME.as_ref().as_bytes())
}

/// The reply with an expiry by this node's clock. `None` if it needs no change, or is invalid.
fn corrected(mut reply: &[u8], now_s: u64) -> Option<Vec<u8>> {
    let length = prost::decode_length_delimiter(&mut reply).ok()?;
    let body = reply.get(..length)?;
    let mut patch = HopReply::decode(body).ok()?;
    let expire = &mut patch.reservation.as_mut()?.expire;
    if (GRANTED_S_MIN..=GRANTED_S).contains(&expire.saturating_sub(now_s)) {
        return None;
    }
    *expire = now_s + GRANTED_S;
    let mut bytes = Vec::new();
    prost::encode_length_delimiter(length + patch.encoded_len(), &mut bytes).ok()?;
    // In Protocol Buffers, an appended field overrides the earlier one, and all others stay.
    bytes.extend_from_slice(body);
    bytes.extend(patch.encode_to_vec());
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_only_implausible_expiries() {
        let now_s = 1_800_000_000;
        for (expire, changes) in [
            (0, true),
            (now_s + 5, true),
            (now_s + 3_590, false),
            (u64::MAX, true),
        ] {
            let reservation = Some(HopReservation { expire });
            let reply = HopReply { reservation }.encode_length_delimited_to_vec();
            let read = corrected(&reply, now_s).map(|bytes| {
                let reply = HopReply::decode_length_delimited(&bytes[..]).unwrap();
                reply.reservation.unwrap().expire
            });
            assert_eq!(read, changes.then_some(now_s + 3_600));
            assert_eq!(corrected(&reply[..reply.len() - 1], now_s), None);
        }
    }
}
