//! Records the result of each frame of a flow, independently of the forwarding cores.

use std::time::Duration;

use opus_core::Time;

/// The frame reached the destination node.
const ARRIVED: u8 = 1;
/// The frame was delivered within the deadline.
const ON_TIME: u8 = 2;
/// The frame was delivered after the deadline.
const LATE: u8 = 4;
/// The frame reached the join over the first or the second link.
const JOINED: [u8; 2] = [8, 16];

/// A node at which two paths meet, and its two predecessors.
#[derive(Clone, Copy, Debug)]
pub(super) struct Join {
    pub(super) node: usize,
    pub(super) from: [usize; 2],
}

/// The per-frame results of one flow.
#[derive(Debug)]
pub(super) struct FrameLog {
    /// Sequence of the first frame.
    first: u64,
    deadline: Duration,
    destination: usize,
    join: Option<Join>,
    /// One byte of flags per frame.
    frames: Vec<u8>,
    /// Frames delivered more than once.
    pub(super) duplicates: u64,
    /// On-time frames that were counted without being simulated.
    skipped: u64,
}

/// Frame counts by result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct FrameCounts {
    pub(super) offered: u64,
    pub(super) on_time: u64,
    /// Frames that arrived after their deadline.
    pub(super) late: u64,
    /// Frames that never arrived.
    pub(super) lost: u64,
    /// Frames that reached the join.
    pub(super) at_join: u64,
    /// Frames that reached the join over both paths.
    pub(super) both_at_join: u64,
}

impl FrameLog {
    pub(super) const fn new(
        first: u64,
        deadline: Duration,
        destination: usize,
        join: Option<Join>,
    ) -> Self {
        Self {
            first,
            deadline,
            destination,
            join,
            frames: Vec::new(),
            duplicates: 0,
            skipped: 0,
        }
    }

    /// Records that the next frame was sent.
    pub(super) fn offer(&mut self) {
        self.frames.push(0);
    }

    /// Whether the last frame is on time.
    pub(super) fn is_on_time(&self) -> bool {
        self.frames.last().is_some_and(|marks| marks & ON_TIME != 0)
    }

    /// The number of the last frame that was not on time.
    pub(super) fn last_missed(&self) -> Option<u64> {
        let mut frames = self.frames.iter();
        let last = frames.rposition(|marks| marks & ON_TIME == 0);
        last.map(|last| last as u64)
    }

    /// Counts skipped frames as on time.
    pub(super) const fn skip(&mut self, frames: u64) {
        self.skipped += frames;
    }

    /// Records the arrival of a copy at a node.
    pub(super) fn on_arrival(&mut self, seq: u64, from: usize, to: usize) {
        let mut marks = if to == self.destination { ARRIVED } else { 0 };
        if let Some(join) = self.join.filter(|join| join.node == to) {
            let predecessors = join.from.iter().zip(JOINED);
            marks |= predecessors
                .filter(|&(&predecessor, _)| predecessor == from)
                .fold(0, |marks, (_, mark)| marks | mark);
        }
        if marks != 0 {
            *self.marks(seq) |= marks;
        }
    }

    /// Records the delivery of a frame that was sent at `sent`.
    pub(super) fn on_delivery(&mut self, now: Time, seq: u64, sent: Time) {
        let is_on_time = now - sent <= self.deadline;
        let marks = self.marks(seq);
        if *marks & (ON_TIME | LATE) != 0 {
            self.duplicates += 1;
            return;
        }
        *marks |= if is_on_time { ON_TIME } else { LATE };
    }

    pub(super) fn counts(&self) -> FrameCounts {
        let with = |marks: u8| {
            let with = self.frames.iter().filter(|&&frame| frame & marks == marks);
            with.count() as u64
        };
        let offered = self.frames.len() as u64 + self.skipped;
        let on_time = with(ON_TIME) + self.skipped;
        let late = with(ARRIVED) - with(ON_TIME);
        let [one, other] = JOINED;
        let both_at_join = with(one | other);
        FrameCounts {
            offered,
            on_time,
            late,
            lost: offered - on_time - late,
            at_join: with(one) + with(other) - both_at_join,
            both_at_join,
        }
    }

    /// Returns the flags of a frame. Panics if the frame was never sent, which is a defect of a
    /// core.
    fn marks(&mut self, seq: u64) -> &mut u8 {
        let at = usize::try_from(seq - self.first).expect("frames fit into memory");
        &mut self.frames[at]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_each_frame_once_by_its_best_result() {
        let join = Join {
            node: 3,
            from: [1, 2],
        };
        let mut ledger = FrameLog::new(10, Duration::from_millis(5), 4, Some(join));
        for _ in 0..5 {
            ledger.offer();
        }
        for (seq, from, to) in [(10, 1, 3), (10, 2, 3), (11, 2, 3), (10, 3, 4), (11, 3, 4)] {
            ledger.on_arrival(seq, from, to);
        }
        // This frame arrives but is dropped as late.
        ledger.on_arrival(12, 3, 4);
        ledger.on_delivery(Time(5_000), 10, Time(0));
        ledger.on_delivery(Time(5_001), 11, Time(0));
        ledger.on_delivery(Time(5_001), 10, Time(0));
        let expected = FrameCounts {
            offered: 5,
            on_time: 1,
            late: 2,
            lost: 2,
            at_join: 2,
            both_at_join: 1,
        };
        assert_eq!(ledger.counts(), expected);
        assert_eq!(ledger.duplicates, 1);
    }
}
