//! The send window of one channel: its unacknowledged frames, and when to retransmit them.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use opus_core::Time;
use opus_transport::data::flags;

use super::wire::{Ack, AckOutcome, Channel, DirectFrame, HEADER_BYTES};

/// Maximum unacknowledged bytes with headers: 10 MB/s at a round trip of 100 ms. Overflow: the
/// sender waits.
const WINDOW_BYTES_MAX: usize = 1 << 20;
/// Pause after a refusal.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Frames are dropped after this time without a sign that their recipient exists.
const LIFETIME: Duration = Duration::from_secs(60);

/// The frames of a channel from the oldest unacknowledged one on.
#[derive(Debug)]
pub(super) struct SendWindow {
    /// Sequence number of the first frame.
    base: u64,
    /// Flags and payloads.
    frames: VecDeque<(u8, Bytes)>,
    bytes: usize,
    /// Number of frames that were written since the last refusal or substream.
    written: usize,
    /// After a refusal: when to retransmit. Only the first frame is sent until it is accepted.
    retry_at: Option<Time>,
    /// When the window last moved, or stopped being empty.
    progress_at: Time,
    /// When the recipient's node last confirmed that the recipient exists.
    alive_at: Time,
    /// Whether frames were dropped, which the next frame must report.
    has_gap: bool,
}

impl SendWindow {
    pub(super) const fn new(seq_first: u64) -> Self {
        Self {
            base: seq_first,
            frames: VecDeque::new(),
            bytes: 0,
            written: 0,
            retry_at: None,
            progress_at: Time::ZERO,
            alive_at: Time::ZERO,
            has_gap: false,
        }
    }

    /// Appends a frame. Returns `false` if the window is full.
    pub(super) fn push(&mut self, now: Time, mut flags: u8, payload: &Bytes) -> bool {
        if self.bytes >= WINDOW_BYTES_MAX {
            return false;
        }
        if self.frames.is_empty() {
            (self.progress_at, self.alive_at) = (now, now);
        }
        if std::mem::take(&mut self.has_gap) {
            flags |= flags::LOST;
        }
        self.bytes += HEADER_BYTES + payload.len();
        self.frames.push_back((flags, payload.clone()));
        true
    }

    /// The next frame to write.
    pub(super) fn poll_frame(&mut self, now: Time, channel: Channel) -> Option<DirectFrame> {
        if self.retry_at.is_some_and(|at| now < at || self.written > 0) {
            return None;
        }
        let (flags, payload) = self.frames.get(self.written)?.clone();
        let seq = self.base + self.written as u64;
        self.written += 1;
        Some(DirectFrame {
            channel,
            base: self.base,
            seq,
            flags,
            payload,
        })
    }

    /// Handles a reply. Replies to frames outside the window are ignored.
    pub(super) fn on_ack(&mut self, now: Time, ack: &Ack) {
        if !(self.base..self.next_seq()).contains(&ack.seq) {
            return;
        }
        match ack.outcome {
            AckOutcome::Accepted => {
                self.release(ack.seq + 1);
                (self.progress_at, self.alive_at) = (now, now);
            }
            AckOutcome::Full => {
                self.alive_at = now;
                self.retry_later(now);
            }
            AckOutcome::Unlisted => self.retry_later(now),
            // A later program with the same id has missed nothing.
            AckOutcome::Gone => self.release(self.next_seq()),
        }
    }

    /// Starts again at the oldest frame, for a new substream.
    pub(super) const fn rewind(&mut self) {
        self.written = 0;
    }

    /// Drops all frames if their lifetime is over.
    pub(super) fn expire(&mut self, now: Time) {
        if !self.is_empty() && now.since(self.alive_at) >= LIFETIME {
            self.release(self.next_seq());
            self.has_gap = true;
        }
    }

    /// Sequence number of the oldest unacknowledged frame.
    pub(super) const fn base(&self) -> u64 {
        self.base
    }

    pub(super) fn next_seq(&self) -> u64 {
        self.base + self.frames.len() as u64
    }

    pub(super) fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// When the window last moved; `None` if it is empty.
    pub(super) fn progress_at(&self) -> Option<Time> {
        (!self.is_empty()).then_some(self.progress_at)
    }

    fn retry_later(&mut self, now: Time) {
        self.written = 0;
        self.retry_at = Some(now + RETRY_DELAY);
    }

    /// Removes the frames before `seq`.
    fn release(&mut self, seq: u64) {
        while self.base < seq
            && let Some((_, payload)) = self.frames.pop_front()
        {
            self.base += 1;
            self.bytes -= HEADER_BYTES + payload.len();
            self.written = self.written.saturating_sub(1);
        }
        self.retry_at = None;
    }
}

#[cfg(test)]
mod tests {
    use opus_core::{NodeId, OverlayId};

    use super::*;

    const CHANNEL: Channel = Channel {
        overlay: OverlayId(1),
        from: NodeId([1; 32]),
        to: NodeId([2; 32]),
        flow: 0,
    };

    /// A window whose frames 10 to 12 are written.
    fn in_flight() -> SendWindow {
        let mut window = SendWindow::new(10);
        for _ in 0..3 {
            assert!(window.push(Time::ZERO, 0, &Bytes::new()));
        }
        assert_eq!(written(&mut window, Time::ZERO), [10, 11, 12]);
        window
    }

    fn written(window: &mut SendWindow, now: Time) -> Vec<u64> {
        let frames = std::iter::from_fn(|| window.poll_frame(now, CHANNEL));
        frames.map(|frame| frame.seq).collect()
    }

    fn ack(seq: u64, outcome: AckOutcome) -> Ack {
        Ack {
            channel: CHANNEL,
            seq,
            outcome,
        }
    }

    #[test]
    fn new_substream_retransmits_only_unacknowledged_frames() {
        let mut window = in_flight();
        window.on_ack(Time::ZERO, &ack(10, AckOutcome::Accepted));
        window.on_ack(Time::ZERO, &ack(99, AckOutcome::Accepted));
        window.rewind();
        assert_eq!(written(&mut window, Time::ZERO), [11, 12]);
    }

    #[test]
    fn refusal_pauses_and_then_probes_with_one_frame() {
        let mut window = in_flight();
        window.on_ack(Time::ZERO, &ack(10, AckOutcome::Full));
        assert!(written(&mut window, Time::ZERO).is_empty());
        let later = Time::ZERO + RETRY_DELAY;
        assert_eq!(written(&mut window, later), [10]);
        window.on_ack(later, &ack(10, AckOutcome::Accepted));
        assert_eq!(written(&mut window, later), [11, 12]);
    }

    #[test]
    fn frames_expire_only_without_a_sign_of_the_recipient() {
        let mut window = in_flight();
        let later = Time::ZERO + LIFETIME;
        window.on_ack(later, &ack(10, AckOutcome::Full));
        window.expire(later);
        assert!(!window.is_empty());
        window.expire(later + LIFETIME);
        assert!(window.push(later + LIFETIME, 0, &Bytes::new()));
        let next = window.poll_frame(later + LIFETIME, CHANNEL).unwrap();
        assert_eq!((next.base, next.seq, next.flags), (13, 13, flags::LOST));
    }

    #[test]
    fn empty_frames_fill_the_window_too() {
        let mut window = SendWindow::new(1);
        assert!((0..20_000).any(|_| !window.push(Time::ZERO, 0, &Bytes::new())));
    }
}
