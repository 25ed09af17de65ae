//! Platform code for files: permissions, disk space and the limit on open files.

use std::{
    fs::{DirBuilder, Metadata, OpenOptions, Permissions},
    io,
    os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt},
    path::Path,
};

use rustix::process::{Resource, Rlimit, geteuid, getrlimit, setrlimit};

/// Creates a directory and its parents with `mode`, unless they exist.
pub fn create_dir(path: &Path, mode: u32) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(mode).create(path)
}

/// Options that open a file for writing. If it is new, only its owner may use it.
pub fn private_file() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).mode(0o600);
    options
}

/// The permissions with these bits.
pub fn permissions(mode: u32) -> Permissions {
    Permissions::from_mode(mode)
}

/// The permission bits of a file.
pub fn mode(metadata: &Metadata) -> u32 {
    metadata.mode() & 0o7777
}

/// Whether a file can be read only once.
pub fn is_pipe(metadata: &Metadata) -> bool {
    metadata.file_type().is_fifo() || metadata.file_type().is_socket()
}

/// Bytes that a file takes on its disk.
pub fn allocated_bytes(metadata: &Metadata) -> u64 {
    metadata.blocks().saturating_mul(512)
}

/// Bytes that this process may still write to the file system of `path`, if that reports them.
pub fn free_bytes(path: &Path) -> Option<u64> {
    let disk = rustix::fs::statvfs(path).ok()?;
    let blocks = if is_root() {
        disk.f_bfree
    } else {
        disk.f_bavail
    };
    (disk.f_blocks > 0).then(|| blocks.saturating_mul(disk.f_frsize))
}

/// Files that the file system of `path` can still create, if it has a fixed number of inodes.
pub fn free_inodes(path: &Path) -> Option<u64> {
    let disk = rustix::fs::statvfs(path).ok()?;
    (disk.f_files > 0).then_some(disk.f_favail)
}

/// A value that differs between a file and its copies: from its inode, and the inode's last change.
pub fn file_identity(metadata: &Metadata) -> u64 {
    let changed_ns = metadata
        .ctime()
        .wrapping_mul(1_000_000_000)
        .wrapping_add(metadata.ctime_nsec());
    metadata.ino().rotate_left(32) ^ changed_ns.cast_unsigned()
}

/// Writes all changes on the file system of `path` to its disk.
///
/// Errors: `Unsupported` except on Linux.
pub fn sync_file_system(path: &Path) -> io::Result<()> {
    let dir = std::fs::File::open(path)?;
    #[cfg(target_os = "linux")]
    return Ok(rustix::fs::syncfs(dir)?);
    #[cfg(not(target_os = "linux"))]
    return dir.sync_all().and(Err(io::ErrorKind::Unsupported.into()));
}

/// Whether this process has all rights.
pub fn is_root() -> bool {
    geteuid().is_root()
}

/// The number of files that this process may have open. `None`: no limit.
pub fn file_limit() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

/// Raises [`file_limit`] towards `wanted`, and returns how many of these files may be open.
pub fn raise_file_limit(wanted: u64) -> u64 {
    // macOS refuses more than `OPEN_MAX`, even if the hard limit is higher.
    #[cfg(target_os = "macos")]
    let wanted = wanted.min(10_240);
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let possible = maximum.unwrap_or(u64::MAX).min(wanted);
    if current.is_some_and(|soft| soft < possible) {
        let current = Some(possible);
        setrlimit(Resource::Nofile, Rlimit { current, maximum }).ok();
    }
    file_limit().unwrap_or(u64::MAX).min(wanted)
}
