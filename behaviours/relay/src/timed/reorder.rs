//! The reorder buffer of a timed flow at a node with sinks.
//!
//! A missing frame is awaited until its own deadline, which is interpolated from the adjacent
//! frames. The wait always ends before the deadline of the next buffered frame. With failover,
//! it also ends after [`FAILOVER_WAIT_MAX`].

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use opus_core::Time;

use crate::{
    config,
    context::{Ctx, Timer},
    flow::FlowRef,
    segments::incarnation,
};

/// With failover: maximum time for which a frame waits for earlier ones. A catch-up fills a gap
/// sooner or never, and an application with a long deadline can then repair it.
const FAILOVER_WAIT_MAX: Duration = Duration::from_millis(1_500);

/// A received frame on its way to the sinks.
#[derive(Debug)]
pub(super) struct OrderedFrame {
    pub(super) seq: u64,
    /// `None` for a frame that arrived late, which is neither delivered nor awaited.
    pub(super) frame: Option<Bytes>,
    pub(super) deadline: Time,
    /// Whether it comes from a piece, which has already waited for the earlier ones.
    pub(super) has_waited: bool,
}

/// Result of [`ReorderBuffer::insert`].
#[derive(Debug)]
pub(super) enum Arrival {
    /// The frame is next in sequence and bypassed the buffer.
    InOrder(OrderedFrame),
    /// The frame was buffered. The caller drains [`ReorderBuffer::pop`].
    Buffered,
    /// The frame was skipped earlier.
    Skipped,
}

/// A frame that leaves the buffer.
#[derive(Debug)]
pub(super) struct Released {
    pub(super) frame: OrderedFrame,
    /// Sequence numbers skipped before it.
    pub(super) gap: u64,
    /// Whether it starts a new incarnation of the source, so that the gap is no loss.
    pub(super) restart: bool,
}

/// Frames that wait for earlier ones.
#[derive(Debug, Default)]
pub(super) struct ReorderBuffer {
    /// At most `reorder_frames` entries. Overflow: the first gap is skipped.
    /// Each frame has its time of arrival.
    frames: BTreeMap<u64, (OrderedFrame, Time)>,
    /// Next sequence number to deliver; 0 before the first frame.
    next: u64,
    /// Deadline of the last frame released.
    last_deadline: Time,
}

impl ReorderBuffer {
    pub(super) fn insert(&mut self, now: Time, frame: OrderedFrame) -> Arrival {
        if self.next == 0 {
            self.next = frame.seq;
        }
        if frame.seq < self.next {
            return Arrival::Skipped;
        }
        if frame.seq == self.next && self.frames.is_empty() {
            self.advance(&frame);
            return Arrival::InOrder(frame);
        }
        self.frames.insert(frame.seq, (frame, now));
        Arrival::Buffered
    }

    /// Takes the first frame if it is in order or has waited long enough. If it must wait longer,
    /// sets the reorder timer of flow `at`.
    pub(super) fn pop(&mut self, ctx: &mut Ctx<'_>, at: FlowRef) -> Option<Released> {
        let (&seq, (first, arrived)) = self.frames.first_key_value()?;
        let gap = seq.saturating_sub(self.next);
        let restart = incarnation(seq) != incarnation(self.next);
        let full = self.frames.len() > ctx.config.timed.reorder_frames;
        let mut until = give_up_at(self.last_deadline, first.deadline, gap);
        if ctx.policy.has_failover {
            until = until.min(*arrived + FAILOVER_WAIT_MAX);
        }
        if gap > 0 && !restart && !full && !first.has_waited && ctx.now < until {
            ctx.timers.set_earliest(Timer::Reorder(at), until);
            return None;
        }
        let (_, (frame, _)) = self.frames.pop_first()?;
        self.advance(&frame);
        Some(Released {
            frame,
            gap,
            restart,
        })
    }

    /// Next sequence number to deliver; 0 before the first frame.
    pub(super) const fn next(&self) -> u64 {
        self.next
    }

    pub(super) fn len(&self) -> usize {
        self.frames.len()
    }

    /// Frames below `top` that are missing at the end of the stream.
    pub(super) fn missing_tail(&self, top: u64) -> u64 {
        if self.next > 0 && self.frames.is_empty() {
            top.saturating_sub(self.next)
        } else {
            0
        }
    }

    fn advance(&mut self, frame: &OrderedFrame) {
        self.next = frame.seq.saturating_add(1);
        self.last_deadline = self.last_deadline.max(frame.deadline);
    }
}

/// When to stop waiting for `gap` missing frames between deadlines `before` and `after`.
///
/// This is the interpolated deadline of the last missing frame. It always precedes `after`, so
/// reordering makes no frame late.
fn give_up_at(before: Time, after: Time, gap: u64) -> Time {
    let span = after.0.saturating_sub(before.0);
    let own = before.0 + span - span / gap.saturating_add(1);
    let margin = u64::try_from(config::REORDER_MARGIN.as_micros()).unwrap_or(0);
    Time(own.min(after.0.saturating_sub(margin)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skips_missing_frame_without_making_others_late() {
        let at = |before, after, gap| give_up_at(Time(before), Time(after), gap);
        assert_eq!(at(100_000, 200_000, 1), Time(150_000));
        assert_eq!(at(100_000, 200_000, 3), Time(175_000));
        assert_eq!(
            at(200_000, 200_000, 1),
            Time(198_000),
            "frames of one batch share a deadline"
        );
    }
}
