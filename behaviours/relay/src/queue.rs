//! Bounded send queue of timed frames for one neighbour.
//!
//! A frame may wait for a quarter of the time that it has left on arrival. If frames could wait
//! until their deadline, a backlog would send only frames that expire two hops later.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use opus_core::Time;

use crate::header::LEFT_UNIT_US;

/// Factor by which a burst may exceed a queue's byte limit. By default that admits 16 MiB, or six
/// seconds at 20 Mbit/s. The queues of all neighbours share the frames' memory.
pub(crate) const BURST_FACTOR: usize = 4;

/// A timed frame queued for a neighbour.
#[derive(Clone, Debug)]
pub(crate) struct Queued {
    /// The frame without its length field, with the previous hop's fields.
    pub(crate) frame: Bytes,
    /// Deadline on the local clock.
    pub(crate) expires: Time,
    /// Latest time to leave this node.
    pub(crate) leaves_by: Time,
    /// Hop limit for the outgoing copy.
    pub(crate) hop_limit: u8,
    /// Whether the receiver may delay its acknowledgement.
    pub(crate) delay_ack: bool,
    /// Whether this node can retransmit the frame on request.
    pub(crate) retransmittable: bool,
    /// Whether the frame travels in a piece, so that the tree does not push it.
    pub(crate) is_dealt: bool,
}

impl Queued {
    /// Wraps a frame that arrived at `now` and has the deadline `expires`.
    pub(crate) fn new(now: Time, frame: Bytes, expires: Time, hop_limit: u8) -> Self {
        Self {
            frame,
            expires,
            leaves_by: now + (expires - now) / 4,
            hop_limit,
            delay_ack: false,
            retransmittable: false,
            is_dealt: false,
        }
    }

    /// Whether the frame is still in time if sent at `now` over a link with `delay`.
    pub(crate) fn fits(&self, now: Time, delay: Duration) -> bool {
        now <= self.leaves_by && now + delay < self.expires
    }

    /// Remaining time at `now`, in units of 10 us.
    pub(crate) fn left(&self, now: Time) -> u32 {
        left_units(now, self.expires)
    }
}

/// Time from `now` until `expires` in the unit of the header.
pub(crate) fn left_units(now: Time, expires: Time) -> u32 {
    let units = expires.0.saturating_sub(now.0) / LEFT_UNIT_US;
    u32::try_from(units).unwrap_or(u32::MAX)
}

/// A queue of at most `frames_max` frames and `bytes_max` bytes. Overflow: all expired frames are
/// dropped first, then the oldest.
#[derive(Clone, Debug)]
pub(crate) struct Queue {
    frames_max: usize,
    bytes_max: usize,
    frames: VecDeque<Queued>,
    bytes: usize,
    /// Lower bound on `leaves_by` of all frames. Avoids most scans of a full queue.
    leaves_min: Time,
}

impl Queue {
    pub(crate) fn new(frames_max: usize, bytes_max: usize) -> Self {
        Self {
            frames_max: frames_max.max(1),
            bytes_max,
            frames: VecDeque::new(),
            bytes: 0,
            leaves_min: Time::MAX,
        }
    }

    /// Adds a frame and returns how many frames were dropped for it.
    pub(crate) fn push(&mut self, now: Time, item: Queued) -> u64 {
        self.push_within(now, item, self.bytes_max)
    }

    /// Like [`Self::push`], for a flow that sends seconds of data at once. The frame may wait for
    /// half of its remaining time, in a queue that is [`BURST_FACTOR`] times as large.
    pub(crate) fn push_burst(&mut self, now: Time, mut item: Queued) -> u64 {
        item.leaves_by = now + (item.expires - now) / 2;
        self.push_within(now, item, self.bytes_max * BURST_FACTOR)
    }

    /// Drops the frames for which `keeps` is false.
    pub(crate) fn retain(&mut self, keeps: impl FnMut(&Queued) -> bool) {
        self.frames.retain(keeps);
        self.bytes = self.frames.iter().map(|item| item.frame.len()).sum();
        let leaves = self.frames.iter().map(|item| item.leaves_by);
        self.leaves_min = leaves.min().unwrap_or(Time::MAX);
    }

    fn push_within(&mut self, now: Time, item: Queued, bytes_max: usize) -> u64 {
        let mut dropped = 0;
        let len = item.frame.len();
        if !self.has_space(len, bytes_max) && self.leaves_min <= now {
            dropped += self.drop_expired(now);
        }
        while !self.has_space(len, bytes_max) {
            let Some(oldest) = self.frames.pop_front() else {
                break;
            };
            self.bytes -= oldest.frame.len();
            dropped += 1;
        }
        self.bytes += len;
        self.leaves_min = self.leaves_min.min(item.leaves_by);
        self.frames.push_back(item);
        dropped
    }

    /// Removes the oldest frame, even if it has expired.
    pub(crate) fn pop(&mut self) -> Option<Queued> {
        let item = self.frames.pop_front()?;
        self.bytes -= item.frame.len();
        if self.frames.is_empty() {
            self.leaves_min = Time::MAX;
        }
        Some(item)
    }

    /// The frames, oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Queued> {
        self.frames.iter()
    }

    pub(crate) fn first_deadline(&self) -> Option<Time> {
        self.frames.front().map(|item| item.expires)
    }

    /// Whether the newest entry is a copy of `frame`. All copies share their bytes.
    pub(crate) fn ends_with(&self, frame: &Bytes) -> bool {
        self.frames
            .back()
            .is_some_and(|item| item.frame.as_ptr() == frame.as_ptr())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.frames.len()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn clear(&mut self) {
        self.frames.clear();
        self.bytes = 0;
        self.leaves_min = Time::MAX;
    }

    fn has_space(&self, len: usize, bytes_max: usize) -> bool {
        self.frames.len() < self.frames_max
            && (self.bytes + len <= bytes_max || self.frames.is_empty())
    }

    fn drop_expired(&mut self, now: Time) -> u64 {
        let before = self.frames.len();
        self.retain(|item| item.leaves_by > now);
        (before - self.frames.len()) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(expires: u64, byte: u8) -> Queued {
        Queued::new(Time(0), Bytes::from(vec![byte; 100]), Time(4 * expires), 1)
    }

    fn rest(queue: &mut Queue) -> Vec<u8> {
        std::iter::from_fn(|| queue.pop())
            .map(|item| item.frame[0])
            .collect()
    }

    #[test]
    fn full_queue_drops_expired_frames_first() {
        let mut queue = Queue::new(3, 1_000);
        for (expires, byte) in [(900, 1), (100, 2), (900, 3)] {
            assert_eq!(queue.push(Time(0), item(expires, byte)), 0);
        }
        assert_eq!(queue.push(Time(100), item(900, 4)), 1);
        assert_eq!(queue.push(Time(100), item(900, 5)), 1);
        assert_eq!(rest(&mut queue), [3, 4, 5]);
        assert_eq!(queue.bytes(), 0);
    }

    #[test]
    fn byte_limit_always_admits_one_frame() {
        let mut queue = Queue::new(9, 250);
        for byte in 1..=5 {
            queue.push(Time(0), item(900, byte));
        }
        assert_eq!((queue.len(), queue.bytes()), (2, 200));
        let mut small = Queue::new(9, 10);
        small.push(Time(0), item(900, 7));
        assert_eq!(rest(&mut small), [7]);
    }
}
