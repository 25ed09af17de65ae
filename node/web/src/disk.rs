//! Reads pieces from disk. A download that follows another one does not verify them again.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use opus_content::PieceDir;
use opus_fetch::Digest;
use tokio::{sync::Semaphore, task::spawn_blocking, time::Instant};

use crate::cache::PieceReader;

/// Time for which an unchanged file counts as verified. It is then still in the kernel's cache.
const VERIFIED_TIME: Duration = Duration::from_secs(30);
/// 2 GiB of pieces. Overflow: all are verified again.
const VERIFIED_MAX: usize = 8_192;

/// When each file was verified, by its piece and the time of its last change.
type VerifiedFiles = BTreeMap<(Digest, SystemTime), Instant>;

static VERIFIED: Mutex<VerifiedFiles> = Mutex::new(BTreeMap::new());
/// Each read takes a thread.
static READS: Semaphore = Semaphore::const_new(8);

/// The stored pieces of one site. Cheap to clone.
#[derive(Clone, Debug)]
pub struct DiskPieces(pub Arc<PieceDir>);

impl PieceReader for DiskPieces {
    async fn piece(&self, digest: Digest) -> io::Result<Bytes> {
        let dir = Arc::clone(&self.0);
        let turn = READS.acquire().await;
        spawn_blocking(move || {
            let changed = dir.path_of(&digest).metadata()?.modified()?;
            let bytes = dir.read(&digest)?;
            drop(turn);

            let mut verified = verified();
            if verified.len() >= VERIFIED_MAX {
                verified.clear();
            }
            verified.insert((digest, changed), Instant::now());
            Ok(bytes)
        })
        .await?
    }

    fn open(&self, digest: Digest) -> Option<(File, usize)> {
        // Any other file might block this thread.
        let versions = (digest, SystemTime::UNIX_EPOCH)..;
        verified()
            .range(versions)
            .take_while(|((piece, _), _)| *piece == digest)
            .find(|(_, at)| at.elapsed() < VERIFIED_TIME)?;

        let file = File::open(self.0.path_of(&digest)).ok()?;
        let metadata = file.metadata().ok()?;
        let age = verified()
            .get(&(digest, metadata.modified().ok()?))?
            .elapsed();
        (age < VERIFIED_TIME).then_some((file, metadata.len().try_into().ok()?))
    }
}

fn verified() -> MutexGuard<'static, VerifiedFiles> {
    VERIFIED.lock().expect("no holder of this lock panics")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn file_opens_only_between_its_verification_and_its_change() {
        let temp = tempfile::tempdir().unwrap();
        let disk = DiskPieces(PieceDir::new(temp.path()).into());
        let digest = Digest::of(b"verified once");
        disk.0.write(b"verified once").unwrap();
        assert!(disk.open(digest).is_none());

        disk.piece(digest).await.unwrap();
        let (file, size) = disk.open(digest).unwrap();
        assert_eq!(size, 13);

        file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        assert!(disk.open(digest).is_none());
    }
}
