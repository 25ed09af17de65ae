//! One read buffer and one write buffer for each thread, which channels borrow while they are busy.
//!
//! An idle channel holds no buffer, and most polls find nothing to read or write. Without these
//! buffers, each poll would allocate and clear one, or grow one step by step.

use std::cell::Cell;

use bytes::BytesMut;

/// Size of a read buffer, enough for the largest frame.
pub(super) const CHUNK_BYTES: usize = 68 << 10;
/// Initial capacity of a write buffer: one batch, and a final frame of up to 20 KiB.
const BATCH_CAPACITY: usize = 80 << 10;

thread_local! {
    static CHUNK: Cell<Option<BytesMut>> = const { Cell::new(None) };
    static BATCH: Cell<Option<BytesMut>> = const { Cell::new(None) };
}

/// Returns [`CHUNK_BYTES`] initialised bytes with any content.
pub(super) fn take_chunk() -> BytesMut {
    CHUNK
        .take()
        .unwrap_or_else(|| BytesMut::zeroed(CHUNK_BYTES))
}

/// Keeps `chunk` for the next reader, unless frames were split off it.
pub(super) fn return_chunk(chunk: BytesMut) {
    if chunk.len() == CHUNK_BYTES {
        CHUNK.set(Some(chunk));
    }
}

/// Returns an empty buffer with room for a batch.
pub(super) fn take_batch() -> BytesMut {
    let batch = BATCH.take();
    batch.unwrap_or_else(|| BytesMut::with_capacity(BATCH_CAPACITY))
}

/// Keeps the allocation of `batch` for the next writer.
pub(super) fn return_batch(mut batch: BytesMut) {
    batch.clear();
    if batch.try_reclaim(BATCH_CAPACITY) {
        BATCH.set(Some(batch));
    }
}
