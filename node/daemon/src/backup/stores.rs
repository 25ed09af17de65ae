//! The stores of a node that is restored, or that moves to another directory.

use std::{
    fs::{self, File},
    io::{self, BufRead, BufReader, Read, Seek, Write},
    path::{Path, PathBuf},
};

use opus_apps::{AppRef, StateTable, overlay_of};
use opus_config::state::{self, STORE_EXTENSION, STORE_MOVED_EXTENSION};
use opus_config::wall_clock::since_1970;
use opus_keys::sys;
use opus_runtime::stores::{RestoredCopy, StoppedStores, StoreId};
use serde::{Deserialize, Serialize};
use walkdir::WalkDir;

use super::{
    BackupError, REPLACED, STORES_DIR, export::ExportReader, failed, free_path,
    unpack::STAGE_PREFIX,
};

/// A run of zeros of this length becomes a hole.
const BLOCK_BYTES: usize = 4_096;

/// A store in a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedStore {
    /// `name.owner`.
    pub app: String,
    pub table: StateTable,
}

/// A store that a restore has built, or has kept the export of.
#[derive(Debug)]
pub struct RestoredStore {
    pub saved: SavedStore,
    /// Where its export waits, because other hosts may have later writes.
    pub export: Option<PathBuf>,
}

impl SavedStore {
    /// `peer` is the restored node.
    pub(super) fn restore(
        &self,
        peer: &str,
        data_dir: &Path,
        export: &mut dyn Read,
    ) -> io::Result<Option<RestoredStore>> {
        let app = AppRef::from_input(&self.app).map_err(io::Error::other)?;
        let owner = app.owner.ok_or(io::ErrorKind::InvalidData)?;
        let store = StoreId {
            overlay: overlay_of(&app.name, &owner),
            group: self.table.group,
        };
        let (stores, saved) = (StoppedStores::of(data_dir), self.clone());
        state::create_dir(&data_dir.join(STORES_DIR))?;

        let only = self
            .table
            .hosts
            .first()
            .filter(|_| self.table.members().count() == 1);
        let Some(host) = only.filter(|host| host.to_string() == peer) else {
            let path = stores.export_path(store);
            let mut file = sys::private_file().open(&path)?;
            io::copy(export, &mut file)?;
            file.sync_all()?;
            return Ok(Some(RestoredStore {
                saved,
                export: Some(path),
            }));
        };

        if stores.keep_usable(store)? {
            return Ok(None);
        }
        let mut export = ExportReader::new(BufReader::new(export)).map_err(io::Error::other)?;
        let age_s = since_1970()
            .as_secs()
            .saturating_sub(export.header().created_s);
        let origin = (
            export.header().rev,
            age_s.try_into().map_err(io::Error::other)?,
        );
        let id = rand::TryRng::try_next_u64(&mut rand::rngs::SysRng).map_err(io::Error::other)?;
        stores.create(store, |file| {
            let mut copy = RestoredCopy::begin(file, id, host.0, &self.table, origin)?;
            while let Some(entries) = export.batch().map_err(io::Error::other)? {
                copy.add(entries)?;
            }
            copy.finish()
        })?;
        Ok(Some(RestoredStore {
            saved,
            export: None,
        }))
    }
}

/// Copies the stores from the data directory `old` to `new`, all or none. Returns the new name of
/// those that were there.
pub fn copy_stores(old: &Path, new: &Path) -> Result<Option<PathBuf>, BackupError> {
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
            copy_with_holes(entry.path(), &copy).map_err(failed("copy", entry.path()))?;
        }
        // The node would otherwise take the copy for a backup, and wait for the other hosts.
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

/// Half of a store's file may be a hole, which would count against `limits.disk` once it is filled.
fn copy_with_holes(from: &Path, to: &Path) -> io::Result<()> {
    let mut source = BufReader::with_capacity(BLOCK_BYTES, File::open(from)?);
    let mut copy = sys::private_file().open(to)?;

    let mut length = 0;
    loop {
        let block = source.fill_buf()?;
        if block.is_empty() {
            return copy.set_len(length);
        }

        let bytes = block.len();
        length += bytes as u64;
        if block == &[0; BLOCK_BYTES][..bytes] {
            copy.seek(io::SeekFrom::Start(length))?;
        } else {
            copy.write_all(block)?;
        }
        source.consume(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_has_the_same_bytes_and_holes() {
        let dir = tempfile::tempdir().unwrap();
        let (from, to) = (dir.path().join("from"), dir.path().join("to"));
        let mut file = File::create(&from).unwrap();
        file.write_all(b"first").unwrap();
        file.seek(io::SeekFrom::Start(4 << 20)).unwrap();
        file.write_all(b"second").unwrap();
        file.set_len((8 << 20) + 1).unwrap();

        copy_with_holes(&from, &to).unwrap();
        assert!(fs::read(&from).unwrap() == fs::read(&to).unwrap());
        assert!(sys::allocated_bytes(&to.metadata().unwrap()) < 1 << 20);
    }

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
