//! The directory of stores: its files, their expiry, and their part of `limits.disk`.
//!
//! | name | content |
//! |---|---|
//! | `OVERLAY-GROUP.redb` | a copy |
//! | `OVERLAY-GROUP.old` | a damaged one |
//! | `OVERLAY-GROUP.redb-journal`, `.old-journal` | the latest changes of each |
//! | `OVERLAY-GROUP.moved` | nothing; the copy has moved here, and so is no backup |
//! | `OVERLAY-GROUP.export` | what a restored backup had of a store |
//! | `OVERLAY.spec` | the last spec with its table, which a later spec may have dropped |
//! | `lineage` | the boot count at which the node last found itself restored |

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use opus_config::{
    state::{self, STORE_EXTENSION, STORE_MOVED_EXTENSION, STORES_DIR, STORES_LINEAGE, StateDir},
    wall_clock,
};
use opus_core::OverlayId;
use opus_store::{RESERVE_FACTOR, StoreApp, StoreFile, StoreId};
use opus_transport::task::lock;

use crate::sys;

pub(super) mod stopped;

/// Time for which the file of a retired, replaced or moved store stays.
const KEEP_TIME: Duration = Duration::from_secs(7 * 86_400);
/// What a file may take beyond its reservation, even at the disk limit.
const SLACK_BYTES: u64 = 16 << 20;
/// Time for which a consent holds its room, until the copy has a file.
const PROMISE_TIME: Duration = Duration::from_secs(60);
const RECORD_BYTES_MAX: usize = 64 << 10;

const SPARE_EXTENSION: &str = "old";
const EXPORT_EXTENSION: &str = "export";
const RECORD_EXTENSION: &str = "spec";

#[derive(Debug)]
pub(super) struct StoreFiles {
    state: StateDir,
    dir: PathBuf,
    /// For each application with a file: the bytes that its current copy reserves, or else those of
    /// its largest file. A new copy may count on them, or a restore would need twice the room.
    reserved: Mutex<BTreeMap<OverlayId, u64>>,
    /// The bytes that a consent has promised to an application, and until when. Bounded by the
    /// limit. Locked while the room is counted.
    promised: Mutex<BTreeMap<OverlayId, (u64, Duration)>>,
    /// The copies that are larger than their reservation.
    outgrown: Mutex<BTreeSet<StoreId>>,
    /// The size that a founded group may reach before a spec names it. Bounded by the files.
    founded: Mutex<BTreeMap<StoreId, u64>>,
    /// The records that are on disk.
    saved: Mutex<BTreeMap<OverlayId, Arc<StoreApp>>>,
}

/// A copy or a spare.
struct ListedFile {
    path: PathBuf,
    store: StoreId,
    is_spare: bool,
    /// Its blocks and those of its journal. The length is up to twice as much.
    bytes: u64,
    /// Since 1970. Closing a file changes it.
    modified: Duration,
}

impl StoreFiles {
    pub(super) fn new(state: StateDir) -> Self {
        let dir = state.path().join(STORES_DIR);
        opus_keys::remove_unfinished(&dir);

        Self {
            dir,
            state,
            reserved: Mutex::default(),
            promised: Mutex::default(),
            outgrown: Mutex::default(),
            founded: Mutex::default(),
            saved: Mutex::default(),
        }
    }

    /// Returns the recorded applications. Blocks, as do all methods that touch a file.
    pub(super) fn load(&self) -> BTreeMap<OverlayId, Arc<StoreApp>> {
        lock(&self.reserved).extend(self.list().iter().map(|file| (file.store.overlay, 0)));

        let apps = records_in(&self.dir);
        lock(&self.saved).clone_from(&apps);
        apps
    }

    pub(super) fn is_empty(&self) -> bool {
        lock(&self.reserved).is_empty() && lock(&self.saved).is_empty()
    }

    pub(super) fn has_any(&self, overlay: OverlayId) -> bool {
        lock(&self.reserved).contains_key(&overlay)
    }

    pub(super) fn exists(&self, store: StoreId) -> bool {
        self.path(store, STORE_EXTENSION).exists()
    }

    /// Holds the room for a store with this quota. Errors: the bytes that `limits.disk` lacks.
    pub(super) fn promise_room(&self, overlay: OverlayId, bytes_max: u64) -> Result<(), u64> {
        let (mut promised, now) = (lock(&self.promised), sys::time_with_sleep());
        promised.retain(|_, (_, until)| now < *until);
        self.check_room(&promised, overlay, bytes_max)?;

        let bytes = bytes_max.saturating_mul(RESERVE_FACTOR);
        promised.insert(overlay, (bytes, now + PROMISE_TIME));
        Ok(())
    }

    fn check_room(
        &self,
        promised: &BTreeMap<OverlayId, (u64, Duration)>,
        overlay: OverlayId,
        bytes_max: u64,
    ) -> Result<(), u64> {
        let reserved = lock(&self.reserved);
        let lacking = |overlay, bytes: u64| {
            bytes.saturating_sub(reserved.get(&overlay).copied().unwrap_or(0))
        };
        let needed = lacking(overlay, bytes_max.saturating_mul(RESERVE_FACTOR));
        let others = promised.iter().filter(|&(&other, _)| other != overlay);
        let others = others.map(|(&other, &(bytes, _))| lacking(other, bytes));

        let room = others.fold(self.state.room_for_stores(), u64::saturating_sub);
        match needed.saturating_sub(room) {
            0 => Ok(()),
            missing => Err(missing),
        }
    }

    /// A founder that is no host needs no room, unless a restore fills its file.
    pub(super) fn admit_founded(&self, store: StoreId, bytes_max: u64) {
        if self
            .check_room(&lock(&self.promised), store.overlay, bytes_max)
            .is_ok()
        {
            lock(&self.founded).insert(store, bytes_max.saturating_mul(RESERVE_FACTOR));
        }
    }

    /// Whether the copy must stop, because its leader could otherwise fill the disk.
    pub(super) fn is_overfull(&self, store: StoreId) -> bool {
        lock(&self.outgrown).contains(&store) && self.state.room_for_stores() == 0
    }

    pub(super) fn open(&self, store: StoreId) -> io::Result<StoreFile> {
        state::create_dir(&self.dir)?;
        let mut file = open_files(&self.path(store, STORE_EXTENSION))?;
        file.birth = self.birth_in_lineage(file.birth);
        let is_moved = fs::remove_file(self.path(store, STORE_MOVED_EXTENSION)).is_ok();

        // A vote is only as durable as the name of its file.
        state::sync_dir(&self.dir)?;
        state::sync_dir(self.state.path())?;
        lock(&self.reserved).entry(store.overlay).or_default();
        Ok(StoreFile { is_moved, ..file })
    }

    fn birth_in_lineage(&self, birth: Option<u64>) -> Option<u64> {
        let lineage = opus_text::file::read(&self.dir.join(STORES_LINEAGE), size_of::<u32>());
        let count = lineage
            .ok()
            .and_then(|bytes| Some(u32::from_le_bytes(*bytes.first_chunk()?)));
        count
            .map(|count| birth.unwrap_or(0) ^ u64::from(count))
            .or(birth)
    }

    pub(super) fn set_aside(&self, store: StoreId) -> io::Result<()> {
        set_aside_in(&self.dir, store)
    }

    pub(super) fn delete(&self, store: StoreId) -> io::Result<()> {
        remove_files(&self.path(store, STORE_EXTENSION))
    }

    /// All files of an application, the last used first.
    pub(super) fn open_all(&self, overlay: OverlayId) -> Vec<(StoreId, StoreFile)> {
        let mut files = self.list();
        files.retain(|file| file.store.overlay == overlay);
        files.sort_by_key(|file| std::cmp::Reverse(file.modified));

        let open = |file: &ListedFile| -> io::Result<_> {
            let opened = open_files(&file.path)?;
            let birth = self.birth_in_lineage(opened.birth);
            Ok(StoreFile { birth, ..opened })
        };
        files
            .iter()
            .filter_map(|file| Some((file.store, open(file).ok()?)))
            .collect()
    }

    /// Deletes banned and expired files, reserves space, and records `apps`. Returns the warnings.
    /// `running` tells for each copy whether it has the data.
    pub(super) fn sweep(
        &self,
        apps: &BTreeMap<OverlayId, Arc<StoreApp>>,
        running: &BTreeMap<StoreId, bool>,
        banned: &BTreeSet<OverlayId>,
    ) -> Vec<String> {
        let mut warnings = Vec::new();
        let mut reserved = BTreeMap::new();
        let mut outgrown = BTreeSet::new();
        let mut unwritten_bytes = 0;
        lock(&self.founded).retain(|store, _| self.exists(*store));

        for file in self.list() {
            let overlay = file.store.overlay;
            let app = apps.get(&overlay);
            let is_in_use = !file.is_spare && running.contains_key(&file.store);
            // It may be the last copy if the store is unknown, or its successor has no data.
            let is_needless = app.is_some() && running.get(&file.store) != Some(&false);
            let unused = wall_clock::since_1970().saturating_sub(file.modified);
            let is_expired = unused > KEEP_TIME && is_needless;

            if !is_in_use && (is_expired || banned.contains(&overlay)) {
                let cause = if is_expired {
                    "unused for 7 days"
                } else {
                    "banned"
                };
                if remove_files(&file.path).is_ok() {
                    let name = app.map_or_else(|| format!("{overlay:?}"), |app| app.name());
                    warnings.push(format!("deleted a copy of the store of {name}: {cause}"));
                    continue;
                }
            }

            let current = app.filter(|app| is_in_use && app.id() == file.store);
            let reservation = current.map_or(0, |app| RESERVE_FACTOR * app.table.bytes_max);
            unwritten_bytes += reservation.saturating_sub(file.bytes);

            let founded = lock(&self.founded).get(&file.store).copied();
            let allowed = founded.filter(|_| current.is_none()).unwrap_or(reservation);
            if is_in_use && file.bytes > allowed + SLACK_BYTES {
                outgrown.insert(file.store);
            }

            let bytes: &mut u64 = reserved.entry(overlay).or_default();
            *bytes = reservation.max(file.bytes).max(*bytes);
        }

        // The export of a backup is older than a copy that has caught up.
        for (&store, _) in running.iter().filter(|(_, is_whole)| **is_whole) {
            let export = self.path(store, EXPORT_EXTENSION);
            let unused = export.metadata().and_then(|file| file.modified());
            let since = unused
                .ok()
                .and_then(|at| at.duration_since(SystemTime::UNIX_EPOCH).ok());
            if since.is_some_and(|since| wall_clock::since_1970().saturating_sub(since) > KEEP_TIME)
            {
                drop(fs::remove_file(export));
            }
        }

        // A copy that is starting may have created its file since.
        for store in running.keys().filter(|store| self.exists(**store)) {
            reserved.entry(store.overlay).or_default();
        }
        let mut promised = lock(&self.promised);
        promised.retain(|overlay, (bytes, _)| reserved.get(overlay) < Some(bytes));
        *lock(&self.reserved) = reserved;
        self.state.reserve_for_stores(unwritten_bytes);
        drop(promised);
        *lock(&self.outgrown) = outgrown;

        if let Err(error) = self.record(apps) {
            tracing::debug!(%error, "failed to record the spec of a store; the next sweep retries");
        }
        warnings
    }

    fn record(&self, apps: &BTreeMap<OverlayId, Arc<StoreApp>>) -> io::Result<()> {
        let saved = lock(&self.saved).clone();
        let path = |overlay: &OverlayId| {
            self.dir
                .join(format!("{:016x}.{RECORD_EXTENSION}", overlay.0))
        };

        for overlay in saved.keys().filter(|overlay| !apps.contains_key(overlay)) {
            lock(&self.saved).remove(overlay);
            fs::remove_file(path(overlay))?;
        }
        for (overlay, app) in apps
            .iter()
            .filter(|(overlay, app)| saved.get(overlay) != Some(app))
        {
            state::create_dir(&self.dir)?;
            opus_keys::replace_file(&path(overlay), &app.encode(), 0o600)?;
            lock(&self.saved).insert(*overlay, Arc::clone(app));
        }
        Ok(())
    }

    fn list(&self) -> Vec<ListedFile> {
        let describe = |path: PathBuf| {
            let is_spare = has_extension(&path, SPARE_EXTENSION);
            let (overlay, group) = path.file_stem()?.to_str()?.split_once('-')?;
            let number = |text| u64::from_str_radix(text, 16).ok();
            let (metadata, journal) = (path.metadata().ok()?, journal_of(&path).metadata());
            let parts = journal.iter().chain([&metadata]);

            let file = ListedFile {
                store: StoreId::from((number(overlay)?, number(group)?)),
                is_spare,
                bytes: parts.map(opus_keys::sys::allocated_bytes).sum(),
                modified: metadata
                    .modified()
                    .ok()?
                    .duration_since(SystemTime::UNIX_EPOCH)
                    .ok()?,
                path,
            };
            (is_spare || has_extension(&file.path, STORE_EXTENSION)).then_some(file)
        };
        self.paths().filter_map(describe).collect()
    }

    fn paths(&self) -> impl Iterator<Item = PathBuf> {
        paths_in(&self.dir)
    }

    fn path(&self, store: StoreId, extension: &str) -> PathBuf {
        path_in(&self.dir, store, extension)
    }
}

/// The directory of specs replaces a record that cannot be read.
fn records_in(dir: &Path) -> BTreeMap<OverlayId, Arc<StoreApp>> {
    let records = paths_in(dir).filter(|path| has_extension(path, RECORD_EXTENSION));
    let apps = records.filter_map(|path| {
        let app = StoreApp::decode(&opus_text::file::read(&path, RECORD_BYTES_MAX).ok()?)?;
        Some((app.id().overlay, Arc::new(app)))
    });
    apps.collect()
}

/// Of two damaged files, the larger stays: the successor of a last copy is empty.
fn set_aside_in(dir: &Path, store: StoreId) -> io::Result<()> {
    let (path, spare) = (
        path_in(dir, store, STORE_EXTENSION),
        path_in(dir, store, SPARE_EXTENSION),
    );
    let bytes = |path: &Path| {
        let parts = [path.metadata(), journal_of(path).metadata()]
            .into_iter()
            .flatten();
        parts
            .map(|file| opus_keys::sys::allocated_bytes(&file))
            .sum::<u64>()
    };
    if bytes(&spare) > bytes(&path) {
        return remove_files(&path);
    }

    // After a crash in between, either name has both files.
    if journal_of(&path).exists() {
        fs::copy(journal_of(&path), journal_of(&spare))?;
    }
    fs::rename(&path, &spare)?;
    drop(fs::remove_file(journal_of(&path)));

    let now = SystemTime::UNIX_EPOCH + wall_clock::since_1970();
    File::options().write(true).open(spare)?.set_modified(now)
}

fn paths_in(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

fn path_in(dir: &Path, store: StoreId, extension: &str) -> PathBuf {
    dir.join(format!(
        "{:016x}-{:016x}.{extension}",
        store.overlay.0, store.group
    ))
}

fn journal_of(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push("-journal");
    name.into()
}

fn open_files(path: &Path) -> io::Result<StoreFile> {
    let mut options = opus_keys::sys::private_file();
    options.read(true).truncate(false);
    StoreFile::of(options.open(path)?, options.open(journal_of(path))?)
}

fn remove_files(path: &Path) -> io::Result<()> {
    // A file of format 1 has no journal.
    drop(fs::remove_file(journal_of(path)));
    fs::remove_file(path)
}

fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|own| own == extension)
}

#[cfg(test)]
mod tests;
