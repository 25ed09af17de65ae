//! Splits the bytes of one substream into frames.

use std::borrow::Cow;

use crate::{
    cut::Cut,
    frame::{HEADER, LaneFrame, SessionFrame},
};

/// The progress within the current frame.
#[derive(Debug, Default)]
pub(crate) struct FrameReader {
    /// The start of a header, or of a body other than `data`. At most 64 KiB.
    partial: Vec<u8>,
    /// The channel and the frame whose body is arriving.
    current: Option<(u32, SessionFrame)>,
    /// Bytes of that body that have been returned.
    offset: usize,
}

/// A whole frame, or a `data` frame with a part of its body.
#[derive(Debug)]
pub(crate) struct Piece<'a> {
    pub(crate) channel: u32,
    pub(crate) frame: SessionFrame,
    pub(crate) body: Cow<'a, [u8]>,
    /// Bytes of the body in earlier pieces.
    pub(crate) offset: usize,
}

impl FrameReader {
    /// Takes the next piece from `input`. Returns `None` once that is empty.
    pub(crate) fn next<'a>(&mut self, input: &mut &'a [u8]) -> Result<Option<Piece<'a>>, Cut> {
        if self.current.is_none() {
            let Some(header) = self.collect(input, HEADER) else {
                return Ok(None);
            };
            self.current = header.first_chunk().copied().and_then(SessionFrame::decode);
            self.offset = 0;
        }
        let (channel, frame) = self.current.ok_or(Cut::Violation)?;
        let offset = self.offset;
        let mut wanted = frame.body() - offset;
        if matches!(frame, SessionFrame::Logged(LaneFrame::Data(_))) && !input.is_empty() {
            wanted = wanted.min(input.len());
        }
        let Some(body) = self.collect(input, wanted) else {
            return Ok(None);
        };
        self.offset += wanted;
        if self.offset == frame.body() {
            self.current = None;
        }
        Ok(Some(Piece {
            channel,
            frame,
            body,
            offset,
        }))
    }

    /// Returns `count` bytes, once they have all arrived.
    fn collect<'a>(&mut self, input: &mut &'a [u8], count: usize) -> Option<Cow<'a, [u8]>> {
        let (part, rest) = input.split_at(input.len().min(count - self.partial.len()));
        *input = rest;
        if part.len() == count {
            return Some(Cow::Borrowed(part));
        }
        self.partial.extend_from_slice(part);
        (self.partial.len() == count).then(|| Cow::Owned(std::mem::take(&mut self.partial)))
    }
}
