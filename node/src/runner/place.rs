//! The place of an application's component on the disk: its socket, and a directory of its own.
//!
//! A hostile program may leave anything in that directory. Nothing here follows a link, descends
//! deeper than one level at a time, or looks at more entries than are allowed.

use std::{
    fs::{self, DirBuilder},
    io,
    os::unix::fs::{DirBuilderExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
};

use opus_core::OverlayId;
use opus_ipc::endpoint::PATH_MAX;

use crate::state;

/// Files and directories of a slot.
pub(super) const ENTRIES_MAX: u64 = 1_024;

/// See the module. Gone when dropped.
#[derive(Debug)]
pub(super) struct Place {
    dir: PathBuf,
}

impl Place {
    /// Makes the place of an application below `root`, or finds it as it was left.
    pub(super) fn make(root: &Path, app: OverlayId) -> io::Result<Self> {
        let place = Self {
            dir: root.join(format!("{:016x}", app.0)),
        };
        let length = place.socket().as_os_str().len();
        if length > PATH_MAX {
            let why = format!("{length} bytes are too long a path of a socket: {PATH_MAX} at most");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        let mut builder = DirBuilder::new();
        builder.recursive(true).mode(0o700).create(place.files())?;
        Ok(place)
    }

    /// Where the component finds its node.
    pub(super) fn socket(&self) -> PathBuf {
        self.dir.join("s")
    }

    /// Where it may write.
    pub(super) fn files(&self) -> PathBuf {
        self.dir.join("files")
    }

    /// What it brought to run, which it may read.
    pub(super) fn program(&self) -> PathBuf {
        self.dir.join("program.wasm")
    }

    /// Begins with no files again.
    pub(super) fn clear(&self) -> io::Result<()> {
        remove(&self.files())?;
        DirBuilder::new().mode(0o700).create(self.files())
    }

    /// Makes way for a new socket.
    pub(super) fn free_socket(&self) -> io::Result<()> {
        match fs::remove_file(self.socket()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        if let Err(error) = remove(&self.dir) {
            tracing::warn!(%error, dir = %self.dir.display(), "files of a component are left");
        }
    }
}

/// Removes a directory with all that is in it. Each directory within is first brought up into an
/// empty one, so that no depth costs more than another, and no name in it matters.
pub(super) fn remove(top: &Path) -> io::Result<()> {
    let parent = top.parent().unwrap_or(top);
    if !top.exists() {
        return Ok(());
    }
    let heap = tempfile::tempdir_in(parent)?;
    let place = |n: u64| heap.path().join(n.to_string());
    bring(top, &place(0))?;
    let (mut seen, mut brought) = (0, 1);
    while seen < brought {
        for entry in fs::read_dir(place(seen))? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                bring(&entry.path(), &place(brought))?;
                brought += 1;
            } else {
                fs::remove_file(entry.path())?;
            }
        }
        fs::remove_dir(place(seen))?;
        seen += 1;
    }
    heap.close()
}

/// Moves a directory, and opens it to us.
fn bring(from: &Path, to: &Path) -> io::Result<()> {
    fs::set_permissions(from, fs::Permissions::from_mode(0o700))?;
    fs::rename(from, to)
}

/// Whether all below `top` has at most so many bytes and entries. What cannot be looked at is too
/// much.
pub(super) fn fits(top: &Path, bytes_max: u64, entries_max: u64) -> bool {
    bytes_within(top, bytes_max, entries_max).is_some()
}

/// The bytes below `top`, if they fit: see [`fits`].
pub(super) fn bytes_within(top: &Path, bytes_max: u64, entries_max: u64) -> Option<u64> {
    let mut unseen = vec![top.to_owned()];
    let (mut bytes, mut entries) = (0_u64, 0_u64);
    while let Some(dir) = unseen.pop() {
        let listed = match fs::read_dir(&dir) {
            // It was removed meanwhile.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(_) => return None,
            Ok(listed) => listed,
        };
        for entry in listed.flatten() {
            let Ok(metadata) = entry.metadata() else {
                continue;
            };
            entries += 1;
            bytes = bytes.saturating_add(state::size(&metadata));
            if metadata.is_dir() {
                unseen.push(entry.path());
            }
            if bytes > bytes_max || entries > entries_max {
                return None;
            }
        }
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_place_and_all_that_was_left_in_it_goes() {
        let root = tempfile::tempdir().unwrap();
        let outside = root.path().join("outside");
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("kept"), "x").unwrap();
        let place = Place::make(root.path(), OverlayId(7)).unwrap();
        let mut deep = place.files();
        for _ in 0..200 {
            deep = deep.join("d");
            fs::create_dir(&deep).unwrap();
            fs::write(deep.join("f"), "x").unwrap();
        }
        symlink(&outside, place.files().join("link")).unwrap();
        symlink(&outside, deep.join("link")).unwrap();
        fs::set_permissions(place.files().join("d"), fs::Permissions::from_mode(0o000)).unwrap();
        drop(place);
        assert!(outside.join("kept").exists());
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
    }

    #[test]
    fn bytes_and_entries_count_at_any_depth_but_not_behind_links() {
        let root = tempfile::tempdir().unwrap();
        let top = root.path().join("top");
        fs::create_dir_all(top.join("a/b")).unwrap();
        fs::write(top.join("a/b/c"), vec![1; 64 << 10]).unwrap();
        fs::write(root.path().join("large"), vec![1; 1 << 20]).unwrap();
        symlink(root.path(), top.join("link")).unwrap();
        assert!(fits(&top, 96 << 10, 4));
        assert!(!fits(&top, 32 << 10, 4));
        assert!(!fits(&top, 96 << 10, 3));
        assert!(fits(&root.path().join("gone"), 0, 0));
    }
}
