//! The source side of a timed flow: sequence numbers, and the checkpoints behind its tops.

use std::{collections::VecDeque, time::Duration};

use opus_core::Time;

use crate::source::ms_since;

/// Interval between the source's tops.
pub(super) const TOP_PERIOD: Duration = Duration::from_secs(1);

/// Maximum pending checkpoints, enough for a deadline of one minute. Overflow: the oldest is
/// dropped, which delays the count of lost frames.
const CHECKPOINTS_MAX: usize = 64;

/// Send state of a timed flow. It stays idle unless a local source attaches.
#[derive(Debug, Default)]
pub(super) struct TimedSource {
    /// Next sequence number to send; `None` until a local source attaches.
    next: Option<u64>,
    /// When the first frame was sent.
    started: Option<Time>,
    /// Times at which all frames below a sequence number had been sent.
    checkpoints: VecDeque<(Time, u64)>,
    top_sent_at: Time,
}

impl TimedSource {
    /// Attaches a source that starts at `seq_first`, or after the frames already sent.
    pub(super) fn begin(&mut self, seq_first: u64) {
        self.next = Some(self.next.unwrap_or(0).max(seq_first));
    }

    /// Next sequence number to send; `None` without a local source.
    pub(super) const fn next(&self) -> Option<u64> {
        self.next
    }

    /// Assigns `count` sequence numbers. Returns the first, and the milliseconds since the flow's
    /// first frame.
    pub(super) fn reserve(&mut self, now: Time, count: usize) -> Option<(u64, u32)> {
        let first = self.next?;
        self.next = Some(first + count as u64);
        let started = *self.started.get_or_insert(now);
        Some((first, ms_since(started, now)))
    }

    /// Records a checkpoint once per [`TOP_PERIOD`], provided that the flow `has_frames`.
    ///
    /// Returns `None` if no top is due. Otherwise returns the sequence number below which all
    /// frames are past their `deadline`, or 0 if there is none yet.
    pub(super) fn poll_top(
        &mut self,
        now: Time,
        deadline: Duration,
        has_frames: bool,
    ) -> Option<u64> {
        let next = self.next?;
        if now - self.top_sent_at < TOP_PERIOD {
            return None;
        }
        self.top_sent_at = now;
        if self.checkpoints.back().is_none_or(|&(_, sent)| sent < next) && has_frames {
            if self.checkpoints.len() >= CHECKPOINTS_MAX {
                self.checkpoints.pop_front();
            }
            self.checkpoints.push_back((now, next));
        }
        let mut top = 0;
        while let Some(&(at, sent)) = self.checkpoints.front()
            && at + deadline + TOP_PERIOD <= now
        {
            top = top.max(sent);
            // The last checkpoint stays, to record what has been announced.
            if self.checkpoints.len() == 1 {
                break;
            }
            self.checkpoints.pop_front();
        }
        Some(top)
    }
}
