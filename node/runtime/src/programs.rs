//! Uploaded WebAssembly programs. They persist across restarts, so that other nodes can fetch them.
//!
//! Each file is named by its digest. Programs that the node fetched from others are not stored.

use std::{
    fs::{self, File},
    io::{self, Read as _, Seek as _},
    path::PathBuf,
    time::SystemTime,
};

use bytes::Bytes;
use data_encoding::HEXLOWER;
use opus_config::state::{self, PROGRAMS_DIR, Priority, StateDir};
use opus_fetch::{Digest, module::ITEM_BYTES_MAX};

/// Maximum stored programs. Overflow: the least recently uploaded one is deleted.
const PROGRAMS_MAX: usize = 32;

/// The header of a WebAssembly module: magic number and version.
const MAGIC: [u8; 8] = *b"\0asm\x01\0\0\0";

/// Whether `bytes` begin with the WebAssembly header.
pub fn begins_as_wasm(bytes: &[u8]) -> bool {
    bytes.starts_with(&MAGIC)
}

/// Whether `file` begins with the WebAssembly header.
pub fn is_wasm(file: &mut File) -> io::Result<bool> {
    let mut head = Vec::new();
    file.rewind()?;
    file.take(MAGIC.len() as u64).read_to_end(&mut head)?;
    Ok(begins_as_wasm(&head))
}

/// The store of uploaded programs.
#[derive(Clone, Debug)]
pub struct Programs(StateDir);

impl Programs {
    /// The programs in a data directory.
    pub fn below(dir: &StateDir) -> Self {
        Self(dir.clone())
    }

    /// Stores a program. Older programs may be deleted for it.
    ///
    /// Errors: the disk fails or is full, or `limits.disk` leaves no room. Nothing was stored.
    pub fn keep(&self, program: &[u8]) -> io::Result<()> {
        let dir = self.dir();
        let path = dir.join(HEXLOWER.encode(&Digest::of(program).0));
        if opus_text::file::read(&path, program.len()).is_ok_and(|stored| stored == program) {
            let given = SystemTime::UNIX_EPOCH + opus_config::wall_clock::since_1970();
            return File::options().write(true).open(path)?.set_modified(given);
        }
        self.0.with_room(program.len(), Priority::Ordinary, || {
            state::create_dir(&dir)?;
            // A failed write leaves no partial file.
            let fresh = tempfile::NamedTempFile::new_in(&dir)?;
            state::write(fresh.path(), program)?;
            fresh.persist(&path).map_err(|failed| failed.error)
        })?;
        state::sync_dir(&dir)?;
        self.make_room()
    }

    /// Reads all programs whose content matches their digest.
    pub fn read(&self) -> Vec<Bytes> {
        let paths = self.paths().unwrap_or_default();
        let read = paths.into_iter().filter_map(|(path, _)| {
            let program = opus_text::file::read(&path, ITEM_BYTES_MAX).ok()?;
            let named = HEXLOWER.encode(&Digest::of(&program).0);
            let whole = path.file_name().is_some_and(|name| name == named.as_str());
            whole.then(|| Bytes::from(program))
        });
        read.collect()
    }

    fn make_room(&self) -> io::Result<()> {
        let mut paths = self.paths()?;
        paths.sort_by_key(|(_, given)| std::cmp::Reverse(*given));
        let old = paths.into_iter().skip(PROGRAMS_MAX);
        old.map(|(path, _)| path).try_for_each(fs::remove_file)
    }

    fn dir(&self) -> PathBuf {
        self.0.path().join(PROGRAMS_DIR)
    }

    fn paths(&self) -> io::Result<Vec<(PathBuf, SystemTime)>> {
        let entries = fs::read_dir(self.dir())?;
        let dated = entries.map(|entry| {
            let entry = entry?;
            Ok((entry.path(), entry.metadata()?.modified()?))
        });
        dated.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stores_programs_and_skips_corrupt_ones() {
        let dir = tempfile::tempdir().unwrap();
        let programs = Programs::below(&StateDir::open(dir.path()).unwrap());
        assert!(programs.read().is_empty());
        let of = |n: usize| [&MAGIC[..], &n.to_be_bytes()].concat();
        for n in 0..PROGRAMS_MAX + 2 {
            programs.keep(&of(n)).unwrap();
        }
        assert_eq!(programs.read().len(), PROGRAMS_MAX);
        let last = HEXLOWER.encode(&Digest::of(&of(PROGRAMS_MAX + 1)).0);
        fs::write(programs.dir().join(last), "else").unwrap();
        assert_eq!(programs.read().len(), PROGRAMS_MAX - 1);
    }

    #[test]
    fn detects_webassembly_by_its_header() {
        let mut file = tempfile::tempfile().unwrap();
        assert!(!is_wasm(&mut file).unwrap());
        io::Write::write_all(&mut file, b"\0asm\x01\0\0\0 and more").unwrap();
        assert!(is_wasm(&mut file).unwrap());
        assert!(!begins_as_wasm(b"\x7fELF\x02\x01\x01\0"));
    }
}
