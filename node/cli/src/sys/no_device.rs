//! The device of `reach on`, on systems that lack it.

use std::{fs::File, io, net::Ipv4Addr};

use opus_reach::Ipv4Net;

pub(crate) type Route = (Ipv4Net, Option<u32>);

pub(crate) async fn create(_: Ipv4Addr, _: Ipv4Net) -> io::Result<(File, u32)> {
    Err(io::Error::other("it needs Linux"))
}

pub(crate) const fn exists() -> bool {
    false
}

pub(crate) async fn set_routes(_: &[Route]) -> io::Result<()> {
    Err(io::Error::other("it needs Linux"))
}
