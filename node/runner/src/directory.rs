//! The directory of a component, with its socket and its writable files.
//!
//! A hostile program may leave anything in that directory. The code here never follows links,
//! descends one level at a time, and bounds the number of entries that it visits.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use opus_config::state;
use opus_core::OverlayId;
use opus_ipc::endpoint::PATH_MAX;
use opus_keys::sys::{create_dir, permissions};
use tokio::net::UnixListener;

/// Maximum files and directories for each slot.
pub(super) const ENTRIES_MAX: u64 = 1_024;

/// A component's directory. Dropping it deletes the directory.
#[derive(Debug)]
pub(super) struct ComponentDir {
    dir: PathBuf,
}

impl ComponentDir {
    /// Creates the directory of an application below `root`, or reuses an existing one.
    pub(super) fn make(root: &Path, app: OverlayId) -> io::Result<Self> {
        let directory = Self {
            dir: root.join(format!("{:016x}", app.0)),
        };
        create_dir(&directory.files(), 0o700)?;
        Ok(directory)
    }

    /// Path of the component's socket. If that is too long, it starts at [`Self::files`].
    pub(super) fn socket(&self) -> PathBuf {
        let path = Some(self.dir.join("s")).filter(|it| it.as_os_str().len() <= PATH_MAX);
        path.unwrap_or_else(|| "../s".into())
    }

    /// The component's writable directory.
    pub(super) fn files(&self) -> PathBuf {
        self.dir.join("files")
    }

    /// Path of the component's WebAssembly program, which it may read.
    pub(super) fn program(&self) -> PathBuf {
        self.dir.join("program.wasm")
    }

    /// Deletes all of the component's files.
    pub(super) fn clear(&self) -> io::Result<()> {
        remove(&self.files())?;
        create_dir(&self.files(), 0o700)
    }

    /// Opens the component's socket, in place of a stale one.
    pub(super) fn listen(&self) -> io::Result<UnixListener> {
        let dir = fs::File::open(&self.dir)?;
        let short = crate::sys::short_path(&dir).join("s");
        match fs::remove_file(&short) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => UnixListener::bind(short),
        }
    }
}

impl Drop for ComponentDir {
    fn drop(&mut self) {
        if let Err(error) = remove(&self.dir) {
            tracing::warn!(%error, dir = %self.dir.display(), "failed to remove component files");
        }
    }
}

/// Removes a directory tree. Each subdirectory is first moved to a flat temporary directory, so
/// depth and names have no effect on the cost or the path length.
pub(super) fn remove(top: &Path) -> io::Result<()> {
    let parent = top.parent().unwrap_or(top);
    if !top.exists() {
        return Ok(());
    }
    let staging = tempfile::tempdir_in(parent)?;
    let numbered = |n: u64| staging.path().join(n.to_string());
    move_dir(top, &numbered(0))?;
    let (mut seen, mut moved) = (0, 1);
    while seen < moved {
        for entry in fs::read_dir(numbered(seen))? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                move_dir(&entry.path(), &numbered(moved))?;
                moved += 1;
            } else {
                fs::remove_file(entry.path())?;
            }
        }
        fs::remove_dir(numbered(seen))?;
        seen += 1;
    }
    staging.close()
}

/// Makes a directory accessible, and moves it.
fn move_dir(from: &Path, to: &Path) -> io::Result<()> {
    fs::set_permissions(from, permissions(0o700))?;
    fs::rename(from, to)
}

/// Whether the tree at `top` is within both limits. An unreadable directory counts as exceeding
/// them.
pub(super) fn fits(top: &Path, bytes_max: u64, entries_max: u64) -> bool {
    bytes_within(top, bytes_max, entries_max).is_some()
}

/// The size of the tree at `top`, if it [`fits`].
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
    fn drop_removes_everything_without_following_links() {
        let root = tempfile::tempdir().unwrap();
        let outside = root.path().join("outside");
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("kept"), "x").unwrap();
        let directory = ComponentDir::make(root.path(), OverlayId(7)).unwrap();
        let mut deep = directory.files();
        for _ in 0..200 {
            deep = deep.join("d");
            fs::create_dir(&deep).unwrap();
            fs::write(deep.join("f"), "x").unwrap();
        }
        symlink(&outside, directory.files().join("link")).unwrap();
        symlink(&outside, deep.join("link")).unwrap();
        fs::set_permissions(directory.files().join("d"), permissions(0o000)).unwrap();
        drop(directory);
        assert!(outside.join("kept").exists());
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
    }

    #[test]
    fn counts_nested_files_without_following_links() {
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
