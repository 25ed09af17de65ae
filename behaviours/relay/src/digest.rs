//! Payloads of the two control frames of a complete flow: digests and tops.
//!
//! A *digest* is a cumulative acknowledgement and travels towards the source. It carries:
//!
//! - the sender's *position*, which is the first sequence number that it lacks;
//! - the highest sequence number that its whole branch has acknowledged;
//! - a bitmap of the frames received beyond the position;
//! - the highest hop sequence number received on this link;
//! - the nodes below the sender;
//! - the receipts that the source may still lack.
//!
//! The hop sequence number distinguishes loss from delay. A missing frame that was written before
//! it is lost; one that was written after it may still be in flight.
//!
//! A *top* advertises available frames and travels away from the source. It carries the stable
//! position, the start position for a new child, the ranges that the sender can serve, and the last
//! position received from the child.
//!
//! Both are valid for one hop and carry no authentication tag.

use crate::{
    header::{u32_at, u64_at},
    predecessor::Statement,
    receipt::{RECEIPTS_MAX, Receipt},
    segments::Segments,
};

/// Maximum length of a digest's bitmap in words: 1,024 sequence numbers.
pub(crate) const WORDS_MAX: usize = 16;
/// Maximum number of branches in a digest. Overflow: further branches are omitted, and a hold for
/// them lasts until it expires.
pub(crate) const BRANCHES_MAX: usize = 64;
const DIGEST_FIXED: usize = 32;
const TOP_FIXED: usize = 32;

/// Flag: the sender has no position, and `next` is its requested start, or 0.
const NEW: u8 = 1;
/// Flag: `hop_seen` is valid.
const HOP: u8 = 2;
/// Flag: the sender has local sinks.
const SINK: u8 = 4;

/// Cumulative acknowledgement of a complete flow.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Digest {
    /// First missing sequence number; `None` before the first frame.
    pub(crate) position: Option<u64>,
    /// Requested start, while the sender has no position.
    pub(crate) requested_start: Option<u64>,
    /// All sinks of the branch have all frames up to this sequence number.
    pub(crate) ack: u64,
    /// Stable position known to the sender.
    pub(crate) stable: u64,
    /// Low 32 bits of the highest hop sequence number received on this link.
    pub(crate) hop_seen: Option<u32>,
    /// Whether the sender has local sinks.
    pub(crate) has_sink: bool,
    /// Frames from `position` onwards that the sender can accept, at most 254. `None` means a whole
    /// window.
    pub(crate) credit: Option<u8>,
    /// Bit i is set if the sender has frame `position + 1 + i`.
    pub(crate) words: Vec<u64>,
    /// Short ids of the nodes below the sender, nearest first.
    pub(crate) branches: Vec<u64>,
    /// They fill the rest of the payload.
    pub(crate) receipts: Vec<Receipt>,
}

impl Digest {
    /// Whether the sender has `seq`; `None` if `seq` lies beyond a full bitmap.
    pub(crate) fn has(&self, seq: u64) -> Option<bool> {
        let Some(position) = self.position else {
            return Some(false);
        };
        if seq <= position {
            return Some(seq < position);
        }
        let bit = usize::try_from(seq - position - 1).unwrap_or(usize::MAX);
        match self.words.get(bit / 64) {
            Some(word) => Some(word & (1 << (bit % 64)) != 0),
            None if self.words.len() < WORDS_MAX => Some(false),
            None => None,
        }
    }

    /// One past the highest sequence number that the sender has.
    pub(crate) fn end(&self) -> Option<u64> {
        let position = self.position?;
        let word = self.words.iter().rposition(|&word| word != 0);
        let bits = word.map_or(0, |at| {
            at as u64 * 64 + u64::from(64 - self.words[at].leading_zeros())
        });
        Some(position.saturating_add(if bits == 0 { 0 } else { bits + 1 }))
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut flags = 0;
        if self.position.is_none() {
            flags |= NEW;
        }
        if self.hop_seen.is_some() {
            flags |= HOP;
        }
        if self.has_sink {
            flags |= SINK;
        }
        let words = self.words.len().min(WORDS_MAX);
        let branches = self.branches.len().min(BRANCHES_MAX);
        let mut bytes = Vec::with_capacity(DIGEST_FIXED + 8 * (words + branches));
        let next = self.position.or(self.requested_start).unwrap_or(0);
        bytes.extend_from_slice(&next.to_le_bytes());
        bytes.extend_from_slice(&self.ack.to_le_bytes());
        bytes.extend_from_slice(&self.stable.to_le_bytes());
        bytes.extend_from_slice(&self.hop_seen.unwrap_or(0).to_le_bytes());
        let count = |n: usize| u8::try_from(n).expect("at most 64");
        let credit = self.credit.map_or(0, |frames| frames.saturating_add(1));
        bytes.extend_from_slice(&[flags, count(words), count(branches), credit]);
        for word in self
            .words
            .iter()
            .take(words)
            .chain(self.branches.iter().take(branches))
        {
            bytes.extend_from_slice(&word.to_le_bytes());
        }
        for receipt in self.receipts.iter().take(RECEIPTS_MAX) {
            receipt.write(&mut bytes);
        }
        bytes
    }

    /// Returns `None` for malformed or inconsistent input.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        if bytes.len() < DIGEST_FIXED {
            return None;
        }
        let (flags, words, branches) = (bytes[28], bytes[29] as usize, bytes[30] as usize);
        let receipts = bytes.get(DIGEST_FIXED + 8 * (words + branches)..)?;
        let receipts = receipts.chunks(Receipt::BYTES);
        let fits = words <= WORDS_MAX && branches <= BRANCHES_MAX && receipts.len() <= RECEIPTS_MAX;
        if !fits || flags > (NEW | HOP | SINK) {
            return None;
        }
        let next = u64_at(bytes, 0);
        let is_new = flags & NEW != 0;
        let ack = u64_at(bytes, 8);
        // The highest sequence numbers are never used, so `next + 1` cannot overflow.
        if next >= u64::MAX - 1 || (!is_new && (next == 0 || ack >= next)) {
            return None;
        }
        let read =
            |from: usize, n: usize| (0..n).map(move |i| u64_at(bytes, from + 8 * i)).collect();
        Some(Self {
            position: (!is_new).then_some(next),
            requested_start: (is_new && next > 0).then_some(next),
            ack,
            stable: u64_at(bytes, 16),
            hop_seen: (flags & HOP != 0).then(|| u32_at(bytes, 24)),
            has_sink: flags & SINK != 0,
            credit: bytes[31].checked_sub(1),
            words: read(DIGEST_FIXED, words),
            branches: read(DIGEST_FIXED + 8 * words, branches),
            receipts: receipts.map(Receipt::read).collect::<Option<_>>()?,
        })
    }
}

/// Advertisement of the frames that a node can serve.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Top {
    /// Stable position known to the sender: all sinks of the overlay have all frames up to it.
    pub(crate) stable: u64,
    /// Start for a child that has no position.
    pub(crate) start: Option<u64>,
    /// The receiver's position as known to the sender. `segments` proves that a frame is
    /// unavailable only if this is current, because the sender cannot fetch the frame from upstream
    /// any earlier.
    pub(crate) heard: Option<u64>,
    /// Ranges that the sender can serve.
    pub(crate) segments: Segments,
    /// Travels in the header's tag field, so that it adds no bytes.
    pub(crate) statement: Option<Statement>,
}

impl Top {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let runs = self.segments.runs();
        let mut bytes = Vec::with_capacity(TOP_FIXED + 16 * runs.len());
        bytes.extend_from_slice(&self.stable.to_le_bytes());
        bytes.extend_from_slice(&self.start.unwrap_or(0).to_le_bytes());
        bytes.extend_from_slice(&self.heard.unwrap_or(0).to_le_bytes());
        bytes.extend_from_slice(&(runs.len() as u64).to_le_bytes());
        for (first, end) in runs {
            bytes.extend_from_slice(&first.to_le_bytes());
            bytes.extend_from_slice(&end.to_le_bytes());
        }
        bytes
    }

    /// Returns `None` for malformed or inconsistent input.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        if bytes.len() < TOP_FIXED {
            return None;
        }
        let runs = usize::try_from(u64_at(bytes, 24))
            .ok()
            .filter(|&n| n <= Segments::MAX)?;
        if bytes.len() != TOP_FIXED + 16 * runs {
            return None;
        }
        let start = u64_at(bytes, 8);
        let mut segments = Segments::default();
        let mut first_min = 1;
        for run in 0..runs {
            let (first, end) = (
                u64_at(bytes, TOP_FIXED + 16 * run),
                u64_at(bytes, TOP_FIXED + 8 + 16 * run),
            );
            if first < first_min || end < first || end >= u64::MAX - 1 {
                return None;
            }
            first_min = end.max(first + 1);
            segments.push(first, end);
        }
        if start >= u64::MAX - 1 {
            return None;
        }
        Some(Self {
            stable: u64_at(bytes, 0),
            start: (start > 0).then_some(start),
            heard: Some(u64_at(bytes, 16)).filter(|&heard| heard > 0),
            segments,
            statement: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn digest() -> Digest {
        Digest {
            credit: Some(7),
            position: Some(100),
            requested_start: None,
            ack: 90,
            stable: 80,
            hop_seen: Some(7),
            has_sink: true,
            words: vec![0b101, 1 << 63],
            branches: vec![11, 12],
            receipts: vec![Receipt::of_branch(12, 85, crate::ReceiptState::Behind)],
        }
    }

    #[test]
    fn digest_round_trips_and_reports_received_frames() {
        let digest = digest();
        assert_eq!(Digest::decode(&digest.encode()), Some(digest.clone()));
        let has = |seq| digest.has(seq);
        assert_eq!(
            (has(99), has(100), has(101), has(102)),
            (Some(true), Some(false), Some(true), Some(false))
        );
        assert_eq!((has(228), has(229)), (Some(true), Some(false)));
        assert_eq!(digest.end(), Some(229));
        let new = Digest {
            requested_start: Some(5),
            ..Digest::default()
        };
        assert_eq!(Digest::decode(&new.encode()), Some(new));
    }

    #[test]
    fn frames_beyond_a_full_bitmap_are_unknown() {
        let full = Digest {
            words: vec![0; WORDS_MAX],
            ..digest()
        };
        assert_eq!(full.has(100 + 1_024), Some(false));
        assert_eq!(full.has(100 + 1_025), None);
    }

    #[test]
    fn rejects_digest_that_acknowledges_a_missing_frame() {
        let inconsistent = Digest {
            ack: 100,
            ..digest()
        };
        assert_eq!(Digest::decode(&inconsistent.encode()), None);
    }

    #[test]
    fn top_round_trips_and_requires_ascending_ranges() {
        let mut top = Top {
            stable: 4,
            start: Some(5),
            heard: Some(6),
            ..Top::default()
        };
        top.segments.push(3, 9);
        top.segments.push(20, 20);
        assert_eq!(Top::decode(&top.encode()), Some(top));
        let mut bytes = top.encode();
        bytes[TOP_FIXED + 16] = 8;
        assert_eq!(Top::decode(&bytes), None);
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_never_panics(
            bytes in proptest::collection::vec(any::<u8>(), 0..700),
        ) {
            if let Some(digest) = Digest::decode(&bytes) {
                let end = digest.end().unwrap_or(1);
                prop_assert!(digest.has(end) != Some(true));
            }
            let _top: Option<Top> = Top::decode(&bytes);
        }
    }
}
