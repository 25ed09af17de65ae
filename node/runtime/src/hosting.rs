//! The state of hosted applications that the content store and the runner share.
//!
//! The store lists what this node must serve. The runner prepares each release, and its replicas
//! report their work.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use opus_apps::ContentKind;
use opus_content::PieceDir;
use opus_core::{OverlayId, Time};
use opus_fetch::Digest;
use opus_ipc::message::ContentReport;
use opus_places::{Admission, Claimant, HeldPlace, Places};
use tokio::sync::{mpsc, oneshot, watch};

pub(crate) use self::mirror_store::MirrorJob;
pub use self::{
    mirror_store::{MirrorRecord, MirrorStore},
    site_host::SiteHost,
};

mod mirror_store;
mod site_host;

/// The wait for a piece from another holder: 20 s.
const OBTAIN_POLLS: u32 = 400;
const OBTAIN_INTERVAL: Duration = Duration::from_millis(50);

/// The connections that a hosted replica serves at once. It cannot tell the node's clients apart.
const CONNECTIONS_MAX: usize = 512;
const PLACE_INTERVAL: Duration = Duration::from_millis(20);

/// An application that this node must attach as a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Held {
    /// `name.owner`.
    pub app: String,
    /// Its pieces, at an absolute path.
    pub dir: PieceDir,
    /// The kind of the release.
    pub kind: ContentKind,
    /// The release to prepare. A component is whole, while a site may still lack files.
    pub manifest: Digest,
    /// The releases before it, whose files with a hash in their names a site still serves.
    pub earlier: Vec<Digest>,
    /// This node's permit to serve, if the spec requires one.
    pub permit: Option<Vec<u8>>,
}

/// The hosted applications of a node. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Hosting {
    held: watch::Sender<BTreeMap<OverlayId, Held>>,
    shared: Arc<Mutex<HostingState>>,
    /// The connections to all sites.
    site_clients: Admission,
    /// Signals a new spec of a mirrored site.
    mirrored_specs: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct HostingState {
    /// One entry for each held application.
    runs: BTreeMap<OverlayId, RunState>,
    unable: BTreeSet<OverlayId>,
    /// The store's queue, if the node has a data directory.
    jobs: Option<mpsc::Sender<StoreJob>>,
}

/// Work for the content store.
#[derive(Debug)]
pub enum StoreJob {
    Machine(opus_fetch::Event),
    /// Pieces from the owner.
    Put(OverlayId, Vec<Bytes>, oneshot::Sender<io::Result<()>>),
    /// Tests whether a piece is on disk, and otherwise has it fetched first.
    Want(OverlayId, Digest, oneshot::Sender<bool>),
    /// A user waits for the roster.
    Watch(OverlayId),
    Mirror(OverlayId, MirrorJob),
}

/// What the runner and the replica have reported.
#[derive(Clone, Debug, Default)]
pub(crate) struct RunState {
    pub(crate) serving: Option<Digest>,
    pub(crate) failure: Option<(Digest, String)>,
    pub(crate) report: Option<(Time, ContentReport)>,
    /// The counters of all processes so far.
    pub(crate) totals: ContentReport,
    /// The node's connections to the replica.
    connections: Places,
}

impl RunState {
    /// The result of preparing `manifest`, if that was the last attempt.
    pub(crate) fn result(&self, manifest: Digest) -> Option<Result<(), &str>> {
        match &self.failure {
            Some((failed, cause)) => (*failed == manifest).then_some(Err(cause)),
            None => (self.serving == Some(manifest)).then_some(Ok(())),
        }
    }
}

impl Hosting {
    /// The applications that this node must attach.
    pub fn watch(&self) -> watch::Receiver<BTreeMap<OverlayId, Held>> {
        self.held.subscribe()
    }

    pub fn mirror(&self, app: OverlayId) -> MirrorStore {
        MirrorStore {
            hosting: self.clone(),
            app,
        }
    }

    /// Changes whenever the spec of a mirrored site does.
    pub const fn mirrored_specs(&self) -> &watch::Sender<()> {
        &self.mirrored_specs
    }

    /// Records whether a release can be served. After a failure, the previous one stays in service.
    pub fn prepared(&self, app: OverlayId, manifest: Digest, result: Result<(), String>) {
        if let Some(run) = self.state().runs.get_mut(&app) {
            if result.is_ok() {
                run.serving = Some(manifest);
            }
            run.failure = result.err().map(|cause| (manifest, cause));
        }
    }

    /// Verifies a piece, and fetches it if it is missing or damaged. Returns whether it is on disk.
    pub async fn obtain(&self, app: OverlayId, piece: Digest) -> bool {
        let Some(jobs) = self.jobs() else {
            return false;
        };
        for _ in 0..OBTAIN_POLLS {
            let (reply, is_stored) = oneshot::channel();
            drop(jobs.send(StoreJob::Want(app, piece, reply)).await);
            match is_stored.await {
                Ok(false) => tokio::time::sleep(OBTAIN_INTERVAL).await,
                result => return result.is_ok(),
            }
        }
        false
    }

    /// Waits for a place among the connections of a replica. `None`: `app` is not hosted here.
    pub(crate) async fn admit(&self, app: OverlayId, claimant: Claimant) -> Option<HeldPlace> {
        let places = self.state().runs.get(&app)?.connections.clone();
        loop {
            if let Some(place) = places.take(claimant, CONNECTIONS_MAX) {
                return Some(place);
            }
            tokio::time::sleep(PLACE_INTERVAL).await;
        }
    }

    /// The last release that was prepared successfully.
    pub fn serving(&self, app: OverlayId) -> Option<Digest> {
        self.state().runs.get(&app)?.serving
    }

    /// Whether this node cannot hold or serve the current release, and so must get no slots.
    pub fn is_unable(&self, app: OverlayId) -> bool {
        self.state().unable.contains(&app)
    }

    /// Records the report of a replica, and returns the release that it must serve.
    pub fn on_report(&self, now: Time, app: OverlayId, report: ContentReport) -> Option<Digest> {
        let mut state = self.state();
        let run = state.runs.get_mut(&app)?;
        // A lower count comes from a new process.
        let last = run
            .report
            .take()
            .map(|it| it.1)
            .filter(|it| it.requests <= report.requests);
        let last = last.unwrap_or_default();
        for (total, new, old) in [
            (&mut run.totals.requests, report.requests, last.requests),
            (&mut run.totals.errors, report.errors, last.errors),
            (
                &mut run.totals.latency_us,
                report.latency_us,
                last.latency_us,
            ),
        ] {
            *total = total.saturating_add(new.saturating_sub(old));
        }
        run.report = Some((now, report));
        run.serving
    }

    pub(crate) fn run_state(&self, app: OverlayId) -> RunState {
        self.state().runs.get(&app).cloned().unwrap_or_default()
    }

    pub(crate) fn publish(&self, held: BTreeMap<OverlayId, Held>, unable: BTreeSet<OverlayId>) {
        let mut state = self.state();
        state.unable = unable;
        state.runs.retain(|app, _| held.contains_key(app));
        for &app in held.keys() {
            state.runs.entry(app).or_default();
        }
        drop(state);
        if *self.held.borrow() != held {
            self.held.send_replace(held);
        }
    }

    pub(crate) fn set_jobs(&self, jobs: mpsc::Sender<StoreJob>) {
        self.state().jobs = Some(jobs);
    }

    pub fn jobs(&self) -> Option<mpsc::Sender<StoreJob>> {
        self.state().jobs.clone()
    }

    fn state(&self) -> MutexGuard<'_, HostingState> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
