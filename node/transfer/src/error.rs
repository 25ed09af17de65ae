//! The reasons why a transfer fails at this machine.

use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use opus_core::Malformed;
use opus_fetch::{offer::NAMES_MAX, tree::TreeError};
use opus_ipc::client::CallError;

/// The failure of a transfer. No earlier file is damaged, and the stage keeps its pieces.
#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    #[error("cannot {action} {}: {error}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        error: io::Error,
    },
    #[error("{} is neither a file nor a folder", .0.display())]
    Special(PathBuf),
    #[error("two of the paths have the name {}", .0.display())]
    SameName(PathBuf),
    #[error("one transfer takes at most {NAMES_MAX} paths")]
    TooManyPaths,
    #[error("cannot list {}: {}", .0.display(), .1)]
    Unlisted(PathBuf, TreeError),
    #[error("{} has changed during the transfer", .0.display())]
    Changed(PathBuf),
    #[error("{} exists", .0.display())]
    Exists(PathBuf),
    #[error("{} is a folder at only one machine, and an update deletes nothing", .0.display())]
    OtherKind(PathBuf),
    #[error("{} is named like an unfinished transfer", .0.display())]
    Reserved(PathBuf),
    #[error("another `receive` is writing the same names into {}", .0.display())]
    Locked(PathBuf),
    #[error("the disk of {} is too full: it needs {needed} bytes, and has {free}", path.display())]
    NoRoom {
        path: PathBuf,
        needed: u64,
        free: u64,
    },
    #[error("standard output takes a single file, but the transfer has a folder or several files")]
    NoSingleFile,
    #[error("the transfer is refused: {0}")]
    Manifest(#[from] TreeError),
    #[error("the transfer is refused: {0}")]
    Protocol(#[from] Malformed),
    #[error("a file has changed at the sender during the transfer")]
    Mismatch(usize),
    #[error("the sender has given up: {0}")]
    SenderFailed(String),
    #[error("the sender has been silent for {0:?}")]
    SenderLost(Duration),
    /// The sender has left for now, or the same command offers other content.
    #[error("the sender has withdrawn its offer")]
    Withdrawn,
    #[error(transparent)]
    Node(#[from] CallError),
}

/// Returns the conversion for an error of an `action` on a file, such as "read".
pub(crate) fn cannot(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> TransferError {
    move |error| TransferError::Io {
        action,
        path: path.to_owned(),
        error,
    }
}
