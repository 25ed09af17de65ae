//! The state of hosted applications that the content store and the runner share.
//!
//! The store lists what this node must serve. The runner prepares each release, and its replicas
//! report their work.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use opus_apps::ContentKind;
use opus_content::PieceDir;
use opus_core::{OverlayId, Time};
use opus_fetch::Digest;
use opus_ipc::message::ContentReport;
use tokio::sync::watch;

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
    /// This node's permit to serve, if the spec requires one.
    pub permit: Option<Vec<u8>>,
}

/// The hosted applications of a node. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Hosting {
    held: watch::Sender<BTreeMap<OverlayId, Held>>,
    shared: Arc<Mutex<HostingState>>,
}

#[derive(Debug, Default)]
struct HostingState {
    /// One entry for each held application.
    runs: BTreeMap<OverlayId, RunState>,
    unable: BTreeSet<OverlayId>,
}

/// What the runner and the replica have reported.
#[derive(Clone, Debug, Default)]
pub(crate) struct RunState {
    pub(crate) serving: Option<Digest>,
    pub(crate) failure: Option<(Digest, String)>,
    pub(crate) report: Option<(Time, ContentReport)>,
}

impl Hosting {
    /// The applications that this node must attach.
    pub fn watch(&self) -> watch::Receiver<BTreeMap<OverlayId, Held>> {
        self.held.subscribe()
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

    /// The last release that was prepared successfully.
    pub fn serving(&self, app: OverlayId) -> Option<Digest> {
        self.state().runs.get(&app)?.serving
    }

    /// The latest report of the replica, and its time.
    pub fn last_report(&self, app: OverlayId) -> Option<(Time, ContentReport)> {
        self.state().runs.get(&app)?.report.clone()
    }

    /// Whether this node cannot hold or serve the current release, and so must get no slots.
    pub fn is_unable(&self, app: OverlayId) -> bool {
        self.state().unable.contains(&app)
    }

    fn state(&self) -> MutexGuard<'_, HostingState> {
        self.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
