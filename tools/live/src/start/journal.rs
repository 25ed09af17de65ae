//! A small file with the stream's newest descriptions. With it, a restarted source continues the
//! numbers even if it reaches no relay.
//!
//! The file is signed like any list, so a damaged one is ignored. The event also runs without it.

use std::{
    convert::Infallible,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use directories::BaseDirs;
use tokio::{sync::watch, task::spawn_blocking, time::sleep};

use crate::{frame::Listing, node::Event, segment::Verifier, window::Snapshot};

/// A list of one segment for each of 16 tracks has less than 64 kB.
const BYTES_MAX: usize = 1 << 20;

/// Minimum time between two writes. The qualities of one segment then share a write.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);

/// The journal of one event.
#[derive(Debug)]
pub(super) struct Journal {
    /// `None` without a home directory.
    path: Option<PathBuf>,
}

impl Journal {
    pub(super) fn new(event: &Event) -> Self {
        let path = BaseDirs::new().map(|base| {
            let state = base.state_dir().unwrap_or(base.data_local_dir());
            state.join("opus/live").join(event.to_string())
        });
        Self { path }
    }

    /// Returns an empty list if the file is missing or invalid.
    pub(super) fn read(&self, verifier: &Verifier) -> Listing {
        let read = |path| {
            let bytes = opus_text::file::read(path, BYTES_MAX).ok()?;
            Listing::decode(&bytes, verifier).ok()
        };
        self.path.as_deref().and_then(read).unwrap_or_default()
    }

    /// Writes the end of each new snapshot.
    pub(super) async fn keep(self, mut snapshots: watch::Receiver<Arc<Snapshot>>) -> Infallible {
        let mut has_warned = false;
        while let Some(path) = self.path.clone()
            && snapshots.changed().await.is_ok()
        {
            sleep(WRITE_INTERVAL).await;
            let snapshot = Arc::clone(&snapshots.borrow_and_update());
            if snapshot.announcement.is_none() || snapshot.newest(1).is_empty() {
                continue;
            }
            let written = spawn_blocking(move || write(&path, &snapshot.list(Some("newest=1"))));
            if let Ok(Err(error)) = written.await
                && !std::mem::replace(&mut has_warned, true)
            {
                let path = &self.path;
                tracing::warn!(?path, %error, "failed to note the segment number for a restart");
            }
        }
        std::future::pending().await
    }
}

/// Replaces the file at once. A source and a standby on one machine share it.
fn write(path: &Path, list: &[u8]) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    opus_keys::replace_file(path, list, 0o666)
}

#[cfg(test)]
mod tests {
    use data_encoding::BASE32_NOPAD;
    use opus_harness::Release;

    use super::*;

    #[test]
    #[ignore = "needs xz"]
    fn reads_the_journal_of_a_release() {
        let owner = "zc7364eudtswmncmzervebtefhjkw5y2lvugh2o5tytnqxwe7pga";
        let dir = tempfile::tempdir().unwrap();
        Release::THIRD.unpack_state(dir.path());
        let file = format!("home-1/.local/state/opus/live/hall1.{owner}");
        let journal = Journal {
            path: Some(dir.path().join(file)),
        };

        let key = BASE32_NOPAD
            .decode(owner.to_uppercase().as_bytes())
            .unwrap();
        let listing = journal.read(&Verifier::new("hall1", &key.try_into().unwrap()).unwrap());
        assert!(listing.announcement.is_some() && !listing.segments.is_empty());
    }
}
