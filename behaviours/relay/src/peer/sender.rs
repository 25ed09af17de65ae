//! Numbers the frames written to a neighbour, so that it can request lost ones.

use crate::header::{PARALLEL, low};

/// Number of recent frames that a neighbour can request by hop sequence number. This covers a 40 ms
/// round trip at 25,000 frames/s. Acknowledgement timeouts recover older losses.
const WRITTEN: usize = 1_024;

/// The sending side of a link's hop sequence.
#[derive(Debug, Default)]
pub(crate) struct HopSender {
    /// Frames written so far; never reset.
    hop_out: u64,
    /// Flow tag and sequence number of the last [`WRITTEN`] frames, indexed by hop sequence number.
    /// Allocated with the first retransmittable frame.
    written: Vec<(u64, u64)>,
    /// Hop flags for the frames being written: [`PARALLEL`] or 0.
    hop_flags: u8,
}

impl HopSender {
    /// Selects whether the following frames go to parallel streams.
    pub(crate) const fn set_parallel(&mut self, parallel: bool) {
        self.hop_flags = if parallel { PARALLEL } else { 0 };
    }

    pub(crate) const fn hop_flags(&self) -> u8 {
        self.hop_flags
    }

    /// Assigns the next hop sequence number. The result is meaningless on a parallel stream.
    pub(crate) fn next_hop(&mut self) -> u64 {
        self.note_written((0, 0));
        self.hop_out
    }

    /// Like [`Self::next_hop`], for a retransmittable frame given by flow tag and sequence number.
    pub(crate) fn next_hop_of(&mut self, frame: (u64, u64)) -> u64 {
        if self.written.is_empty() && self.hop_flags & PARALLEL == 0 {
            self.written = vec![(0, 0); WRITTEN];
        }
        self.note_written(frame);
        self.hop_out
    }

    fn note_written(&mut self, frame: (u64, u64)) {
        if self.hop_flags & PARALLEL != 0 {
            return;
        }
        self.hop_out += 1;
        let index = low(self.hop_out) as usize % WRITTEN;
        if let Some(written) = self.written.get_mut(index) {
            *written = frame;
        }
    }

    /// The retransmittable frame that was written with hop sequence number `hop`, if still known.
    pub(crate) fn written(&self, hop: u32) -> Option<(u64, u64)> {
        let hop_seq = self.expand(hop);
        let is_recent = hop_seq > 0 && self.hop_out - hop_seq < WRITTEN as u64;
        let frame = self.written.get(hop as usize % WRITTEN);
        frame.copied().filter(|&(tag, _)| is_recent && tag != 0)
    }

    /// Expands a 32-bit hop sequence number from the peer to 64 bits. Returns 0 for a number that
    /// was never written, which is invented or from an earlier channel.
    pub(crate) fn expand(&self, seen: u32) -> u64 {
        let back = u64::from(low(self.hop_out).wrapping_sub(seen));
        // No channel holds half of the number range in flight.
        if back < 1 << 31 {
            self.hop_out.saturating_sub(back)
        } else {
            0
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignores_hop_sequence_that_was_never_written() {
        let sender = HopSender {
            hop_out: (1 << 32) + 5,
            ..HopSender::default()
        };
        assert_eq!(sender.expand(3), (1 << 32) + 3);
        assert_eq!(sender.expand(u32::MAX), (1 << 32) - 1);
        assert_eq!(sender.expand(6), 0);
    }

    #[test]
    fn finds_recent_frames_by_hop_sequence() {
        let mut sender = HopSender {
            hop_out: u64::from(u32::MAX) - 1,
            ..HopSender::default()
        };
        sender.next_hop();
        for seq in 1..=1_023 {
            sender.next_hop_of((7, seq));
        }
        assert_eq!(sender.written(u32::MAX), None, "not retransmittable");
        assert_eq!(sender.written(0), Some((7, 1)));
        assert_eq!(sender.written(1_022), Some((7, 1_023)));
        assert_eq!(sender.written(1_023), None, "not written yet");
        sender.next_hop();
        sender.next_hop();
        assert_eq!(sender.written(0), None, "too long ago");
        assert_eq!(sender.written(1_023), None);
    }
}
