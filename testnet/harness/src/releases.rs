//! The files that earlier versions left on disk, from the archives in `releases`.
//!
//! All keys in them are test keys. Each archive but the first has a `README.txt`.

use std::{path::Path, process::Command};

/// An earlier version whose data must open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Release(&'static str);

impl Release {
    /// Identities, a ledger and specs.
    pub const FIRST: Self = Self("a2768d6");
    /// Adds names, permits, limits and the codes of open networks.
    pub const SECOND: Self = Self("79caafd0");
    /// Adds a closed network, content, kept shares and certificates.
    pub const THIRD: Self = Self("9f07bb16");
    /// Adds a roster, stores, exports and backups.
    pub const FOURTH: Self = Self("d4153f29");

    /// All releases, the oldest first.
    pub fn all() -> impl Iterator<Item = Self> {
        [Self::FIRST, Self::SECOND, Self::THIRD, Self::FOURTH].into_iter()
    }

    /// Unpacks the files that its nodes and commands left. Needs `tar` and `xz`.
    pub fn unpack_state(self, to: &Path) {
        let archive = format!("{}/releases/{}.tar.xz", env!("CARGO_MANIFEST_DIR"), self.0);
        unpack(archive.as_ref(), to);
    }
}

/// Unpacks a `.tar.xz` file into a directory, as files of the current user.
pub fn unpack(archive: &Path, to: &Path) {
    let status = Command::new("tar")
        .arg("xJof")
        .arg(archive)
        .current_dir(to)
        .status()
        .unwrap();
    assert!(status.success(), "tar {}: {status}", archive.display());
}
