//! Platform code: processes, signals, socket options and the service.

#[cfg_attr(target_os = "linux", path = "sys/systemd.rs")]
#[cfg_attr(not(target_os = "linux"), path = "sys/no_systemd.rs")]
pub(crate) mod service;
pub(crate) mod stdio;

pub(crate) use std::os::fd::AsFd;
use std::{
    fs::{self, File},
    io,
    net::UdpSocket,
    os::{fd::AsRawFd, unix::process::ExitStatusExt},
    path::{Path, PathBuf},
    process::ExitStatus,
};

use rustix::{
    fs::{Access, Mode, access},
    net::sockopt,
    process::{Pid, kill_process, umask},
};
pub(crate) use rustix::{io::Errno, process::Signal};

/// The node's executable, even after an upgrade has replaced its file.
pub(crate) const OWN_PROGRAM: &str = "/proc/self/exe";
/// The list of this process's control groups.
pub(crate) const OWN_CGROUPS: &str = "/proc/self/cgroup";
/// Mount point of the cgroup hierarchy.
pub(crate) const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// Whether this process ignores `signal`. Only Linux tells.
pub(crate) fn is_ignored(signal: Signal) -> Option<bool> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let mask = status.lines().find_map(|it| it.strip_prefix("SigIgn:"))?;
    let mask = u128::from_str_radix(mask.trim(), 16).ok()?;
    Some(mask >> (signal.as_raw() - 1) & 1 == 1)
}

/// Asks a process to end.
pub(crate) fn terminate(pid: i32) -> Result<(), Errno> {
    kill_process(Pid::from_raw(pid).ok_or(Errno::SRCH)?, Signal::TERM)
}

/// The signal that ended a process.
pub(crate) fn exit_signal(status: ExitStatus) -> Option<i32> {
    status.signal()
}

/// A path of an open directory that fits into a socket address.
pub(crate) fn short_path(dir: &File) -> PathBuf {
    format!("/proc/self/fd/{}", dir.as_raw_fd()).into()
}

/// Errors: this process may not write to `path`.
pub(crate) fn check_writable(path: &Path) -> io::Result<()> {
    Ok(access(path, Access::WRITE_OK)?)
}

/// The machine's name, without its domain. Empty if the system does not tell.
pub(crate) fn host_name() -> String {
    let name = fs::read_to_string("/proc/sys/kernel/hostname").or_else(|_| {
        let printed = std::process::Command::new("hostname").output()?.stdout;
        Ok::<_, io::Error>(String::from_utf8_lossy(&printed).into_owned())
    });
    let name = name.unwrap_or_default();
    name.trim().split('.').next().unwrap_or_default().to_owned()
}

pub(crate) fn let_all_read_new_files() {
    umask(Mode::WGRP | Mode::WOTH);
}

/// Linux silently caps a request at `net.core.rmem_max`; macOS refuses one that is too large.
pub(crate) fn enlarge_buffers(socket: &UdpSocket, bytes: usize) {
    let sizes = || (0..7).map(|halvings| bytes >> halvings);
    sizes().any(|size| sockopt::set_socket_send_buffer_size(socket, size).is_ok());
    #[cfg(target_os = "linux")]
    if sockopt::set_socket_recv_buffer_size_force(socket, bytes).is_ok() {
        return;
    }
    sizes().any(|size| sockopt::set_socket_recv_buffer_size(socket, size).is_ok());
}

/// Keeps glibc from moving large blocks to the heap, as it does once the first has been freed.
///
/// Each dial-back over QUIC has a buffer of 3 MB. Mapped, it costs only the pages in use. On the
/// heap it is cleared in full and stays resident, so a public node would grow in such steps.
pub(crate) fn map_large_blocks() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    #[expect(unsafe_code, reason = "glibc's settings have no safe interface")]
    // SAFETY: `mallopt` takes two numbers, and locks the allocator.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 5 << 19);
        // The first call also fixes this one, and its default would trim after every burst.
        libc::mallopt(libc::M_TRIM_THRESHOLD, 8 << 20);
    }
}
