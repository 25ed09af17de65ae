//! Tracks which frames of a complete flow were written to one neighbour, and which were lost.

use std::collections::VecDeque;

use super::ring::Ring;
use crate::digest::Digest;

/// The frame has not been written to this neighbour.
const NEVER: u64 = 0;
/// The frame is queued in `resend`.
const PENDING: u64 = u64::MAX - 1;
/// The neighbour has the frame.
const HAVE: u64 = u64::MAX;

/// Send state of each frame that a neighbour has not yet acknowledged.
#[derive(Debug)]
pub(super) struct SendWindow {
    /// First sequence number beyond its credit.
    credit_end: u64,
    /// First sequence number that the neighbour lacks.
    base: u64,
    /// For each frame from `base` on: the hop sequence number of its last write, or one of `NEVER`,
    /// `PENDING` and `HAVE`.
    sent: VecDeque<u64>,
    /// Frames to retransmit, oldest first.
    resend: VecDeque<u64>,
    /// The neighbour must skip the frames before this one, even those that the ring still holds.
    pub(super) floor: u64,
    /// Whether the flow is in the neighbour's `ready` queue.
    pub(super) is_queued: bool,
}

impl SendWindow {
    /// Creates an empty window at `base`, or at 0 while the flow has no position.
    pub(super) fn new(base: u64) -> Self {
        Self {
            credit_end: u64::MAX,
            base,
            sent: VecDeque::new(),
            resend: VecDeque::new(),
            floor: 0,
            is_queued: false,
        }
    }

    /// Starts the window at `start` unless it already has a base. Returns the base.
    pub(super) fn open(&mut self, start: u64) -> u64 {
        if self.base == 0 {
            self.base = start;
        }
        self.base
    }

    /// Forgets all frames in flight.
    pub(super) fn clear(&mut self) {
        self.sent.clear();
        self.resend.clear();
        self.floor = 0;
    }

    /// Allows writing only the frames before `end`.
    pub(super) fn set_credit_end(&mut self, end: u64) {
        self.credit_end = end;
    }

    /// Drops the entries before `base`, or all entries if `base` moved backwards or `keep` is
    /// false.
    pub(super) fn rebase(&mut self, base: u64, keep: bool) {
        let gone = base
            .checked_sub(self.base)
            .and_then(|gone| usize::try_from(gone).ok());
        match gone {
            Some(gone) if keep && gone <= self.sent.len() => {
                self.sent.drain(..gone);
            }
            Some(_) | None => {
                self.sent.clear();
                self.resend.clear();
            }
        }
        self.base = base;
    }

    /// Queues the lost frames: those missing from `digest` but written no later than
    /// `hop_received`.
    pub(super) fn detect_losses(&mut self, ring: &Ring, digest: &Digest, hop_received: u64) {
        let end = digest.end().unwrap_or(0).min(ring.end().unwrap_or(0));
        let known = usize::try_from(end.saturating_sub(self.base)).unwrap_or(0);
        if known > self.sent.len() {
            self.sent.resize(known, NEVER);
        }
        for (seq, state) in (self.base..).zip(self.sent.iter_mut()) {
            match digest.has(seq) {
                Some(true) => *state = HAVE,
                Some(false) if *state == HAVE => *state = NEVER,
                Some(false) | None => {}
            }
            if *state <= hop_received && digest.has(seq) == Some(false) {
                *state = PENDING;
                self.resend.push_back(seq);
            }
        }
    }

    /// Queues `seq`, which has just filled a gap in the ring, if it was skipped on this link.
    pub(super) fn on_filled(&mut self, seq: u64) {
        if let Some(state) = self.state_mut(seq)
            && *state == NEVER
        {
            *state = PENDING;
            self.resend.push_back(seq);
        }
    }

    /// The next frame to write before `end`, and whether it is a retransmission.
    pub(super) fn next(&mut self, ring: &Ring, end: u64) -> Option<(u64, bool)> {
        let end = end.min(self.credit_end);
        while let Some(&seq) = self.resend.front() {
            if seq >= end {
                // Frames within the credit may be queued behind this one.
                let fits = self.resend.iter().position(|seq| *seq < end)?;
                self.resend.swap(0, fits);
                continue;
            }
            let held = ring.get(seq).is_some();
            match self.state_mut(seq) {
                Some(state) if *state == PENDING && held => return Some((seq, true)),
                Some(state) if *state == PENDING => *state = NEVER,
                Some(_) | None => {}
            }
            self.resend.pop_front();
        }
        let cursor = self.cursor();
        let fits = cursor < end && ring.get(cursor).is_some();
        fits.then_some((cursor, false))
    }

    /// Records that `seq`, as returned by [`Self::next`], was written with hop sequence number
    /// `hop`.
    pub(super) fn on_written(&mut self, seq: u64, hop: u64) {
        if seq == self.cursor() {
            self.sent.push_back(hop);
            return;
        }
        if let Some(state) = self.state_mut(seq) {
            *state = hop;
        }
        self.resend.pop_front();
    }

    /// The first frame that was never written.
    pub(super) fn cursor(&self) -> u64 {
        self.base + self.sent.len() as u64
    }

    fn state_mut(&mut self, seq: u64) -> Option<&mut u64> {
        let index = usize::try_from(seq.checked_sub(self.base)?).ok()?;
        self.sent.get_mut(index)
    }
}
