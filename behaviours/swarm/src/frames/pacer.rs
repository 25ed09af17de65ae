//! Paces a frame channel by the owner's limits, the line, and the rate that the peer announces.
//!
//! A receiver that merely stops reading lets the transport's window fill. The window then exceeds
//! its limit, and timed frames expire in it. So a limited receiver announces a rate, and the frames
//! wait in the sender's plane instead.
//!
//! Frames use a substream in one direction only. In the other direction, the receiver writes a u32
//! (little endian) whenever its rate changes: bytes per second, or 0 for no limit.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::{AsyncRead, AsyncWrite, FutureExt};
use futures_timer::Delay;
use libp2p::{Multiaddr, Stream};
use opus_core::{Bucket, NodeId, Time};

use super::Plane;
use crate::{
    Clock,
    meter::{Direction, Gate, Priority},
};

/// Bytes requested per fill. With a final frame of a few KiB, a batch still fits one read buffer.
const BATCH_BYTES: usize = 60 << 10;
/// Smallest bucket for the peer's rate, bytes: its maximum debt then covers the largest frame.
const BURST_BYTES_MIN: u32 = 9 << 10;
/// Lower bound for a peer's announced rate, bytes per second.
const RATE_MIN: u32 = 1_000;
/// Minimum budget for a fill under the peer's rate, bytes: about one packet.
const FILL_BYTES_MIN: i64 = 1_200;
/// The rest of a batch ignores the pace after this wait. The owner's upload can take the whole
/// pace, and acknowledgements and the owner's frames wait behind the batch.
const PACE_WAIT_MAX: Duration = Duration::from_millis(250);
/// Maximum announcement reads per poll, so that other handlers can run.
const READS_MAX: usize = 4;

/// The way that a batch takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lane {
    /// The channel's substream, which keeps the order.
    First,
    /// A stream of its own, for timed frames.
    Timed,
}

/// The pacing state of a channel. `None` if no limits apply to the connection.
#[derive(Debug)]
pub(super) struct Pacer(Option<Box<Paced>>);

#[derive(Debug)]
struct Paced {
    up: Gate,
    down: Gate,
    /// A gate of its own for the pace, because a grant of `up` ends that gate's timer.
    line: Gate,
    clock: Clock,
    /// The rate that the peer has announced, and the timer that waits for its budget.
    allowed: Option<(Bucket, Option<Delay>)>,
    /// The peer's next announcement. `None` once the substream has ended.
    reading: Option<Partial>,
    /// This node's latest announcement.
    writing: Partial,
    /// The last batch of the first substream and of the timed streams, if it was for others.
    lent: [Option<LentBatch>; 2],
}

/// A batch of frames for others.
#[derive(Clone, Copy, Debug)]
struct LentBatch {
    priority: Priority,
    /// When the pace last let some of it pass.
    granted_at: Time,
}

/// An announcement, and the number of its bytes transferred so far.
#[derive(Clone, Copy, Debug)]
struct Partial {
    bytes: [u8; 4],
    done: usize,
}

impl Partial {
    const EMPTY: Self = Self {
        bytes: [0; 4],
        done: 0,
    };
    /// The state of a new substream: the peer assumes no limit.
    const UNLIMITED: Self = Self {
        bytes: [0; 4],
        done: 4,
    };
}

impl Pacer {
    pub(super) fn new(plane: &impl Plane, remote: &Multiaddr) -> Self {
        let gate = |direction| plane.gate(remote, direction);
        let paced = |((up, down), line)| Paced {
            up,
            line,
            down,
            clock: Clock::new(),
            allowed: None,
            reading: Some(Partial::EMPTY),
            writing: Partial::UNLIMITED,
            lent: [None; 2],
        };
        let gates = gate(Direction::Up)
            .zip(gate(Direction::Down))
            .zip(gate(Direction::Up));
        Self(gates.map(paced).map(Box::new))
    }

    /// Whether the channel crosses the line.
    pub(super) fn is_remote(&self) -> bool {
        self.0.as_ref().is_some_and(|it| it.up.is_remote())
    }

    /// The budget of the next fill of `lane`, bytes; 1 for a single control frame. Pending while
    /// the frames for `peer` have to wait.
    pub(super) fn poll_batch(
        &mut self,
        cx: &mut Context<'_>,
        plane: &impl Plane,
        peer: NodeId,
        lane: Lane,
    ) -> Poll<usize> {
        let Some(paced) = &mut self.0 else {
            return Poll::Ready(BATCH_BYTES);
        };
        let allowed = ready!(paced.poll_allowed(cx)).min(BATCH_BYTES);
        let priority = plane.priority(peer);
        let granted = match priority {
            Some(priority) => paced.up.poll_grant(cx, priority),
            None => paced
                .up
                .try_grant(Priority::Others)
                .map_or(Poll::Pending, Poll::Ready),
        };
        if let Poll::Ready(bytes) = granted {
            let granted_at = paced.clock.now();
            let lent = priority.filter(|it| it.is_lent());
            *paced.lent(lane) = lent.map(|priority| LentBatch {
                priority,
                granted_at,
            });
            return Poll::Ready(bytes.min(allowed));
        }
        // Without any frame, the fill only reports that to the channel.
        if priority.is_some() && !plane.has_control(peer) {
            return Poll::Pending;
        }
        ready!(paced.up.poll_grant(cx, Priority::Committed));
        if lane == Lane::First {
            *paced.lent(lane) = None;
        }
        Poll::Ready(1)
    }

    /// Counts the bytes of a fill against the peer's rate, and against a default limit.
    pub(super) fn on_filled(&mut self, lane: Lane, bytes: usize) {
        let Some(paced) = self.0.as_mut().filter(|_| bytes > 0) else {
            return;
        };
        if let Some((bucket, _)) = &mut paced.allowed {
            bucket.overdraw(paced.clock.now(), u32::try_from(bytes).unwrap_or(u32::MAX));
        }
        if paced.lent(lane).is_some() {
            paced.up.count_lent(bytes);
        }
    }

    /// Bytes of the last batch of `lane` that may leave now. Frames for others leave a few packets
    /// at a time, because one large frame would fill the queue of a slow line.
    pub(super) fn poll_write(&mut self, cx: &mut Context<'_>, lane: Lane) -> Poll<usize> {
        let Some(paced) = &mut self.0 else {
            return Poll::Ready(usize::MAX);
        };
        let now = paced.clock.now();
        let Some(mut batch) = paced.lent(lane).take() else {
            return Poll::Ready(usize::MAX);
        };
        let grant = paced.line.poll_pace(cx, batch.priority);
        if grant.is_ready() {
            batch.granted_at = now;
        } else if now - batch.granted_at >= PACE_WAIT_MAX {
            return Poll::Ready(usize::MAX);
        }
        *paced.lent(lane) = Some(batch);
        grant
    }

    /// The peer has opened a substream for its frames.
    pub(super) fn on_inbound(&mut self) {
        if let Some(paced) = &mut self.0 {
            paced.writing = Partial::UNLIMITED;
        }
    }

    /// This node has opened a substream for its frames.
    pub(super) fn on_outbound(&mut self) {
        if let Some(paced) = &mut self.0 {
            (paced.allowed, paced.reading) = (None, Some(Partial::EMPTY));
        }
    }

    /// Announces this node's rate if it has changed. Errors surface when frames are read.
    pub(super) fn announce(&mut self, cx: &mut Context<'_>, inbound: &mut Stream) {
        let Some(paced) = &mut self.0 else { return };
        let rate = paced.down.rate_for_sender().unwrap_or(0).to_le_bytes();
        let writing = &mut paced.writing;
        if writing.done == rate.len() && writing.bytes != rate {
            (writing.bytes, writing.done) = (rate, 0);
        }
        while writing.done < rate.len() {
            let rest = &writing.bytes[writing.done..];
            let Poll::Ready(Ok(count @ 1..)) = Pin::new(&mut *inbound).poll_write(cx, rest) else {
                return;
            };
            // yamux and QUIC send without a flush.
            writing.done += count;
        }
    }

    /// Reads the rates that the peer announces. Errors show when frames are written.
    pub(super) fn listen(&mut self, cx: &mut Context<'_>, outbound: &mut Stream) {
        let Some(paced) = &mut self.0 else { return };
        for _ in 0..READS_MAX {
            let Some(reading) = &mut paced.reading else {
                return;
            };
            match Pin::new(&mut *outbound).poll_read(cx, &mut reading.bytes[reading.done..]) {
                Poll::Pending => return,
                Poll::Ready(Ok(0) | Err(_)) => paced.reading = None,
                Poll::Ready(Ok(count)) if reading.done + count < reading.bytes.len() => {
                    reading.done += count;
                }
                Poll::Ready(Ok(_)) => {
                    let rate = u32::from_le_bytes(reading.bytes);
                    *reading = Partial::EMPTY;
                    let bucket = Bucket::new(rate.max(RATE_MIN), (rate / 5).max(BURST_BYTES_MIN));
                    paced.allowed = (rate > 0).then_some((bucket, None));
                }
            }
        }
        cx.waker().wake_by_ref();
    }
}

impl Paced {
    fn lent(&mut self, lane: Lane) -> &mut Option<LentBatch> {
        &mut self.lent[usize::from(lane == Lane::Timed)]
    }

    /// Bytes that the peer's rate allows now.
    fn poll_allowed(&mut self, cx: &mut Context<'_>) -> Poll<usize> {
        let Some((bucket, timer)) = &mut self.allowed else {
            return Poll::Ready(usize::MAX);
        };
        let now = self.clock.now();
        let tokens = bucket.tokens(now);
        if tokens >= FILL_BYTES_MIN {
            *timer = None;
            return Poll::Ready(usize::try_from(tokens).unwrap_or(usize::MAX));
        }
        let wait = || Delay::new(bucket.reaches(now, FILL_BYTES_MIN) - now);
        if timer.get_or_insert_with(wait).poll_unpin(cx).is_ready() {
            *timer = None;
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }
}
