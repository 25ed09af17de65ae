//! Counts the frames lost on the link to a neighbour, as input for link estimation.
//!
//! On a lossy link, the neighbour requests each missing frame by hop sequence number. All other
//! frames have arrived, provided that the neighbour replies at all. Frames are counted in slots of
//! 100 ms.
//!
//! Nothing is reported for a link that has never lost a frame. A reliable stream turns loss into
//! delay, which only probes can see. Slow flows are not reported either, because their losses show
//! too late.

use std::{collections::VecDeque, time::Duration};

use opus_core::Time;

/// Slot length, matching the slots of the probe.
const SLOT: Duration = Duration::from_millis(100);
/// Minimum frames in a reported slot, since detecting a loss takes three later frames.
const FRAMES_MIN: u32 = 3;
/// Margin on top of two round trips, after which all losses are known.
const SETTLED: Duration = Duration::from_millis(100);
/// Maximum open slots, enough for a round trip of 1.5 s. Overflow: the oldest is not reported.
const SLOTS_MAX: usize = 32;

/// Loss counts of one link.
#[derive(Debug, Default)]
pub(crate) struct LinkLosses {
    /// Open slots, oldest first.
    slots: VecDeque<LossSlot>,
    /// Time of the neighbour's last reply.
    replied_at: Time,
    /// Whether any frame was lost on the current channel.
    loses: bool,
}

/// Outcome of the frames of one slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LossSlot {
    /// When the first frame was written.
    pub(crate) sent_at: Time,
    /// Whether the first frame arrived.
    pub(crate) first: bool,
    /// Frames written.
    pub(crate) sent: u32,
    /// Frames lost.
    pub(crate) lost: u32,
    /// Hop sequence numbers of the first and the last frame.
    hops: (u64, u64),
}

impl LinkLosses {
    /// Records a retransmittable frame written with hop sequence number `hop`.
    pub(crate) fn written(&mut self, now: Time, hop: u64) {
        if let Some(slot) = self.slots.back_mut()
            && now.since(slot.sent_at) < SLOT
        {
            slot.sent += 1;
            slot.hops.1 = hop;
            return;
        }
        if self.slots.len() == SLOTS_MAX {
            self.slots.pop_front();
        }
        self.slots.push_back(LossSlot {
            sent_at: now,
            first: true,
            sent: 1,
            lost: 0,
            hops: (hop, hop),
        });
    }

    /// Records that the neighbour requested the frame with hop sequence number `hop`.
    pub(crate) fn on_lost(&mut self, hop: u64) {
        self.loses = true;
        let is_of = |slot: &&mut LossSlot| (slot.hops.0..=slot.hops.1).contains(&hop);
        if let Some(slot) = self.slots.iter_mut().find(is_of) {
            slot.lost = (slot.lost + 1).min(slot.sent);
            slot.first &= hop != slot.hops.0;
        }
    }

    /// Records a reply from the neighbour.
    pub(crate) fn on_reply(&mut self, now: Time) {
        self.replied_at = now;
    }

    /// Takes the next slot whose outcome is final.
    pub(crate) fn settled(&mut self, now: Time, round_trip: Duration) -> Option<LossSlot> {
        let wait = SLOT + 2 * round_trip + SETTLED;
        while let Some(slot) = self.slots.front()
            && now.since(slot.sent_at) >= wait
        {
            let mut slot = self.slots.pop_front()?;
            if !self.loses || slot.sent < FRAMES_MIN {
                continue;
            }
            if self.replied_at < slot.sent_at {
                (slot.first, slot.lost) = (false, slot.sent);
            }
            return Some(slot);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUND_TRIP: Duration = Duration::from_millis(40);

    /// Writes a frame every 10 ms with hop sequence numbers from 1. The peer requests those in
    /// `lost`.
    fn reports(lost: &[u64], acks: bool) -> Vec<(u64, bool, u32, u32)> {
        let (mut losses, mut reports) = (LinkLosses::default(), Vec::new());
        for hop in 1..=100 {
            let now = Time::from_millis(1_000 + 10 * hop);
            losses.written(now, hop);
            if let Some(&lost) = lost.iter().find(|&&lost| lost + 7 == hop) {
                losses.on_lost(lost);
            }
            if acks {
                losses.on_reply(now);
            }
            while let Some(slot) = losses.settled(now, ROUND_TRIP) {
                let ms = slot.sent_at.as_micros() / 1_000 - 1_000;
                reports.push((ms, slot.first, slot.sent, slot.lost));
            }
        }
        reports
    }

    #[test]
    fn losses_count_in_the_slot_in_which_the_frame_was_written() {
        let reports = reports(&[1, 11, 15, 32], true);
        let expected = [
            (10, false, 10, 1),
            (110, false, 10, 2),
            (210, true, 10, 0),
            (310, true, 10, 1),
            (410, true, 10, 0),
        ];
        assert_eq!(reports[..5], expected);
        assert_eq!(reports.len(), 8, "the last slots are still open");
    }

    #[test]
    fn lossless_link_is_unreported_and_silent_link_loses_all() {
        assert_eq!(reports(&[], true), []);
        let reports = reports(&[3], false);
        assert_eq!(reports[1], (110, false, 10, 10));
    }

    #[test]
    fn drops_old_slots_and_skips_slow_flows() {
        let mut losses = LinkLosses::default();
        losses.on_lost(1);
        for hop in 1..=200 {
            losses.written(Time::from_millis(60 * hop), hop);
        }
        assert_eq!(losses.slots.len(), SLOTS_MAX);
        assert_eq!(losses.settled(Time::from_secs(100), ROUND_TRIP), None);
        assert!(losses.slots.is_empty());
    }
}
