//! The signed specs that a node stores, so that applications survive a restart of all nodes.
//!
//! The site manager's directory is authoritative. Twice a second, the node compares it with the
//! journal `specs` and appends the difference. Retired specs stay, or an old version could return.
//! A spec includes its grant. Root announcements are not stored: a root lives only as long as its
//! source, and the boot count makes its next epoch higher.
//!
//! The same task stores the pinned short names, in the file `names`.

mod file;
mod names;

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use opus_config::state::StateDir;
use opus_core::OverlayId;
use opus_site::DirectoryCommand;
use opus_transport::task::lock;
use tokio::time::{MissedTickBehavior, interval, timeout};

pub use self::file::StorageProblem;
use self::{
    file::{Signed, SpecFile, SpecSummary},
    names::NameFile,
};
use crate::runtime::{Core, Handle, Level, Stopped};

/// Time between two comparisons with the directory.
const STORE_INTERVAL: Duration = Duration::from_millis(500);

/// Longest wait for the disk before a deployment is confirmed, or the node exits.
const FLUSH_LIMIT: Duration = Duration::from_secs(2);

/// Specs restored in one turn of the node's loop. Each costs a signature check.
const RESTORE_BATCH: usize = 64;

/// Owners remembered as local. Overflow: owners without a known spec are forgotten.
const OWNERS_MAX: usize = 1_024;

/// The stored specs. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Specs(Arc<SpecStore>);

#[derive(Debug, Default)]
struct SpecStore {
    /// The contents of the files that the node has not received yet.
    unrestored: Mutex<Vec<DirectoryCommand>>,
    /// `None`: the file is unreadable or of a newer release, and is left alone.
    file: Option<Arc<tokio::sync::Mutex<SpecFile>>>,
    local_owners: Mutex<BTreeSet<[u8; 32]>>,
    problem: Mutex<Option<StorageProblem>>,
    /// `None`: as for `file`.
    names: Option<Arc<tokio::sync::Mutex<NameFile>>>,
    names_problem: Mutex<Option<StorageProblem>>,
}

impl Specs {
    /// Reads the journal. A corrupt journal is reported as an event, and its intact records stay in
    /// force. A journal that cannot be read is left untouched, see [`Specs::problem`].
    pub async fn open(dir: &StateDir, network: &str, handle: &Handle) -> Self {
        let (dir, network) = (dir.clone(), network.to_owned());
        let opened = tokio::task::spawn_blocking(move || {
            (NameFile::open(&dir), SpecFile::open(&dir, &network))
        });
        let (names, specs) = opened.await.expect("reading the files does not panic");
        let mut inner = SpecStore::default();
        match names {
            Ok((file, local, warning)) => {
                if let Some(warning) = warning {
                    handle.event_log().record(Level::Warn, "state", warning);
                }
                lock(&inner.unrestored).push(DirectoryCommand::Restore(local));
                inner.names = Some(Arc::new(tokio::sync::Mutex::new(file)));
            }
            Err(problem) => report(&inner.names_problem, Some(problem), handle),
        }
        match specs {
            Ok((file, contents)) => {
                for report in contents.reports {
                    handle.event_log().record(Level::Warn, "state", report);
                }
                let specs = contents.specs.into_iter();
                lock(&inner.unrestored).extend(specs.map(DirectoryCommand::RestoreSpec));
                inner.local_owners = Mutex::new(file.owners().clone());
                inner.file = Some(Arc::new(tokio::sync::Mutex::new(file)));
            }
            Err(problem) => inner.problem = Mutex::new(Some(problem)),
        }
        Self(Arc::new(inner))
    }

    /// Passes the stored specs to the node, whose loop must be running. From then on, a task
    /// stores each spec that the node learns, until the loop ends.
    pub async fn restore(&self, handle: &Handle) {
        let specs = std::mem::take(&mut *lock(&self.0.unrestored));
        for batch in specs.chunks(RESTORE_BATCH) {
            let batch = batch.to_vec();
            // The site manager refuses specs beyond `limits.apps`, and the file keeps them.
            let deploy = |core: &mut Core| {
                for command in batch {
                    core.directory_command(command);
                }
            };
            if handle.ask(deploy).await.is_err() {
                return;
            }
        }
        let (specs, handle) = (self.clone(), handle.clone());
        opus_transport::task::spawn(async move {
            let mut ticks = interval(STORE_INTERVAL);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            let mut has_claimed = false;
            while specs.store(&handle).await.is_ok() {
                if !has_claimed {
                    let owners = specs.local_owners();
                    let claimed = handle.ask(move |core| core.claim_deployed(&owners));
                    has_claimed = claimed.await.unwrap_or_default();
                }
                ticks.tick().await;
            }
        });
    }

    /// Whether `owner` has deployed through this node's socket.
    pub(crate) fn is_local_owner(&self, owner: &[u8; 32]) -> bool {
        lock(&self.0.local_owners).contains(owner)
    }

    /// Records a deployment through this node's socket, and waits until it is on disk.
    pub async fn deployed_here(&self, owner: [u8; 32], handle: &Handle) {
        lock(&self.0.local_owners).insert(owner);
        self.flush(handle).await;
    }

    /// Stores all known specs now. Waits at most 2 s; [`Specs::problem`] reports a failure.
    pub async fn flush(&self, handle: &Handle) {
        drop(timeout(FLUSH_LIMIT, self.store(handle)).await);
    }

    /// Stores the pinned names now. Waits at most 2 s, and returns any failure.
    pub async fn flush_names(&self, handle: &Handle) -> Option<StorageProblem> {
        if timeout(FLUSH_LIMIT, self.store_names(handle))
            .await
            .is_err()
        {
            return Some(StorageProblem {
                cause: "the disk is slow to store the pinned names".to_owned(),
                fix: "opus-node doctor",
            });
        }
        lock(&self.0.names_problem).clone()
    }

    /// Public keys of the owners whose specs were deployed through this node's socket.
    pub fn local_owners(&self) -> BTreeSet<[u8; 32]> {
        lock(&self.0.local_owners).clone()
    }

    /// Why some specs are not on disk; `None` if all are.
    pub fn problem(&self) -> Option<StorageProblem> {
        let names = lock(&self.0.names_problem).clone();
        lock(&self.0.problem).clone().or(names)
    }

    async fn store(&self, handle: &Handle) -> Result<(), Stopped> {
        // Pins come first, so that no rival's spec is on disk without them.
        self.store_names(handle).await?;
        self.store_specs(handle).await
    }

    async fn store_names(&self, handle: &Handle) -> Result<(), Stopped> {
        let Some(file) = &self.0.names else {
            return Ok(());
        };
        let mut file = Arc::clone(file).lock_owned().await;
        let stored = file.revision();
        let changed = handle.ask(move |core| {
            let revision = core.site().local_revision();
            (revision != stored).then(|| (revision, core.site().local_directory()))
        });
        if let Some((revision, local)) = changed.await? {
            let written = tokio::task::spawn_blocking(move || file.write(revision, &local)).await;
            let problem = written.map_err(|_| Stopped)?.err();
            report(&self.0.names_problem, problem, handle);
        }
        Ok(())
    }

    async fn store_specs(&self, handle: &Handle) -> Result<(), Stopped> {
        let Some(file) = &self.0.file else {
            return Ok(());
        };
        let mut file = Arc::clone(file).lock_owned().await;
        let known = handle.ask(known).await?;
        let owners = self.bounded_owners(&known);
        let plan = file.plan(known, owners);
        let mut problem = plan.problem();
        if !plan.is_empty() {
            let needed = plan.overlays();
            let signed = handle.ask(move |core| signed(core, &needed)).await?;
            let written = tokio::task::spawn_blocking(move || file.write(&plan, signed)).await;
            problem = written.map_err(|_| Stopped)?.err().or(problem);
        }
        report(&self.0.problem, problem, handle);
        Ok(())
    }

    fn bounded_owners(&self, known: &[SpecSummary]) -> BTreeSet<[u8; 32]> {
        let mut owners = lock(&self.0.local_owners);
        if owners.len() > OWNERS_MAX {
            let active: BTreeSet<_> = known.iter().map(|spec| spec.owner).collect();
            owners.retain(|owner| active.contains(owner));
        }
        owners.clone()
    }
}

/// Replaces the `current` problem, and logs one that is new.
fn report(
    current: &Mutex<Option<StorageProblem>>,
    problem: Option<StorageProblem>,
    handle: &Handle,
) {
    let before = std::mem::replace(&mut *lock(current), problem.clone());
    if let (None, Some(problem)) = (before, problem) {
        handle
            .event_log()
            .record(Level::Warn, "state", problem.cause);
    }
}

fn known(core: &mut Core) -> Vec<SpecSummary> {
    core.site()
        .apps()
        .map(|row| SpecSummary::of(row.app))
        .collect()
}

/// Version and signed bytes of the specs of these overlays.
fn signed(core: &Core, needed: &BTreeSet<OverlayId>) -> Signed {
    let apps = core.site().apps().map(|row| row.app);
    apps.filter(|app| needed.contains(&app.overlay))
        .map(|app| (app.overlay, (app.precedence(), app.signed.encode())))
        .collect()
}
