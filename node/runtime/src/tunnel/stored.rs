//! A value that a node keeps in a file of its data directory.

use std::{
    io,
    sync::{Arc, Mutex, MutexGuard, OnceLock},
};

use opus_config::state::{FileKind, StateDir, StateError};
use opus_core::{Limits, Malformed, codec};
use opus_transport::task::lock;
use serde::{Serialize, de::DeserializeOwned};
use tokio::task::spawn_blocking;

use crate::admission::load;

/// The content of a file, as CBOR.
pub(super) trait Stored: Serialize + DeserializeOwned {
    const KIND: FileKind;

    fn decode(payload: &[u8]) -> Result<Self, Malformed> {
        let limits = Limits {
            bytes: Self::KIND.bytes_max,
            depth: 8,
            items: 1 << 20,
            text_keys: true,
        };
        codec::decode(payload, limits)
    }
}

#[derive(Debug, Default)]
pub(super) struct StoredFile<T> {
    /// Unset in a node without a data directory.
    dir: OnceLock<StateDir>,
    content: Mutex<T>,
    /// Orders the writes.
    writing: Arc<tokio::sync::Mutex<()>>,
}

impl<T: Stored> StoredFile<T> {
    /// Returns a warning if the file was corrupt. Errors: it is unreadable, or of a newer version.
    pub(super) fn open(&self, dir: &StateDir) -> Result<Option<String>, StateError> {
        let warning = load(dir, &T::KIND, |payload| {
            *self.content() = T::decode(payload)?;
            Ok(())
        })?;

        self.dir.get_or_init(|| dir.clone());
        Ok(warning)
    }

    pub(super) fn content(&self) -> MutexGuard<'_, T> {
        lock(&self.content)
    }

    /// Returns once all changes so far are on disk.
    pub(super) async fn save(&self) -> io::Result<()> {
        let Some(dir) = self.dir.get().cloned() else {
            return Ok(());
        };

        // The thread owns the lock, because the caller may be dropped during the write.
        let writing = Arc::clone(&self.writing).lock_owned().await;
        let (kind, payload) = (T::KIND, codec::encode(&*self.content()));
        let write = spawn_blocking(move || {
            let _writing = writing;
            dir.save(&kind, &payload)?;
            // An older copy would undo the change if the file is lost.
            dir.save(&kind, &payload)
        });
        write.await?.map_err(io::Error::other)
    }
}
