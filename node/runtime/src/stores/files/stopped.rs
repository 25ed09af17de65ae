//! The directory of stores as `backup` and `restore` see it. All calls block.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use opus_config::state::{self, STORE_EXTENSION, STORE_MOVED_EXTENSION, STORES_DIR};
use opus_store::{StoppedExport, StoreApp, StoreFile, StoreId, is_damage};

use super::{
    EXPORT_EXTENSION, journal_of, open_files, path_in, records_in, remove_files, set_aside_in,
};

/// A file that a restore is building.
const UNFINISHED_EXTENSION: &str = "unfinished";

/// The stores in a data directory.
#[derive(Debug)]
pub struct StoppedStores {
    dir: PathBuf,
}

impl StoppedStores {
    pub fn of(data_dir: &Path) -> Self {
        Self {
            dir: data_dir.join(STORES_DIR),
        }
    }

    /// The live stores that this node knows, even if it has lost their files. The node may run.
    pub fn apps(&self) -> Vec<Arc<StoreApp>> {
        let apps = records_in(&self.dir).into_values();
        apps.filter(|app| !app.spec.retired).collect()
    }

    /// Whether `store` has a copy with data. An empty or damaged one is set aside.
    pub fn keep_usable(&self, store: StoreId) -> io::Result<bool> {
        if !self.has_copy(store) {
            return Ok(false);
        }
        match self.export(store).and_then(|export| export.page(None)) {
            Err(error) if is_damage(&error) => set_aside_in(&self.dir, store).map(|()| false),
            page => page.map(|_| true),
        }
    }

    fn has_copy(&self, store: StoreId) -> bool {
        path_in(&self.dir, store, STORE_EXTENSION).exists()
    }

    /// Errors: also if the node runs.
    pub fn export(&self, store: StoreId) -> io::Result<StoppedExport> {
        if !self.has_copy(store) {
            let cause = "this node has no copy of it";
            return Err(io::Error::new(io::ErrorKind::NotFound, cause));
        }

        let path = path_in(&self.dir, store, STORE_EXTENSION);
        let open = |path: &Path| File::options().read(true).write(true).open(path);
        // A file of format 1 has no journal, and the node could not write one that root creates.
        let journal = match open(&journal_of(&path)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => tempfile::tempfile()?,
            journal => journal?,
        };
        StoppedExport::open(StoreFile::of(open(&path)?, journal)?)
    }

    /// Where a restore keeps the export of `store`.
    pub fn export_path(&self, store: StoreId) -> PathBuf {
        path_in(&self.dir, store, EXPORT_EXTENSION)
    }

    /// Gives `store` the copy that `fill` builds in an empty file, or none.
    pub fn create(
        &self,
        store: StoreId,
        fill: impl FnOnce(StoreFile) -> io::Result<()>,
    ) -> io::Result<()> {
        let unfinished = path_in(&self.dir, store, UNFINISHED_EXTENSION);
        drop(remove_files(&unfinished));
        fill(open_files(&unfinished)?).inspect_err(|_| drop(remove_files(&unfinished)))?;

        let path = path_in(&self.dir, store, STORE_EXTENSION);
        // The node would otherwise doubt it.
        fs::write(path.with_extension(STORE_MOVED_EXTENSION), [])?;
        fs::rename(journal_of(&unfinished), journal_of(&path))?;
        fs::rename(unfinished, path)?;
        state::sync_dir(&self.dir)
    }
}
