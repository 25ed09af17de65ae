//! Stubs for systems other than Linux, which have no sandbox and therefore run no components.

use std::{convert::Infallible, io};

use crate::launch::Launch;

const WHY: &str = "components require Linux: this system has no supported sandbox";

/// Always fails.
pub fn launch(_: &Launch, _: i32) -> Result<Infallible, &'static str> {
    Err(WHY)
}

/// Always fails.
pub fn probe() -> Result<Vec<&'static str>, &'static str> {
    Err(WHY)
}

pub(crate) fn adjust(_: i32, _: u32, _: u32, _: u64) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

pub(crate) fn memory_bytes(_: i32) -> Option<u64> {
    None
}

pub(crate) fn threads(_: i32) -> Option<u64> {
    None
}

pub(crate) fn cpu_time(_: i32) -> Option<std::time::Duration> {
    None
}
