//! Platform code for files: permissions, disk space, the limit on open files, and `sudo`.

use std::{
    fs::{DirBuilder, File, Metadata, OpenOptions, Permissions},
    io,
    os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
    process::Command,
};

use rustix::process::{Resource, Rlimit, geteuid, getrlimit, setrlimit};

/// The user who has called `sudo`.
#[derive(Debug)]
pub struct SudoCaller {
    /// The home directory, which may not exist.
    pub home: PathBuf,
    uid: u32,
    gid: u32,
}

impl SudoCaller {
    /// `None` unless this process is root's, and `sudo` has started it.
    pub fn find() -> Option<Self> {
        let user = std::env::var("SUDO_USER").ok()?;
        if !is_root() {
            return None;
        }

        let entry = Command::new("getent")
            .args(["passwd", "--", &user])
            .output();
        let entry = String::from_utf8(entry.ok()?.stdout).ok()?;
        let [_, _, uid, gid, _, home, ..] = entry.split(':').collect::<Vec<_>>()[..] else {
            return None;
        };
        let caller = Self {
            home: home.into(),
            uid: uid.parse().ok()?,
            gid: gid.parse().ok()?,
        };
        caller.home.is_absolute().then_some(caller)
    }

    pub(crate) fn owns(&self, path: &Path) -> bool {
        path.metadata().is_ok_and(|file| file.uid() == self.uid)
    }

    pub(crate) fn take(&self, path: &Path) -> io::Result<()> {
        std::os::unix::fs::lchown(path, Some(self.uid), Some(self.gid))
    }
}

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

/// A private file in `folder` that [`name_file`] can name later, if the system has such files.
pub(crate) fn nameless_file(folder: &Path) -> Option<File> {
    #[cfg(target_os = "linux")]
    let flags = Some(rustix::fs::OFlags::TMPFILE.bits().cast_signed());
    #[cfg(not(target_os = "linux"))]
    let flags = None;

    let mut options = private_file();
    let file = options
        .create(false)
        .custom_flags(flags?)
        .open(folder)
        .ok()?;
    path_of(&file).exists().then_some(file)
}

/// Errors: `AlreadyExists`, among others.
pub(crate) fn name_file(file: &File, path: &Path) -> io::Result<()> {
    use rustix::fs::{AtFlags, CWD, linkat};
    Ok(linkat(
        CWD,
        path_of(file),
        CWD,
        path,
        AtFlags::SYMLINK_FOLLOW,
    )?)
}

fn path_of(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(file)).into()
}

/// Whether two descriptions are of one file, pipe or device.
pub fn is_same_file(first: &Metadata, second: &Metadata) -> bool {
    (first.dev(), first.ino()) == (second.dev(), second.ino())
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
    let dir = File::open(path)?;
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
