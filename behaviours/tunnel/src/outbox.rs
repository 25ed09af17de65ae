//! The sending half of both lanes: frames that wait to be sent, or to be acknowledged.

use std::collections::{BTreeSet, VecDeque};

use bytes::{Buf, Bytes};
use opus_core::Time;

use crate::{
    budget::{Budget, Loan},
    cut::Cut,
    flight::{Aim, FLIGHT_MIN, Flight},
    frame::{HEADER, LaneFrame, Slot},
};

/// Queued bytes from which bulk writers wait, and the longest body of a frame.
const BATCH: usize = 128 << 10;
/// Turns into which the bulk lane's window is divided, and the smallest turn in bytes.
const TURNS: u64 = 16;
const TURN_MIN: usize = 4 << 10;
/// Backlog that data alone can cause, bytes, and the most that control frames may add to it.
const BACKLOG_FREE: usize = 3 * BATCH;
const EXCESS_MAX: usize = 1 << 20;

/// A task whose last call may now have another result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SessionTask {
    Channel(u32),
    Substream(Slot),
    Datagrams,
    Paths,
}

/// The outputs of a session.
#[derive(Debug)]
pub(crate) struct Outbox {
    pub(crate) woken: BTreeSet<SessionTask>,
    lanes: [LaneLog; 2],
    /// The window of the bulk lane.
    pub(crate) flight: Flight,
    /// The bulk lane's bytes in flight.
    loan: Loan,
    /// The backlog beyond [`BACKLOG_FREE`].
    excess: Loan,
}

#[derive(Debug, Default)]
struct LaneLog {
    /// The frames from `acked` to `sent`.
    unacked: VecDeque<Bytes>,
    /// The part of them that the current substream has still to repeat.
    repeats: VecDeque<Bytes>,
    /// The frames after `sent`.
    queue: Vec<u8>,
    acked: u64,
    sent: u64,
}

impl Outbox {
    pub(crate) fn new(budget: &Budget) -> Self {
        Self {
            woken: BTreeSet::new(),
            lanes: Default::default(),
            flight: Flight::default(),
            loan: budget.loan(),
            excess: budget.loan(),
        }
    }

    /// Queues a frame, and returns the position of its end.
    pub(crate) fn send(&mut self, lane: Slot, channel: u32, frame: LaneFrame, body: &[u8]) -> u64 {
        let log = &mut self.lanes[lane.index()];
        log.queue.reserve(HEADER + body.len());
        log.queue.extend_from_slice(&frame.encode(channel));
        log.queue.extend_from_slice(body);
        self.woken.insert(SessionTask::Substream(lane));
        log.sent + log.queue.len() as u64
    }

    /// The next whole frames for the lane's substream. May be empty.
    pub(crate) fn take(&mut self, now: Time, lane: Slot) -> Bytes {
        let log = &mut self.lanes[lane.index()];
        if let Some(batch) = log.repeats.pop_front() {
            return batch;
        }
        let batch = Bytes::from(std::mem::take(&mut log.queue));
        if !batch.is_empty() {
            log.sent += batch.len() as u64;
            log.unacked.push_back(batch.clone());
            if lane == Slot::BULK {
                self.flight.on_sent(now, log.sent, log.sent - log.acked);
                self.loan.resize(length(log.sent - log.acked));
            }
        }
        batch
    }

    /// Starts over for a new substream, and returns the position of its first frame.
    pub(crate) fn rewind(&mut self, lane: Slot) -> u64 {
        if lane == Slot::BULK {
            self.flight = Flight::default();
        }
        let log = &mut self.lanes[lane.index()];
        log.repeats.clone_from(&log.unacked);
        log.acked
    }

    /// Returns whether the acknowledgement covers further frames.
    pub(crate) fn on_ack(
        &mut self,
        now: Time,
        lane: Slot,
        position: u64,
        aim: Aim,
    ) -> Result<bool, Cut> {
        let log = &mut self.lanes[lane.index()];
        if position > log.sent {
            return Err(Cut::Violation);
        }
        let is_news = position > log.acked;
        while let Some(batch) = log.unacked.front_mut().filter(|_| position > log.acked) {
            let count = batch.len().min(length(position - log.acked));
            batch.advance(count);
            log.acked += count as u64;
            if batch.is_empty() {
                log.unacked.pop_front();
            }
        }
        if lane == Slot::BULK {
            self.flight.on_acked(now, position, aim);
            self.loan.resize(length(log.sent - log.acked));
        }
        Ok(is_news)
    }

    /// Drops all frames.
    pub(crate) fn clear(&mut self) {
        self.lanes = Default::default();
        self.loan.resize(0);
    }

    pub(crate) const fn is_acked(&self, lane: Slot, position: u64) -> bool {
        position <= self.lanes[lane.index()].acked
    }

    pub(crate) const fn sent(&self, lane: Slot) -> u64 {
        self.lanes[lane.index()].sent
    }

    /// The bytes that are queued or in flight.
    pub(crate) fn backlog(&self, lane: Slot) -> usize {
        let log = &self.lanes[lane.index()];
        length(log.sent - log.acked) + log.queue.len()
    }

    /// Whether the peer keeps causing replies without taking them. The bulk lane's frames in flight
    /// do not count, because its window bounds them.
    pub(crate) fn is_congested(&mut self, channels: usize) -> bool {
        let backlog = self.backlog(Slot::URGENT) + self.lanes[Slot::BULK.index()].queue.len();
        let excess = backlog.saturating_sub(BACKLOG_FREE + 8 * HEADER * channels);
        self.excess.resize(excess);
        excess > self.excess.share().min(EXCESS_MAX)
    }

    /// The bytes that the next channel may write to the bulk lane. `None` while that is full.
    pub(crate) fn turn(&self) -> Option<usize> {
        if self.lanes[Slot::BULK.index()].queue.len() >= BATCH {
            return None;
        }
        let window = self
            .flight
            .window()
            .min(FLIGHT_MIN + self.loan.share() as u64);
        let turn = length(window / TURNS).clamp(TURN_MIN, BATCH);
        (self.backlog(Slot::BULK) < length(window)).then_some(turn)
    }
}

/// The distance between two positions, as a size in memory.
pub(crate) fn length(distance: u64) -> usize {
    usize::try_from(distance).unwrap_or(usize::MAX)
}
