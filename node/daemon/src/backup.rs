//! Copies a node into one file and back: its identity, keys, settings and state.
//!
//! `archive` is the format, `pack` chooses the files, and `unpack` puts them in place. Moving a
//! node into the system service uses the same two steps. `export` is the format of a store,
//! alone or within a backup.

mod archive;
pub mod export;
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
    stores::{RestoredStore, SavedStore, copy_stores},
    unpack::{RestoreMode, VerifiedBackup, free_path},
};

/// A file in the data directory that makes the next start doubt its membership's state.
pub(crate) const RESTORED_FILE: &str = "restored";
/// The keys that commands read from the user's configuration directory. The node never does.
pub const KEY_FILES: [&str; 2] = ["network.key", "owner.key"];
/// The name, or the suffix, of what a restore has replaced.
const REPLACED: &str = "before-restore";

/// The directories of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodePlaces {
    pub config_dir: PathBuf,
    /// The directory of the [`KEY_FILES`].
    pub key_dir: PathBuf,
    pub data_dir: PathBuf,
    pub home: Option<PathBuf>,
}

/// The first entry of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupHeader {
    pub network: String,
    pub peer: String,
    /// Seconds since 1970.
    pub created_s: u64,
    pub places: NodePlaces,
    /// Settings and shared keys from other directories. They return to the configuration directory.
    pub external: Vec<PathBuf>,
    /// The stores that the entries `stores/0` and so on are exports of.
    #[serde(default)]
    pub stores: Vec<SavedStore>,
    /// The directory of the owner's key, which may differ from that in `places` under `sudo`.
    #[serde(skip)]
    pub other_key_dir: Option<PathBuf>,
}

/// What a backup contains.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BackupSummary {
    pub files: u64,
    pub bytes: u64,
    /// Those of the [`KEY_FILES`].
    pub keys: Vec<String>,
}

/// Why a backup is not written or restored.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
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
