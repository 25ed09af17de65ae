//! The harness, with the `opus-node` of this build.

use std::ops::{Deref, DerefMut};

pub(crate) use opus_harness::*;

/// The program under test.
pub(crate) const PROGRAM: &str = env!("CARGO_BIN_EXE_opus-node");

#[derive(Debug)]
pub(crate) struct Bench(opus_harness::Bench);

impl Bench {
    pub(crate) fn new() -> Self {
        Self(opus_harness::Bench::new(PROGRAM))
    }
}

impl Deref for Bench {
    type Target = opus_harness::Bench;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Bench {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}
