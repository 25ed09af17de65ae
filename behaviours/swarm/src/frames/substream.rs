//! Reads the frames of one substream.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::AsyncRead;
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
    stream: &mut (impl AsyncRead + Unpin),
    reader: &mut Reader,
    frames: &mut Vec<Bytes>,
    (peer, plane, counters): (NodeId, &P, &Counters),
) -> Poll<Stop> {
    for _ in 0..READS_MAX {
        let count = match Pin::new(&mut *stream).poll_read(cx, reader.spare_mut()) {
            Poll::Ready(Ok(count)) if count > 0 => count,
            Poll::Ready(Ok(_) | Err(_)) => {
                reader.idle();
                return Poll::Ready(Stop::Broken);
            }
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
