//! Copies a node into one file and back: its identity, keys, settings and state.
//!
//! `archive` is the format, `pack` chooses the files, and `unpack` puts them in place. Moving a
//! node into the system service uses the same two steps. A backup has no stores, since an old
//! copy must not vote; `export` is the format in which an owner saves one.

mod archive;
pub(crate) mod export;
mod pack;
mod settings;
mod stores;
#[cfg(test)]
mod tests;
mod unpack;

use std::{
    io,
    path::{Path, PathBuf},
};

pub use opus_config::state::STORES_DIR;
use serde::{Deserialize, Serialize};

pub use self::{
    pack::pack,
    stores::copy_stores,
    unpack::{RestoreMode, VerifiedBackup, free_path},
};

/// A file in the data directory that makes the next start doubt its membership's state.
pub(crate) const RESTORED_FILE: &str = "restored";
/// The keys that commands read from the user's configuration directory. The node never does.
pub(crate) const KEY_FILES: [&str; 2] = ["network.key", "owner.key"];
/// The name, or the suffix, of what a restore has replaced.
const REPLACED: &str = "before-restore";

/// The directories of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodePlaces {
    pub(crate) config_dir: PathBuf,
    /// The directory of the [`KEY_FILES`].
    pub(crate) key_dir: PathBuf,
    pub(crate) data_dir: PathBuf,
    pub(crate) home: Option<PathBuf>,
}

/// The first entry of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BackupHeader {
    pub(crate) network: String,
    pub(crate) peer: String,
    /// Seconds since 1970.
    pub(crate) created_s: u64,
    pub(crate) places: NodePlaces,
    /// Settings and shared keys from other directories. They return to the configuration directory.
    pub(crate) external: Vec<PathBuf>,
    /// The keys' directory of the caller of `sudo`, for those that `places` lacks.
    #[serde(skip)]
    pub(crate) other_key_dir: Option<PathBuf>,
}

/// What a backup contains.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct BackupSummary {
    pub(crate) files: u64,
    pub(crate) bytes: u64,
    /// Those of the [`KEY_FILES`].
    pub(crate) keys: Vec<String>,
}

/// Why a backup is not written or restored.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BackupError {
    #[error("it is not a backup of opus-node; nothing has changed")]
    Foreign,
    #[error("it is truncated or damaged; nothing has changed")]
    Damaged,
    #[error("it needs a newer opus-node; nothing has changed")]
    Newer,
    #[error("{} differs from the key in the backup; nothing has changed", .0.display())]
    OtherKey(PathBuf),
    #[error("{} belongs to another network; nothing has changed", .0.display())]
    OtherNetwork(PathBuf),
    #[error("a node runs in {}; nothing has changed", .0.display())]
    Running(PathBuf),
    /// A restore that has begun to replace files is completed by repeating it.
    #[error("cannot {action} {}: {error}", path.display())]
    Disk {
        action: &'static str,
        path: PathBuf,
        error: io::Error,
    },
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> BackupError + use<> {
    let path = path.to_owned();
    move |error| BackupError::Disk {
        action,
        path,
        error,
    }
}
