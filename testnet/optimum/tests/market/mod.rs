//! Helpers shared by the allocation tests and benchmarks.

pub(crate) mod instance;
pub(crate) mod program;
