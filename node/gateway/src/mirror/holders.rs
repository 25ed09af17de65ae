//! A mirror's requests to the holders of its site. They pass through tunnels, which check permits.

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind},
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures::FutureExt as _;
use http_body_util::{BodyExt as _, Limited};
use hyper::{
    Request, Response, StatusCode, body::Incoming, header::HeaderValue, http::request::Builder,
};
use opus_apps::AppRef;
use opus_core::NodeId;
use opus_fetch::{Digest, manifest::PIECE_BYTES};
use opus_runtime::{Subscription, tunnel::Tunnels};
use opus_transport::task::lock;
use opus_web::{MANIFEST_HEADER, NODE_HEADER, PIECE_PATH, VISITS_HEADER, full};
use tokio::time::{Instant, sleep, timeout};

use crate::replicas::{Attempts, ReplicaLinks};

/// Waits for a reply's headers, any bytes and its end, after which another holder is tried.
const HEADERS_PATIENCE: Duration = Duration::from_secs(4);
const BYTES_PATIENCE: Duration = Duration::from_secs(4);
const PIECE_PATIENCE: Duration = Duration::from_secs(30);
/// The same for the headers and the end, if there is no other.
const HEADERS_TIMEOUT: Duration = Duration::from_secs(20);
const PIECE_TIMEOUT: Duration = Duration::from_secs(180);
/// Pauses before the attempts for one piece, ms. They outlast a replica's restart.
const PAUSES_MS: [u64; 7] = [0, 0, 0, 100, 400, 1_000, 2_000];
/// Time for which a holder is avoided after it has sent wrong bytes, or lacked a piece.
const DISTRUST_TIME: Duration = Duration::from_secs(600);
const LACKING_TIME: Duration = Duration::from_secs(10);
/// Time for which an unused subscription stays.
const SUBSCRIPTION_TIME: Duration = Duration::from_secs(3);

pub(super) struct SiteHolders {
    links: ReplicaLinks,
    /// With the time of its last use.
    subscription: Mutex<Option<(Instant, Arc<Subscription>)>>,
    /// When each holder last sent bytes. Each request to it has a clone.
    progress: Mutex<BTreeMap<NodeId, Arc<Mutex<Instant>>>>,
}

impl SiteHolders {
    pub(super) fn new(app: AppRef, tunnels: Tunnels) -> Self {
        Self {
            links: ReplicaLinks::new(app, tunnels),
            subscription: Mutex::default(),
            progress: Mutex::default(),
        }
    }

    /// Call it every second.
    pub(super) fn expire(&self) {
        self.links.expire();
        lock(&self.subscription).take_if(|(used_at, _)| used_at.elapsed() > SUBSCRIPTION_TIME);
        lock(&self.progress).retain(|_, progress| Arc::strong_count(progress) > 1);
    }

    /// Frees this mirror's places at the holders.
    pub(super) fn disconnect(&self) {
        self.links.disconnect();
    }

    /// Asks the holders for their releases, until one has `current`. None can withhold an update.
    pub(super) async fn releases(&self, current: Digest) -> io::Result<Vec<Digest>> {
        let service = self.service().await?;
        let mut attempts = Attempts::new(&self.links, &service);
        let mut offered = Vec::new();
        loop {
            match send(&mut attempts, visits_request(0)).await {
                Ok(reply) => offered.extend(release_in(&reply)),
                Err(error) if error.kind() != ErrorKind::NotConnected => {}
                Err(error) if offered.is_empty() => return Err(error),
                Err(_) => return Ok(offered),
            }

            let is_exhausted = attempts.tried.len() >= service.watch().borrow().replicas.len();
            if offered.contains(&current) || is_exhausted {
                return Ok(offered);
            }
            attempts.preferred = service.draw_node(|node| !attempts.tried.contains(&node));
        }
    }

    /// Adds `visits` to the figures of one holder.
    pub(super) async fn count(&self, visits: u16, origin: NodeId) -> io::Result<()> {
        let service = self.service().await?;
        let mut attempts = Attempts::new(&self.links, &service);
        attempts.preferred =
            service.draw_node(|node| node != origin && !self.links.is_avoided(node));
        send(&mut attempts, visits_request(visits)).await.map(drop)
    }

    /// Returns a verified piece, and the peer id of its supplier. The `origin` is asked last.
    pub(super) async fn piece(
        &self,
        digest: Digest,
        origin: NodeId,
    ) -> io::Result<(Bytes, HeaderValue)> {
        let service = self.service().await?;
        let mut attempts = Attempts::new(&self.links, &service);
        loop {
            attempts.preferred = self.least_busy(&service, &attempts.tried, origin);
            let _counted = attempts.preferred.map(|node| self.progress_of(node));
            let error = match self.fetch(&mut attempts, digest).boxed().await {
                Err(error) if error.kind() != ErrorKind::NotConnected => error,
                ended => return ended,
            };

            let pause_ms = PAUSES_MS.get(attempts.tried.len()).ok_or(error)?;
            sleep(Duration::from_millis(*pause_ms)).await;
        }
    }

    async fn fetch(
        &self,
        attempts: &mut Attempts<'_>,
        digest: Digest,
    ) -> io::Result<(Bytes, HeaderValue)> {
        let reply = send(attempts, Request::get(format!("{PIECE_PATH}{digest}"))).await?;
        let (head, body) = reply.into_parts();
        let node = *attempts.tried.last().expect("it has replied");
        if head.status != StatusCode::OK {
            self.links.avoid(node, LACKING_TIME);
            return Err(io::Error::new(ErrorKind::NotFound, "they lack a piece"));
        }

        let (started, progress) = (Instant::now(), self.progress_of(node));
        *lock(&progress) = started;
        let latest = Arc::clone(&progress);
        let body = body.inspect_frame(move |_| *lock(&latest) = Instant::now());
        let body = timeout(
            PIECE_TIMEOUT,
            Limited::new(body, PIECE_BYTES).collect().boxed(),
        );
        let is_late =
            || lock(&progress).elapsed() > BYTES_PATIENCE || started.elapsed() > PIECE_PATIENCE;
        let bytes = attempts
            .unless_late(body, is_late)
            .await??
            .map_err(io::Error::other)?
            .to_bytes();
        if Digest::of(&bytes) == digest {
            // A slice would keep the connection's whole buffer in the cache.
            return Ok((
                Bytes::copy_from_slice(&bytes),
                head.headers[NODE_HEADER].clone(),
            ));
        }

        self.links.avoid(node, DISTRUST_TIME);
        let (app, peer) = (&self.links.app, opus_swarm::peer_id(&node));
        self.links
            .tunnels
            .warn_of_name(|| format!("{peer} has sent wrong bytes for {app}, and is avoided"));
        Err(io::Error::new(
            ErrorKind::InvalidData,
            "they send wrong bytes",
        ))
    }

    /// Each holder thus gets requests as fast as it answers them. Ties are drawn by nearness.
    fn least_busy(
        &self,
        service: &Subscription,
        tried: &[NodeId],
        origin: NodeId,
    ) -> Option<NodeId> {
        let replicas = Arc::clone(&service.watch().borrow().replicas);
        let progress = lock(&self.progress);
        let burden = |node| {
            let requests = progress.get(&node).map_or(1, Arc::strong_count);
            (
                tried.contains(&node),
                self.links.is_avoided(node),
                node == origin,
                requests,
            )
        };
        let least = replicas
            .iter()
            .map(|replica| burden(replica.contact.id))
            .min()?;
        service.draw_node(|node| burden(node) <= least)
    }

    fn progress_of(&self, node: NodeId) -> Arc<Mutex<Instant>> {
        Arc::clone(
            lock(&self.progress)
                .entry(node)
                .or_insert_with(|| Arc::new(Instant::now().into())),
        )
    }

    async fn service(&self) -> io::Result<Arc<Subscription>> {
        let known = lock(&self.subscription).clone();
        let service = match known {
            Some((_, service)) => service,
            None => self.links.subscribe().await.map_err(io::Error::other)?,
        };
        *lock(&self.subscription) = Some((Instant::now(), Arc::clone(&service)));
        Ok(service)
    }
}

fn visits_request(visits: u16) -> Builder {
    Request::head("/").header(VISITS_HEADER, visits)
}

fn release_in(reply: &Response<Incoming>) -> Option<Digest> {
    reply
        .headers()
        .get(MANIFEST_HEADER)?
        .to_str()
        .ok()?
        .parse()
        .ok()
}

async fn send(attempts: &mut Attempts<'_>, request: Builder) -> io::Result<Response<Incoming>> {
    let request = request
        .header("host", "mirror")
        .body(full(""))
        .expect("it has only digits and constants");
    let sent = timeout(
        HEADERS_TIMEOUT,
        attempts.send(request, Some(HEADERS_PATIENCE)),
    )
    .await;
    sent.map_err(|_| io::Error::new(ErrorKind::NotConnected, "none answers"))?
}
