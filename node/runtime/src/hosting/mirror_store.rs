//! A gateway's access to the content store, in which it keeps its mirror of a site.

use std::{collections::BTreeMap, io};

use bytes::Bytes;
use opus_content::PieceDir;
use opus_core::OverlayId;
use opus_fetch::MirrorChoice;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::{Hosting, StoreJob};

/// The mirror of one site. It stays on disk, also across restarts, until it is closed.
#[derive(Clone, Debug)]
pub struct MirrorStore {
    pub(super) hosting: Hosting,
    pub(super) app: OverlayId,
}

/// What a mirror stores besides its pieces.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct MirrorRecord {
    pub choice: MirrorChoice,
    /// For each peer id, the first eight bytes of the digests that it has supplied.
    pub suppliers: BTreeMap<String, Vec<u64>>,
}

#[derive(Debug)]
pub enum MirrorJob {
    Open(oneshot::Sender<(PieceDir, MirrorRecord)>),
    Record(Box<MirrorRecord>, oneshot::Sender<io::Result<()>>),
    Write(Bytes, oneshot::Sender<io::Result<()>>),
    Close(oneshot::Sender<()>),
}

impl MirrorStore {
    /// Returns the directory, which the caller may read, and the last record.
    pub async fn open(&self) -> io::Result<(PieceDir, MirrorRecord)> {
        self.submit(MirrorJob::Open).await
    }

    /// Keeps the releases of `record`, and deletes others.
    pub async fn record(&self, record: MirrorRecord) -> io::Result<()> {
        self.submit(|reply| MirrorJob::Record(record.into(), reply))
            .await?
    }

    /// Stores a piece. Errors: there is no room, or the disk fails.
    pub async fn write(&self, piece: Bytes) -> io::Result<()> {
        self.submit(|reply| MirrorJob::Write(piece, reply)).await?
    }

    /// Deletes the pieces, unless the node also holds the site.
    pub async fn close(&self) {
        drop(self.submit(MirrorJob::Close).await);
    }

    async fn submit<T>(&self, job: impl FnOnce(oneshot::Sender<T>) -> MirrorJob) -> io::Result<T> {
        let jobs = self.hosting.jobs().ok_or(io::ErrorKind::Unsupported)?;
        let (reply, result) = oneshot::channel();
        drop(jobs.send(StoreJob::Mirror(self.app, job(reply))).await);
        result.await.map_err(io::Error::other)
    }
}
