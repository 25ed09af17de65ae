//! Reads and writes the frames of one substream.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::{Buf, Bytes, BytesMut};
use futures::{AsyncRead, AsyncWrite};
use libp2p::Stream;
use opus_core::NodeId;

use super::{counters::Counters, plane::Plane, reader::Reader};
use crate::counters::add;

/// Maximum reads per poll, so that other handlers can run.
const READS_MAX: usize = 8;
/// Maximum capacity of the frame list that an idle handler retains.
const FRAMES_IDLE_MAX: usize = 16;

/// Why a channel stops.
pub(super) enum Stop {
    /// A substream failed, so frames may be lost.
    Broken,
    /// The peer broke the protocol.
    Violated(&'static str),
}

impl From<io::Error> for Stop {
    fn from(_: io::Error) -> Self {
        Self::Broken
    }
}

/// Reads frames and delivers them to the plane. `frames` is scratch space, empty between calls.
pub(super) fn read<P: Plane>(
    cx: &mut Context<'_>,
    stream: &mut Stream,
    reader: &mut Reader,
    frames: &mut Vec<Bytes>,
    (peer, plane, counters): (NodeId, &P, &Counters),
) -> Poll<Stop> {
    for _ in 0..READS_MAX {
        let count = match Pin::new(&mut *stream).poll_read(cx, reader.spare_mut()) {
            Poll::Ready(Ok(count)) if count > 0 => count,
            Poll::Ready(Ok(_) | Err(_)) => return Poll::Ready(Stop::Broken),
            Poll::Pending => {
                reader.idle();
                if frames.capacity() > FRAMES_IDLE_MAX {
                    *frames = Vec::new();
                }
                return Poll::Pending;
            }
        };
        let read = reader.advance(count, frames);
        add(&counters.frames_in, frames.len() as u64);
        add(&counters.bytes_in, count as u64);
        let accepted = frames.is_empty() || plane.received(peer, frames);
        frames.clear();
        if let Err(bad) = read {
            tracing::debug!(?peer, length = bad.0, "invalid frame length");
            return Poll::Ready(Stop::Violated("frame of a bad length"));
        }
        if !accepted {
            return Poll::Ready(Stop::Violated("frames that the plane refused"));
        }
    }
    cx.waker().wake_by_ref();
    Poll::Pending
}

/// Writes up to `allowed` bytes of `out`, until the substream blocks. Returns `false` if it broke.
pub(super) fn write(
    cx: &mut Context<'_>,
    stream: &mut Stream,
    out: &mut BytesMut,
    allowed: usize,
) -> bool {
    let rest = out.len().saturating_sub(allowed);
    while out.len() > rest {
        match Pin::new(&mut *stream).poll_write(cx, &out[..out.len() - rest]) {
            Poll::Ready(Ok(count)) if count > 0 => out.advance(count),
            Poll::Ready(Ok(_) | Err(_)) => return false,
            Poll::Pending => return true,
        }
    }
    if out.is_empty() {
        // An idle substream holds no buffer.
        *out = BytesMut::new();
    }
    !matches!(Pin::new(stream).poll_flush(cx), Poll::Ready(Err(_)))
}
