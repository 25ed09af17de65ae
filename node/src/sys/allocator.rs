//! The allocator of the static program. Other users of the library choose their own.

/// The data path needs an allocator without a global lock, and `limits.memory` needs one that
/// returns freed memory. musl's fails the first need, and Zig's replacement for it the second.
#[cfg(target_env = "musl")]
#[global_allocator]
static MEMORY: mimalloc::MiMalloc = mimalloc::MiMalloc;
