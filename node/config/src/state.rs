//! Crash-safe state files. A power cut leaves the old or the new content, and a corrupt file is
//! detected, moved aside and reported.
//!
//! A file is an envelope around its payload, see [`FileKind`]. A write syncs a temporary file,
//! renames the old file to the previous copy, renames the new one into place, and syncs the
//! directory. A read moves a corrupt file to `corrupt/` and falls back to the previous copy. Files
//! of a newer version are left untouched.
//!
//! An append-only file is a [`Journal`]: a sequence of envelopes.
//!
//! Every write requests space first, see [`StateDir::enforce`]. All methods that touch the disk
//! block.

mod boots;
mod journal;
mod layout;
mod probe;
mod space;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Read, Write},
    path::{Path, PathBuf},
    sync::{Arc, atomic::AtomicU32},
};

use self::{
    layout::CORRUPT_DIR,
    space::{BLOCK_BYTES, Space},
};

pub use opus_keys::{Defect, FileKind};

pub use self::space::size;
pub use self::{
    boots::{BOOTS_MAX, Boots, doubt_stores, next_boot},
    journal::{Frames, Journal},
    layout::{
        COMPONENTS_DIR, CONTENT_DIR, PROGRAMS_DIR, STORE_EXTENSION, STORE_MOVED_EXTENSION,
        STORES_DIR, STORES_LINEAGE,
    },
    space::Priority,
};

/// Attempts of one write on a full disk. Another program may take the released blocks first.
const ATTEMPTS_MAX: u32 = 4;

/// Names tried in `corrupt/` before an earlier file is replaced.
const CORRUPT_MAX: u32 = 16;

/// A directory of state files, readable by its owner only. Clones share one account of space.
#[derive(Clone, Debug)]
pub struct StateDir {
    path: PathBuf,
    shared: Arc<DirState>,
}

#[derive(Debug)]
struct DirState {
    space: Space,
    probes_running: AtomicU32,
    /// Consecutive probes that succeeded.
    probes_passed: AtomicU32,
}

/// The result of reading a state file.
#[derive(Debug, PartialEq, Eq)]
pub enum Loaded {
    /// The file does not exist.
    Absent,
    /// The intact payload.
    Good(Vec<u8>),
    /// The file was corrupt and has been moved aside.
    Recovered {
        /// Payload of the previous copy, if any.
        payload: Option<Vec<u8>>,
        /// The defect of the file.
        defect: Defect,
        /// New path of the corrupt file.
        aside: PathBuf,
    },
    /// A newer release wrote the file with this version. It must not be overwritten.
    Newer(u16),
}

/// A state file could not be read or written. The old file is intact.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action} {path}: {error}")]
pub struct StateError {
    /// The attempted action.
    pub action: &'static str,
    /// The file or directory.
    pub path: PathBuf,
    /// The system's error.
    pub error: io::Error,
}

impl StateDir {
    /// Opens a directory, creating it with mode 0700 and its parents if necessary.
    ///
    /// Errors: [`StateError`].
    pub fn open(path: &Path) -> Result<Self, StateError> {
        if path.ancestors().any(Path::is_file) {
            let why = "a file is in the way; choose a directory with --data-dir";
            let error = io::Error::new(io::ErrorKind::NotADirectory, why);
            return Err(failed("create the data directory", path)(error));
        }
        create_dir(path).map_err(|error| {
            let why = format!("{error}; choose another one with --data-dir");
            failed("create the data directory", path)(io::Error::new(error.kind(), why))
        })?;
        let shared = DirState {
            space: Space::new(path),
            probes_running: AtomicU32::new(0),
            probes_passed: AtomicU32::new(0),
        };
        Ok(Self {
            path: path.to_owned(),
            shared: Arc::new(shared),
        })
    }

    /// Path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Bytes of all files below the directory, at most a few seconds old. Never touches the disk.
    pub fn used_bytes(&self) -> u64 {
        self.shared.space.used_bytes()
    }

    /// The limit in force, bytes. `u64::MAX` before the first call of [`StateDir::enforce`].
    pub fn limit_bytes(&self) -> u64 {
        self.shared.space.limit_bytes()
    }

    /// Keeps the directory within `limit_bytes`: measures it, deletes expendable files above the
    /// limit, and allocates the reserve. Call it every few seconds, under the directory's lock.
    pub fn enforce(&self, limit_bytes: u64) {
        self.shared.space.enforce(limit_bytes);
    }

    /// Sets space aside for the files of all components, in place of the previous claim. Returns
    /// the bytes that they may use, at most `wanted_bytes` and half of the limit.
    ///
    /// `running`: names of the files in [`PROGRAMS_DIR`] that components are running.
    pub fn claim_for_components(&self, wanted_bytes: u64, running: BTreeSet<String>) -> u64 {
        self.shared.space.claim(wanted_bytes, running)
    }

    /// Sets the size of [`CONTENT_DIR`], which has too many files to be scanned.
    pub fn set_content_bytes(&self, bytes: u64) {
        self.shared.space.set_content_bytes(bytes);
    }

    /// Bytes that hosted content may add. It leaves part of the limit and of the disk to others.
    pub fn room_for_content(&self) -> u64 {
        self.shared.space.room_for_content()
    }

    /// Sets space aside for the growth of the files in [`STORES_DIR`], in place of the last amount.
    pub fn reserve_for_stores(&self, bytes: u64) {
        self.shared.space.reserve_for_stores(bytes);
    }

    /// The last amount of [`Self::reserve_for_stores`].
    pub fn reserved_bytes(&self) -> u64 {
        self.shared.space.store_bytes()
    }

    /// Bytes of the limit that a further store may reserve.
    pub fn room_for_stores(&self) -> u64 {
        self.shared.space.room()
    }

    /// Sets the size of all spools, the unnamed files that hold transfers.
    pub fn set_spool_bytes(&self, bytes: u64) {
        self.shared.space.set_spool_bytes(bytes);
    }

    /// Bytes that all spools together may occupy if the directory has the limit `limit_bytes`.
    pub fn room_for_spools(&self, limit_bytes: u64) -> u64 {
        self.shared.space.room_for_spools(limit_bytes)
    }

    /// Runs `write`, which adds at most `bytes` to the directory. On a full disk, it runs again
    /// with space from the reserve, as far as `priority` permits.
    ///
    /// Errors: from `write`, or [`io::ErrorKind::QuotaExceeded`] if the limit leaves no room.
    pub fn with_room<T>(
        &self,
        bytes: usize,
        priority: Priority,
        mut write: impl FnMut() -> io::Result<T>,
    ) -> io::Result<T> {
        let space = &self.shared.space;
        // One more block for a directory entry.
        let bytes = bytes as u64 + BLOCK_BYTES;
        let _room = space.request(bytes, priority)?;
        for _ in 1..ATTEMPTS_MAX {
            match write() {
                Err(error) if is_full(&error) && space.release(bytes, priority) => {}
                done => return done,
            }
        }
        write()
    }

    /// Reads the file of this kind; see [`Loaded`].
    ///
    /// Errors: [`StateError`] if the disk fails. Corruption is not an error.
    pub fn load(&self, kind: &FileKind) -> Result<Loaded, StateError> {
        let path = self.path.join(kind.name);
        let Some(bytes) = read(&path, kind.file_bytes_max())? else {
            // A crash between the two renames leaves the previous copy only.
            let previous = self.previous(kind)?;
            return Ok(previous.map_or(Loaded::Absent, Loaded::Good));
        };
        match kind.open(&bytes) {
            Ok(payload) => Ok(Loaded::Good(payload.to_vec())),
            Err(Defect::Newer(version)) => Ok(Loaded::Newer(version)),
            Err(defect) => {
                let aside = self.aside(kind)?;
                fs::rename(&path, &aside).map_err(failed("move aside", &path))?;
                let payload = self.previous(kind)?;
                Ok(Loaded::Recovered {
                    payload,
                    defect,
                    aside,
                })
            }
        }
    }

    /// Replaces the file of this kind; the old content becomes the previous copy. Uses the reserve
    /// if the disk is full or the limit is reached.
    ///
    /// Errors: [`StateError`]; the old content is in force.
    ///
    /// # Panics
    /// If the payload is longer than its kind allows.
    pub fn save(&self, kind: &FileKind, payload: &[u8]) -> Result<(), StateError> {
        let path = self.path.join(kind.name);
        let previous = self.path.join(format!("{}.previous", kind.name));
        let fresh = self.path.join(format!("{}.new", kind.name));
        let bytes = kind.seal(payload);
        let written = self.with_room(bytes.len(), Priority::Vital, || {
            match write(&fresh, &bytes) {
                // Overwriting the previous copy takes no new blocks, so regular saves on a full
                // disk do not use up the reserve.
                Err(error) if is_full(&error) && path.exists() && previous.exists() => {
                    fs::rename(&previous, &fresh)?;
                    write(&fresh, &bytes)
                }
                written => written,
            }
        });
        written.map_err(discard(&fresh))?;
        self.swap(kind.name, Some(&previous))
    }

    /// Replaces the plain file `name` (mode 0600) atomically. Uses the reserve if the disk is full
    /// or the limit is reached.
    ///
    /// Errors: [`StateError`]; the old content is in force.
    pub fn replace(&self, name: &str, bytes: &[u8]) -> Result<(), StateError> {
        self.install(name, bytes, None, Priority::Vital)
    }

    /// Puts a new file in the place of `name`. The replaced file moves to `old`, or is deleted.
    fn install(
        &self,
        name: &str,
        bytes: &[u8],
        old: Option<&Path>,
        priority: Priority,
    ) -> Result<(), StateError> {
        let fresh = self.path.join(format!("{name}.new"));
        let written = self.with_room(bytes.len(), priority, || write(&fresh, bytes));
        written.map_err(discard(&fresh))?;
        self.swap(name, old)
    }

    /// Renames `name.new` to `name`.
    fn swap(&self, name: &str, old: Option<&Path>) -> Result<(), StateError> {
        let path = self.path.join(name);
        if let Some(Err(error)) = old.map(|old| fs::rename(&path, old))
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(failed("keep", &path)(error));
        }
        let fresh = self.path.join(format!("{name}.new"));
        fs::rename(&fresh, &path).map_err(failed("replace", &path))?;
        sync_dir(&self.path).map_err(failed("sync", &self.path))
    }

    fn previous(&self, kind: &FileKind) -> Result<Option<Vec<u8>>, StateError> {
        let path = self.path.join(format!("{}.previous", kind.name));
        let bytes = read(&path, kind.file_bytes_max())?;
        Ok(bytes.and_then(|bytes| kind.open(&bytes).ok().map(<[u8]>::to_vec)))
    }

    /// Returns a path in `corrupt/` for a corrupt file.
    fn aside(&self, kind: &FileKind) -> Result<PathBuf, StateError> {
        let corrupt = self.path.join(CORRUPT_DIR);
        let created = self.with_room(0, Priority::Vital, || create_dir(&corrupt));
        created.map_err(failed("create", &corrupt))?;
        let named = |n: u32| corrupt.join(format!("{}.{n}", kind.name));
        let free = (1..CORRUPT_MAX).map(named).find(|name| !name.exists());
        Ok(free.unwrap_or_else(|| named(CORRUPT_MAX)))
    }
}

/// Creates a directory of mode 0700 with its parents, unless it exists.
pub fn create_dir(path: &Path) -> io::Result<()> {
    opus_keys::sys::create_dir(path, 0o700)
}

/// Writes a file of mode 0600 and syncs it. An existing file keeps its blocks.
pub fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = opus_keys::sys::private_file().open(path)?;
    file.write_all(bytes)?;
    file.set_len(bytes.len() as u64)?;
    file.sync_all()
}

/// Whether an error reports a full disk or an exhausted quota.
pub fn is_full(error: &io::Error) -> bool {
    [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded].contains(&error.kind())
}

/// The error of a failed write. Deletes the partial file, which would hold on to scarce space.
fn discard(fresh: &Path) -> impl FnOnce(io::Error) -> StateError {
    move |error| {
        drop(fs::remove_file(fresh));
        failed("write", fresh)(error)
    }
}

/// Makes renames in a directory durable.
pub fn sync_dir(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Reads at most `bytes_max + 1` bytes of a file. `None`: it does not exist.
fn read(path: &Path, bytes_max: usize) -> Result<Option<Vec<u8>>, StateError> {
    let file = match opus_text::file::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed("open", path)(error)),
    };
    let mut bytes = Vec::new();
    let limit = u64::try_from(bytes_max + 1).unwrap_or(u64::MAX);
    let count = file.take(limit).read_to_end(&mut bytes);
    count.map_err(failed("read", path))?;
    Ok(Some(bytes))
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StateError {
    let path = path.to_owned();
    move |error| StateError {
        action,
        path,
        error,
    }
}
