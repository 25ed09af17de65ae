//! The identity of a stream: the marks that its sender makes, and its receiver's check of them.
//!
//! Sequence numbers belong to a node, so they continue from one program to the next, and jump at a
//! restart. Only marks show whether a frame continues a stream, repeats a part of it, or begins
//! another one.

use rand::{TryRng, rngs::SysRng};

use super::Batch;
use crate::message::stream::StreamMark;

/// The stream of a sender.
#[derive(Debug)]
pub(super) struct SentStream {
    id: u64,
    /// Hashes each byte when it is first sent.
    hasher: Box<blake3::Hasher>,
    /// The declared length of a file.
    pub(super) bytes: Option<u64>,
    /// Offset of the next frame.
    pub(super) offset: u64,
    /// Whether the present attachment has marked a frame.
    pub(super) is_marked: bool,
}

/// The stream that a receiver gets from one source.
#[derive(Debug)]
pub(super) struct ReceivedStream {
    /// The latest mark, and the sequence number of its frame.
    mark: StreamMark,
    marked_seq: u64,
    /// Offset of the next frame that is new.
    next: u64,
    /// Hashes all frames so far. `None` if any are missing.
    hasher: Option<Box<blake3::Hasher>>,
    /// Whether all its frames so far may repeat ones that arrived before its first mark.
    pub(super) may_repeat: bool,
}

/// How a stream differs from what its sender has stated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Mismatch {
    /// It has another length.
    Length {
        /// The stated length, bytes.
        stated: u64,
        /// The length that has arrived.
        received: u64,
    },
    /// It has other bytes.
    Digest,
}

impl SentStream {
    pub(super) fn new() -> Self {
        Self {
            id: SysRng
                .try_next_u64()
                .expect("the system has random numbers"),
            hasher: Box::default(),
            bytes: None,
            offset: 0,
            is_marked: false,
        }
    }

    /// Adds a batch that was not sent before to the digest.
    pub(super) fn add(&mut self, batch: &Batch) {
        for frame in &batch.frames {
            self.hasher.update(frame);
        }
    }

    /// Moves past `batch`, and returns the mark that it needs.
    pub(super) fn mark(&mut self, batch: &Batch) -> Option<StreamMark> {
        let offset = self.offset;
        self.offset += batch.frames.len() as u64;

        let is_first = !std::mem::replace(&mut self.is_marked, true);
        (is_first || batch.last).then(|| StreamMark {
            stream: self.id,
            offset,
            bytes: self.bytes,
            digest: batch.last.then(|| digest_of(&self.hasher)),
        })
    }
}

impl ReceivedStream {
    /// A stream whose first frame at this receiver has `mark`.
    pub(super) fn new(mark: StreamMark, seq: u64) -> Self {
        Self {
            mark,
            marked_seq: seq,
            next: mark.offset,
            hasher: (mark.offset == 0).then(Box::default),
            may_repeat: true,
        }
    }

    /// Takes the `mark` of frame `seq`. Returns `false` if it belongs to another stream.
    pub(super) fn follow(&mut self, mark: StreamMark, seq: u64) -> bool {
        let is_own = mark.stream == self.mark.stream;
        if is_own {
            (self.mark, self.marked_seq) = (mark, seq);
        }
        is_own
    }

    /// The number of frames that are missing before frame `seq`. `None` if that one is a repeat.
    pub(super) fn missing_before(&self, seq: u64) -> Option<u64> {
        self.offset_of(seq).checked_sub(self.next)
    }

    /// Takes the new frame `seq`.
    pub(super) fn add(&mut self, seq: u64, payload: &[u8]) {
        if self.offset_of(seq) != self.next {
            self.hasher = None;
        }
        self.next = self.offset_of(seq).saturating_add(1);

        if let Some(hasher) = &mut self.hasher {
            hasher.update(payload);
        }
    }

    /// Compares an ended stream with its marks, unless frames are known to be missing.
    pub(super) fn mismatch(&self) -> Option<Mismatch> {
        let hasher = self.hasher.as_ref()?;
        let received = hasher.count();
        if let Some(stated) = self.mark.bytes.filter(|&stated| stated != received) {
            return Some(Mismatch::Length { stated, received });
        }

        (self.mark.digest? != digest_of(hasher)).then_some(Mismatch::Digest)
    }

    /// The declared length.
    pub(super) const fn bytes(&self) -> Option<u64> {
        self.mark.bytes
    }

    fn offset_of(&self, seq: u64) -> u64 {
        self.mark
            .offset
            .saturating_add(seq.saturating_sub(self.marked_seq))
    }
}

fn digest_of(hasher: &blake3::Hasher) -> [u8; 16] {
    let mut digest = [0; 16];
    hasher.finalize_xof().fill(&mut digest);
    digest
}
