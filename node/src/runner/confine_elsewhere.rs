//! Where the kernel is not Linux, no component runs: nothing keeps it to itself.

use std::{convert::Infallible, io};

use super::launch::Launch;

const WHY: &str = "components run on Linux only: nothing here keeps them to themselves";

/// Refuses.
pub fn launch(_: &Launch) -> Result<Infallible, &'static str> {
    Err(WHY)
}

/// Tells so.
pub fn probe() -> Result<Vec<&'static str>, &'static str> {
    Err(WHY)
}

pub(super) fn adjust(_: i32, _: u32, _: u32, _: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(super) fn memory_bytes(_: i32) -> Option<u64> {
    None
}

pub(super) fn threads(_: i32) -> Option<u64> {
    None
}
