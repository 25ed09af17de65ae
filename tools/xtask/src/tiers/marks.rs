//! Remembers which hashes of inputs have passed on this machine.
//!
//! A mark is a file that is named after the hash, and holds the known misses of its run.

use std::{
    fs,
    io::Write,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use tempfile::NamedTempFile;

/// Enough for all scenarios of twenty versions of the protocols. The oldest marks are removed.
const MARKS_MAX: usize = 2_000;

#[derive(Debug)]
pub(super) struct Marks {
    folder: PathBuf,
}

impl Marks {
    pub(super) fn open(folder: &Path) -> Result<Self> {
        fs::create_dir_all(folder)
            .with_context(|| format!("cannot create {}", folder.display()))?;
        Ok(Self {
            folder: folder.to_owned(),
        })
    }

    /// The known misses of the run that passed with these inputs, if one did.
    pub(super) fn get(&self, hash: &str) -> Option<String> {
        fs::read_to_string(self.folder.join(hash)).ok()
    }

    pub(super) fn insert(&self, hash: &str, known_misses: &str) -> Result<()> {
        let mut file = NamedTempFile::new_in(&self.folder)?;
        file.write_all(known_misses.as_bytes())?;
        file.persist(self.folder.join(hash))?;
        self.keep_newest(MARKS_MAX)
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
