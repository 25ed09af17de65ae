//! The state files at the start, and the data directory's limit while the node runs.

use std::time::Duration;

use opus_api::service::StartupWarning;
use opus_config::{
    Config,
    identity::{self, Identity},
    settings::Settings,
    state::{StateDir, doubt_stores, next_boot},
    wall_clock::since_1970,
};
use opus_runtime::{
    Handle, Level,
    ledger::{self, Ledger},
    programs::Programs,
};
use tokio::task::spawn_blocking;

use super::{RunError, anchors::Anchors, reach::PublicAddresses, uplink::StoredUplink};

/// Time between two measurements of the data directory.
const MEASURE_INTERVAL: Duration = Duration::from_secs(2);

/// Longest wait for the last records of the ledger.
const LEDGER_LIMIT: Duration = Duration::from_secs(2);

/// The contents of a data directory.
#[derive(Debug)]
pub(super) struct Files {
    pub(super) identity: Identity,
    /// Whether this start created the identity.
    pub(super) is_fresh: bool,
    /// Whether the directory is a copy, which may be outdated.
    pub(super) is_copied: bool,
    pub(super) boots: u32,
    pub(super) anchors: Anchors,
    pub(super) proven: PublicAddresses,
    pub(super) uplink: StoredUplink,
    pub(super) ledger: Ledger,
    /// Conditions that need the owner. They stay in `doctor` until the next start.
    pub(super) cautions: Vec<StartupWarning>,
    /// Conditions that the node has dealt with.
    events: Vec<(Level, String)>,
}

impl Files {
    /// Reads the directory, which must be locked, and counts the start.
    pub(super) fn open(dir: &StateDir, config: &Config) -> Result<Self, RunError> {
        let (identity, is_fresh) = Identity::load_or_create(&dir.path().join(identity::FILE))?;
        dir.enforce(config.limits.disk_bytes);
        let (mut events, mut cautions) = (Vec::new(), Vec::new());
        let boots = next_boot(dir, is_fresh, since_1970().as_secs())?;
        if boots.lost {
            let msg = "the boot count is missing or corrupt, and continues from the clock";
            events.push((Level::Info, msg.to_owned()));
        }
        if boots.is_copied {
            let msg = "the data directory was copied or restored; if it is older than the last \
                       run, check `shares`, `gateway`, `name` and `limit`";
            events.push((Level::Warn, msg.to_owned()));
            doubt_stores(dir, boots.count)?;
        }
        let (anchors, defect) = Anchors::load(dir.clone());
        events.extend(defect.map(|defect| (Level::Warn, defect)));
        let (ledger, report) = Ledger::open(dir, identity.secret(), &config.network);
        match &report {
            Some(report @ ledger::OpenReport::Corrupt { aside, .. }) => {
                let aside = aside.as_ref().map(|path| path.display());
                let aside = aside.map(|path| format!("; moved the file to {path}"));
                events.push((
                    Level::Warn,
                    format!("{report}{}", aside.unwrap_or_default()),
                ));
            }
            Some(report @ ledger::OpenReport::Closed(_)) => cautions.push(StartupWarning {
                name: "state",
                cause: report.to_string(),
                fix: "start the newer program, or move the file away".to_owned(),
            }),
            None => {}
        }
        Ok(Self {
            identity,
            is_fresh,
            is_copied: boots.is_copied,
            boots: boots.count,
            anchors,
            proven: PublicAddresses::load(dir.clone()),
            uplink: StoredUplink::load(dir.clone()),
            ledger,
            cautions,
            events,
        })
    }

    /// Reports the events of the start, and passes the ledger and the programs to the node.
    pub(super) async fn hand_over(&mut self, dir: &StateDir, handle: &Handle) {
        for (level, msg) in self.events.drain(..) {
            handle.event_log().record(level, "state", msg);
        }
        let ledger = self.ledger.clone();
        handle.order(move |core| core.set_ledger(ledger));
        let programs = Programs::below(dir);
        if let Ok(programs) = spawn_blocking(move || programs.read()).await {
            handle.order(move |core| programs.into_iter().for_each(|it| core.store_program(it)));
        }
    }

    /// Keeps the files up to date and within `limits.disk`. Never ends.
    pub(super) async fn keep(&mut self, dir: &StateDir, settings: &Settings, handle: &Handle) {
        tokio::join!(
            self.anchors.keep(handle),
            self.proven.keep(handle),
            self.uplink.keep(handle),
            seal_epochs(handle, &self.ledger),
            enforce_limit(dir, settings, &self.ledger),
        );
    }

    /// Waits for the last records of the ledger, up to [`LEDGER_LIMIT`].
    pub(super) async fn close(&self) {
        let flushed = tokio::time::timeout(LEDGER_LIMIT, self.ledger.flush()).await;
        if flushed.is_err() {
            tracing::warn!("the disk does not respond: the newest ledger records may be lost");
        }
    }
}

/// Requests a seal for each ledger epoch once it is on disk.
async fn seal_epochs(handle: &Handle, ledger: &Ledger) {
    let mut written = ledger.ended();
    while written.changed().await.is_ok() {
        if let Some(ended) = *written.borrow_and_update() {
            handle.order(move |core| core.close_epoch(ended));
        }
    }
}

async fn enforce_limit(dir: &StateDir, settings: &Settings, ledger: &Ledger) {
    let mut settings = settings.watch();
    loop {
        let limit = settings.borrow_and_update().limits.disk_bytes;
        let enforce = || {
            let dir = dir.clone();
            spawn_blocking(move || dir.enforce(limit))
        };
        drop(enforce().await);
        if dir.used_bytes() > limit || ledger.write_failure().is_some() {
            // The ledger compacts a file that is too long, and retries pending records.
            drop(tokio::time::timeout(LEDGER_LIMIT, ledger.flush()).await);
            drop(enforce().await);
        }
        tokio::select! {
            () = tokio::time::sleep(MEASURE_INTERVAL) => {}
            Ok(()) = settings.changed() => {}
        }
    }
}
