//! Buffer for frames that arrive before their edge or sender is known.
//!
//! A node forwards frames as soon as it accepts a child or learns of a new sender. The receiver
//! learns of the change from a control message, which the frames can overtake.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use opus_core::{NodeId, Time};

use crate::header::{FLAG_COMPLETE, FRAME_MAX, FrameKind, Header, LEFT_UNIT_US};

/// Maximum buffered frames. Overflow: the oldest is dropped.
const FRAMES_MAX: usize = 256;
/// Maximum frames per neighbour, so that one cannot fill the buffer. Overflow: new frames are
/// dropped.
const PEER_FRAMES_MAX: usize = 32;
/// Maximum buffered bytes. Overflow: the oldest frame is dropped.
const BYTES_MAX: usize = 1 << 20;
/// Maximum bytes per neighbour: four frames of the largest size.
const PEER_BYTES_MAX: usize = 4 * FRAME_MAX;
/// Maximum time in the buffer; longer than any control message takes.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// Frames waiting for their edge or sender, oldest first.
#[derive(Debug, Default)]
pub(super) struct EarlyFrames {
    frames: VecDeque<EarlyFrame>,
    bytes: usize,
}

/// A buffered frame, which is dropped at `until`.
#[derive(Debug)]
pub(super) struct EarlyFrame {
    pub(super) from: NodeId,
    pub(super) arrived: Time,
    pub(super) until: Time,
    /// Time spent on the last link.
    pub(super) transit: Duration,
    pub(super) frame: Bytes,
}

impl EarlyFrames {
    /// Buffers a timed data frame. Other frames are retransmitted anyway, or useless later.
    pub(super) fn keep(
        &mut self,
        now: Time,
        from: NodeId,
        header: &Header,
        frame: Bytes,
        transit: Duration,
    ) {
        let is_timed = header.kind == FrameKind::Data && header.flags & FLAG_COMPLETE == 0;
        if !is_timed {
            return;
        }
        while self.frames.front().is_some_and(|first| first.until <= now) {
            self.pop();
        }
        let is_of_peer = |waiting: &&EarlyFrame| waiting.from == from && waiting.until > now;
        let share = self.frames.iter().filter(is_of_peer);
        let (count, bytes) = share.fold((0, frame.len()), |(count, bytes), waiting| {
            (count + 1, bytes + waiting.frame.len())
        });
        if count >= PEER_FRAMES_MAX || bytes > PEER_BYTES_MAX {
            return;
        }
        let left = Duration::from_micros(u64::from(header.left) * LEFT_UNIT_US);
        self.push(EarlyFrame {
            from,
            arrived: now,
            until: now + left.min(WAIT_MAX),
            transit,
            frame,
        });
        while self.frames.len() > FRAMES_MAX || self.bytes > BYTES_MAX {
            self.pop();
        }
    }

    pub(super) fn len(&self) -> usize {
        self.frames.len()
    }

    /// Appends a frame without checking the limits, as when returning one from [`Self::pop`].
    pub(super) fn push(&mut self, early: EarlyFrame) {
        self.bytes += early.frame.len();
        self.frames.push_back(early);
    }

    pub(super) fn pop(&mut self) -> Option<EarlyFrame> {
        let waiting = self.frames.pop_front()?;
        self.bytes -= waiting.frame.len();
        Some(waiting)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Buffers a frame of `bytes` from node `from`, with `left_ms` until its deadline.
    fn keep(early: &mut EarlyFrames, now: Time, from: u32, bytes: usize, left_ms: u32) {
        let header = Header {
            left: left_ms * 100,
            ..Header::control(now, 0, FrameKind::Data, 0)
        };
        let frame = Bytes::from(vec![0; bytes]);
        early.keep(
            now,
            NodeId::from_index(from),
            &header,
            frame,
            Duration::ZERO,
        );
    }

    fn waiting(early: &EarlyFrames, from: u32) -> usize {
        let from = NodeId::from_index(from);
        early
            .frames
            .iter()
            .filter(|waiting| waiting.from == from)
            .count()
    }

    #[test]
    fn one_neighbour_cannot_fill_the_buffer() {
        let (mut early, now) = (EarlyFrames::default(), Time::from_secs(1));
        keep(&mut early, now, 1, 1_000, 500);
        for _ in 0..1_000 {
            keep(&mut early, now, 2, 100, 500);
            keep(&mut early, now, 3, FRAME_MAX, 500);
        }
        assert_eq!(
            [1, 2, 3].map(|from| waiting(&early, from)),
            [1, PEER_FRAMES_MAX, 4]
        );
    }

    #[test]
    fn expired_frames_do_not_count_against_the_limit() {
        let (mut early, now) = (EarlyFrames::default(), Time::from_secs(1));
        // The first frame expires last.
        keep(&mut early, now, 1, 100, 900);
        for _ in 1..PEER_FRAMES_MAX {
            keep(&mut early, now, 1, 100, 100);
        }
        let later = now + Duration::from_millis(500);
        keep(&mut early, later, 1, 100, 500);
        assert_eq!(waiting(&early, 1), PEER_FRAMES_MAX + 1);
        keep(&mut early, now + Duration::from_secs(1), 1, 100, 500);
        assert_eq!((waiting(&early, 1), early.bytes), (1, 100));
    }
}
