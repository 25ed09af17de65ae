//! Restores a backup. It verifies the whole file before the first change, and deletes nothing.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, BufReader, Read, Seek, Write},
    path::{Component, Path, PathBuf},
};

use opus_config::{identity, state};
use opus_keys::{Key, sys};
use opus_runtime::admission::{FILE_PREFIX, ROSTER_PREFIX};

use super::{
    BackupError, BackupHeader, KEY_FILES, NodePlaces, REPLACED, RESTORED_FILE, RestoredStore,
    STORES_DIR, archive, failed,
    pack::{EXTERNAL_PREFIX, SETTING_BYTES_MAX, external_name, is_state},
    settings::{self, OWN_FILE},
};
use crate::invite::{JOINED_FILE, KEY_FILE, TICKET_FILE};

/// Maximum settings and keys, which are held in memory. Overflow: the backup counts as damaged.
const SETTINGS_MAX: usize = 256;
const IDENTITY_ENTRY: &str = "data/identity.key";
const OWNER_ENTRY: &str = "data/owner.toml";
/// The content of [`RESTORED_FILE`] if the membership is the machine's own, and not the backup's.
const KEPT: &[u8] = b"kept";
pub(super) const STAGE_PREFIX: &str = ".restore-";

/// A backup whose checksum and names are valid.
#[derive(Debug)]
pub struct VerifiedBackup {
    pub header: BackupHeader,
    file: File,
    path: PathBuf,
    /// The settings, the keys and the identity, by their entries' names.
    small: BTreeMap<String, Vec<u8>>,
}

/// How to treat the node that may be there already.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreMode {
    /// Refuses to replace another identity or key.
    Careful,
    /// Sets them aside.
    Forced,
    /// The backup is of this moment, so the node need not doubt it. The keys stay where they are.
    Move,
}

/// Copies only what is read, so that an endless input of another kind fills no disk.
struct CopyingReader<R> {
    from: R,
    copy: File,
}

impl<R: Read> Read for CopyingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.from.read(buffer)?;
        let copied = self.copy.write_all(&buffer[..count]);
        copied.map_err(|error| io::Error::other(format!("its temporary copy failed: {error}")))?;
        Ok(count)
    }
}

impl VerifiedBackup {
    /// Reads the whole file, which may be a pipe.
    pub fn open(path: &Path) -> Result<Self, BackupError> {
        let file = opus_text::file::open(path).map_err(failed("read", path))?;
        if !file.metadata().map_err(failed("read", path))?.is_file() {
            return Self::spool(file, path);
        }

        let from = file.try_clone().map_err(failed("read", path))?;
        Self::verify(from, file, path)
    }

    /// Copies a pipe, which cannot be read twice, into a file without a name. `path` is for errors.
    pub fn spool(from: impl Read, path: &Path) -> Result<Self, BackupError> {
        let unwritten = || failed("write to", &std::env::temp_dir());
        let file = tempfile::tempfile().map_err(unwritten())?;
        let copy = file.try_clone().map_err(unwritten())?;
        Self::verify(CopyingReader { from, copy }, file, path)
    }

    /// `file` has the same bytes as `from`, once that has ended.
    fn verify(from: impl Read, file: File, path: &Path) -> Result<Self, BackupError> {
        let mut small = BTreeMap::new();
        archive::read(BufReader::new(from), path, |name, content| {
            if !is_valid_name(name) || small.len() > SETTINGS_MAX {
                return Err(BackupError::Damaged);
            }
            let is_large = name.starts_with("data/") || name.starts_with("stores/");
            if !is_large || [IDENTITY_ENTRY, OWNER_ENTRY].contains(&name) {
                small.insert(name.to_owned(), read_small(content, path)?);
            }
            Ok(())
        })?;

        let header = small.remove("header").ok_or(BackupError::Damaged)?;
        let header = serde_json::from_slice(&header).map_err(|_| BackupError::Damaged)?;
        if !small.contains_key(IDENTITY_ENTRY) {
            return Err(BackupError::Damaged);
        }
        let path = path.to_owned();
        Ok(Self {
            header,
            file,
            path,
            small,
        })
    }

    /// Puts the node into `places`. Returns the files and directories that it has set aside.
    pub fn restore(
        &self,
        places: &NodePlaces,
        mode: RestoreMode,
    ) -> Result<Vec<PathBuf>, BackupError> {
        let dir = &places.data_dir;
        let identity = dir.join(identity::FILE);
        if mode == RestoreMode::Careful {
            self.check_vacant(places)?;
        }

        // A node that has run since its last restore knows at least the expulsions of its backup.
        let marker = opus_text::file::read(&dir.join(RESTORED_FILE), 16).ok();
        let keeps_membership = Key::load(&identity).is_ok()
            && !self.differs(IDENTITY_ENTRY, &identity)
            && marker.is_none_or(|content| content == KEPT);

        state::create_dir(dir).map_err(failed("create", dir))?;
        let _lock = lock(dir)?;
        let stage = self.stage(places, mode, keeps_membership)?;

        // Settings come first: state without its network's key would be open to all.
        let mut replaced = self.place_settings(places, mode)?;
        // The node's own stores stay, since they may be the only copies.
        let stores = dir.join(STORES_DIR);
        if stores.exists() && self.differs(IDENTITY_ENTRY, &identity) {
            let aside = free_path(&dir.join(REPLACED), "-stores");
            fs::rename(&stores, &aside).map_err(failed("move", &stores))?;
            replaced.push(aside);
        }
        replaced.extend(place_state(stage.path(), dir, keeps_membership)?);
        Ok(replaced)
    }

    /// Brings back the stores, after [`Self::restore`]. A copy that the node still has stays.
    pub fn restore_stores(&self, places: &NodePlaces) -> Result<Vec<RestoredStore>, BackupError> {
        let _lock = lock(&places.data_dir)?;
        let mut restored = Vec::new();

        (&self.file).rewind().map_err(failed("read", &self.path))?;
        archive::read(BufReader::new(&self.file), &self.path, |name, content| {
            let index = name
                .strip_prefix("stores/")
                .and_then(|it| it.parse::<usize>().ok());
            if let Some(saved) = index.and_then(|index| self.header.stores.get(index)) {
                let store = saved.restore(&self.header.peer, &places.data_dir, content);
                restored.extend(store.map_err(failed("restore a store in", &places.data_dir))?);
            }
            Ok(())
        })?;
        Ok(restored)
    }

    /// The external files, at the paths that they have after a restore to `places`.
    pub fn external(&self, places: &NodePlaces) -> Vec<(PathBuf, PathBuf)> {
        let paths = self.header.external.iter().enumerate();
        let new_path = |(index, old): (usize, &PathBuf)| {
            let name = external_name(index, old);
            let is_merged = self.table(&name).is_some();
            let name = if is_merged { OWN_FILE } else { &name };
            (old.clone(), places.config_dir.join(name))
        };
        paths.map(new_path).collect()
    }

    /// Errors: `places` has another identity, key or network.
    fn check_vacant(&self, places: &NodePlaces) -> Result<(), BackupError> {
        let keys = KEY_FILES.map(|name| (format!("keys/{name}"), places.key_dir.join(name)));
        let identity = (
            IDENTITY_ENTRY.to_owned(),
            places.data_dir.join(identity::FILE),
        );
        for (entry, path) in [identity].into_iter().chain(keys) {
            if self.differs(&entry, &path) {
                return Err(BackupError::OtherKey(path));
            }
        }

        let joined = places.config_dir.join(JOINED_FILE);
        let saved = self.table(JOINED_FILE).unwrap_or_default();
        if read_table(&joined).is_some_and(|present| !settings::is_same_network(&present, &saved)) {
            return Err(BackupError::OtherNetwork(joined));
        }
        Ok(())
    }

    /// The saved file of the configuration directory with this name, if it holds settings.
    fn table(&self, name: &str) -> Option<toml::Table> {
        settings::parse(self.small.get(&format!("config/{name}"))?)
    }

    /// Whether the node reads the saved file with this name. Others may be the user's secret keys.
    fn uses(&self, name: &str) -> bool {
        let is_named = |(entry, content): (&String, &Vec<u8>)| {
            is_toml(Path::new(entry)) && opus_text::decode_stored(content).contains(name)
        };
        [OWN_FILE, JOINED_FILE].contains(&name)
            || name.starts_with(EXTERNAL_PREFIX)
            || self.small.iter().any(is_named)
    }

    /// Joins all saved settings but the invitation's into one file, since no start reads the rest.
    fn merged_settings(&self, places: &NodePlaces, mode: RestoreMode) -> Option<Vec<u8>> {
        let (mut weaker, mut stronger) = (Vec::new(), Vec::new());
        for (index, old) in self.header.external.iter().enumerate() {
            let is_system = old.starts_with(opus_config::SYSTEM_CONFIG_DIR);
            let names = if is_system {
                &mut weaker
            } else {
                &mut stronger
            };
            names.push(external_name(index, old));
        }

        let mut layers = Vec::new();
        if mode == RestoreMode::Move {
            layers.extend(read_table(&places.config_dir.join(OWN_FILE)));
        }
        let mut only = None;
        for name in [weaker, vec![OWN_FILE.to_owned()], stronger].concat() {
            let Some(saved) = self.small.get(&format!("config/{name}")) else {
                continue;
            };
            let content = self.with_new_paths(saved.clone(), places);
            if let Some(table) = settings::parse(&content) {
                layers.push(table);
                only = Some(content);
            } else if name == OWN_FILE {
                return None;
            }
        }
        settings::merge(layers, &places.data_dir).or(only)
    }

    fn differs(&self, entry: &str, path: &Path) -> bool {
        let present = opus_text::file::read(path, 1 << 16).ok();
        present
            .zip(self.small.get(entry))
            .is_some_and(|(present, saved)| present != *saved)
    }

    /// Writes the state into a directory within the data directory, which may be a mount point.
    fn stage(
        &self,
        places: &NodePlaces,
        mode: RestoreMode,
        keeps_membership: bool,
    ) -> Result<tempfile::TempDir, BackupError> {
        let dir = &places.data_dir;
        for left in entries_of(dir)?
            .iter()
            .filter(|name| name.starts_with(STAGE_PREFIX))
        {
            drop(fs::remove_dir_all(dir.join(left)));
        }
        let stage = tempfile::Builder::new()
            .prefix(STAGE_PREFIX)
            .tempdir_in(dir);
        let stage = stage.map_err(failed("write to", dir))?;

        (&self.file).rewind().map_err(failed("read", &self.path))?;
        archive::read(BufReader::new(&self.file), &self.path, |name, content| {
            let Some(name) = name.strip_prefix("data/").filter(|_| is_valid_name(name)) else {
                return Ok(());
            };
            // Without its stamp, the boot count jumps but does not count as a copy.
            if mode == RestoreMode::Move && name == "boots-stamp" {
                return Ok(());
            }

            let path = stage.path().join(name);
            let written = if name == opus_config::owner::FILE {
                let text = self.with_new_paths(read_small(content, &self.path)?, places);
                write_private(&path, &mut &text[..])
            } else {
                write_private(&path, content)
            };
            written.map_err(failed("write to", dir))
        })?;

        if mode != RestoreMode::Move {
            let marker = stage.path().join(RESTORED_FILE);
            let mut content = if keeps_membership { KEPT } else { &[] };
            write_private(&marker, &mut content).map_err(failed("write to", dir))?;
        }
        sys::sync_file_system(dir).map_err(failed("sync", dir))?;
        Ok(stage)
    }

    fn place_settings(
        &self,
        places: &NodePlaces,
        mode: RestoreMode,
    ) -> Result<Vec<PathBuf>, BackupError> {
        let mut files = BTreeMap::new();
        // The files of two invitations must not mix.
        for name in [JOINED_FILE, KEY_FILE, TICKET_FILE] {
            files.insert(places.config_dir.join(name), None);
        }
        for (entry, content) in &self.small {
            if let Some(name) = entry.strip_prefix("config/") {
                if mode == RestoreMode::Move && !self.uses(name) {
                    continue;
                }
                let content = if is_toml(Path::new(name)) {
                    self.with_new_paths(content.clone(), places)
                } else {
                    content.clone()
                };
                files.insert(places.config_dir.join(name), Some(content));
            } else if let Some(name) = entry.strip_prefix("keys/")
                && mode != RestoreMode::Move
            {
                state::create_dir(&places.key_dir).map_err(failed("create", &places.key_dir))?;
                files.insert(places.key_dir.join(name), Some(content.clone()));
            }
        }

        if let Some(merged) = self.merged_settings(places, mode) {
            files.insert(places.config_dir.join(OWN_FILE), Some(merged));
        }

        sys::create_dir(&places.config_dir, 0o755).map_err(failed("create", &places.config_dir))?;
        let mut replaced = Vec::new();
        for (path, content) in files {
            replaced.extend(
                replace_setting(&path, content.as_deref()).map_err(failed("write", &path))?,
            );
        }
        Ok(replaced)
    }

    /// Points the paths in a file of settings to `places`. Comments and layout stay. An encoding
    /// that the node would refuse becomes UTF-8.
    fn with_new_paths(&self, bytes: Vec<u8>, places: &NodePlaces) -> Vec<u8> {
        let old = &self.header.places;
        let mut moves = self.external(places);
        moves.push((old.data_dir.clone(), places.data_dir.clone()));
        moves.push((old.config_dir.clone(), places.config_dir.clone()));
        moves.extend(old.home.clone().zip(places.home.clone()));
        moves.sort_by_key(|(old, _)| std::cmp::Reverse(old.as_os_str().len()));

        let text = opus_text::decode_stored(&bytes);
        let rewritten = settings::move_paths(&text, &moves);
        if rewritten == text && opus_text::decode(&bytes).is_ok() {
            bytes
        } else {
            rewritten.into_bytes()
        }
    }
}

/// Returns `path` with `suffix`, and with a number if that name is taken.
pub fn free_path(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);

    let mut free = PathBuf::from(&name);
    let mut number = 1;
    while free.symlink_metadata().is_ok() {
        number += 1;
        free = format!("{}-{number}", name.display()).into();
    }
    free
}

/// Whether an entry stays within its directory.
fn is_valid_name(name: &str) -> bool {
    let Some((area, rest)) = name.split_once('/') else {
        return name == "header";
    };
    let mut parts = Path::new(rest).components();
    let is_plain = !rest.is_empty()
        && !rest.contains('\0')
        && parts.all(|part| matches!(part, Component::Normal(_)));

    is_plain
        && match area {
            "keys" => KEY_FILES.contains(&rest),
            "config" => !rest.contains('/') && !KEY_FILES.contains(&rest),
            "stores" => rest.parse::<usize>().is_ok(),
            "data" => rest.split('/').next().is_some_and(is_state),
            _ => false,
        }
}

fn is_toml(path: &Path) -> bool {
    path.extension().is_some_and(|end| end == "toml")
}

fn read_table(path: &Path) -> Option<toml::Table> {
    settings::parse(&opus_text::file::read(path, 1 << 20).ok()?)
}

fn read_small(content: &mut dyn Read, path: &Path) -> Result<Vec<u8>, BackupError> {
    let mut bytes = Vec::new();
    let read = content.take(SETTING_BYTES_MAX + 1).read_to_end(&mut bytes);
    let is_small = read.map_err(failed("read", path))? as u64 <= SETTING_BYTES_MAX;
    is_small.then_some(bytes).ok_or(BackupError::Damaged)
}

/// Takes the lock that a running node holds.
fn lock(dir: &Path) -> Result<File, BackupError> {
    let path = dir.join("lock");
    let file = sys::private_file().open(&path);
    let file = file.map_err(failed("lock", &path))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(fs::TryLockError::WouldBlock) => Err(BackupError::Running(dir.to_owned())),
        Err(fs::TryLockError::Error(error)) => Err(failed("lock", &path)(error)),
    }
}

fn write_private(path: &Path, content: &mut dyn Read) -> io::Result<()> {
    state::create_dir(path.parent().expect("it is within the stage"))?;
    let mut file = sys::private_file().open(path)?;
    io::copy(content, &mut file).map(drop)
}

/// Gives `path` this `content`, or none. Returns the new name of a different file that was there.
fn replace_setting(path: &Path, content: Option<&[u8]>) -> io::Result<Option<PathBuf>> {
    let present = opus_text::file::read(path, 1 << 20).ok();
    if present.as_deref() == content && path.exists() == content.is_some() {
        return Ok(None);
    }

    let aside = path
        .exists()
        .then(|| free_path(path, &format!(".{REPLACED}")));
    if let Some(aside) = &aside {
        fs::rename(path, aside)?;
    }

    let dir = path.parent().expect("it is in a directory");
    if let Some(content) = content {
        let mut file = tempfile::NamedTempFile::new_in(dir)?;
        file.write_all(content)?;
        // The clients of a service read its settings.
        let mode = if is_toml(path) { 0o644 } else { 0o600 };
        file.as_file().set_permissions(sys::permissions(mode))?;
        file.as_file().sync_all()?;
        file.persist(path)?;
    }
    state::sync_dir(dir).map(|()| aside)
}

/// Moves the staged state into `dir`. Returns the directory with the state that was there.
fn place_state(
    stage: &Path,
    dir: &Path,
    keeps_membership: bool,
) -> Result<Option<PathBuf>, BackupError> {
    let is_kept = |name: &String| {
        let prefixes = [identity::FILE, FILE_PREFIX, ROSTER_PREFIX];
        keeps_membership && prefixes.iter().any(|prefix| name.starts_with(prefix))
    };
    let mut old = entries_of(dir)?;
    old.retain(|name| is_state(name) && !is_kept(name));

    let aside = (!old.is_empty()).then(|| free_path(&dir.join(REPLACED), ""));
    if let Some(aside) = &aside {
        state::create_dir(aside).map_err(failed("create", aside))?;
        for name in old {
            let path = dir.join(&name);
            fs::rename(&path, aside.join(name)).map_err(failed("move", &path))?;
        }
    }

    // After an interruption, a start must neither invent an identity nor trust its state.
    let mut new = entries_of(stage)?;
    new.retain(|name| !(is_kept(name) && dir.join(name).exists()));
    new.sort_by_key(|name| (name != RESTORED_FILE, name != identity::FILE));
    for name in new {
        let path = dir.join(&name);
        fs::rename(stage.join(name), &path).map_err(failed("write", &path))?;
    }
    state::sync_dir(dir).map_err(failed("sync", dir))?;
    Ok(aside)
}

fn entries_of(dir: &Path) -> Result<Vec<String>, BackupError> {
    let entries = fs::read_dir(dir).map_err(failed("read", dir))?.flatten();
    Ok(entries
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect())
}
