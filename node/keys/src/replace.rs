//! Writes whole files, so that a crash or a power cut leaves the old content or the new one.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use tempfile::NamedTempFile;

use crate::sys;

/// Start of the name of a file that is being written.
pub(crate) const UNFINISHED: &str = ".opus-writing-";

/// Replaces or creates the file at `path`, and returns once it is on disk. That takes two syncs.
///
/// `mode` has its permission bits, which the umask narrows. Of concurrent writers, the last one
/// wins. A crash may leave a temporary file in the folder; see [`remove_unfinished`].
///
/// Errors: those of the system. The file has its old content, unless only the last sync failed.
pub fn replace_file(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    stage(path, content, mode)?.persist(path)?;
    sync_folder(path)
}

/// Deletes the temporary files that crashes have left in `folder`.
///
/// A concurrent [`replace_file`] there would fail, so only the folder's one writer calls this.
pub fn remove_unfinished(folder: &Path) {
    for entry in fs::read_dir(or_current(folder))
        .into_iter()
        .flatten()
        .flatten()
    {
        if entry.file_name().to_string_lossy().starts_with(UNFINISHED) {
            // A file that stays only takes space.
            drop(fs::remove_file(entry.path()));
        }
    }
}

/// Like [`replace_file`], but an existing file stays, and causes the error `AlreadyExists`.
pub(crate) fn create_file(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    stage(path, content, mode)?.persist_noclobber(path)?;
    sync_folder(path)
}

/// A synced file next to `path`, which is deleted unless it gets that name.
fn stage(path: &Path, content: &[u8], mode: u32) -> io::Result<NamedTempFile> {
    let mut staged = tempfile::Builder::new()
        .prefix(UNFINISHED)
        .permissions(sys::permissions(mode))
        .tempfile_in(folder_of(path))?;

    staged.as_file_mut().write_all(content)?;
    staged.as_file().sync_all()?;
    Ok(staged)
}

pub(crate) fn sync_folder(path: &Path) -> io::Result<()> {
    match File::open(folder_of(path))?.sync_all() {
        // The shared folders of virtual machines and some network drives cannot sync a folder.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
        synced => synced,
    }
}

pub(crate) fn folder_of(path: &Path) -> PathBuf {
    or_current(path.parent().unwrap_or(path))
}

/// The parent of a bare file name is empty, which the system does not take for a folder.
fn or_current(folder: &Path) -> PathBuf {
    Path::new(".").join(folder)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(folder: &Path) -> Vec<std::ffi::OsString> {
        let entries = fs::read_dir(folder).unwrap();
        entries.map(|entry| entry.unwrap().file_name()).collect()
    }

    #[test]
    fn replaces_content_and_mode_and_leaves_no_other_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("state");
        fs::write(&path, "a longer content").unwrap();

        replace_file(&path, b"new", 0o600).unwrap();

        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(sys::mode(&path.metadata().unwrap()), 0o600);
        assert_eq!(names(folder.path()), ["state"]);
    }

    #[test]
    fn mode_0o666_gives_the_mode_of_any_new_file() {
        let folder = tempfile::tempdir().unwrap();
        let [plain, replaced] = ["plain", "replaced"].map(|name| folder.path().join(name));
        fs::write(&plain, "").unwrap();
        replace_file(&replaced, b"", 0o666).unwrap();

        let mode = |path: &Path| sys::mode(&path.metadata().unwrap());
        assert_eq!(mode(&replaced), mode(&plain));
    }

    #[test]
    fn failed_rename_leaves_no_temporary_file() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("state");
        fs::create_dir(&path).unwrap();

        replace_file(&path, b"new", 0o600).unwrap_err();
        assert_eq!(names(folder.path()), ["state"]);
    }

    #[test]
    fn removes_only_what_a_crash_has_left() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("state");
        replace_file(&path, b"old", 0o600).unwrap();
        stage(&path, b"new", 0o600).unwrap().keep().unwrap();

        remove_unfinished(folder.path());

        assert_eq!(names(folder.path()), ["state"]);
        assert_eq!(fs::read(&path).unwrap(), b"old");
    }

    #[test]
    fn bare_name_lies_in_the_current_folder() {
        assert!(folder_of("state".as_ref()).is_dir());
    }
}
