//! Platform code: signals, files, socket options and the allocator.

#[cfg_attr(not(target_os = "linux"), path = "sys/no_device.rs")]
pub(crate) mod device;
pub(crate) mod stdio;
pub(crate) mod terminal;

pub(crate) use std::os::fd::AsFd;
use std::{
    fs, io,
    net::UdpSocket,
    os::unix::fs::{MetadataExt, OpenOptionsExt, fchown},
    path::Path,
};

use rustix::{
    fs::{Access, Mode, access},
    net::sockopt,
    process::{Pid, kill_process, umask},
};
pub(crate) use rustix::{io::Errno, process::Signal};

/// Whether this process ignores `signal`. Only Linux tells.
pub(crate) fn is_ignored(signal: Signal) -> Option<bool> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let mask = status.lines().find_map(|it| it.strip_prefix("SigIgn:"))?;
    let mask = u128::from_str_radix(mask.trim(), 16).ok()?;
    Some(mask >> (signal.as_raw() - 1) & 1 == 1)
}

/// Errors: this process may not write to `path`.
pub(crate) fn check_writable(path: &Path) -> io::Result<()> {
    Ok(access(path, Access::WRITE_OK)?)
}

/// Whether a file may have been written between two descriptions of it. A writer can set the time
/// of modification back, but not that of the inode, which a new or removed link changes too.
pub(crate) fn is_rewritten(before: &fs::Metadata, after: &fs::Metadata) -> bool {
    let changed = |file: &fs::Metadata| (file.ctime(), file.ctime_nsec());
    before.modified().ok() != after.modified().ok()
        || (changed(before) != changed(after) && before.nlink() == after.nlink())
}

/// Whether a file has a name.
pub(crate) fn is_named(file: &fs::File) -> bool {
    file.metadata().is_ok_and(|metadata| metadata.nlink() > 0)
}

/// Gives `file` the permissions of the file that it replaces, and its owner and group if it may.
pub(crate) fn inherit_access(file: &fs::File, old: &fs::Metadata) -> io::Result<()> {
    let has_group = fchown(file, None, Some(old.gid())).is_ok();
    drop(fchown(file, Some(old.uid()), None));

    // Another group must not gain the rights of the old one.
    let mode = old.mode() & if has_group { 0o777 } else { 0o707 };
    file.set_permissions(opus_keys::sys::permissions(mode))
}

/// Opens or creates a file that no other user can open, and so cannot lock.
pub(crate) fn open_private(path: &Path) -> io::Result<fs::File> {
    let mut options = fs::File::options();
    options.write(true).create(true).mode(0o600).open(path)
}

/// The file, or the nearest directory above it, that a user other than root may change.
pub(crate) fn writable_by_others(path: &Path) -> Option<&Path> {
    let is_safe = |file: fs::Metadata| is_only_roots(file.uid(), file.mode());
    path.ancestors()
        .find(|part| !fs::metadata(part).is_ok_and(is_safe))
}

/// No group counts as root, because the group's bits also stand for the users of an ACL. A sticky
/// bit does not help: once `/tmp` is cleaned, any user can create a file with the same name.
const fn is_only_roots(uid: u32, mode: u32) -> bool {
    uid == 0 && mode & 0o022 == 0
}

/// A number that tells this process's network from the others of the machine.
pub(crate) fn network_namespace() -> u64 {
    fs::metadata("/proc/self/ns/net").map_or(0, |namespace| namespace.ino())
}

pub(crate) fn terminate(pid: i32) {
    Pid::from_raw(pid).and_then(|pid| kill_process(pid, Signal::TERM).ok());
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
///
/// The heap also keeps its free space between bursts. A command that carries a file would otherwise
/// take a page fault for most of its pages.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_bits_of_groups_and_sticky_directories_are_unsafe() {
        for mode in [0o755, 0o700, 0o2755] {
            assert!(is_only_roots(0, mode), "{mode:o}");
            assert!(!is_only_roots(1_000, mode), "{mode:o}");
        }
        for mode in [0o775, 0o757, 0o2775, 0o1777] {
            assert!(!is_only_roots(0, mode), "{mode:o}");
        }
    }

    #[test]
    fn names_the_nearest_part_that_others_may_change() {
        let folder = tempfile::tempdir().unwrap();
        let program = folder.path().join("program");
        let set_mode = |path: &Path, mode| {
            fs::set_permissions(path, opus_keys::sys::permissions(mode)).unwrap();
        };
        fs::write(&program, "").unwrap();
        set_mode(folder.path(), 0o2775);

        set_mode(&program, 0o775);
        assert_eq!(writable_by_others(&program), Some(&*program));

        set_mode(&program, 0o755);
        let is_roots = fs::metadata(&program).unwrap().uid() == 0;
        let expected = if is_roots { folder.path() } else { &program };
        assert_eq!(writable_by_others(&program), Some(expected));
    }
}
