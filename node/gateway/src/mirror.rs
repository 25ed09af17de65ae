//! Mirrors: the sites that a gateway keeps on disk, and serves without asking anyone.
//!
//! Each piece matches the owner's signed manifest, so a holder controls neither status, headers
//! nor body. [`opus_fetch::MirrorChoice`] decides on the release. `keeper.rs` follows the spec, and
//! `holders.rs` has the requests to other nodes.

mod holders;
mod keeper;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use futures::{
    FutureExt as _,
    future::{BoxFuture, Shared},
};
use hyper::{Response, header::HeaderValue, http::request::Parts};
use opus_apps::{App, AppRef, Content, ContentKind};
use opus_core::{NodeId, OverlayId};
use opus_fetch::{Digest, MirrorChoice};
use opus_runtime::{hosting::MirrorStore, tunnel::Tunnels};
use opus_transport::task::{lock, spawn};
use opus_web::{Body, Cache, DiskPieces, PieceReader, SiteRelease};
use tokio::{
    sync::{Notify, Semaphore, watch},
    time::{Instant, timeout},
};
use tokio_util::sync::{CancellationToken, DropGuard};

use self::holders::SiteHolders;
use super::replicas::header_of;

/// Time for which a visitor waits for a site's first manifest.
const FIRST_WAIT: Duration = Duration::from_secs(9);
/// Time after which an update that visitors do not get is reported.
const UPDATE_PATIENCE: Duration = Duration::from_secs(10);
/// Pieces of one site that are fetched at once. Overflow: further ones wait.
const FLIGHTS_MAX: usize = 64;
/// Pieces that a download requests ahead while the mirror is incomplete.
const READ_AHEAD: usize = 3;

/// The mirrors of a node. Entries for one site share one.
#[derive(Clone)]
pub struct Mirrors {
    pub(super) tunnels: Tunnels,
    open: Arc<tokio::sync::Mutex<BTreeMap<OverlayId, (SiteMirror, DropGuard)>>>,
}

/// A site's spec, as far as a mirror needs it.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct SiteTerms {
    pub(super) app: AppRef,
    pub(super) overlay: OverlayId,
    /// The current release, and then those that may stand in for it.
    listed: Vec<Digest>,
    origin: NodeId,
}

/// One site. Cheap to clone.
#[derive(Clone)]
pub struct SiteMirror(Arc<MirrorParts>);

struct MirrorParts {
    overlay: OverlayId,
    terms: watch::Sender<SiteTerms>,
    store: MirrorStore,
    disk: DiskPieces,
    cache: Cache,
    holders: SiteHolders,
    state: watch::Sender<MirrorState>,
    /// The peer id that has supplied each piece, by [`key_of`]. Bounded by the kept releases.
    suppliers: Mutex<BTreeMap<u64, HeaderValue>>,
    /// The pieces on their way, which all visitors share.
    flights: Mutex<BTreeMap<Digest, Flight>>,
    flight_places: Arc<Semaphore>,
    /// Requests that no holder has counted yet.
    visits: AtomicU64,
    visited: Notify,
    /// Ends the keeper's pause.
    wake: Notify,
    closed: CancellationToken,
}

struct MirrorState {
    choice: MirrorChoice,
    /// The served release, and those of [`SiteMirror::others`].
    loaded: BTreeMap<Digest, Arc<SiteRelease>>,
    /// When the spec last changed.
    since: Instant,
    failure: Option<MirrorFailure>,
}

#[derive(Clone, Debug, thiserror::Error)]
enum MirrorFailure {
    #[error("the holders do not supply it: {0}")]
    Holders(String),
    #[error("the site does not fit on this node's disk, so it depends on its holders: {0}")]
    Disk(String),
}

/// A piece, and the result of storing it.
type Flight = Shared<BoxFuture<'static, Result<(Bytes, Result<(), MirrorFailure>), MirrorFailure>>>;

impl Mirrors {
    pub fn new(tunnels: Tunnels) -> Self {
        Self {
            tunnels,
            open: Arc::default(),
        }
    }

    /// Opens a mirror, or passes it the present `terms`.
    pub(super) async fn open(&self, terms: SiteTerms) -> io::Result<SiteMirror> {
        let mut open = self.open.lock().await;
        if let Some((mirror, _)) = open.get(&terms.overlay) {
            if *mirror.0.terms.borrow() != terms {
                mirror
                    .0
                    .state
                    .send_modify(|state| state.since = Instant::now());
                mirror.0.terms.send_replace(terms);
            }
            return Ok(mirror.clone());
        }

        let mirror = SiteMirror::open(&self.tunnels, terms).await?;
        let closed = &mirror.0.closed;
        spawn(
            closed
                .clone()
                .run_until_cancelled_owned(keeper::run(mirror.clone()))
                .map(drop),
        );
        open.insert(
            mirror.overlay(),
            (mirror.clone(), closed.clone().drop_guard()),
        );
        Ok(mirror)
    }

    /// Erases the mirrors that are not `in_use`, and maintains the others. Call it every second.
    pub async fn retain(&self, in_use: impl FnOnce() -> BTreeSet<OverlayId>) {
        let mut open = self.open.lock().await;
        let in_use = in_use();
        for (overlay, (mirror, guard)) in std::mem::take(&mut *open) {
            if in_use.contains(&overlay) {
                mirror.0.holders.expire();
                open.insert(overlay, (mirror, guard));
            } else {
                drop(guard);
                mirror.0.store.close().await;
            }
        }
    }
}

impl SiteTerms {
    pub(super) fn new(app: &App, content: &Content) -> Self {
        let releases = [content.current].into_iter().chain(content.fallbacks());
        let sites = releases.filter(|release| release.kind == ContentKind::Site);
        Self {
            app: app.app.clone(),
            overlay: app.overlay,
            listed: sites.map(|release| Digest(release.manifest)).collect(),
            origin: content.node.0,
        }
    }
}

impl SiteMirror {
    async fn open(tunnels: &Tunnels, terms: SiteTerms) -> io::Result<Self> {
        let store = tunnels.handle().hosting().mirror(terms.overlay);
        let (dir, record) = store.open().await?;
        let suppliers = record
            .suppliers
            .into_iter()
            .flat_map(|(peer, keys)| keys.into_iter().zip(std::iter::repeat(header_of(peer))));
        let state = MirrorState {
            choice: record.choice,
            loaded: BTreeMap::new(),
            since: Instant::now(),
            failure: None,
        };

        Ok(Self(Arc::new(MirrorParts {
            overlay: terms.overlay,
            holders: SiteHolders::new(terms.app.clone(), tunnels.clone()),
            terms: watch::Sender::new(terms),
            store,
            disk: DiskPieces(dir.into()),
            cache: Cache::for_site(),
            state: watch::Sender::new(state),
            suppliers: Mutex::new(suppliers.collect()),
            flights: Mutex::default(),
            flight_places: Semaphore::new(FLIGHTS_MAX).into(),
            visits: 0.into(),
            visited: Notify::new(),
            wake: Notify::new(),
            closed: CancellationToken::new(),
        })))
    }

    /// Errors: the mirror lacks the content, and no holder provides it.
    pub(super) async fn respond(
        &self,
        request: &Parts,
        is_tls: bool,
    ) -> io::Result<Response<Body>> {
        let served = self.0.state.borrow().served();
        let release = match served {
            Some(release) => release,
            None => Box::pin(self.first_release()).await?,
        };

        if self.0.visits.fetch_add(1, Relaxed) == 0 {
            self.0.visited.notify_one();
        }
        opus_web::respond(request, is_tls, &release, &self.0.cache, self).await
    }

    pub(super) fn overlay(&self) -> OverlayId {
        self.0.overlay
    }

    /// Whether the site is retired, banned or no longer permitted.
    pub(super) fn is_closed(&self) -> bool {
        self.0.closed.is_cancelled()
    }

    pub(super) fn can_serve(&self) -> bool {
        let state = self.0.state.borrow();
        state.served().is_some()
            && (state.choice.is_whole || !matches!(state.failure, Some(MirrorFailure::Holders(_))))
    }

    /// Why it does not serve the current release by itself, and the fix if that needs one.
    pub fn problem(&self) -> Option<(String, Option<&'static str>)> {
        let current = self.0.terms.borrow().listed[0];
        let state = self.0.state.borrow();
        match &state.failure {
            Some(failure @ MirrorFailure::Disk(_)) => Some((
                failure.to_string(),
                Some("make room, or run opus-node limit --disk SIZE"),
            )),
            _ if state.since.elapsed() < UPDATE_PATIENCE => None,
            Some(failure) if !state.choice.is_whole => Some((
                format!("a part of the site is missing; {failure}"),
                Some("check the holders with opus-node app show"),
            )),
            _ if state.choice.served == Some(current) => None,
            Some(_) | None => Some((
                "visitors get an earlier release until the update has arrived".to_owned(),
                None,
            )),
        }
    }

    async fn first_release(&self) -> io::Result<Arc<SiteRelease>> {
        self.0.wake.notify_one();
        let mut states = self.0.state.subscribe();
        drop(
            timeout(
                FIRST_WAIT,
                states.wait_for(|state| state.served().is_some()),
            )
            .await,
        );

        let state = states.borrow();
        let silence = || MirrorFailure::Holders("none has answered yet".to_owned());
        state
            .served()
            .ok_or_else(|| io::Error::other(state.failure.clone().unwrap_or_else(silence)))
    }

    /// The releases of which browsers may have pages, also from another gateway.
    fn others(&self, choice: MirrorChoice) -> Vec<Digest> {
        let listed = &self.0.terms.borrow().listed;
        let before = choice.before.filter(|before| listed.contains(before));
        let others = [before, listed.get(1).copied(), choice.wanted].into_iter();
        others
            .filter(|&other| other != choice.served)
            .flatten()
            .collect()
    }

    /// Fetches and stores a piece, once for all who ask, and even if they leave.
    async fn fetch(&self, digest: Digest) -> <Flight as Future>::Output {
        let place = Arc::clone(&self.0.flight_places).acquire_owned().await;
        let start = || {
            let mirror = self.clone();
            let task = tokio::spawn(async move {
                let fetched = mirror.fetch_alone(digest).await;
                lock(&mirror.0.flights).remove(&digest);
                drop(place);
                fetched
            });
            task.map(|ended| ended.map_err(io::Error::other)?)
                .boxed()
                .shared()
        };

        let flight = lock(&self.0.flights)
            .entry(digest)
            .or_insert_with(start)
            .clone();
        flight.await
    }

    async fn fetch_alone(&self, digest: Digest) -> <Flight as Future>::Output {
        // An earlier flight may just have ended.
        if let Ok(bytes) = self.0.disk.piece(digest).await {
            return Ok((bytes, Ok(())));
        }

        let origin = self.0.terms.borrow().origin;
        let (bytes, supplier) = self.0.holders.piece(digest, origin).await?;
        lock(&self.0.suppliers).insert(key_of(digest), supplier);
        let stored = self.0.store.write(bytes.clone()).await;
        Ok((
            bytes,
            stored.map_err(|error| MirrorFailure::Disk(error.to_string())),
        ))
    }
}

impl PieceReader for SiteMirror {
    async fn piece(&self, digest: Digest) -> io::Result<Bytes> {
        if let Ok(bytes) = self.0.disk.piece(digest).await {
            return Ok(bytes);
        }
        let (bytes, _) = self.fetch(digest).await.map_err(io::Error::other)?;
        Ok(bytes)
    }

    fn open(&self, digest: Digest) -> Option<(File, usize)> {
        self.0.disk.open(digest)
    }

    fn read_ahead(&self) -> usize {
        if self.0.state.borrow().choice.is_whole {
            0
        } else {
            READ_AHEAD
        }
    }

    fn supplier(&self, digest: Digest) -> Option<HeaderValue> {
        lock(&self.0.suppliers).get(&key_of(digest)).cloned()
    }

    async fn other_releases(&self) -> Vec<Arc<SiteRelease>> {
        let choice = self.0.state.borrow().choice;
        let others = self.others(choice);
        let state = self.0.state.borrow();
        others
            .iter()
            .filter_map(|digest| state.loaded.get(digest).cloned())
            .collect()
    }
}

impl MirrorState {
    fn served(&self) -> Option<Arc<SiteRelease>> {
        self.loaded.get(&self.choice.served?).cloned()
    }
}

impl From<io::Error> for MirrorFailure {
    fn from(error: io::Error) -> Self {
        error
            .downcast()
            .unwrap_or_else(|error| Self::Holders(error.to_string()))
    }
}

fn key_of(digest: Digest) -> u64 {
    u64::from_le_bytes(digest.0.as_chunks().0[0])
}
