//! The state of the components on this node: the runner writes it, and the service reads it.

mod health;
mod logs;
mod replica;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use opus_core::{OverlayId, Time};
use opus_ipc::message::{Check, Failing};
use opus_swarm::Clock;
use opus_transport::task::lock;

use self::health::{Health, STABLE_AFTER};
pub use self::logs::printable;
pub use self::{
    health::RestartDelays,
    logs::{Log, LogPage},
    replica::NodeReplica,
};

/// Consecutive failures after which a component is reported as failing.
const FAILURES_REPORTED: u64 = 2;

/// Extra startup time for compiling WebAssembly, which happens at each start.
const COMPILE_TIMEOUT: Duration = Duration::from_secs(90);

/// Maximum logs kept of stopped components. Overflow: the oldest is dropped.
const ENDED_MAX: usize = 64;

/// Health, ports and output of each application's component. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Components(Arc<ComponentTable>);

#[derive(Debug)]
struct ComponentTable {
    clock: Clock,
    apps: Mutex<BTreeMap<OverlayId, ComponentStatus>>,
    sandbox: Mutex<Option<Check>>,
}

/// The observable state of an application's component.
#[derive(Debug, Default)]
struct ComponentStatus {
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

impl Components {
    /// An empty table.
    pub fn new(clock: Clock) -> Self {
        Self(Arc::new(ComponentTable {
            clock,
            apps: Mutex::default(),
            sandbox: Mutex::default(),
        }))
    }

    /// The log of an application's component. `None`: none has run here.
    pub fn log(&self, app: OverlayId) -> Option<Arc<Log>> {
        self.apps().get(&app).map(|app| Arc::clone(&app.log))
    }

    /// The log of an application that was deployed here, and may run only elsewhere.
    pub fn log_or_new(&self, app: OverlayId) -> Arc<Log> {
        Arc::clone(&self.apps().entry(app).or_default().log)
    }

    /// The TCP ports of an application's component, to be advertised.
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
        let now = self.0.clock.now();
        let apps = self.apps();
        let app = apps.get(&app)?;
        let (count, cause) = app.failures.clone()?;
        (count >= FAILURES_REPORTED && !app.is_stable(now)).then(|| Failing {
            count,
            cause,
            last_line: app.log.last_output(),
        })
    }

    /// Records a health report, with the next one due after `period`. A component that stops
    /// reporting is restarted.
    pub fn reported(&self, app: OverlayId, period: Duration) {
        let now = self.0.clock.now();
        let mut apps = self.apps();
        let health = apps.get_mut(&app).and_then(|app| app.health.as_mut());
        if let Some(health) = health {
            health.report(now, period);
        }
    }

    /// The check of `doctor` that programs can run confined. `None`: no programs may run.
    pub fn sandbox(&self) -> Option<Check> {
        lock(&self.0.sandbox).clone()
    }

    /// Records the result for [`Components::sandbox`].
    pub fn set_sandbox(&self, check: Option<Check>) {
        *lock(&self.0.sandbox) = check;
    }

    /// Marks an application as running, and returns its log.
    pub fn enter(&self, overlay: OverlayId) -> Arc<Log> {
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

    /// Marks an application's component as stopped.
    pub fn leave(&self, overlay: OverlayId) {
        if let Some(app) = self.apps().get_mut(&overlay) {
            (app.runs, app.port, app.health) = (false, None, None);
            (app.started, app.failures) = (None, None);
        }
    }

    /// Records a failure of the application's component.
    pub fn fail(&self, overlay: OverlayId, cause: &str) {
        let now = self.0.clock.now();
        if let Some(app) = self.apps().get_mut(&overlay) {
            let before = app.failures.take().filter(|_| !app.is_stable(now));
            let count = before.map_or(0, |(count, _)| count) + 1;
            (app.started, app.failures) = (None, Some((count, cause.to_owned())));
        }
    }

    /// Records the port that the component listens on.
    pub fn set_port(&self, overlay: OverlayId, port: u16, is_behind_gateways: bool) {
        if let Some(app) = self.apps().get_mut(&overlay) {
            (app.port, app.is_behind_gateways) = (Some(port), is_behind_gateways);
        }
    }

    /// Records the start of a process, which begins its deadline for attaching.
    pub fn begin(&self, overlay: OverlayId, compiles: bool) {
        // Compilation is slow on the fraction of a core that a slot provides.
        let longer = if compiles {
            COMPILE_TIMEOUT
        } else {
            Duration::ZERO
        };
        let now = self.0.clock.now();
        if let Some(app) = self.apps().get_mut(&overlay) {
            if app.is_stable(now) {
                app.failures = None;
            }
            (app.health, app.started) = (Some(Health::new(now + longer)), Some(now));
        }
    }

    /// Checks a component's health. Returns the cause of a failure.
    pub fn check_health(&self, overlay: OverlayId, attached: bool) -> Option<&'static str> {
        let now = self.0.clock.now();
        let mut apps = self.apps();
        apps.get_mut(&overlay)?
            .health
            .as_mut()?
            .check(now, attached)
    }

    fn apps(&self) -> MutexGuard<'_, BTreeMap<OverlayId, ComponentStatus>> {
        lock(&self.0.apps)
    }
}

impl ComponentStatus {
    fn is_stable(&self, now: Time) -> bool {
        self.started.is_some_and(|at| now - at >= STABLE_AFTER)
    }
}
