//! Carries the stores along when a stopped node moves to another directory.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use opus_config::state::{self, STORE_EXTENSION, STORE_MOVED_EXTENSION};
use opus_keys::sys;
use walkdir::WalkDir;

use super::{BackupError, REPLACED, STORES_DIR, failed, free_path, unpack::STAGE_PREFIX};

/// Copies the stores from the data directory `old` to `new`, all or none. Returns the new name of
/// those that were there.
pub(crate) fn copy_stores(old: &Path, new: &Path) -> Result<Option<PathBuf>, BackupError> {
    let (from, to) = (old.join(STORES_DIR), new.join(STORES_DIR));
    if !from.exists() {
        return Ok(None);
    }

    let mut builder = tempfile::Builder::new();
    let stage = builder.prefix(STAGE_PREFIX).tempdir_in(new);
    let stage = stage.map_err(failed("write to", new))?;
    let staged = stage.path().join(STORES_DIR);
    for entry in WalkDir::new(&from).follow_links(true) {
        let entry = entry.map_err(|error| failed("read", &from)(error.into()))?;
        let name = entry.path().strip_prefix(&from);
        let name = name.map_err(|error| failed("read", &from)(io::Error::other(error)))?;
        let copy = staged.join(name);

        if entry.file_type().is_dir() {
            state::create_dir(&copy).map_err(failed("write to", new))?;
        } else {
            fs::copy(entry.path(), &copy).map_err(failed("copy", entry.path()))?;
        }
        // The node would otherwise take the copy for a backup, and give it up.
        if copy.extension().is_some_and(|own| own == STORE_EXTENSION) {
            let mark = copy.with_extension(STORE_MOVED_EXTENSION);
            fs::write(mark, []).map_err(failed("write to", new))?;
        }
    }
    sys::sync_file_system(new).map_err(failed("sync", new))?;

    let aside = to
        .exists()
        .then(|| free_path(&new.join(REPLACED), "-stores"));
    if let Some(aside) = &aside {
        fs::rename(&to, aside).map_err(failed("move", &to))?;
    }
    fs::rename(&staged, &to).map_err(failed("write", &to))?;
    state::sync_dir(new).map_err(failed("sync", new))?;
    Ok(aside)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_move_copies_the_stores_and_deletes_nothing() {
        let (old, new) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        assert_eq!(copy_stores(old.path(), new.path()).unwrap(), None);
        let original = old.path().join("stores/api.redb");
        fs::create_dir(original.parent().unwrap()).unwrap();

        fs::write(&original, "first").unwrap();
        assert_eq!(copy_stores(old.path(), new.path()).unwrap(), None);
        fs::write(&original, "second").unwrap();
        let aside = copy_stores(old.path(), new.path()).unwrap().unwrap();

        assert_eq!(
            fs::read(new.path().join("stores/api.redb")).unwrap(),
            b"second"
        );
        assert_eq!(fs::read(aside.join("api.redb")).unwrap(), b"first");
        assert!(new.path().join("stores/api.moved").exists());
        assert!(original.exists());
    }
}
