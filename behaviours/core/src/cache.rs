//! Cache hints for a driver that runs many machines.
//!
//! A large simulated network exceeds the processor's caches, so each input starts with a chain of
//! misses on its machine's state. A driver that knows the next inputs lets these misses overlap. It
//! calls `prefetch(depth, upcoming)` on all their machines, first with depth 0, then with depth 1,
//! and so on. Depth 0 loads the machine itself, and each further depth follows one more pointer.
//!
//! Hints change no state. A missing or wrong hint only costs time.

use std::collections::VecDeque;

/// Bytes per cache line on common processors.
const LINE_BYTES: usize = 64;

/// Maximum bytes per hint. The processor detects longer sequential reads by itself.
const HINT_BYTES_MAX: usize = 4_096;

/// The kind of input that a machine is about to get.
#[derive(Debug)]
pub enum Upcoming<'a, M> {
    /// Its earliest timer fires.
    Timeout,
    /// A command, or a query.
    Command,
    /// A connection opens or closes.
    Connection,
    /// This message arrives.
    Message(&'a M),
}

/// Starts loading a value or a slice into the caches, without the allocations that it owns.
#[inline]
pub fn prefetch<T: ?Sized>(value: &T) {
    let start = std::ptr::from_ref(value).cast::<u8>();
    let bytes = size_of_val(value).min(HINT_BYTES_MAX);
    if bytes == 0 {
        return;
    }
    let before = start.addr() % LINE_BYTES;
    for line in 0..(before + bytes).div_ceil(LINE_BYTES) {
        let address = start.wrapping_sub(before).wrapping_add(line * LINE_BYTES);
        branches::prefetch_read_data::<u8, 0>(address);
    }
}

/// Starts loading the items of a queue.
pub fn prefetch_queue<T>(queue: &VecDeque<T>) {
    let (front, back) = queue.as_slices();
    prefetch(front);
    prefetch(back);
}
