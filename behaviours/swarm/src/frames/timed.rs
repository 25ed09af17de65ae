//! Timed frames over QUIC. Each batch takes a stream of its own, so a lost packet delays no other
//! batch, and the transport gives up on it after its deadline.

use std::{
    collections::VecDeque,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Buf, Bytes};
use futures::{AsyncWrite, StreamExt};
use opus_core::NodeId;

use super::{
    counters::Counters,
    pacer::{Lane, Pacer},
    plane::Plane,
    reader::{self, Reader},
    substream::{Stop, read},
    transport::{Arrivals, TimedBatch, TimedReader, TimedTransport, TimedWriter},
};
use crate::counters::add;

/// Streams that are read at once; each may hold one read buffer. Overflow: further ones wait.
const READING_MAX: usize = 64;

/// Fills, and new inbound streams, of one poll, so that other handlers can run.
const TURNS_MAX: usize = 32;

/// The sending half.
pub(super) struct TimedSender {
    transport: Box<dyn TimedTransport>,
    /// The rest of one fill.
    batches: VecDeque<TimedBatch>,
    /// The stream of the first batch.
    writer: Option<TimedWriter>,
    /// Whether the plane may have more frames.
    pub(super) more: bool,
}

/// The receiving half.
#[derive(Default)]
pub(super) struct TimedReceiver {
    pub(super) arrivals: Option<Arrivals>,
    reading: Vec<(TimedReader, Reader)>,
}

impl TimedSender {
    pub(super) fn new(transport: Box<dyn TimedTransport>) -> Self {
        Self {
            transport,
            batches: VecDeque::new(),
            writer: None,
            more: false,
        }
    }

    /// Sends until the plane has no more frames, or until the transport or the pace blocks.
    pub(super) fn poll<P: Plane>(
        &mut self,
        cx: &mut Context<'_>,
        pacer: &mut Pacer,
        (peer, plane, counters): (NodeId, &P, &Counters),
    ) {
        for _ in 0..TURNS_MAX {
            if self.poll_batches(cx, pacer).is_pending() || !self.more {
                return;
            }

            // A budget of 1 is for a control frame on the first substream.
            let Poll::Ready(budget @ 2..) = pacer.poll_batch(cx, plane, peer, Lane::Timed) else {
                return;
            };

            self.more = plane.fill_timed(peer, &mut self.batches, budget);
            for batch in &self.batches {
                pacer.on_filled(Lane::Timed, batch.bytes.len());
                add(&counters.frames_out, reader::count(&batch.bytes));
                add(&counters.bytes_out, batch.bytes.len() as u64);
            }
        }

        cx.waker().wake_by_ref();
    }

    fn poll_batches(&mut self, cx: &mut Context<'_>, pacer: &mut Pacer) -> Poll<()> {
        while let Some(batch) = self.batches.front_mut() {
            let writer = self
                .writer
                .get_or_insert_with(|| self.transport.open(batch.lifetime));
            ready!(write(cx, writer, &mut batch.bytes, pacer));

            self.writer = None;
            self.batches.pop_front();
        }

        Poll::Ready(())
    }
}

impl TimedReceiver {
    /// Delivers frames. Ready only if the peer broke the protocol: any stream may end early.
    pub(super) fn poll<P: Plane>(
        &mut self,
        cx: &mut Context<'_>,
        frames: &mut Vec<Bytes>,
        to: (NodeId, &P, &Counters),
    ) -> Poll<Stop> {
        let mut index = 0;

        for _ in 0..TURNS_MAX {
            while let Some((stream, reader)) = self.reading.get_mut(index) {
                match read(cx, stream, reader, frames, to) {
                    Poll::Ready(Stop::Broken) => drop(self.reading.remove(index)),
                    Poll::Ready(violated) => return Poll::Ready(violated),
                    Poll::Pending => index += 1,
                }
            }

            if self.reading.len() < READING_MAX
                && let Some(arrivals) = &mut self.arrivals
                && let Poll::Ready(Some(stream)) = arrivals.poll_next_unpin(cx)
            {
                self.reading.push((stream, Reader::default()));
            } else {
                return Poll::Pending;
            }
        }

        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

/// Ready when the stream has taken all bytes, or has failed. Timed frames may be lost.
fn write(
    cx: &mut Context<'_>,
    writer: &mut TimedWriter,
    bytes: &mut Bytes,
    pacer: &mut Pacer,
) -> Poll<()> {
    while !bytes.is_empty() {
        let allowed = ready!(pacer.poll_write(cx, Lane::Timed)).min(bytes.len());
        match ready!(Pin::new(&mut *writer).poll_write(cx, &bytes[..allowed])) {
            Ok(0) | Err(_) => return Poll::Ready(()),
            Ok(count) => bytes.advance(count),
        }
    }

    Pin::new(writer).poll_close(cx).map(drop)
}
