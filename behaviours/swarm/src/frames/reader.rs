//! Splits the bytes of a substream into frames, and avoids copies for large reads.

use std::ops::Range;

use bytes::{Bytes, BytesMut};

use super::{
    FRAME_BYTES_MAX, PREFIX_BYTES,
    scratch::{self, CHUNK_BYTES},
};

/// A chunk with less free space than this counts as full.
const ROOM_MIN: usize = 2 << 10;

/// The peer sent a frame length of 0 or above [`FRAME_BYTES_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BadLength(pub(super) usize);

/// A read buffer of up to one chunk, which is given up when the substream is idle.
#[derive(Debug, Default)]
pub struct Reader {
    /// Fully initialised. `..filled` holds bytes that were read but not yet delivered.
    chunk: BytesMut,
    filled: usize,
}

impl Reader {
    /// Returns the buffer for the next read, which is never empty.
    pub fn spare_mut(&mut self) -> &mut [u8] {
        let needed = self.frame_needs().max(self.filled + ROOM_MIN);
        if self.chunk.len() < needed {
            let mut chunk = scratch::take_chunk();
            chunk[..self.filled].copy_from_slice(&self.chunk[..self.filled]);
            self.chunk = chunk;
        }
        &mut self.chunk[self.filled..]
    }

    /// Records a read of `count` bytes and appends the complete frames to `frames`.
    ///
    /// # Errors
    /// An invalid length. Earlier frames are still appended, and later bytes are lost.
    pub fn advance(&mut self, count: usize, frames: &mut Vec<Bytes>) -> Result<(), BadLength> {
        self.filled += count;
        debug_assert!(self.filled <= self.chunk.len());
        let (end, bad) = walk(&self.chunk[..self.filled], |_| {});
        // A small read is copied, so that it does not pin the chunk and the chunk can be reused.
        let shared = if end >= CHUNK_BYTES / 4 {
            self.chunk.split_to(end).freeze()
        } else {
            let copy = Bytes::copy_from_slice(&self.chunk[..end]);
            if end > 0 {
                self.chunk.copy_within(end..self.filled, 0);
            }
            copy
        };
        self.filled -= end;
        walk(&shared, |range| frames.push(shared.slice(range)));
        bad.map_or(Ok(()), Err)
    }

    /// Gives up the chunk unless it holds a partial frame.
    pub(super) fn idle(&mut self) {
        if self.filled == 0 {
            scratch::return_chunk(std::mem::take(&mut self.chunk));
        }
    }

    /// Size of the first buffered frame, including its prefix.
    fn frame_needs(&self) -> usize {
        let length = length(&self.chunk[..self.filled]).unwrap_or(0);
        PREFIX_BYTES + length.min(FRAME_BYTES_MAX)
    }
}

/// Calls `frame` with the range of each complete frame. Returns the end of the last one, and the
/// invalid length that follows it, if any.
fn walk(bytes: &[u8], mut frame: impl FnMut(Range<usize>)) -> (usize, Option<BadLength>) {
    let mut at = 0;
    while let Some(length) = length(&bytes[at..]) {
        if length == 0 || length > FRAME_BYTES_MAX {
            return (at, Some(BadLength(length)));
        }
        let start = at + PREFIX_BYTES;
        if bytes.len() - start < length {
            break;
        }
        frame(start..start + length);
        at = start + length;
    }
    (at, None)
}

/// Decodes the length prefix, if it is complete.
fn length(bytes: &[u8]) -> Option<usize> {
    let prefix = bytes.first_chunk::<PREFIX_BYTES>()?;
    Some(u32::from_le_bytes(*prefix) as usize)
}

/// Counts the complete frames in a buffer that the plane filled.
pub(super) fn count(bytes: &[u8]) -> u64 {
    let mut count = 0;
    walk(bytes, |_| count += 1);
    count
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::frames::put_frame;

    /// Feeds `bytes` in reads of at most the given sizes.
    fn read(bytes: &[u8], sizes: &[usize]) -> (Vec<Bytes>, Reader, Result<(), BadLength>) {
        let (mut reader, mut frames) = (Reader::default(), Vec::new());
        let mut rest = bytes;
        for size in sizes.iter().cycle() {
            if rest.is_empty() {
                break;
            }
            let room = reader.spare_mut();
            let count = room.len().min(*size).min(rest.len());
            room[..count].copy_from_slice(&rest[..count]);
            rest = &rest[count..];
            if let Err(bad) = reader.advance(count, &mut frames) {
                return (frames, reader, Err(bad));
            }
        }
        (frames, reader, Ok(()))
    }

    proptest! {
        #[test]
        fn reassembles_frames_from_reads_of_any_size(
            lengths in prop::collection::vec(1..3_000_usize, 1..40),
            large in 1..=FRAME_BYTES_MAX,
            sizes in prop::collection::vec(1..70_000_usize, 1..8),
        ) {
            let mut bytes = BytesMut::new();
            let mut sent = Vec::new();
            for (index, length) in lengths.into_iter().chain([large]).enumerate() {
                let byte = u8::try_from(index).expect("few frames");
                sent.push(Bytes::from(vec![byte; length]));
                put_frame(&mut bytes, &sent[index]);
            }
            let (frames, reader, result) = read(&bytes, &sizes);
            prop_assert_eq!(result, Ok(()));
            prop_assert_eq!(frames, sent);
            prop_assert_eq!(reader.filled, 0);
            prop_assert!(reader.chunk.len() <= CHUNK_BYTES);
        }
    }

    #[test]
    fn rejects_invalid_length_after_delivering_earlier_frames() {
        for bad in [0, FRAME_BYTES_MAX + 1, u32::MAX as usize] {
            let mut bytes = BytesMut::new();
            put_frame(&mut bytes, b"good");
            bytes.extend_from_slice(&u32::try_from(bad).unwrap().to_le_bytes());
            let (frames, _, result) = read(&bytes, &[5_000]);
            assert_eq!(result, Err(BadLength(bad)));
            assert_eq!(frames, [Bytes::from_static(b"good")]);
        }
    }

    #[test]
    fn copies_small_frames_but_not_bursts() {
        let mut small = BytesMut::new();
        put_frame(&mut small, &[1; 100]);
        let (frames, mut reader, _) = read(&small, &[5_000]);
        assert!(frames[0].is_unique(), "copied from a mostly empty chunk");
        reader.idle();
        assert_eq!(reader.chunk.capacity(), 0);

        let mut burst = BytesMut::new();
        for _ in 0..20 {
            put_frame(&mut burst, &[1; 1_000]);
        }
        let (_, reader, _) = read(&burst, &[usize::MAX]);
        assert_eq!(reader.chunk.len(), CHUNK_BYTES - burst.len(), "split off");
    }

    #[test]
    fn idle_readers_share_one_chunk() {
        let (mut one, mut other) = (Reader::default(), Reader::default());
        one.spare_mut()[CHUNK_BYTES - 1] = 7;
        one.idle();
        assert_eq!(other.spare_mut()[CHUNK_BYTES - 1], 7);
    }
}
