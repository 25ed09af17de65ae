//! The fuzz target for direct messages.

use bytes::BytesMut;
use futures::executor::block_on;

use super::wire::{Ack, DirectFrame};

/// Reads the input as a substream of frames, and as one of acknowledgements. Each record has
/// exactly one encoding.
pub(crate) fn records(bytes: &[u8]) -> bool {
    let mut rest = bytes;
    let mut frames = BytesMut::new();
    while let Ok(frame) = block_on(DirectFrame::read(&mut rest)) {
        frame.put(&mut frames);
    }
    let mut rest = bytes;
    let mut acks = BytesMut::new();
    while let Ok(ack) = block_on(Ack::read(&mut rest)) {
        ack.put(&mut acks);
    }
    assert!(bytes.starts_with(&frames) && bytes.starts_with(&acks));
    !frames.is_empty() || !acks.is_empty()
}
