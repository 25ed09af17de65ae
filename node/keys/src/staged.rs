//! Writes a large secret file, which has no name until it is complete.

use std::{
    fs::{self, File},
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

use tempfile::{Builder, TempPath};

use crate::{
    replace::{UNFINISHED, folder_of, sync_folder},
    sys,
};

/// Links in a row that are followed, as by Linux.
const LINKS_MAX: usize = 40;

/// A file of mode 0600 that will replace another one. If it is dropped, nothing has changed.
///
/// On Linux's usual file systems, even a killed process leaves no part of it.
#[derive(Debug)]
pub struct StagedFile {
    file: File,
    /// Its temporary name, where a file must have one.
    name: Option<TempPath>,
    target: PathBuf,
}

impl StagedFile {
    /// Prepares the file at `path`, or at the end of the links there, which stay.
    pub fn create(path: &Path) -> io::Result<Self> {
        let target = follow_links(path)?;
        let folder = folder_of(&target);

        let (file, name) = if let Some(file) = sys::nameless_file(&folder) {
            (file, None)
        } else {
            let named = Builder::new().prefix(UNFINISHED).tempfile_in(folder)?;
            let (file, name) = named.into_parts();
            (file, Some(name))
        };
        Ok(Self { file, name, target })
    }

    /// The file to write.
    pub const fn file(&self) -> &File {
        &self.file
    }

    /// Puts the file in place, and returns once it is on disk.
    pub fn persist(self) -> io::Result<()> {
        self.file.sync_all()?;

        let link = |path: &Path| sys::name_file(&self.file, path);
        match self.name {
            Some(name) => name.persist(&self.target)?,
            None => match link(&self.target) {
                // Only a rename replaces a file.
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                    let folder = folder_of(&self.target);
                    let named = Builder::new().prefix(UNFINISHED).make_in(folder, link)?;
                    named.into_temp_path().persist(&self.target)?;
                }
                linked => linked?,
            },
        }
        sync_folder(&self.target)
    }
}

/// Unlike `canonicalize`, it accepts a last link whose target does not exist yet.
fn follow_links(path: &Path) -> io::Result<PathBuf> {
    let mut path = path.to_owned();
    for _ in 0..LINKS_MAX {
        let Ok(target) = fs::read_link(&path) else {
            return Ok(path);
        };
        path = folder_of(&path).join(target);
    }
    Err(io::Error::other("its links form a loop"))
}

#[cfg(test)]
mod tests {
    use std::{io::Write as _, os::unix::fs::symlink};

    use super::*;

    #[test]
    fn writes_through_a_link_only_when_complete() {
        let folder = tempfile::tempdir().unwrap();
        let [link, target] = ["link", "target"].map(|name| folder.path().join(name));
        symlink("target", &link).unwrap();

        for (text, before) in [("first", None), ("second", Some("first"))] {
            let staged = StagedFile::create(&link).unwrap();
            staged.file().write_all(text.as_bytes()).unwrap();
            assert_eq!(fs::read_to_string(&link).ok().as_deref(), before);

            staged.persist().unwrap();
            assert_eq!(fs::read_to_string(&target).unwrap(), text);
        }
        assert!(link.is_symlink());
        assert_eq!(sys::mode(&target.metadata().unwrap()), 0o600);
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 2);
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn killed_writer_leaves_no_part() {
        let folder = tempfile::tempdir().unwrap();
        let staged = StagedFile::create(&folder.path().join("backup")).unwrap();
        staged.file().write_all(b"secret").unwrap();

        // A kill runs no destructor, so the folder stays as it is at this moment.
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 0);
    }
}
