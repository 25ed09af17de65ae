//! The runner: leases of this node's slots become running components.
//!
//! An application that has slots here, and whose spec names a program that the operator approved,
//! gets one process for all its slots (`life`). Its program is found by its digest, never by what
//! others say of its place. A program of WebAssembly comes from other nodes instead, and a program
//! beside this one runs it (`opus-apphost`), if the operator lets its owner. The process gives up
//! all rights that it does not need ([`confine`]) and speaks to the node by a socket of its own,
//! where it may name its application alone. When it ends too early, uses too much or does not do
//! its work, it starts again, ever later. When the lease is over, it ends; and it never outlives
//! the node.
//!
//! What it does not do: bring native programs to the node.
//!
//! Source: Opus 2 (the site manager starts replicas); `docs/components.md`.

#[cfg(target_os = "linux")]
pub mod confine;
#[cfg(not(target_os = "linux"))]
#[path = "runner/confine_elsewhere.rs"]
pub mod confine;
mod group;
mod health;
pub mod launch;
mod life;
mod logs;
mod paced;
mod place;
mod ports;
mod process;
mod supervise;
mod usage;
mod wanted;

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    time::Duration,
};

use opus_core::{OverlayId, Time};
use opus_ipc::serve::{About, Barred};
use opus_swarm::Clock;
use tokio::{sync::watch, task::JoinHandle};

pub use self::logs::{Log, Told};
use self::{
    health::{Health, STABLE_AFTER},
    process::Spawner,
    supervise::Supervisor,
};
use crate::{
    runtime::{Handle, Level},
    service::NodeService,
    settings::Settings,
    state::{COMPONENTS_DIR, StateDir},
};

/// Memory of its own that a component has for each slot, bytes.
pub const MEMORY_PER_SLOT: u64 = 128 << 20;
/// Its files, bytes.
pub const DISK_PER_SLOT: u64 = 16 << 20;
/// Its threads, in addition to the main thread.
pub const THREADS_PER_SLOT: u64 = 64;
/// The usual size of a stack, bytes. Only the pages that a thread touches count as memory.
pub const STACK_BYTES: u64 = 8 << 20;

/// A component that failed this many times in a row keeps failing.
const FAILURES_REPORTED: u64 = 2;

/// WebAssembly is compiled at each start, for so long at most.
const COMPILING: Duration = Duration::from_secs(90);

/// Applications whose log is kept after their end. Overflow: one that has ended goes.
const ENDED_MAX: usize = 64;

/// A component that has slots and keeps failing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failing {
    /// Consecutive failures.
    pub count: u64,
    /// Cause of the last failure.
    pub cause: String,
    /// Last line that the program printed, without control characters.
    pub last_line: Option<String>,
}

/// What runs for applications at this node. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Runner(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    handle: Handle,
    settings: Settings,
    dir: StateDir,
    /// Absolute path of the components' directory.
    root: PathBuf,
    barred: Barred,
    spawner: OnceLock<Spawner>,
    /// Parent of the components' control groups, if this node may create them.
    groups: OnceLock<Option<PathBuf>>,
    apps: Mutex<BTreeMap<OverlayId, App>>,
    /// Features of the sandbox that this system lacks. `None`: no programs may run.
    missing: Mutex<Option<Vec<String>>>,
    stop: watch::Sender<bool>,
}

/// What others may know of an application's component.
#[derive(Debug, Default)]
struct App {
    log: Arc<Log>,
    runs: bool,
    port: Option<u16>,
    /// The port is on loopback because of a traffic limit.
    is_behind_gateways: bool,
    health: Option<Health>,
    /// When the running process started.
    started: Option<Time>,
    /// Number of consecutive failures, and the cause of the last one.
    failures: Option<(u64, String)>,
}

impl Runner {
    /// A runner that runs nothing yet. It follows `apps.*`, `market.*` and the limits.
    pub fn new(handle: Handle, settings: Settings, dir: StateDir) -> Self {
        // A component has another working directory than the node.
        let root = std::path::absolute(dir.path());
        let root = root.unwrap_or_else(|_| dir.path().to_owned());
        Self(Arc::new(Inner {
            handle,
            settings,
            dir,
            root: root.join(COMPONENTS_DIR),
            barred: Barred::default(),
            spawner: OnceLock::new(),
            groups: OnceLock::new(),
            apps: Mutex::default(),
            missing: Mutex::default(),
            stop: watch::channel(false).0,
        }))
    }

    /// Removes the files that a killed node left, and runs the components that the owner approves.
    /// The task ends after [`Runner::stop`], when no component is left.
    pub fn start(&self, service: NodeService, about: About) -> JoinHandle<()> {
        tokio::spawn(Supervisor::new(self.clone(), service, about).run())
    }

    /// Ends all components, each with its notice.
    pub fn stop(&self) {
        self.0.stop.send_replace(true);
    }

    /// Processes that have a socket of their own, and no other.
    pub fn barred(&self) -> &Barred {
        &self.0.barred
    }

    /// What the component of an application printed; `None`: none ran here.
    pub fn log(&self, app: OverlayId) -> Option<Arc<Log>> {
        self.apps().get(&app).map(|app| Arc::clone(&app.log))
    }

    /// TCP ports at which an application's component here is asked, for who advertises them.
    pub fn ports_of(&self, app: OverlayId) -> Vec<u16> {
        let apps = self.apps();
        apps.get(&app)
            .and_then(|app| app.port)
            .into_iter()
            .collect()
    }

    /// Whether clients on other machines reach an application's component only through gateways.
    /// Its port must not be advertised then.
    pub fn is_behind_gateways(&self, app: OverlayId) -> bool {
        self.apps()
            .get(&app)
            .is_some_and(|it| it.is_behind_gateways)
    }

    /// The failures of an application's component, if it has slots here and keeps failing.
    pub fn failing(&self, app: OverlayId) -> Option<Failing> {
        let now = self.now();
        let apps = self.apps();
        let app = apps.get(&app)?;
        let (count, cause) = app.failures.clone()?;
        (count >= FAILURES_REPORTED && !app.is_stable(now)).then(|| Failing {
            count,
            cause,
            last_line: app.log.last_output(),
        })
    }

    /// The component says that it is well, and will again after `period`. One that falls silent
    /// after that starts again.
    pub fn reported(&self, app: OverlayId, period: Duration) {
        let now = self.now();
        let mut apps = self.apps();
        let health = apps.get_mut(&app).and_then(|app| app.health.as_mut());
        if let Some(health) = health {
            health.report(now, period);
        }
    }

    /// Walls between components and this system that it lacks, each in a sentence.
    pub fn missing(&self) -> Option<Vec<String>> {
        lock(&self.0.missing).clone()
    }

    /// The log of an application that begins to run, perhaps again.
    fn enter(&self, overlay: OverlayId) -> Arc<Log> {
        let mut apps = self.apps();
        let ended = apps.iter().filter(|(_, app)| !app.runs);
        let oldest = ended.clone().min_by_key(|(_, app)| app.log.last());
        let oldest = oldest.map(|(overlay, _)| *overlay);
        if let Some(oldest) = oldest.filter(|_| ended.count() > ENDED_MAX) {
            apps.remove(&oldest);
        }
        let app = apps.entry(overlay).or_default();
        app.runs = true;
        Arc::clone(&app.log)
    }

    /// The application's component is over for good.
    fn leave(&self, overlay: OverlayId) {
        if let Some(app) = self.apps().get_mut(&overlay) {
            (app.runs, app.port, app.health) = (false, None, None);
            (app.started, app.failures) = (None, None);
        }
    }

    /// Records a failure of the application's component.
    fn fail(&self, overlay: OverlayId, cause: &str) {
        let now = self.now();
        if let Some(app) = self.apps().get_mut(&overlay) {
            let before = app.failures.take().filter(|_| !app.is_stable(now));
            let count = before.map_or(0, |(count, _)| count) + 1;
            (app.started, app.failures) = (None, Some((count, cause.to_owned())));
        }
    }

    fn set_port(&self, overlay: OverlayId, port: u16, is_behind_gateways: bool) {
        if let Some(app) = self.apps().get_mut(&overlay) {
            (app.port, app.is_behind_gateways) = (Some(port), is_behind_gateways);
        }
    }

    /// A process begins: it has time to attach.
    fn begin(&self, overlay: OverlayId, compiles: bool) {
        // A slot is a slice of a core, and it has to do for that first.
        let longer = if compiles { COMPILING } else { Duration::ZERO };
        let now = self.now();
        if let Some(app) = self.apps().get_mut(&overlay) {
            if app.is_stable(now) {
                app.failures = None;
            }
            (app.health, app.started) = (Some(Health::new(now + longer)), Some(now));
        }
    }

    /// What is wrong with a component, if something is.
    fn look(&self, overlay: OverlayId, attached: bool) -> Option<&'static str> {
        let now = self.now();
        let mut apps = self.apps();
        apps.get_mut(&overlay)?.health.as_mut()?.look(now, attached)
    }

    fn root(&self) -> &Path {
        &self.0.root
    }

    fn groups(&self) -> Option<&Path> {
        self.0.groups.get()?.as_deref()
    }

    fn spawner(&self) -> io::Result<&Spawner> {
        let spawner = self.0.spawner.get();
        spawner.ok_or_else(|| io::Error::other("the runner has not started"))
    }

    fn clock(&self) -> Clock {
        self.0.handle.clock()
    }

    fn now(&self) -> Time {
        self.clock().now()
    }

    fn tell(&self, msg: String) {
        self.0.handle.tellers().tell(Level::Info, "component", msg);
    }

    fn apps(&self) -> MutexGuard<'_, BTreeMap<OverlayId, App>> {
        lock(&self.0.apps)
    }
}

impl App {
    fn is_stable(&self, now: Time) -> bool {
        self.started.is_some_and(|at| now - at >= STABLE_AFTER)
    }
}

fn lock<T>(of: &Mutex<T>) -> MutexGuard<'_, T> {
    of.lock().unwrap_or_else(PoisonError::into_inner)
}

/// BLAKE3 of what is in a file.
pub fn digest(file: &std::fs::File) -> io::Result<[u8; 32]> {
    let mut hasher = blake3::Hasher::new();
    hasher.update_reader(file)?;
    Ok(*hasher.finalize().as_bytes())
}
