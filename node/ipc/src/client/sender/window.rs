//! The batches that a sender keeps until its receivers have confirmed them.

use std::{collections::VecDeque, ops::RangeInclusive};

use opus_core::NodeId;
use tokio::time::Instant;

use crate::{client::batch::Batch, message::After};

/// Payload bytes of unconfirmed batches: twice the 8 MiB by which a sink may fall behind before its
/// source waits. Overflow: the oldest count as confirmed, except in a file, whose payload
/// is not kept.
const UNCONFIRMED_BYTES_MAX: u64 = 16 << 20;

/// Unconfirmed frames, with the same overflow policy. A source waits at 2,048 or sooner.
const UNCONFIRMED_FRAMES_MAX: usize = 16_384;

/// The batches that are not confirmed yet. It always starts at the start of a message.
///
/// Positions count batches from the first one ever sent.
#[derive(Debug, Default)]
pub(super) struct KeptBatches {
    batches: VecDeque<KeptBatch>,
    /// The last frame of each accepted one of `batches`.
    ends: VecDeque<SentFrame>,
    /// The last frame that will not be resent.
    settled: Option<SentFrame>,
    /// Position of the first of `batches`.
    start: u64,
    confirmed: u64,
    pub(super) accepted: u64,
    /// Payload bytes of `batches`.
    pub(super) bytes: u64,
    frames: usize,
}

#[derive(Debug)]
pub(super) struct KeptBatch {
    pub(super) frames: usize,
    pub(super) messages: u64,
    bytes: u64,
    more: bool,
    last: bool,
    /// `None` for a part of a file, which the program can read again.
    payload: Option<Batch>,
}

#[derive(Clone, Copy, Debug)]
struct SentFrame {
    src: NodeId,
    seq: u64,
    at: Instant,
}

impl KeptBatches {
    pub(super) fn push(&mut self, batch: Batch) {
        let outline = KeptBatch::outline(&batch);
        self.add(KeptBatch {
            payload: Some(batch),
            ..outline
        });
    }

    /// Like [`Self::push`], without the payload.
    pub(super) fn push_outline(&mut self, batch: &Batch) {
        self.add(KeptBatch::outline(batch));
    }

    /// Marks the next batch as accepted from number `seq` on, and returns it.
    pub(super) fn accept(&mut self, src: NodeId, seq: u64) -> &KeptBatch {
        let batch = &self.batches[self.ends.len()];
        let before = SentFrame {
            src,
            seq: seq.saturating_sub(1),
            at: Instant::now(),
        };
        self.settled.get_or_insert(before);
        self.ends.push_back(SentFrame {
            seq: before.seq.saturating_add(batch.frames as u64),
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

    /// Confirms the oldest batches that end within `frames`. The latest accepted one waits for its
    /// flush, which also reports receivers that were left behind.
    pub(super) fn confirm_frames(&mut self, frames: &RangeInclusive<u64>) {
        let earlier = self.ends.iter().take(self.ends.len().saturating_sub(1));
        let count = earlier.take_while(|end| frames.contains(&end.seq)).count();
        self.confirm(self.start + count as u64);
    }

    /// Removes confirmed messages, and accepted ones beyond the limits.
    pub(super) fn trim(&mut self) {
        while let Some(index) = self.batches.iter().position(|batch| !batch.more) {
            let end = self.start + index as u64 + 1;
            let is_full = self.batches[index].payload.is_some()
                && (self.bytes > UNCONFIRMED_BYTES_MAX || self.frames > UNCONFIRMED_FRAMES_MAX);
            if end > self.accepted || (end > self.confirmed && !is_full) {
                return;
            }
            for batch in self.batches.drain(..=index) {
                self.bytes -= batch.bytes;
                self.frames -= batch.frames;
            }
            self.settled = self.ends.drain(..=index).next_back();
            self.start = end;
        }
    }

    /// Returns the kept payloads. All batches count as unsent again.
    pub(super) fn rewind(&mut self) -> VecDeque<Batch> {
        (self.confirmed, self.accepted) = (self.start, self.start);
        self.ends.clear();
        let payloads = self.batches.iter().map(|batch| batch.payload.clone());
        payloads.flatten().collect()
    }

    /// Removes all batches, which the program will push again. Keeps [`Self::after`].
    pub(super) fn clear(&mut self) {
        *self = Self {
            settled: self.settled,
            ..Self::default()
        };
    }

    /// The frame after which [`Self::rewind`] continues.
    pub(super) fn after(&self) -> Option<After> {
        self.settled.map(|SentFrame { src, seq, at }| After {
            src,
            seq,
            age_ms: at.elapsed().as_millis().try_into().unwrap_or(u64::MAX),
        })
    }

    /// The number of frames in the kept batches.
    pub(super) const fn frames(&self) -> u64 {
        self.frames as u64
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

    fn add(&mut self, batch: KeptBatch) {
        self.bytes += batch.bytes;
        self.frames += batch.frames;
        self.batches.push_back(batch);
    }
}

impl KeptBatch {
    fn outline(batch: &Batch) -> Self {
        Self {
            frames: batch.frames.len(),
            messages: batch.messages(),
            bytes: batch.bytes as u64,
            more: batch.more,
            last: batch.last,
            payload: None,
        }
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
        assert_eq!(window.accept(NodeId([1; 32]), 9).bytes, 2);
    }

    #[test]
    fn file_stays_unconfirmed_beyond_the_limit() {
        let batch = Batch::of_file(vec![0; 1 << 17].into(), false);
        let mut window = KeptBatches::default();
        for index in 0..1_000 {
            window.push_outline(&batch);
            window.accept(NodeId([1; 32]), 1 + 2 * index);
            window.trim();
        }
        assert_eq!(window.bytes, 1_000 << 17);

        window.confirm_frames(&(5_000..=6_000));
        window.confirm_frames(&(1..=7));
        assert_eq!(window.bytes, 997 << 17);
        window.confirm_frames(&(1..=2_000));
        assert_eq!(window.bytes, 1 << 17, "the last batch needs its flush");

        window.clear();
        assert_eq!((window.bytes, window.after().unwrap().seq), (0, 1_998));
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
