//! The temporary tree of files that becomes an artefact.

use std::{
    collections::BTreeMap,
    fs::{self, File, Permissions},
    os::unix::fs::PermissionsExt,
    path::Path,
    process::Command,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context, Result};
use tempfile::TempDir;

use super::tools::{names_in, output, text};

/// Contents by relative path.
pub(super) type Files = BTreeMap<String, Vec<u8>>;

/// Sets all modes and times itself, so that the builder's umask and clock reach no artefact.
pub(super) struct Stage {
    pub(super) dir: TempDir,
    /// Paths relative to `dir`, in the order of their addition.
    pub(super) files: Vec<String>,
    pub(super) size_kib: usize,
    /// Seconds since 1970.
    time: u64,
}

impl Stage {
    pub(super) fn new(parent: &Path, time: u64) -> Result<Self> {
        fs::create_dir_all(parent)?;
        Ok(Self {
            dir: tempfile::tempdir_in(parent)?,
            files: Vec::new(),
            size_kib: 0,
            time,
        })
    }

    /// Adds a file. Programs and scripts become executable.
    pub(super) fn add(&mut self, place: &str, content: impl AsRef<[u8]>) -> Result<()> {
        let content = content.as_ref();
        let path = self.dir.path().join(place);
        fs::create_dir_all(path.parent().context("a file has a directory")?)?;
        fs::write(&path, content).with_context(|| format!("cannot write {}", path.display()))?;
        let runs = content.starts_with(b"\x7fELF") || content.starts_with(b"#!");
        for entry in path.ancestors().take_while(|it| it.starts_with(&self.dir)) {
            let mode = if runs || entry.is_dir() { 0o755 } else { 0o644 };
            fs::set_permissions(entry, Permissions::from_mode(mode))?;
            File::open(entry)?.set_modified(UNIX_EPOCH + Duration::from_secs(self.time))?;
        }
        self.files.push(place.to_owned());
        self.size_kib += content.len().div_ceil(1 << 10);
        Ok(())
    }

    pub(super) fn add_all(&mut self, dir: &str, files: &Files) -> Result<()> {
        for (name, content) in files {
            self.add(&format!("{dir}/{name}"), content)?;
        }
        Ok(())
    }

    /// The output of a tool such as `md5sum` for the files so far.
    pub(super) fn sums(&self, tool: &str) -> Result<String> {
        Ok(text(Command::new(tool).args(&self.files).current_dir(&self.dir))? + "\n")
    }

    /// The tree as a tar file, with `owner` as the id of the user and the group.
    pub(super) fn tar(&self, owner: u32) -> Result<Vec<u8>> {
        let mut tar = Command::new("tar");
        tar.args(["-cf-", "--format=ustar", "--sort=name", "--numeric-owner"]);
        tar.args([format!("--owner={owner}"), format!("--group={owner}")]);
        output(tar.args(names_in(self.dir.path())?).current_dir(&self.dir))
    }
}
