//! The steps of a deployment before the owner signs its spec.

use opus_apps::{Component, Content, PeerName, Release, Rollout, Spec};
use opus_fetch::manifest::PIECE_BYTES;
use opus_ipc::{
    client::{CallError, Client},
    message::ContentPut,
};

use crate::package::{Package, PackageError};

/// Default number of copies. With two, the content survives the loss of a holder.
const COPIES_DEFAULT: u8 = 2;
/// Maximum number of pieces in one request.
const BATCH_MAX: usize = 512;

/// A failed upload. The node deletes its pieces later, and the deployed release is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum UploadError {
    /// A file could not be read.
    #[error(transparent)]
    Package(#[from] PackageError),
    /// The node refused.
    #[error(transparent)]
    Node(#[from] CallError),
}

/// Passes a package to the local node. A spec of `app`, a full name, must follow within a minute.
pub async fn upload(client: &Client, app: &str, package: &Package) -> Result<(), UploadError> {
    let mut batch = ContentPut {
        app: app.to_owned(),
        pieces: Vec::new(),
    };
    let mut batch_bytes = 0;
    for piece in package.pieces() {
        let piece = piece?;
        batch_bytes += piece.len();
        batch.pieces.push(piece.into());
        if batch_bytes > 2 * PIECE_BYTES || batch.pieces.len() == BATCH_MAX {
            client.put_content(&batch).await?;
            batch.pieces.clear();
            batch_bytes = 0;
        }
    }
    Ok(client.put_content(&batch).await?)
}

/// Makes `release`, deployed at `node`, the current one of a service. `rollout` is the state of the
/// release that it replaces.
pub fn set_release(
    spec: &mut Spec,
    release: Release,
    node: PeerName,
    rollout: Rollout,
) -> &mut Content {
    spec.components = vec![Component::Native(release.manifest)];
    let content = spec
        .content
        .get_or_insert(Box::new(Content::new(release, COPIES_DEFAULT, node)));
    content.advance(release, rollout);
    content.node = node;
    content
}
