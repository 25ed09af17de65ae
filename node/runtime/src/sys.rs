//! Platform code: memory use, `splice`, the TUN device, and the kernel's sockets.

pub mod device;
pub(crate) mod diag;
pub(crate) mod listeners;
pub(crate) mod pipe;

pub use std::os::fd::AsFd;
pub(crate) use std::os::fd::BorrowedFd;
use std::{
    io,
    net::{SocketAddr, UdpSocket},
    path::Path,
};

pub use self::diag::abort_connections;

pub const IS_LINUX: bool = cfg!(target_os = "linux");

/// The kernel's files that features need, each with the effect of its absence.
const NEEDED: [(&str, &str); 3] = [
    ("/proc/self/status", "limits.memory is not enforced"),
    ("/proc/self/exe", "sites and components cannot run"),
    (
        "/proc/net/tcp",
        "the crash of a shared server may go unnoticed",
    ),
];

/// Cause and remedy, if this system lacks something that the node uses.
pub fn missing_features() -> Option<(String, String)> {
    let missing = NEEDED
        .iter()
        .filter(|(file, _)| Path::new(file).symlink_metadata().is_err());
    let mut effects: Vec<_> = missing.map(|(_, effect)| *effect).collect();
    if !IS_LINUX {
        effects.push("gateways can exceed limits.up in bursts");
    }
    let fix = if IS_LINUX {
        "mount /proc where the node runs"
    } else {
        "run the node on Linux if you need these features"
    };
    let cause = format!("on this system, {}", effects.join("; "));
    (!effects.is_empty()).then(|| (cause, fix.to_owned()))
}

/// Time on a clock that never jumps back, and that also runs while the machine sleeps.
pub(crate) fn time_with_sleep() -> std::time::Duration {
    #[cfg(target_os = "linux")]
    const CLOCK: rustix::time::ClockId = rustix::time::ClockId::Boottime;
    #[cfg(not(target_os = "linux"))]
    const CLOCK: rustix::time::ClockId = rustix::time::ClockId::Monotonic;

    let time = rustix::time::clock_gettime(CLOCK);
    time.try_into().expect("the clock is not negative")
}

/// Resident memory of this process; `None` on a system without `/proc`.
pub(crate) fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|it| it.strip_prefix("VmRSS:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib << 10)
}

/// Reads from a socket of any kind.
pub(crate) fn read(socket: BorrowedFd<'_>, bytes: &mut [u8]) -> io::Result<usize> {
    Ok(rustix::io::read(socket, bytes)?)
}

/// Restores the kernel's default, which `quinn_udp` changes for QUIC.
#[cfg(target_os = "linux")]
pub(crate) fn allow_fragments(socket: &UdpSocket, address: SocketAddr) {
    use rustix::net::sockopt::{self, Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery};

    sockopt::set_ip_mtu_discover(socket, Ipv4PathMtuDiscovery::WANT).ok();
    if address.is_ipv6() {
        sockopt::set_ipv6_mtu_discover(socket, Ipv6PathMtuDiscovery::WANT).ok();
    }
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn allow_fragments(_: &UdpSocket, _: SocketAddr) {}
