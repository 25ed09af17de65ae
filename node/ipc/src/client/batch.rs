//! Batches of frames, each of which fits one `frames.send`.

use bytes::Bytes;

use crate::wire::{BATCH_MAX, PAYLOAD_MAX};

/// Payload size of a byte stream, bytes. It is below `limits.payload`.
const PAYLOAD: usize = 48 << 10;

/// The frames of one call.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    pub(super) frames: Vec<Bytes>,
    pub(super) bytes: usize,
    pub(super) more: bool,
    pub(super) last: bool,
}

impl Batch {
    /// Payload bytes per batch. With headers, they fit an IPC frame of 1 MiB.
    pub const BYTES_MAX: usize = 16 * PAYLOAD;

    /// A batch that only marks the end of the stream.
    pub fn end() -> Self {
        Self {
            frames: vec![Bytes::new()],
            last: true,
            ..Self::default()
        }
    }

    /// Cuts up to [`Self::BYTES_MAX`] of a byte stream into frames. `last` ends the stream.
    pub fn of_bytes(bytes: &[u8], last: bool) -> Self {
        if bytes.is_empty() && last {
            return Self::end();
        }
        Self {
            frames: bytes.chunks(PAYLOAD).map(Bytes::copy_from_slice).collect(),
            bytes: bytes.len(),
            more: false,
            last,
        }
    }

    /// Like [`Self::of_bytes`], in frames of the largest size, which share the memory of `bytes`.
    pub fn of_file(mut bytes: Bytes, last: bool) -> Self {
        if bytes.is_empty() && last {
            return Self::end();
        }

        let mut batch = Self {
            last,
            ..Self::default()
        };
        while !bytes.is_empty() {
            batch.push(bytes.split_to(bytes.len().min(PAYLOAD_MAX)));
        }
        batch
    }

    /// Adds a message to the last of `batches` if it fits there, and else to new ones.
    pub fn append(batches: &mut Vec<Self>, mut message: Bytes) {
        while message.len() > PAYLOAD_MAX {
            let mut part = Self::default();
            part.push(message.split_to(PAYLOAD_MAX));
            part.more = true;
            batches.push(part);
        }
        if let Some(batch) = batches.last_mut().filter(|batch| batch.has_room()) {
            batch.push(message);
        } else {
            let mut batch = Self::default();
            batch.push(message);
            batches.push(batch);
        }
    }

    /// The payloads.
    pub fn frames(&self) -> &[Bytes] {
        &self.frames
    }

    /// Sum of the payload sizes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether the batch is one frame whose message continues in the next batch.
    pub fn has_more(&self) -> bool {
        self.more
    }

    /// Whether its last frame ends the stream. If that frame is empty, it only marks the end.
    pub fn is_last(&self) -> bool {
        self.last
    }

    /// Whether another frame of any size fits.
    pub fn has_room(&self) -> bool {
        self.frames.len() < BATCH_MAX && self.bytes <= Self::BYTES_MAX && !self.more
    }

    /// Appends a frame of at most [`PAYLOAD_MAX`] bytes.
    pub fn push(&mut self, frame: Bytes) {
        self.bytes += frame.len();
        self.frames.push(frame);
    }

    /// Removes the first frame as a batch of its own. `None`: it is the only one.
    pub fn split_first(&mut self) -> Option<Self> {
        let frame = (self.frames.len() > 1).then(|| self.frames.remove(0))?;
        self.bytes -= frame.len();
        let mut first = Self::default();
        first.push(frame);
        Some(first)
    }

    /// Number of messages that end in this batch. The end marker is no message.
    pub(super) fn messages(&self) -> u64 {
        let is_marked = self.last && self.frames.last().is_some_and(Bytes::is_empty);
        (self.frames.len() - usize::from(self.more || is_marked)) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn end_marker_is_no_message() {
        assert_eq!(Batch::of_bytes(b"", true).messages(), 0);
        assert_eq!(Batch::of_bytes(&vec![0; PAYLOAD + 1], true).messages(), 2);
    }
}
