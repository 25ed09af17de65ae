//! Tracks the frames that one receiver is owed and receives, and checks their order.
//!
//! Frames are numbered from 0 by the source, which writes the number into the payload. A frame is
//! *due* to a sink if it was sent while the root listed the sink's node as joined.

use std::ops::Range;

use opus_core::Time;

use crate::checks::Violation;

/// A sink during one incarnation of its node.
#[derive(Clone, Debug)]
pub(crate) struct SinkTracker {
    /// Number of the attachment.
    pub(crate) att: u32,
    /// Whether the class promises every frame.
    complete: bool,
    /// Ranges of due frames, ascending. The last range may be open.
    due: Vec<(u64, Option<u64>)>,
    /// Ranges of delivered frames, ascending.
    given: Vec<(u64, u64)>,
    /// When the last frame came.
    last_at: Option<Time>,
    /// Frames delivered twice.
    pub(crate) duplicates: u64,
    /// Reported gaps among the due frames.
    pub(crate) gaps_told: u64,
    /// Longest time between two frames that were both due, microseconds.
    pub(crate) stall_us: Option<u64>,
}

impl SinkTracker {
    pub(crate) fn new(att: u32, complete: bool) -> Self {
        Self {
            att,
            complete,
            due: Vec::new(),
            given: Vec::new(),
            last_at: None,
            duplicates: 0,
            gaps_told: 0,
            stall_us: None,
        }
    }

    /// Records that the root lists the sink as joined. Frames from `next` on are due.
    pub(crate) fn joined(&mut self, next: u64) {
        if self.due.last().is_none_or(|&(_, until)| until.is_some()) {
            self.due.push((next, None));
        }
    }

    /// Records that the root no longer lists the sink. Frames from `next` on are not due.
    pub(crate) fn left(&mut self, next: u64) {
        if let Some((_, until @ None)) = self.due.last_mut() {
            *until = Some(next);
        }
    }

    /// Records a delivery and returns any violation. `gap_reported` is true if the delivery reports
    /// lost frames before it.
    pub(crate) fn take(
        &mut self,
        now: Time,
        node: usize,
        number: u64,
        gap_reported: bool,
    ) -> Option<Violation> {
        let expected = self.given.last().map_or(0, |&(_, until)| until);
        if number < expected {
            self.duplicates += u64::from(self.was_given(number));
            return Some(self.out_of_order(node, expected, number));
        }
        let missed = self.first_due(expected, number).filter(|_| self.complete);
        self.gaps_told += u64::from(missed.is_some() && gap_reported);
        self.keep(now, number);
        missed
            .filter(|_| !gap_reported)
            .map(|missed| gap(node, missed, number))
    }

    fn keep(&mut self, now: Time, number: u64) {
        if let Some(before) = self.last_at.replace(now)
            && self.is_due(number)
        {
            let pause = now.as_micros().saturating_sub(before.as_micros());
            self.stall_us = self.stall_us.max(Some(pause));
        }
        match self.given.last_mut() {
            Some((_, until)) if *until == number => *until += 1,
            Some(_) | None => self.given.push((number, number + 1)),
        }
    }

    fn out_of_order(&self, node: usize, expected: u64, number: u64) -> Violation {
        let twice = self.was_given(number);
        Violation {
            node,
            sentence: if twice {
                "no sink is given a frame twice"
            } else {
                "frames are given in the order in which they were sent"
            },
            expected: format!("frame {expected} or later"),
            got: format!("frame {number}"),
        }
    }

    fn was_given(&self, number: u64) -> bool {
        self.given
            .iter()
            .any(|&(from, until)| (from..until).contains(&number))
    }

    fn is_due(&self, number: u64) -> bool {
        self.first_due(number, number + 1).is_some()
    }

    /// The first due frame of `from..until`.
    fn first_due(&self, from: u64, until: u64) -> Option<u64> {
        let within = |&(due_from, due_until): &(u64, Option<u64>)| {
            let first = from.max(due_from);
            (first < until.min(due_until.unwrap_or(u64::MAX))).then_some(first)
        };
        self.due.iter().find_map(within)
    }

    /// Frames delivered so far.
    pub(crate) fn given(&self) -> u64 {
        self.given.iter().map(|(from, until)| until - from).sum()
    }

    /// Returns the number of due frames in `counted`, and how many of them were delivered.
    pub(crate) fn due_and_given(&self, counted: &Range<u64>) -> (u64, u64) {
        let (mut due, mut given) = (0, 0);
        for &(from, until) in &self.due {
            let from = from.max(counted.start);
            let until = until.unwrap_or(counted.end).max(from);
            due += until - from;
            for &(first, end) in &self.given {
                given += end.min(until).saturating_sub(first.max(from));
            }
        }
        (due, given)
    }
}

/// A sink that was cut off for longer than the hold time may lose frames, but the gap must be
/// reported.
const GAP: &str = "a joined sink of the complete class is given every frame or told of the gap";

fn gap(node: usize, missed: u64, number: u64) -> Violation {
    Violation {
        node,
        sentence: GAP,
        expected: format!("frame {missed}"),
        got: format!("frame {number}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sink(complete: bool) -> SinkTracker {
        let mut sink = SinkTracker::new(1, complete);
        sink.joined(3);
        sink
    }

    fn take(sink: &mut SinkTracker, numbers: &[u64]) -> Vec<&'static str> {
        let mut broken = Vec::new();
        for &number in numbers {
            broken.extend(sink.take(Time::from_secs(number), 0, number, false));
        }
        broken.into_iter().map(|broken| broken.sentence).collect()
    }

    #[test]
    fn accepts_ordered_frames_that_start_early() {
        let mut sink = sink(true);
        assert!(take(&mut sink, &[2, 3, 4, 5]).is_empty());
        assert_eq!(sink.due_and_given(&(0..6)), (3, 3));
        assert_eq!(sink.due_and_given(&(0..8)), (5, 3));
        assert_eq!(sink.stall_us, Some(1_000_000));
    }

    #[test]
    fn gap_is_a_violation_only_in_complete_class() {
        assert_eq!(take(&mut sink(true), &[3, 5]), [GAP]);
        assert_eq!(
            take(&mut sink(true), &[4]),
            [GAP],
            "the first due one is missing"
        );
        assert!(take(&mut sink(false), &[3, 5, 9]).is_empty());
    }

    #[test]
    fn reported_gap_counts_as_loss_without_violation() {
        let mut sink = sink(true);
        take(&mut sink, &[3]);
        assert_eq!(sink.take(Time::from_secs(9), 0, 5, true), None);
        assert_eq!(sink.gaps_told, 1);
        assert_eq!(sink.due_and_given(&(0..6)), (3, 2));
    }

    #[test]
    fn frames_sent_while_unlisted_are_not_due() {
        let mut sink = sink(true);
        take(&mut sink, &[3, 4]);
        sink.left(5);
        sink.joined(9);
        assert!(take(&mut sink, &[9, 10]).is_empty());
        assert_eq!(sink.due_and_given(&(0..11)), (4, 4));
        assert_eq!(sink.due_and_given(&(4..11)), (3, 3));
    }

    #[test]
    fn distinguishes_duplicates_from_reordering() {
        let mut sink = sink(false);
        let expected = [
            "no sink is given a frame twice",
            "frames are given in the order in which they were sent",
        ];
        assert_eq!(take(&mut sink, &[3, 5, 5, 4]), expected);
        assert_eq!(sink.duplicates, 1);
    }
}
