//! The file `gateways`: what a node knows about its gateway entries besides their settings.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex, MutexGuard, OnceLock, atomic::AtomicU64},
};

use opus_config::state::{FileKind, StateDir, StateError};
use opus_core::{Limits, OverlayId, codec};
use opus_member::{LoginBook, LoginRecord};
use opus_transport::task::lock;
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

use crate::admission::load;

/// Far more than the entries that fit into the settings.
const LIMITS: Limits = Limits {
    bytes: 16 << 20,
    depth: 5,
    items: 1 << 20,
    text_keys: true,
};

const KIND: FileKind = FileKind {
    name: "gateways",
    tag: *b"GATE",
    version: 1,
    bytes_max: LIMITS.bytes,
};

#[derive(Debug, Default)]
pub(super) struct EntryFile {
    /// Unset in a node without a data directory.
    dir: OnceLock<StateDir>,
    content: Mutex<StoredEntries>,
    /// Orders the writes.
    writing: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct StoredEntries {
    /// The service and the port of each entry whose setting has no port, by `APP=URL`.
    pub(super) ports: BTreeMap<String, (OverlayId, u16)>,
    /// This node's records of logins in an open network.
    #[serde(default)]
    pub(super) logins: Vec<LoginRecord>,
}

/// The records of all gateways, as last read from the roster or from the file.
#[derive(Debug, Default)]
pub(super) struct LoginCache {
    /// The name for which permits are signed.
    pub(super) network: OnceLock<String>,
    /// The book, with the revision from which it was read.
    pub(super) book: Mutex<Option<(u64, LoginBook)>>,
    /// The revision in an open network.
    pub(super) writes: AtomicU64,
}

impl EntryFile {
    /// Returns a warning if the file was corrupt. Errors: it is unreadable, or of a newer version.
    pub(super) fn open(&self, dir: &StateDir) -> Result<Option<String>, StateError> {
        self.dir.get_or_init(|| dir.clone());
        load(dir, &KIND, |payload| {
            *self.content() = codec::decode(payload, LIMITS)?;
            Ok(())
        })
    }

    pub(super) fn content(&self) -> MutexGuard<'_, StoredEntries> {
        lock(&self.content)
    }

    /// Returns once all changes so far are on disk.
    pub(super) async fn save(&self) -> io::Result<()> {
        let Some(dir) = self.dir.get().cloned() else {
            return Ok(());
        };

        // The thread owns the lock, because the caller may be dropped during the write.
        let writing = Arc::clone(&self.writing).lock_owned().await;
        let payload = codec::encode(&*self.content());
        let write = spawn_blocking(move || {
            let _writing = writing;
            dir.save(&KIND, &payload)?;
            // An older copy would undo the change if the file is lost.
            dir.save(&KIND, &payload)
        });
        write.await?.map_err(io::Error::other)
    }
}
