//! Cache hints. A large network exceeds the processor's caches, so each event starts with misses
//! on its node's state. Requesting that state a few events early lets the misses overlap.

/// Bytes per cache line on common processors.
const LINE_BYTES: usize = 64;

/// Starts loading `value` into the caches, without the allocations that it owns.
pub(crate) fn prefetch<T>(value: &T) {
    let start = std::ptr::from_ref(value).cast::<u8>();
    for offset in (0..size_of::<T>() + LINE_BYTES - 1).step_by(LINE_BYTES) {
        branches::prefetch_read_data::<u8, 0>(start.wrapping_add(offset));
    }
}
