//! Reads a replica's pieces, and has the node replace missing or damaged ones.

use std::{io, time::Duration};

use bytes::Bytes;
use opus_content::PieceDir;
use opus_fetch::{
    Digest,
    manifest::{Index, Manifest},
};
use opus_ipc::{client::Client, message::ContentWant};

use crate::cache::PieceReader;

const FETCH_TIME_MAX: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub(crate) struct LocalPieces {
    pub(crate) dir: PieceDir,
    pub(crate) app: String,
    pub(crate) client: Option<Client>,
}

impl LocalPieces {
    pub(crate) async fn manifest(&self, digest: Digest) -> io::Result<Manifest> {
        let index = Index::decode(&self.piece(digest).await?).map_err(io::Error::other)?;
        let mut list = Vec::new();
        for page in &index.pages {
            list.extend_from_slice(&self.piece(page.digest).await?);
        }
        Manifest::decode(index, &list).map_err(io::Error::other)
    }
}

impl PieceReader for LocalPieces {
    async fn piece(&self, digest: Digest) -> io::Result<Bytes> {
        let stored = self.dir.read(&digest);
        let Some(client) = self.client.as_ref().filter(|_| stored.is_err()) else {
            return stored;
        };
        let want = ContentWant {
            app: self.app.clone(),
            piece: digest.to_string(),
        };
        let fetched = tokio::time::timeout(FETCH_TIME_MAX, client.want_content(&want)).await?;
        fetched.map_err(io::Error::other)?;
        self.dir.read(&digest)
    }
}
