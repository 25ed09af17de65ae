//! The batches that a sender keeps until its receivers have confirmed them.

use std::collections::VecDeque;

use opus_core::NodeId;
use tokio::time::Instant;

use crate::{client::batch::Batch, message::After};

/// Payload bytes of unconfirmed batches: twice the 8 MiB by which a sink may fall behind before its
/// source waits. Overflow: the oldest count as confirmed.
const UNCONFIRMED_BYTES_MAX: usize = 16 << 20;

/// Unconfirmed frames, with the same overflow policy. A source waits at 2,048 or sooner.
const UNCONFIRMED_FRAMES_MAX: usize = 16_384;

/// The batches that are not confirmed yet. It always starts at the start of a message.
///
/// Positions count batches from the first one ever sent.
#[derive(Debug, Default)]
pub(super) struct KeptBatches {
    batches: VecDeque<Batch>,
    /// The last frame of each accepted one of `batches`.
    ends: VecDeque<SentFrame>,
    /// The last frame that will not be resent.
    settled: Option<SentFrame>,
    /// Position of the first of `batches`.
    start: u64,
    confirmed: u64,
    pub(super) accepted: u64,
    bytes: usize,
    frames: usize,
}

#[derive(Clone, Copy, Debug)]
struct SentFrame {
    src: NodeId,
    seq: u64,
    at: Instant,
}

impl KeptBatches {
    pub(super) fn push(&mut self, batch: Batch) {
        self.bytes += batch.bytes;
        self.frames += batch.frames.len();
        self.batches.push_back(batch);
    }

    /// Marks the next batch as accepted from number `seq` on, and returns it.
    pub(super) fn accept(&mut self, src: NodeId, seq: u64) -> &Batch {
        let batch = &self.batches[self.ends.len()];
        let before = SentFrame {
            src,
            seq: seq.saturating_sub(1),
            at: Instant::now(),
        };
        self.settled.get_or_insert(before);
        self.ends.push_back(SentFrame {
            seq: before.seq.saturating_add(batch.frames.len() as u64),
            ..before
        });
        self.accepted += 1;
        batch
    }

    /// Confirms the batches before `position`.
    pub(super) fn confirm(&mut self, position: u64) {
        self.confirmed = self.confirmed.max(position);
        self.trim();
    }

    /// Removes confirmed messages, and accepted ones beyond the limits.
    pub(super) fn trim(&mut self) {
        while let Some(index) = self.batches.iter().position(|batch| !batch.more) {
            let end = self.start + index as u64 + 1;
            let is_full =
                self.bytes > UNCONFIRMED_BYTES_MAX || self.frames > UNCONFIRMED_FRAMES_MAX;
            if end > self.accepted || (end > self.confirmed && !is_full) {
                return;
            }
            for batch in self.batches.drain(..=index) {
                self.bytes -= batch.bytes;
                self.frames -= batch.frames.len();
            }
            self.settled = self.ends.drain(..=index).next_back();
            self.start = end;
        }
    }

    /// Returns all batches, which count as unsent again.
    pub(super) fn rewind(&mut self) -> VecDeque<Batch> {
        (self.confirmed, self.accepted) = (self.start, self.start);
        self.ends.clear();
        self.batches.clone()
    }

    /// The frame after which [`Self::rewind`] continues.
    pub(super) fn after(&self) -> Option<After> {
        self.settled.map(|SentFrame { src, seq, at }| After {
            src,
            seq,
            age_ms: at.elapsed().as_millis().try_into().unwrap_or(u64::MAX),
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }

    pub(super) fn has_unconfirmed(&self) -> bool {
        self.confirmed < self.accepted
    }

    pub(super) fn is_accepted_to_the_end(&self) -> bool {
        let has_end = self.batches.back().is_some_and(|batch| batch.last);
        has_end && self.accepted == self.start + self.batches.len() as u64
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn accepted_window(batches: impl IntoIterator<Item = (Bytes, bool)>) -> KeptBatches {
        let mut window = KeptBatches::default();
        for (seq, (frame, more)) in (1..).zip(batches) {
            let mut batch = Batch::default();
            batch.push(frame);
            batch.more = more;
            window.push(batch);
            window.accept(NodeId([1; 32]), seq);
            window.trim();
        }
        window
    }

    #[test]
    fn partly_confirmed_message_is_resent_from_its_start() {
        let parts = [("a", false), ("b1", true), ("b2", true), ("b3", false)];
        let mut window = accepted_window(parts.map(|(text, more)| (text.into(), more)));
        assert_eq!(window.after().unwrap().seq, 0);
        window.confirm(3);
        assert_eq!(window.after().unwrap().seq, 1);
        let resent = window.rewind().into_iter().flat_map(|batch| batch.frames);
        assert_eq!(resent.collect::<Vec<_>>(), ["b1", "b2", "b3"]);
        assert_eq!(window.accept(NodeId([1; 32]), 9).frames, ["b1"]);
    }

    #[test]
    fn window_stays_bounded_without_confirmations() {
        let large = accepted_window(vec![(vec![0; 1 << 16].into(), false); 1_000]);
        assert_eq!(large.bytes, UNCONFIRMED_BYTES_MAX);
        let small = accepted_window(vec![(Bytes::new(), false); 20_000]);
        assert_eq!(small.frames, UNCONFIRMED_FRAMES_MAX);
        assert_eq!(small.after().unwrap().seq, 20_000 - 16_384);
    }
}
