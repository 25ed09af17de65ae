//! The resources that one slot provides to a component.

/// Private memory of a component for each slot, bytes.
pub const MEMORY_PER_SLOT: u64 = 128 << 20;

/// Disk space for each slot, bytes.
pub const DISK_PER_SLOT: u64 = 16 << 20;

/// Threads for each slot, in addition to the main thread.
pub const THREADS_PER_SLOT: u64 = 64;

/// The usual size of a stack, bytes. Only the pages that a thread touches count as memory.
pub const STACK_BYTES: u64 = 8 << 20;

/// The compiler has the memory of this many slots. The largest component needs about 1.1 GiB.
pub const COMPILER_SLOTS: u32 = 16;
