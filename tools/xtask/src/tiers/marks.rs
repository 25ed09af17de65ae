//! Remembers which hashes of inputs have passed on this machine.
//!
//! A mark is a file that is named after the hash, and holds the known misses of its run. The long
//! tier also keeps its first seed in the folder.

use std::{
    fs,
    hash::{BuildHasher, RandomState},
    io::Write,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use tempfile::NamedTempFile;

/// Enough for all scenarios of twenty versions of the protocols. The oldest marks are removed.
const MARKS_MAX: usize = 2_000;

const FIRST_SEED: &str = "first-seed";

#[derive(Debug, Clone)]
pub(super) struct Marks {
    folder: PathBuf,
}

impl Marks {
    pub(super) fn open(folder: &Path) -> Result<Self> {
        fs::create_dir_all(folder)
            .with_context(|| format!("cannot create {}", folder.display()))?;
        Ok(Self {
            folder: folder.canonicalize()?,
        })
    }

    pub(super) fn folder(&self) -> &Path {
        &self.folder
    }

    /// The stored seed. Draws and stores one if there is none.
    pub(super) fn first_seed(&self) -> Result<u64> {
        let path = self.folder.join(FIRST_SEED);
        if !path.exists() {
            let seed = RandomState::new().hash_one(0) >> 32;
            self.write(FIRST_SEED, &format!("{seed}\n"))?;
        }
        let seed = fs::read_to_string(&path)?.trim().parse::<u32>();
        let seed = seed.with_context(|| format!("{} has no seed; delete it", path.display()))?;
        Ok(seed.into())
    }

    pub(super) fn forget_first_seed(&self) -> Result<()> {
        Ok(fs::remove_file(self.folder.join(FIRST_SEED))?)
    }

    /// The known misses of the run that passed with these inputs, if one did.
    pub(super) fn get(&self, hash: &str) -> Option<String> {
        fs::read_to_string(self.folder.join(hash)).ok()
    }

    pub(super) fn insert(&self, hash: &str, known_misses: &str) -> Result<()> {
        self.write(hash, known_misses)?;
        self.keep_newest(MARKS_MAX)
    }

    /// After a crash or a power cut, the file is whole or absent.
    fn write(&self, name: &str, text: &str) -> Result<()> {
        let mut file = NamedTempFile::new_in(&self.folder)?;
        file.write_all(text.as_bytes())?;
        file.as_file().sync_all()?;
        file.persist(self.folder.join(name))?;
        Ok(())
    }

    fn keep_newest(&self, count: usize) -> Result<()> {
        let mut marks = Vec::new();
        for entry in fs::read_dir(&self.folder)? {
            let entry = entry?;
            // The folder may hold files of others.
            let name = entry.file_name().into_encoded_bytes();
            if name.len() == 64 && name.iter().all(u8::is_ascii_hexdigit) {
                marks.push((entry.metadata()?.modified()?, entry.path()));
            }
        }

        marks.sort();
        for (_, path) in marks.iter().rev().skip(count) {
            fs::remove_file(path)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::{fs::File, time::SystemTime};

    use super::*;

    #[test]
    fn removes_only_the_oldest_marks() {
        let folder = tempfile::tempdir().unwrap();
        let marks = Marks::open(folder.path()).unwrap();
        let (old, new) = ("f".repeat(64), "0".repeat(64));
        fs::write(folder.path().join("notes"), "").unwrap();
        marks.insert(&old, "").unwrap();
        marks.insert(&new, "known miss: late").unwrap();
        for name in ["notes", &old] {
            let file = File::open(folder.path().join(name)).unwrap();
            file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        }
        assert_eq!(marks.get(&old).unwrap(), "");

        marks.keep_newest(1).unwrap();

        assert_eq!(marks.get(&old), None);
        assert_eq!(marks.get(&new).unwrap(), "known miss: late");
        assert!(folder.path().join("notes").exists());
    }
}
