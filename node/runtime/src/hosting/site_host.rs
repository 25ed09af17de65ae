//! The replica of a site, inside the node: files for clients, and pieces for gateways.

use std::{convert::Infallible, fs::File, io, sync::Arc, time::Duration};

use bytes::Bytes;
use hyper::{Request, Response, StatusCode, http::request::Parts};
use opus_core::OverlayId;
use opus_fetch::Digest;
use opus_ipc::message::ContentReport;
use opus_web::{
    Body, Cache, DiskPieces, DrainedBody, Handler, MANIFEST_HEADER, PIECE_PATH, PieceReader,
    ReplicaServer, SiteRelease, VISITS_HEADER, plain,
};
use tokio::{net::TcpListener, time::timeout};

use super::Held;
use crate::Handle;

/// Connections to all sites of a node. Overflow: idle ones close.
const CONNECTIONS_MAX: usize = 1_024;
/// A gateway has other holders to ask, so it waits only this long for a piece to arrive here.
const PIECE_PATIENCE: Duration = Duration::from_secs(1);

/// Serves one site. It keeps nothing in memory while it is idle.
#[derive(Debug)]
pub struct SiteHost {
    server: Arc<ReplicaServer<HeldRelease>>,
    release: HeldRelease,
}

#[derive(Clone, Debug)]
struct HeldRelease {
    handle: Handle,
    app: OverlayId,
    held: Arc<Held>,
    disk: DiskPieces,
    cache: Cache,
}

impl SiteHost {
    pub fn new(handle: Handle, app: OverlayId, held: Held) -> io::Result<Self> {
        let node = opus_swarm::peer_id(&handle.me()).to_string();
        let admission = handle.hosting().site_clients.clone();
        let release = HeldRelease {
            handle,
            app,
            disk: DiskPieces(held.dir.clone().into()),
            held: held.into(),
            cache: Cache::for_site(),
        };
        Ok(Self {
            server: ReplicaServer::new(release.clone(), &node, admission, CONNECTIONS_MAX)?,
            release,
        })
    }

    /// Accepts clients until dropped.
    pub fn listen(&self, listener: TcpListener) -> impl Future<Output = Infallible> + use<> {
        let server = Arc::clone(&self.server);
        async move { server.listen(&listener).await }
    }

    /// Serves `held` from now on, and reports the figures to the store. Call it every second.
    pub fn update(&mut self, held: &Held) -> ContentReport {
        if *self.release.held != *held {
            self.release.held = held.clone().into();
            self.server.set_handler(self.release.clone());
        }

        let HeldRelease { handle, app, .. } = &self.release;
        let report = self.server.report(&held.app, held.manifest);
        handle
            .hosting()
            .on_report(handle.clock().now(), *app, report.clone());
        report
    }

    /// Finishes the requests in progress, for a few seconds.
    pub async fn stop(self) {
        self.server.stop().await;
    }
}

impl HeldRelease {
    async fn answer(&self, request: &Parts) -> io::Result<Response<Body>> {
        if let Some(digest) = request.uri.path().strip_prefix(PIECE_PATH) {
            let piece = async {
                opus_web::respond_with_piece(digest.parse().ok()?, &self.cache, self)
                    .await
                    .ok()
            };
            let piece = timeout(PIECE_PATIENCE, piece).await.ok().flatten();
            return Ok(piece.unwrap_or_else(|| plain(StatusCode::NOT_FOUND, "no such piece")));
        }

        // A gateway only reports its visits, and reads the release from the reply.
        if request.headers.contains_key(VISITS_HEADER) {
            return Ok(Response::default());
        }

        let release = self.cache.release(self, self.held.manifest).await?;
        opus_web::respond(request, false, &release, &self.cache, self).await
    }
}

impl Handler for HeldRelease {
    async fn handle(&self, request: Request<DrainedBody>) -> Response<Body> {
        let (request, _) = request.into_parts();
        let mut response = self.answer(&request).await.unwrap_or_else(|error| {
            tracing::debug!(app = self.held.app, %error, "failed to read a file of a site");
            plain(StatusCode::SERVICE_UNAVAILABLE, "the file is unavailable")
        });

        let manifest = self.held.manifest.to_string().try_into();
        response
            .headers_mut()
            .insert(MANIFEST_HEADER, manifest.expect("digits are valid"));
        response
    }

    fn visits(request: &Request<DrainedBody>) -> u16 {
        if request.uri().path().starts_with(PIECE_PATH) {
            return 0;
        }
        let stated = request.headers().get(VISITS_HEADER);
        stated
            .and_then(|visits| visits.to_str().ok()?.parse().ok())
            .unwrap_or(1)
    }
}

impl PieceReader for HeldRelease {
    async fn piece(&self, digest: Digest) -> io::Result<Bytes> {
        match self.disk.piece(digest).await {
            Err(_) if self.handle.hosting().obtain(self.app, digest).await => {
                self.disk.piece(digest).await
            }
            stored => stored,
        }
    }

    fn open(&self, digest: Digest) -> Option<(File, usize)> {
        self.disk.open(digest)
    }

    async fn other_releases(&self) -> Vec<Arc<SiteRelease>> {
        let mut releases = Vec::new();
        for &digest in &self.held.earlier {
            releases.extend(self.cache.release(&self.disk, digest).await);
        }
        releases
    }
}
