//! Platform code: processes, signals and control groups.

use std::{
    fs::File,
    io,
    os::{
        fd::{AsFd, AsRawFd},
        unix::process::ExitStatusExt,
    },
    path::PathBuf,
    process::ExitStatus,
};

pub(crate) use rustix::process::Signal;
use rustix::{
    io::Errno,
    process::{Pid, kill_process},
};

/// The node's executable, even after an upgrade has replaced its file.
pub(crate) const OWN_PROGRAM: &str = "/proc/self/exe";
/// The list of this process's control groups.
pub(crate) const OWN_CGROUPS: &str = "/proc/self/cgroup";
/// Mount point of the cgroup hierarchy.
pub(crate) const CGROUP_ROOT: &str = "/sys/fs/cgroup";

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

/// A second handle of a socket, as the standard input of a process.
pub(crate) fn duplicate(socket: impl AsFd) -> io::Result<File> {
    socket.as_fd().try_clone_to_owned().map(File::from)
}
