//! An append-only state file: a sequence of envelopes, each with its own checksum.
//!
//! An append is committed once it is synced. A crash leaves at most a torn tail, which the next
//! start detects as corruption. Whole files are replaced atomically, like other state files.

use std::{
    fs::{self, OpenOptions},
    io::{self, Seek, SeekFrom, Write},
    path::{Path, PathBuf},
};

use super::{BLOCK_BYTES, Defect, FileKind, Priority, StateDir, StateError, failed, read};

/// An open journal.
#[derive(Debug)]
pub struct Journal {
    dir: StateDir,
    /// The kind of each record; `bytes_max` applies to one payload.
    kind: FileKind,
    /// Committed length, bytes. The next append overwrites anything beyond it.
    bytes: usize,
    priority: Priority,
}

/// Iterator over the payloads in a journal's bytes. It stops at the first corrupt record.
#[derive(Clone, Debug)]
pub struct Frames<'a> {
    kind: FileKind,
    bytes: &'a [u8],
    at: usize,
}

impl Journal {
    /// Opens the journal of this kind, and returns up to `bytes_max + 1` bytes of its file, if it
    /// exists. The committed length is 0 until [`Journal::keep`] sets it.
    ///
    /// Errors: [`StateError`]; nothing was changed.
    pub fn open(
        dir: &StateDir,
        kind: FileKind,
        bytes_max: usize,
    ) -> Result<(Self, Option<Vec<u8>>), StateError> {
        let journal = Self {
            dir: dir.clone(),
            kind,
            bytes: 0,
            priority: Priority::Ordinary,
        };
        let path = journal.path();
        if !path.exists() {
            // After a crash between the two renames of a replacement, the new file is complete.
            let fresh = dir.path.join(format!("{}.new", kind.name));
            match fs::rename(&fresh, &path) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(failed("restore", &path)(error)),
            }
        }
        let bytes = read(&path, bytes_max)?;
        Ok((journal, bytes))
    }

    /// Lets the journal's writes use the directory's reserve.
    #[must_use]
    pub fn reserved(self) -> Self {
        Self {
            priority: Priority::Reserved,
            ..self
        }
    }

    /// The directory's limit in force, bytes.
    pub fn limit_bytes(&self) -> u64 {
        self.dir.limit_bytes()
    }

    /// Reads up to `bytes_max + 1` bytes of the previous file.
    ///
    /// Errors: [`StateError`].
    pub fn previous(&self, bytes_max: usize) -> Result<Vec<u8>, StateError> {
        Ok(read(&self.previous_path(), bytes_max)?.unwrap_or_default())
    }

    /// Reads the committed bytes.
    ///
    /// Errors: [`StateError`].
    pub fn content(&self) -> Result<Vec<u8>, StateError> {
        let mut bytes = read(&self.path(), self.bytes)?.unwrap_or_default();
        bytes.truncate(self.bytes);
        Ok(bytes)
    }

    /// Committed length, bytes.
    pub const fn len(&self) -> usize {
        self.bytes
    }

    /// Whether the committed length is 0.
    pub const fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Sets the committed length, after the caller has validated that many bytes.
    pub fn keep(&mut self, bytes: usize) {
        self.bytes = bytes;
    }

    /// Whether the file still has its committed length. Another process may have deleted it.
    pub fn is_whole(&self) -> bool {
        let file = fs::metadata(self.path());
        file.is_ok_and(|file| file.len() >= self.bytes as u64)
    }

    /// Appends frames and syncs them.
    ///
    /// Errors: [`StateError`]. Committed records are intact, and the next append overwrites the
    /// partial write.
    pub fn append(&mut self, frames: &[u8]) -> Result<(), StateError> {
        let path = self.path();
        let append = || {
            let mut file = OpenOptions::new().write(true).open(&path)?;
            file.seek(SeekFrom::Start(self.bytes as u64))?;
            file.write_all(frames)?;
            file.set_len((self.bytes + frames.len()) as u64)?;
            file.sync_data()
        };
        let appended = self.dir.with_room(frames.len(), self.priority, append);
        appended.map_err(failed("append to", &path))?;
        self.bytes += frames.len();
        Ok(())
    }

    /// Starts a new file with these frames. The current file becomes the previous one.
    ///
    /// Errors: [`StateError`]; the old file is in force.
    pub fn rotate(&mut self, frames: &[u8]) -> Result<(), StateError> {
        self.install(frames, &self.previous_path())
    }

    /// Starts a new file with these frames, and deletes the old one.
    ///
    /// Errors: [`StateError`]; the old file is in force.
    pub fn replace(&mut self, frames: &[u8]) -> Result<(), StateError> {
        // Without room for a second copy, outdated records would stay forever.
        let with_copy = self.dir.used_bytes() + frames.len() as u64 + 8 * BLOCK_BYTES;
        let grows = frames.len() as u64 > self.bytes as u64 + BLOCK_BYTES;
        let priority = if with_copy > self.dir.limit_bytes() && !grows {
            Priority::Vital
        } else {
            self.priority
        };
        self.dir.install(self.kind.name, frames, None, priority)?;
        self.bytes = frames.len();
        Ok(())
    }

    /// Starts a new file with these frames, and moves the corrupt one to `corrupt/`. Returns its
    /// new path.
    ///
    /// Errors: [`StateError`]; nothing was moved.
    pub fn repair(&mut self, frames: &[u8]) -> Result<PathBuf, StateError> {
        let aside = self.dir.aside(&self.kind)?;
        self.install(frames, &aside)?;
        Ok(aside)
    }

    fn install(&mut self, frames: &[u8], old: &Path) -> Result<(), StateError> {
        // Above a lowered limit, only a shorter file leads back below it.
        let is_over = self.dir.used_bytes() > self.dir.limit_bytes();
        let priority = if is_over && frames.len() < self.bytes {
            Priority::Vital
        } else {
            self.priority
        };
        self.dir
            .install(self.kind.name, frames, Some(old), priority)?;
        self.bytes = frames.len();
        Ok(())
    }

    fn path(&self) -> PathBuf {
        self.dir.path.join(self.kind.name)
    }

    fn previous_path(&self) -> PathBuf {
        self.dir.path.join(format!("{}.previous", self.kind.name))
    }
}

impl<'a> Frames<'a> {
    /// Iterates over the records of this kind in `bytes`.
    pub const fn new(kind: FileKind, bytes: &'a [u8]) -> Self {
        Self { kind, bytes, at: 0 }
    }

    /// End offset of the last valid record.
    pub const fn end(&self) -> usize {
        self.at
    }

    /// The defect of the record at the current offset. `None` if it is valid, or at the end.
    pub fn defect(&self) -> Option<Defect> {
        let rest = &self.bytes[self.at..];
        (!rest.is_empty())
            .then(|| self.kind.open_first(rest).err())
            .flatten()
    }

    /// Skips to the next valid record. Returns `false` if there is none.
    pub fn skip_corrupt(&mut self) -> bool {
        let mut at = self.at;
        while let Some(found) = self
            .bytes
            .get(at + 1..)
            .and_then(|rest| self.kind.find(rest))
        {
            at += 1 + found;
            if self.kind.open_first(&self.bytes[at..]).is_ok() {
                self.at = at;
                return true;
            }
        }
        false
    }
}

impl<'a> Iterator for Frames<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        let (payload, length) = self.kind.open_first(&self.bytes[self.at..]).ok()?;
        self.at += length;
        Some(payload)
    }
}
