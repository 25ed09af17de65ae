//! Platform code: names as bytes, permissions, free space and syncing.

pub(crate) use std::os::unix::fs::FileExt;
use std::{
    ffi::OsStr,
    fs::{File, Metadata},
    io,
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
    path::Path,
};

use cap_std::fs::{Dir, DirBuilder, DirBuilderExt, OpenOptions, OpenOptionsExt};
use opus_fetch::tree::{EntryStamp, MODE_BITS};
use rustix::{
    fs::{
        AtFlags, Mode, OFlags, RenameFlags, Timespec, Timestamps, UTIME_OMIT, renameat_with,
        utimensat,
    },
    io::Errno,
};

/// The free space of a file system.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DiskRoom {
    pub(crate) free_bytes: u64,
    pub(crate) block_bytes: u64,
}

/// The time of an inode's last change. Unlike that of modification, no program can set it back.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InodeVersion {
    changed: i64,
    links: u64,
}

pub(crate) fn path_of(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

pub(crate) fn stamp_of(metadata: &Metadata) -> EntryStamp {
    EntryStamp {
        mode: u16::try_from(metadata.mode() & u32::from(MODE_BITS)).expect("masked"),
        seconds: metadata.mtime(),
        nanos: metadata.mtime_nsec().try_into().unwrap_or(0),
    }
}

impl InodeVersion {
    pub(crate) fn of(metadata: &Metadata) -> Self {
        let seconds = metadata.ctime().wrapping_mul(1_000_000_000);
        Self {
            changed: seconds.wrapping_add(metadata.ctime_nsec()),
            links: metadata.nlink(),
        }
    }

    /// Whether it shows a write since `earlier`. A backup's new hard link changes the time too.
    pub(crate) const fn is_rewritten(self, earlier: Self) -> bool {
        self.changed != earlier.changed && self.links == earlier.links
    }
}

/// Identifies an entry that has only one name.
pub(crate) fn sole_inode(metadata: &Metadata) -> Option<(u64, u64)> {
    (metadata.is_dir() || metadata.nlink() == 1).then(|| (metadata.dev(), metadata.ino()))
}

/// Whether `dir` has the owner that this program's files get there. Many file systems map users.
pub(crate) fn is_own(dir: &Dir) -> io::Result<bool> {
    let name = format!("owner-{}", std::process::id());
    drop(dir.remove_file(&name));
    let file = dir.open_with(&name, OpenOptions::new().write(true).create_new(true))?;
    let owner = rustix::fs::fstat(file)?.st_uid;
    dir.remove_file(&name)?;
    Ok(rustix::fs::fstat(dir)?.st_uid == owner)
}

/// Renames an entry unless `to` exists. On NFS, only the caller's earlier check shows that.
pub(crate) fn rename_new(stage: &Dir, from: &str, dir: &Dir, to: &Path) -> io::Result<()> {
    match renameat_with(stage, from, dir, to, RenameFlags::NOREPLACE) {
        Err(Errno::INVAL | Errno::NOTSUP) => stage.rename(from, dir, to),
        renamed => Ok(renamed?),
    }
}

/// Opens a file that a link or a pipe may have replaced since it was listed.
pub(crate) fn open_listed(path: &Path) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    Ok(rustix::fs::open(path, flags, Mode::empty())?.into())
}

/// Opens a file for reading and writing. A new one gets `mode`, within the umask.
pub(crate) fn open_writable(dir: &Dir, name: &str, mode: u16, creates: bool) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(creates);
    let file = dir.open_with(name, options.mode(u32::from(mode) | 0o600))?;
    Ok(file.into_std())
}

pub(crate) fn create_folder(dir: &Dir, name: &Path, mode: u16) -> io::Result<()> {
    dir.create_dir_with(name, DirBuilder::new().mode(u32::from(mode) | 0o700))
}

/// Sets the modification time of the entry `name` directly in `dir`, even if it is a link. The call
/// of cap-std panics before 1970.
pub(crate) fn set_time(dir: &Dir, name: &Path, stamp: EntryStamp) -> io::Result<()> {
    let times = Timestamps {
        last_access: Timespec {
            tv_sec: 0,
            tv_nsec: UTIME_OMIT,
        },
        last_modification: Timespec {
            tv_sec: stamp.seconds,
            tv_nsec: stamp.nanos.into(),
        },
    };
    Ok(utimensat(dir, name, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

/// Returns `None` for a file system that states no size, as some of FUSE do.
pub(crate) fn room_in(dir: &Dir) -> io::Result<Option<DiskRoom>> {
    let disk = rustix::fs::fstatvfs(dir)?;
    Ok((disk.f_blocks > 0).then(|| DiskRoom {
        free_bytes: disk.f_bavail.saturating_mul(disk.f_frsize),
        block_bytes: disk.f_frsize.max(1),
    }))
}

/// Writes everything in the file system of `file` to its disk.
#[cfg(target_os = "linux")]
pub(crate) fn sync_file_system(file: &File) -> io::Result<()> {
    Ok(rustix::fs::syncfs(file)?)
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn sync_file_system(file: &File) -> io::Result<()> {
    rustix::fs::sync();
    file.sync_all()
}
