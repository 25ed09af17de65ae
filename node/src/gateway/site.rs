//! Sites, which the gateway assembles from pieces that match the owner's signed manifest.
//!
//! A replica gets the requests as `HEAD`, so that its figures are true. The gateway takes only
//! the release from the reply: status, headers and body follow from the manifest.

use std::{
    io::{self, ErrorKind},
    sync::{Arc, LazyLock},
    time::Duration,
};

use bytes::Bytes;
use futures::{FutureExt, StreamExt, TryStreamExt, future::join, stream};
use http_body_util::{BodyExt, Limited};
use hyper::{
    Request, Response, StatusCode, Uri, body::Incoming, header::HeaderValue, http::request::Parts,
};
use opus_apps::{Content, ContentKind};
use opus_fetch::{
    Digest,
    manifest::{Index, Manifest, PIECE_BYTES},
};
use opus_transport::task::lock;
use opus_web::{
    Body, Cache, MANIFEST_HEADER, NODE_HEADER, PIECE_PATH, PieceReader, VISITS_HEADER, full,
};
use tokio::{
    sync::{Mutex, watch},
    time::{Instant, sleep},
};

use super::{
    sampling::{Sampled, VisitSampler},
    upstream::{Attempts, ServiceView, Upstream, header_of},
};

/// Waits for a reply's headers, its next bytes and its end, after which another replica is tried.
const HEADERS_PATIENCE: Duration = Duration::from_secs(2);
const BYTES_PATIENCE: Duration = Duration::from_secs(4);
const PIECE_PATIENCE: Duration = Duration::from_secs(30);
/// Pauses before the attempts for one request, ms. They outlast a replica's restart.
const PAUSES_MS: [u64; 7] = [0, 0, 0, 100, 400, 1_000, 2_000];
/// From this time after an update, a replica with an older release is avoided if others exist.
const UPDATE_TIME: Duration = Duration::from_secs(60);
/// Time for which a replica is avoided after it has sent wrong bytes.
const DISTRUST_TIME: Duration = Duration::from_secs(600);

/// Verified pieces of all sites.
static CACHE: LazyLock<Cache> = LazyLock::new(|| Cache::new(16 << 20));

/// The release that visitors get.
pub(super) struct VerifiedSite {
    served: watch::Sender<Option<(Digest, Arc<Manifest>)>>,
    /// Lets one request load a manifest for all.
    loading: Mutex<()>,
    /// The last node that has served the current release.
    witness: std::sync::Mutex<Option<HeaderValue>>,
    /// A reply consists of the replica's node and the release to serve.
    sampler: std::sync::Mutex<VisitSampler<(HeaderValue, Option<Arc<Manifest>>)>>,
}

#[derive(Clone)]
struct SiteReplicas(Arc<Upstream>);

impl VerifiedSite {
    pub(super) fn new() -> Self {
        Self {
            served: watch::Sender::default(),
            loading: Mutex::default(),
            witness: None.into(),
            sampler: VisitSampler::new().into(),
        }
    }

    /// Returns `None` if the service is not a site. Errors: no replica provides the content.
    pub(super) async fn respond(
        &self,
        upstream: &Arc<Upstream>,
        view: &ServiceView,
        request: &Parts,
    ) -> io::Result<Option<Response<Body>>> {
        let Some(current) = site_of(view).map(|it| Digest(it.current.manifest)) else {
            return Ok(None);
        };
        let replicas = SiteReplicas(Arc::clone(upstream));
        let sampled = lock(&self.sampler).on_request(Instant::now());
        let (node, manifest) = match sampled {
            Sampled::Share(reply) => reply,
            Sampled::Ask(count) => {
                // Fills the cache meanwhile, which saves a round trip.
                let prefetch = async {
                    if let Some(manifest) = self.loaded(current) {
                        opus_web::respond(request, &manifest, &CACHE, &replicas)
                            .await
                            .ok();
                    }
                };
                let visit = replicas.visit(view, &request.uri, count);
                let visit = join(visit, prefetch).boxed().await.0?;
                let named = release_in(&visit);
                if named == Some(current) {
                    *lock(&self.witness) = Some(visit.headers()[NODE_HEADER].clone());
                }
                let manifest = match self.loaded(current).filter(|_| named == Some(current)) {
                    None => self.choose(&replicas, named).boxed().await?,
                    loaded => loaded,
                };
                let reply = (visit.headers()[NODE_HEADER].clone(), manifest);
                lock(&self.sampler).on_reply(Instant::now(), reply.clone());
                reply
            }
        };
        let Some(manifest) = manifest else {
            return Ok(None);
        };
        let mut response = opus_web::respond(request, &manifest, &CACHE, &replicas).await?;
        response.headers_mut().insert(NODE_HEADER, node);
        Ok(Some(response))
    }

    fn loaded(&self, digest: Digest) -> Option<Arc<Manifest>> {
        let (served, manifest) = self.served.borrow().clone()?;
        (served == digest).then_some(manifest)
    }

    fn has_witness(&self, view: &ServiceView) -> bool {
        let witness = lock(&self.witness).clone();
        view.service
            .draw_node(|node| Some(header_of(opus_swarm::peer_id(&node))) == witness)
            .is_some()
    }

    /// Loads the current release, or an earlier one while it is all that replicas have `named`.
    async fn choose(
        &self,
        replicas: &SiteReplicas,
        named: Option<Digest>,
    ) -> io::Result<Option<Arc<Manifest>>> {
        let _loading = self.loading.lock().await;
        let view = replicas.0.refresh().await.map_err(io::Error::other)?;
        let Some(content) = site_of(&view) else {
            return Ok(None);
        };
        let current = Digest(content.current.manifest);
        let previous = content
            .fallbacks()
            .find(|it| it.kind == ContentKind::Site && named == Some(Digest(it.manifest)));
        let digest = previous.map_or(current, |it| Digest(it.manifest));
        // The only node with the current release may have left before the holders had it.
        let is_lost = previous.is_some() && !self.has_witness(&view);
        // A released `deploy` lists only one earlier release.
        if let Some(manifest) = self
            .loaded(current)
            .filter(|_| !is_lost)
            .or_else(|| self.loaded(named?))
        {
            return Ok(Some(manifest));
        }
        let index = Index::decode(&replicas.piece(digest).await?).map_err(io::Error::other)?;
        let pages = stream::iter(index.pages.clone()).map(|it| replicas.piece(it.digest));
        let pages: Vec<Bytes> = pages.buffered(4).try_collect().await?;
        let manifest = Manifest::decode(index, &pages.concat()).map_err(io::Error::other)?;
        self.served.send_replace(Some((digest, Arc::new(manifest))));
        Ok(self.loaded(digest))
    }
}

impl SiteReplicas {
    async fn visit(
        &self,
        view: &ServiceView,
        uri: &Uri,
        count: u32,
    ) -> io::Result<Response<Incoming>> {
        let mut attempts = Attempts::new(&self.0, view);
        loop {
            match send(
                &mut attempts,
                Request::head(uri).header(VISITS_HEADER, count),
            )
            .await
            {
                Err(error) => pause(&attempts, error).await?,
                Ok(reply) => {
                    // One host must not be able to withhold an update.
                    let current = site_of(view).map(|it| Digest(it.current.manifest));
                    if release_in(&reply) != current && view.since.elapsed() > UPDATE_TIME {
                        attempts.prefer_others();
                    }
                    return Ok(reply);
                }
            }
        }
    }

    async fn fetch(&self, attempts: &mut Attempts<'_>, digest: Digest) -> io::Result<Bytes> {
        let reply = send(attempts, Request::get(format!("{PIECE_PATH}{digest}"))).await?;
        let (head, body) = reply.into_parts();
        let started = Instant::now();
        let (progress, latest) = watch::channel(started);
        let body = body.inspect_frame(move |_| progress.send_modify(|it| *it = Instant::now()));
        let body = Limited::new(body, PIECE_BYTES).collect().boxed();
        let body = attempts.unless_late(body, || {
            latest.borrow().elapsed() > BYTES_PATIENCE || started.elapsed() > PIECE_PATIENCE
        });
        let bytes = body.await?.map_err(io::Error::other)?.to_bytes();
        if Digest::of(&bytes) == digest {
            // A slice would keep the connection's whole buffer in the cache.
            return Ok(Bytes::copy_from_slice(&bytes));
        }
        if let (Some(node), StatusCode::OK) = (attempts.tried.last(), head.status) {
            self.0.avoid(*node, DISTRUST_TIME);
            let (app, peer) = (&self.0.app, opus_swarm::peer_id(node));
            let message = || format!("{peer} has sent wrong bytes for {app}, and is avoided");
            self.0.tunnels.warn_of_name(message);
        }
        Err(ErrorKind::InvalidData.into())
    }
}

impl PieceReader for SiteReplicas {
    const READ_AHEAD: usize = 3;

    async fn piece(&self, digest: Digest) -> io::Result<Bytes> {
        let view = self.0.view().await?;
        let mut attempts = Attempts::new(&self.0, &view);
        loop {
            match self.fetch(&mut attempts, digest).boxed().await {
                Err(error) => pause(&attempts, error).await?,
                piece => return piece,
            }
        }
    }
}

fn release_in(reply: &Response<Incoming>) -> Option<Digest> {
    let named = reply.headers().get(MANIFEST_HEADER)?;
    named.to_str().ok()?.parse().ok()
}

fn site_of(view: &ServiceView) -> Option<&Content> {
    let content = view.content.as_ref();
    content.filter(|it| it.current.kind == ContentKind::Site)
}

async fn send(
    attempts: &mut Attempts<'_>,
    request: hyper::http::request::Builder,
) -> io::Result<Response<Incoming>> {
    let request = request.header("host", "gateway").body(full(""));
    let request = request.map_err(|it| io::Error::new(ErrorKind::NotConnected, it))?;
    attempts.send(request, Some(HEADERS_PATIENCE)).await
}

/// Waits for the next attempt. Errors: `error` is final.
async fn pause(attempts: &Attempts<'_>, error: io::Error) -> io::Result<()> {
    let ms = PAUSES_MS.get(attempts.tried.len());
    let ms = ms.filter(|_| error.kind() != ErrorKind::NotConnected);
    sleep(Duration::from_millis(*ms.ok_or(error)?)).await;
    Ok(())
}
