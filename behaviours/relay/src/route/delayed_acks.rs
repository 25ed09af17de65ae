//! Delayed acknowledgements for planned flows.
//!
//! One acknowledgement covers up to 16 frames unless a frame is urgent. Each takes 72 bytes, or 7 %
//! of a 1 KiB frame. Only the sender knows whether it has time to wait, so it sets
//! [`crate::header::DELAY_ACK`] in the frame.

use std::time::Duration;

use opus_core::Time;

use crate::peer::PeerIndex;

/// Maximum delay of an acknowledgement.
pub(super) const ACK_DELAY: Duration = Duration::from_millis(5);
/// Number of pending frames that triggers an acknowledgement.
const FRAMES_MAX: u32 = 16;
/// Width of an acknowledgement's bitmap.
const SPAN: u64 = 64;

/// The pending acknowledgement for one neighbour.
#[derive(Debug)]
struct PendingAck {
    to: PeerIndex,
    /// Frames since the last acknowledgement; 0 if none is pending.
    frames: u32,
    lowest: u64,
    highest: u64,
    due: Time,
}

/// Pending acknowledgements, at most one per neighbour in the plans.
#[derive(Debug, Default)]
pub(super) struct DelayedAcks(Vec<PendingAck>);

/// Actions for the caller after a frame was added.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct AckActions {
    /// Sequence numbers to acknowledge immediately.
    pub(super) send_now: [Option<u64>; 2],
    /// When the remaining acknowledgement is due.
    pub(super) at: Option<Time>,
}

impl DelayedAcks {
    /// Records `seq` from `to`. `delay_ack` permits a delayed acknowledgement.
    pub(super) fn add(
        &mut self,
        now: Time,
        to: PeerIndex,
        seq: u64,
        delay_ack: bool,
    ) -> AckActions {
        let known = self.0.iter().position(|pending| pending.to == to);
        let at = known.unwrap_or_else(|| {
            self.0.push(PendingAck {
                to,
                frames: 0,
                lowest: seq,
                highest: seq,
                due: now,
            });
            self.0.len() - 1
        });
        let pending = &mut self.0[at];
        let mut due = AckActions::default();
        let (lowest, highest) = (pending.lowest.min(seq), pending.highest.max(seq));
        if pending.frames > 0 && highest - lowest > SPAN {
            // One bitmap cannot cover both frames.
            due.send_now[0] = Some(pending.highest);
            pending.frames = 0;
        }
        if pending.frames == 0 {
            (pending.lowest, pending.highest) = (seq, seq);
            pending.due = now + ACK_DELAY;
            due.at = Some(pending.due);
        } else {
            (pending.lowest, pending.highest) = (lowest, highest);
        }
        pending.frames += 1;
        if !delay_ack || pending.frames >= FRAMES_MAX {
            pending.frames = 0;
            due.send_now[1] = Some(pending.highest);
            due.at = None;
        }
        due
    }

    /// Takes an acknowledgement whose delay has elapsed.
    pub(super) fn pop_due(&mut self, now: Time) -> Option<(PeerIndex, u64)> {
        let is_due = |pending: &&mut PendingAck| pending.frames > 0 && pending.due <= now;
        let pending = self.0.iter_mut().find(is_due)?;
        pending.frames = 0;
        Some((pending.to, pending.highest))
    }

    /// When the next acknowledgement is due.
    pub(super) fn next(&self) -> Option<Time> {
        let waiting = self.0.iter().filter(|pending| pending.frames > 0);
        waiting.map(|pending| pending.due).min()
    }

    /// Forgets a neighbour that no plan lists.
    pub(super) fn forget(&mut self, to: PeerIndex) {
        self.0.retain(|pending| pending.to != to);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000;

    #[test]
    fn acknowledges_after_16_frames_or_5_ms() {
        let mut acks = DelayedAcks::default();
        let acked = (1..=32).map(|seq| acks.add(Time(0), 7, seq, true).send_now);
        let acked: Vec<u64> = acked.flatten().flatten().collect();
        assert_eq!(acked, [16, 32]);
        assert_eq!(acks.next(), None);
        let due = acks.add(Time(10 * MS), 7, 40, true);
        assert_eq!((due.send_now, due.at), ([None; 2], Some(Time(15 * MS))));
        assert_eq!(acks.add(Time(12 * MS), 7, 39, true).at, None);
        assert_eq!(acks.pop_due(Time(14 * MS)), None);
        assert_eq!(acks.pop_due(Time(15 * MS)), Some((7, 40)));
        assert_eq!(acks.pop_due(Time(15 * MS)), None);
    }

    #[test]
    fn urgent_frame_flushes_the_pending_acknowledgement() {
        let mut acks = DelayedAcks::default();
        acks.add(Time(0), 7, 5, true);
        assert_eq!(acks.add(Time(0), 8, 6, false).send_now, [None, Some(6)]);
        assert_eq!(acks.add(Time(0), 7, 4, false).send_now, [None, Some(5)]);
        assert_eq!(acks.next(), None);
    }

    #[test]
    fn distant_frames_need_two_acknowledgements() {
        let mut acks = DelayedAcks::default();
        acks.add(Time(0), 7, 5, true);
        assert_eq!(acks.add(Time(0), 7, 69, true).send_now, [None; 2]);
        assert_eq!(acks.add(Time(0), 7, 70, true).send_now, [Some(69), None]);
        assert_eq!(acks.add(Time(0), 7, 1, false).send_now, [Some(70), Some(1)]);
    }
}
