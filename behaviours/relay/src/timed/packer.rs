//! Packs the frames of a stream into pieces, and computes their parity.
//!
//! All fields are little-endian.
//!
//! - A data piece: the distance to the previous data piece (u8; 0: none), ms since that one (u32)
//!   and the first sequence number (u64); for each frame its flags (u16), `ms` (u32), length (u32)
//!   and content.
//! - A parity piece: the count of data pieces before it (u8); the XOR of their lengths (u32),
//!   contents and signatures.

use std::time::Duration;

use opus_core::Time;

use crate::{
    header::{BODY_BYTES, Header, PAYLOAD_MAX, u32_at, u64_at},
    source::ms_since,
};

/// A piece takes further frames for this long.
const GATHER_TIME: Duration = Duration::from_millis(100);
/// A piece of this size leaves at once.
const FULL_BYTES: usize = PAYLOAD_MAX / 2;
const PREFIX_BYTES: usize = 13;
const RECORD_BYTES: usize = 10;
/// A burst gets one parity piece for each group of this many data pieces. Fewer are too costly.
const GROUP_MIN: usize = 9;
pub(super) const GROUP_MAX: usize = 16;
/// A group ends when no piece has followed for this long.
const BURST_PAUSE: Duration = Duration::from_millis(40);

/// The source's unfinished piece and group.
#[derive(Debug)]
pub(super) struct Packer {
    pub(super) next_number: u64,
    /// The content so far, and when its first frame was sent.
    open: Option<(Vec<u8>, Time)>,
    /// The number and the time of the last data piece.
    previous: Option<(u64, Time)>,
    /// The parity of the current group so far, and when its last piece was closed.
    group: Option<(Vec<u8>, Time)>,
}

/// A piece that is ready for its signature.
#[derive(Debug)]
pub(super) struct Packed {
    pub(super) content: Vec<u8>,
    /// When its oldest frame was sent.
    pub(super) sent: Time,
}

/// The fields of a data piece that precede its frames.
#[derive(Clone, Copy, Debug)]
pub(super) struct Prefix {
    /// The distance to the previous data piece; 0 for the first.
    pub(super) back: u8,
    /// The time since that one.
    pub(super) pause: Duration,
}

/// One frame of a data piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PackedFrame<'a> {
    pub(super) seq: u64,
    pub(super) flags: u16,
    pub(super) ms: u32,
    pub(super) content: &'a [u8],
}

impl Packer {
    /// A frame adds at most two pieces, so these numbers follow those of any earlier packer.
    pub(super) const fn new(first_seq: u64) -> Self {
        Self {
            next_number: 2 * first_seq,
            open: None,
            previous: None,
            group: None,
        }
    }

    /// Whether the open piece must be closed before a frame with `bytes` of content.
    pub(super) fn overflows(&self, bytes: usize) -> bool {
        let open = self.open.as_ref();
        open.is_some_and(|(content, _)| content.len() + RECORD_BYTES + bytes > PAYLOAD_MAX)
    }

    /// Adds the next frame. Returns whether the piece is full.
    pub(super) fn add(&mut self, now: Time, header: &Header, frame_content: &[u8]) -> bool {
        let (content, _) = self.open.get_or_insert_with(|| {
            let mut content = vec![0; PREFIX_BYTES];
            content[5..].copy_from_slice(&header.seq.to_le_bytes());
            (content, now)
        });

        let length = u32::try_from(frame_content.len()).expect("frames are limited");
        content.extend_from_slice(&header.flags.to_le_bytes());
        content.extend_from_slice(&header.ms.to_le_bytes());
        content.extend_from_slice(&length.to_le_bytes());
        content.extend_from_slice(frame_content);
        content.len() >= FULL_BYTES
    }

    /// Closes the open piece, which gets [`Self::next_number`].
    pub(super) fn close(&mut self) -> Option<Packed> {
        let (mut content, sent) = self.open.take()?;
        if let Some((number, at)) = self.previous.replace((self.next_number, sent)) {
            content[0] = u8::try_from(self.next_number - number).expect("at most 2");
            content[1..5].copy_from_slice(&ms_since(at, sent).to_le_bytes());
        }
        Some(Packed { content, sent })
    }

    /// Adds a signed data piece to the group. Returns whether the group is full.
    pub(super) fn protect(&mut self, now: Time, piece: &[u8]) -> bool {
        let (parity, closed) = self.group.get_or_insert((vec![0], now));
        *closed = now;
        parity[0] += 1;
        fold(parity, piece);
        usize::from(parity[0]) >= GROUP_MAX
    }

    /// Ends the group, and returns its parity if it is large enough.
    pub(super) fn take_parity(&mut self) -> Option<Packed> {
        let (content, _) = self.group.take()?;
        let (_, sent) = self.previous?;
        (usize::from(content[0]) >= GROUP_MIN).then_some(Packed { content, sent })
    }

    /// When the open piece and the group end. The rest of a burst does not wait for more frames.
    pub(super) fn deadline(&self) -> Option<Time> {
        let group = self.group.as_ref().map(|&(_, closed)| closed + BURST_PAUSE);
        let open = self.open.as_ref().map(|&(_, sent)| sent + GATHER_TIME);
        group.into_iter().chain(open).min()
    }

    /// Whether the open piece ends a burst, or has gathered for long enough.
    pub(super) fn is_open_due(&self, now: Time) -> bool {
        let is_burst = self.group.as_ref().is_some_and(|(parity, _)| parity[0] > 1);
        let open = self.open.as_ref();
        open.is_some_and(|&(_, sent)| is_burst || sent + GATHER_TIME <= now)
    }
}

/// Adds the signed `piece` to `parity`, or removes it.
pub(super) fn fold(parity: &mut Vec<u8>, piece: &[u8]) {
    let rest = &piece[BODY_BYTES..];
    let length = u32::try_from(rest.len())
        .expect("pieces are limited")
        .to_le_bytes();
    parity.resize(parity.len().max(5 + rest.len()), 0);

    for (target, source) in [(1, &length[..]), (5, rest)] {
        for (sum, byte) in parity[target..].iter_mut().zip(source) {
            *sum ^= byte;
        }
    }
}

/// The content and signature of the one piece that is left in `parity`.
pub(super) fn remainder(parity: &[u8]) -> Option<&[u8]> {
    let (length, rest) = parity.get(1..)?.split_first_chunk()?;
    rest.get(..usize::try_from(u32::from_le_bytes(*length)).ok()?)
}

pub(super) fn prefix(content: &[u8]) -> Option<Prefix> {
    (content.len() >= PREFIX_BYTES).then(|| Prefix {
        back: content[0],
        pause: Duration::from_millis(u32_at(content, 1).into()),
    })
}

/// The frames of a data piece, up to the first invalid one.
pub(super) fn records(content: &[u8]) -> impl Iterator<Item = PackedFrame<'_>> {
    let mut rest = content.get(PREFIX_BYTES..).unwrap_or_default();
    let mut seq = if rest.is_empty() {
        0
    } else {
        u64_at(content, 5)
    };

    std::iter::from_fn(move || {
        let (head, after) = rest.split_first_chunk::<RECORD_BYTES>()?;
        let (content, after) = after.split_at_checked(usize::try_from(u32_at(head, 6)).ok()?)?;
        let record = PackedFrame {
            seq,
            flags: u16::from_le_bytes([head[0], head[1]]),
            ms: u32_at(head, 2),
            content,
        };
        (rest, seq) = (after, seq.checked_add(1)?);
        Some(record)
    })
}

#[cfg(test)]
mod tests {
    use opus_core::testing::Golden;

    use super::*;
    use crate::header::FrameKind;

    fn add(packer: &mut Packer, ms: u64, seq: u64, content: &[u8]) -> bool {
        let header = Header {
            seq,
            flags: 8,
            ..Header::control(Time::ZERO, 0, FrameKind::Data, 1)
        };
        packer.add(Time::from_millis(ms), &header, content)
    }

    #[test]
    fn pieces_and_parity_match_their_golden_bytes() {
        let mut packer = Packer::new(7);
        let mut golden = Golden::new("stream_piece");

        for index in 0..GROUP_MIN as u64 {
            add(&mut packer, 10 * index, 7 + 2 * index, b"one");
            add(&mut packer, 10 * index, 8 + 2 * index, b"second");
            let content = packer.close().unwrap().content;
            packer.next_number += 1;
            packer.protect(Time::ZERO, &[&[0; BODY_BYTES], &content[..]].concat());
            if index < 2 {
                golden = golden.bytes("data", &content);
            }
        }

        golden
            .bytes("parity", &packer.take_parity().unwrap().content)
            .check();
    }

    #[test]
    fn small_frames_share_a_piece_for_100_ms() {
        let mut packer = Packer::new(7);
        assert!(!add(&mut packer, 0, 7, b"one") && !add(&mut packer, 60, 8, b""));
        assert_eq!(packer.deadline(), Some(Time::from_millis(100)));
        assert!(packer.overflows(PAYLOAD_MAX));

        let first = packer.close().unwrap().content;
        let frames: Vec<_> = records(&first)
            .map(|frame| (frame.seq, frame.content))
            .collect();
        assert_eq!(frames, [(7, &b"one"[..]), (8, b"")]);
        assert_eq!(records(&first[..first.len() - 1]).count(), 1);

        packer.next_number += 1;
        assert!(add(&mut packer, 250, 9, &vec![0; FULL_BYTES]));
        let second = prefix(&packer.close().unwrap().content).unwrap();
        assert_eq!((second.back, second.pause.as_millis()), (1, 250));
    }

    #[test]
    fn parity_restores_any_piece_of_unequal_ones() {
        let pieces: Vec<Vec<u8>> = (0..13)
            .map(|n| vec![n; BODY_BYTES + usize::from(n)])
            .collect();
        let mut packer = Packer::new(1);
        packer.previous = Some((2, Time::ZERO));
        for piece in &pieces {
            packer.protect(Time::ZERO, piece);
        }
        let parity = packer.take_parity().unwrap().content;

        for missing in &pieces {
            let mut sum = parity.clone();
            for piece in pieces.iter().filter(|&piece| piece != missing) {
                fold(&mut sum, piece);
            }
            assert_eq!(remainder(&sum), Some(&missing[BODY_BYTES..]));
        }
    }
}
