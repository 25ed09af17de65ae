//! A state file that is appended to: one envelope after another, each with a checksum of its own.
//!
//! What was appended is synced before it counts. A crash leaves at most a torn end, which the next
//! start finds like any other damage. Whole files are replaced as all state files are.

use std::{
    fs::{self, OpenOptions},
    io,
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use super::{BLOCK_BYTES, Damage, Kind, Priority, StateDir, StateError, failed, read};

/// See the module.
#[derive(Debug)]
pub struct Journal {
    dir: StateDir,
    /// `bytes_max` is that of one payload.
    kind: Kind,
    /// So many bytes of the file are in force; what follows is overwritten.
    bytes: usize,
    priority: Priority,
}

/// The payloads of a journal's bytes, each with where it ends. Ends at the first damage.
#[derive(Clone, Debug)]
pub struct Frames<'a> {
    kind: Kind,
    bytes: &'a [u8],
    at: usize,
}

impl Journal {
    /// Opens the journal of this kind, of which nothing is in force yet, and reads at most one byte
    /// more than `bytes_max` of what it holds; `None` if it is absent.
    ///
    /// Errors: [`StateError`]; nothing was changed.
    pub fn open(
        dir: &StateDir,
        kind: Kind,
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
            // A crash between the two renames of a replacement: the new file is whole.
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

    /// What the file before this one holds, at most one byte more than `bytes_max`.
    ///
    /// Errors: [`StateError`].
    pub fn previous(&self, bytes_max: usize) -> Result<Vec<u8>, StateError> {
        Ok(read(&self.previous_path(), bytes_max)?.unwrap_or_default())
    }

    /// What the file holds.
    ///
    /// Errors: [`StateError`].
    pub fn content(&self) -> Result<Vec<u8>, StateError> {
        let mut bytes = read(&self.path(), self.bytes)?.unwrap_or_default();
        bytes.truncate(self.bytes);
        Ok(bytes)
    }

    /// So many bytes of the file.
    pub const fn len(&self) -> usize {
        self.bytes
    }

    /// Whether nothing is in force.
    pub const fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// The first `bytes` are in force: they were found good.
    pub fn keep(&mut self, bytes: usize) {
        self.bytes = bytes;
    }

    /// Whether the file still has all that is in force: somebody may have removed it.
    pub fn is_whole(&self) -> bool {
        let file = fs::metadata(self.path());
        file.is_ok_and(|file| file.len() >= self.bytes as u64)
    }

    /// Appends frames and syncs them.
    ///
    /// Errors: [`StateError`]; what was in force is, and the next attempt writes over what was
    /// written of these.
    pub fn append(&mut self, frames: &[u8]) -> Result<(), StateError> {
        let path = self.path();
        let append = || {
            let file = OpenOptions::new().write(true).open(&path)?;
            file.write_all_at(frames, self.bytes as u64)?;
            file.set_len((self.bytes + frames.len()) as u64)?;
            file.sync_data()
        };
        let appended = self.dir.with_room(frames.len(), self.priority, append);
        appended.map_err(failed("append to", &path))?;
        self.bytes += frames.len();
        Ok(())
    }

    /// Begins a new file with these frames; the one from before becomes the previous one.
    ///
    /// Errors: [`StateError`]; the file from before is in force.
    pub fn renew(&mut self, frames: &[u8]) -> Result<(), StateError> {
        self.install(frames, &self.previous_path())
    }

    /// Begins a new file with these frames, and deletes the old one.
    ///
    /// Errors: [`StateError`]; the old file is in force.
    pub fn replace(&mut self, frames: &[u8]) -> Result<(), StateError> {
        // Without room for a second copy, outdated records would stay for ever.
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

    /// Begins a new file with these frames; the damaged one from before goes to `corrupt/`, under
    /// the name that is returned.
    ///
    /// Errors: [`StateError`]; nothing was moved.
    pub fn mend(&mut self, frames: &[u8]) -> Result<PathBuf, StateError> {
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
    /// Those of `bytes`.
    pub const fn new(kind: Kind, bytes: &'a [u8]) -> Self {
        Self { kind, bytes, at: 0 }
    }

    /// Where the last good one ends.
    pub const fn end(&self) -> usize {
        self.at
    }

    /// What is wrong there; `None` at the end of all bytes.
    pub fn damage(&self) -> Option<Damage> {
        let rest = &self.bytes[self.at..];
        (!rest.is_empty())
            .then(|| self.kind.open_first(rest).err())
            .flatten()
    }

    /// Goes on behind the damage, with the next whole one. `false`: there is none.
    pub fn skip_damage(&mut self) -> bool {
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
