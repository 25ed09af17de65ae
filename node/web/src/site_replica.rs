//! The replica of a site: files for visitors, and pieces below `/.opus/` for gateways.

use std::{io, sync::Arc};

use hyper::{
    Request, Response, StatusCode,
    header::{HeaderName, HeaderValue},
};
use opus_fetch::{Digest, manifest::Manifest};

use crate::{
    cache::{Cache, Coding},
    disk::LocalPieces,
    reply::{Body, plain},
    server::{Handler, WebReplica, log},
    site::respond,
    transfer::Transfer,
    upload::DrainedBody,
};

/// The digest of the manifest that a site's replica serves.
pub const MANIFEST_HEADER: HeaderName = HeaderName::from_static("opus-manifest");

/// The number of requests that a gateway's request stands for.
pub const VISITS_HEADER: HeaderName = HeaderName::from_static("opus-visits");

/// Followed by a digest, the path of a piece.
pub const PIECE_PATH: &str = "/.opus/piece/";

/// Leaves room in a slot for connections and for two large manifests during an update.
const CACHE_BYTES: usize = 24 << 20;

/// Serves a site until `stop` resolves. Errors: its first manifest cannot be read.
pub async fn serve_site(replica: WebReplica, stop: impl Future) -> io::Result<()> {
    let cache = Cache::new(CACHE_BYTES);
    let pieces = replica.pieces();
    let load = |digest: Digest, manifest| {
        Ok(SiteRelease {
            digest: digest.to_string().parse().map_err(io::Error::other)?,
            manifest: Arc::new(manifest),
            cache: cache.clone(),
            pieces: pieces.clone(),
        })
    };
    replica.serve(load, stop).await
}

struct SiteRelease {
    digest: HeaderValue,
    manifest: Arc<Manifest>,
    cache: Cache,
    pieces: LocalPieces,
}

impl Handler for SiteRelease {
    async fn handle(&self, request: Request<DrainedBody>) -> Response<Body> {
        let (request, _) = request.into_parts();
        let path = request.uri.path();
        let mut response = if let Some(digest) = path.strip_prefix(PIECE_PATH) {
            let piece = self.piece(digest).await;
            piece.unwrap_or_else(|| plain(StatusCode::NOT_FOUND, "no such piece"))
        } else {
            let response = respond(&request, &self.manifest, &self.cache, &self.pieces).await;
            response.unwrap_or_else(|error| {
                log(format!("opus: cannot read {path}: {error}"));
                plain(StatusCode::SERVICE_UNAVAILABLE, "the file is unavailable")
            })
        };
        response
            .headers_mut()
            .insert(MANIFEST_HEADER, self.digest.clone());
        response
    }

    fn visits(request: &Request<DrainedBody>) -> u16 {
        if request.uri().path().starts_with(PIECE_PATH) {
            return 0;
        }
        let stated = request.headers().get(VISITS_HEADER);
        stated
            .and_then(|it| it.to_str().ok()?.parse().ok())
            .unwrap_or(1)
    }
}

impl SiteRelease {
    async fn piece(&self, digest: &str) -> Option<Response<Body>> {
        let digest = digest.parse().ok()?;
        let coding = Coding::Identity;
        self.cache.piece(&self.pieces, digest, coding).await.ok()?;
        let transfer = Transfer::new(&self.cache, &self.pieces, [digest].into_iter(), coding);
        Some(Response::new(transfer.into_body()))
    }
}
