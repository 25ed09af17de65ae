//! Runs [`opus_store`] in a node: follows the specs, and provides the network and the disk.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use futures::future::BoxFuture;
use opus_apps::{Precedence, Spec};
use opus_config::{state::StateDir, wall_clock};
use opus_core::{NodeId, OverlayId};
use opus_store::{Environment, LinkError, StoreFile, StoreLane, Stores};
pub use opus_store::{RestoredCopy, StoreApp, StoreId};
use opus_transport::task::{lock, spawn};
use tokio::{task::spawn_blocking, time::sleep};

pub use self::files::stopped::StoppedStores;
use self::{files::StoreFiles, links::Links};
use crate::{
    runtime::{Core, Handle, Level, Stopped},
    specs::Specs,
    sys,
};

mod files;
mod frames;
mod inbound;
mod links;

/// Interval between two looks at the specs, and the same while no copy runs here.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between two looks at the files, while the specs stay the same.
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);

/// The stores of a node with a data directory.
#[derive(Debug)]
pub struct NodeStores {
    pub stores: Arc<Stores>,
    pub env: Arc<NodeEnvironment>,
    /// Locked during a refresh.
    known: tokio::sync::Mutex<KnownApps>,
    /// The specs that [`Self::stores`] has.
    versions: Mutex<BTreeMap<OverlayId, Precedence>>,
    /// The names by which programs have found a store since the last refresh.
    named: Mutex<BTreeMap<String, Arc<StoreApp>>>,
}

#[derive(Debug, Default)]
struct KnownApps {
    /// Bounded by the directory of specs and by the files.
    apps: BTreeMap<OverlayId, Arc<StoreApp>>,
    swept_at: Option<Duration>,
}

#[derive(Debug)]
pub struct NodeEnvironment {
    handle: Handle,
    network: String,
    specs: Option<Specs>,
    files: Arc<StoreFiles>,
    links: Links,
}

/// A spec that has or had a store.
struct SpecRow {
    precedence: Precedence,
    is_banned: bool,
    /// The owner and the spec, if they are new.
    changed: Option<([u8; 32], Spec)>,
}

impl NodeStores {
    /// Starts the tasks, which end with the event loop.
    pub fn start(
        handle: &Handle,
        state: StateDir,
        network: String,
        specs: Option<Specs>,
    ) -> Arc<Self> {
        let env = Arc::new(NodeEnvironment {
            handle: handle.clone(),
            network,
            specs,
            files: Arc::new(StoreFiles::new(state)),
            links: Links::new(handle.clone()),
        });
        let this = Arc::new(Self {
            stores: Arc::new(Stores::new(Arc::<NodeEnvironment>::clone(&env))),
            env,
            known: tokio::sync::Mutex::default(),
            versions: Mutex::default(),
            named: Mutex::default(),
        });

        spawn(inbound::serve(handle.clone(), Arc::clone(&this.stores)));
        let polled = Arc::clone(&this);
        spawn(async move {
            while polled.refresh().await.is_ok() {
                let is_idle = polled.stores.running().is_empty();
                sleep(if is_idle {
                    IDLE_INTERVAL
                } else {
                    POLL_INTERVAL
                })
                .await;
            }
        });
        this
    }

    /// The store that [`Self::app`] has just found by `name`. This spares a busy program's calls
    /// their turn in the event loop.
    pub fn recent(&self, name: &str) -> Option<Arc<StoreApp>> {
        lock(&self.named).get(name).cloned()
    }

    /// Must be called when a command has changed a spec or a name.
    pub fn forget_recent(&self) {
        lock(&self.named).clear();
    }

    /// The store of the application `name`, whose spec has at least `precedence`.
    pub async fn app(
        &self,
        name: &str,
        overlay: OverlayId,
        precedence: Precedence,
        has_table: bool,
    ) -> Result<Option<Arc<StoreApp>>, Stopped> {
        let known = lock(&self.versions).get(&overlay).copied();
        if known.map_or(has_table, |known| known < precedence) {
            self.refresh().await?;
        }
        let app = self.stores.app(overlay);
        lock(&self.named).extend(app.clone().map(|app| (name.to_owned(), app)));
        Ok(app)
    }

    /// Whether the operator must hear of this store's problems. Any owner can name any node, so
    /// being named is not enough.
    pub(crate) fn is_concerned(&self, app: &StoreApp) -> bool {
        let is_own = self.env.is_local_owner(&app.owner) && app.trusts(self.env.me());
        is_own || self.env.files.has_any(app.id().overlay)
    }

    /// The live stores that this node hosts, or that its owner has deployed.
    pub fn shown_apps(&self) -> Vec<Arc<StoreApp>> {
        let mut apps = self.stores.apps();
        apps.retain(|app| !app.spec.retired && app.trusts(self.env.me()) && self.is_concerned(app));
        apps
    }

    fn holds_store_of_others(&self) -> bool {
        let running = self.stores.running().into_iter();
        let mut apps = running.filter_map(|store| self.stores.app(store.overlay));
        apps.any(|app| !self.env.is_local_owner(&app.owner))
    }

    async fn refresh(&self) -> Result<(), Stopped> {
        let mut known = self.known.lock().await;
        if known.swept_at.is_none() {
            let files = Arc::clone(&self.env.files);
            known.apps = spawn_blocking(move || files.load())
                .await
                .map_err(|_| Stopped)?;
        }

        let versions = lock(&self.versions).clone();
        let overlays = known.apps.keys().copied().collect();
        let holds_others = self.holds_store_of_others();
        let rows = self.env.handle.ask(move |core| {
            core.set_holds_store_of_others(holds_others);
            spec_rows(core, &overlays, &versions)
        });
        let rows = rows.await?;
        let has_changed = rows.values().any(|row| row.changed.is_some());

        // A full directory may evict a spec, which must not stop a store.
        known
            .apps
            .retain(|overlay, app| rows.contains_key(overlay) || self.is_concerned(app));
        let mut versions = BTreeMap::new();
        let mut banned = BTreeSet::new();
        for (overlay, row) in rows {
            versions.insert(overlay, row.precedence);
            if row.is_banned && self.env.files.has_any(overlay) {
                banned.insert(overlay);
            }

            let earlier = known.apps.get(&overlay).map(Arc::as_ref);
            let app = row
                .changed
                .and_then(|(owner, spec)| StoreApp::after(earlier, owner, spec));
            known.apps.extend(app.map(|app| (overlay, Arc::new(app))));
        }

        // A banned store returns once its files are gone, and then refuses to be a host.
        let mut apps = known.apps.clone();
        apps.retain(|overlay, _| !banned.contains(overlay));
        self.stores.set_apps(apps);
        *lock(&self.versions) = versions;
        self.forget_recent();

        let now = self.env.now();
        let is_due = known
            .swept_at
            .is_none_or(|at| now.saturating_sub(at) >= SWEEP_INTERVAL);
        if has_changed || is_due || !banned.is_empty() {
            known.swept_at = Some(now);
            self.sweep(&known.apps, banned).await;
        }
        Ok(())
    }

    async fn sweep(&self, apps: &BTreeMap<OverlayId, Arc<StoreApp>>, banned: BTreeSet<OverlayId>) {
        let mut kept = apps.clone();
        kept.retain(|_, app| self.is_concerned(app));
        let (files, running) = (Arc::clone(&self.env.files), self.stores.running());
        if kept.is_empty() && files.is_empty() {
            return;
        }

        let running = running
            .into_iter()
            .map(|store| (store, self.stores.is_whole(store)));
        let running = running.collect();
        let swept = spawn_blocking(move || files.sweep(&kept, &running, &banned));
        for message in swept.await.unwrap_or_default() {
            self.env.warn(message);
        }
    }
}

impl NodeEnvironment {
    /// Holds the room for a store with this quota. Errors: `limits.disk` has none, and the fix.
    pub fn promise_room(&self, overlay: OverlayId, bytes_max: u64) -> Result<(), String> {
        self.files
            .promise_room(overlay, bytes_max)
            .map_err(|missing| {
                let missing = opus_config::units::about(missing);
                format!(
                    "it lacks {missing} of disk to reserve three times the quota; raise `opus-node \
                 limit --disk` there, or lower --state-max"
                )
            })
    }

    fn is_local_owner(&self, owner: &[u8; 32]) -> bool {
        self.specs
            .as_ref()
            .is_some_and(|specs| specs.is_local_owner(owner))
    }
}

impl Environment for NodeEnvironment {
    fn me(&self) -> NodeId {
        self.handle.me()
    }

    fn network(&self) -> &str {
        &self.network
    }

    fn now(&self) -> Duration {
        sys::time_with_sleep()
    }

    fn unix_s(&self) -> u64 {
        wall_clock::since_1970().as_secs()
    }

    fn random(&self) -> u64 {
        let random = rand::TryRng::try_next_u64(&mut rand::rngs::SysRng);
        random.expect("the system has provided random numbers since the start")
    }

    fn send(
        &self,
        peer: NodeId,
        lane: StoreLane,
        request: Bytes,
        patience: Duration,
    ) -> BoxFuture<'static, Result<Bytes, LinkError>> {
        self.links.send(peer, lane, request, patience)
    }

    fn run_blocking(&self, job: Box<dyn FnOnce() + Send>) {
        spawn_blocking(job);
    }

    fn consent(
        &self,
        overlay: OverlayId,
        owner: [u8; 32],
        bytes_max: u64,
    ) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let policy = self.handle.ask(move |core| {
                (
                    core.is_banned(overlay),
                    core.will_host_store(overlay, &owner),
                )
            });
            let (is_banned, is_willing) = policy.await.map_err(|stopped| stopped.to_string())?;

            if is_banned {
                Err("its operator has banned the application".to_owned())
            } else if is_willing || self.is_local_owner(&owner) {
                self.promise_room(overlay, bytes_max)
            } else {
                Err(
                    "it does not host this application; run `opus-node limit --hosting all` there"
                        .to_owned(),
                )
            }
        })
    }

    fn admit_founded(&self, store: StoreId, bytes_max: u64) {
        self.files.admit_founded(store, bytes_max);
    }

    fn check_size(&self, store: StoreId) -> io::Result<()> {
        if self.files.is_overfull(store) {
            let cause = "its file has outgrown its reservation and the disk limit; raise \
                         `opus-node limit --disk` there";
            return Err(io::Error::new(io::ErrorKind::QuotaExceeded, cause));
        }
        Ok(())
    }

    fn has_file(&self, store: StoreId) -> bool {
        self.files.exists(store)
    }

    fn open_file(&self, store: StoreId) -> io::Result<StoreFile> {
        self.files.open(store)
    }

    fn set_aside(&self, store: StoreId) -> io::Result<()> {
        self.files.set_aside(store)
    }

    fn delete_file(&self, store: StoreId) -> io::Result<()> {
        self.files.delete(store)
    }

    fn open_spares(&self, overlay: OverlayId) -> Vec<(StoreId, StoreFile)> {
        self.files.open_all(overlay)
    }

    fn warn(&self, message: String) {
        self.handle
            .event_log()
            .record(Level::Warn, "state", message);
    }
}

/// The specs that have a table, or are among `overlays`.
fn spec_rows(
    core: &Core,
    overlays: &BTreeSet<OverlayId>,
    versions: &BTreeMap<OverlayId, Precedence>,
) -> BTreeMap<OverlayId, SpecRow> {
    let apps = core.site().apps().map(|row| row.app);
    let apps = apps.filter(|app| app.spec.state.is_some() || overlays.contains(&app.overlay));

    let rows = apps.map(|app| {
        let precedence = app.precedence();
        let is_new = versions.get(&app.overlay) != Some(&precedence);
        let row = SpecRow {
            precedence,
            is_banned: core.is_banned(app.overlay),
            changed: is_new.then(|| (*app.signed.owner(), app.spec.clone())),
        };
        (app.overlay, row)
    });
    rows.collect()
}
