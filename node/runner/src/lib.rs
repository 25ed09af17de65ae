//! Runs components in the leased slots of this node.
//!
//! An application gets one process for all its slots here, if its spec names a program that the
//! operator approved (`lifecycle`). Native programs are selected by digest, never by a path from
//! another node. WebAssembly programs of trusted owners are fetched from other nodes and run by
//! `opus-apphost`.
//!
//! The process drops all rights that it does not need ([`confine`]). It reaches the node through a
//! private socket that is restricted to its application. If it exits early, exceeds its limits or
//! fails a health check, it restarts with exponential backoff. It stops when the lease ends, and
//! never outlives the node.
//!
//! A hosted application has the same lifecycle, but needs no lease: the node attaches its listener
//! (`replica`), and the first client starts its process (`standby`). A `site` needs none.
//!
//! The runner does not distribute native programs.
//!
//! Source: Opus 2 (the site manager starts replicas); `docs/operating/sandbox.md`.

pub mod confine;
mod desired;
mod directory;
mod group;
pub mod launch;
mod lifecycle;
mod outbound;
mod ports;
mod prepare;
mod probe;
mod process;
mod rate_limit;
mod replica;
pub mod service;
mod site;
mod slot;
mod socket;
mod standby;
mod supervise;
mod sys;
mod tenant;
mod usage;

use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

use opus_config::{
    settings::Settings,
    state::{COMPONENTS_DIR, StateDir},
};
use opus_core::{OverlayId, Time};
use opus_ipc::serve::Barred;
use opus_runtime::{Handle, Level, components::Components};
use opus_swarm::Clock;
use tokio::sync::{Mutex, OnceCell, watch};

use self::process::Spawner;

pub use self::{
    launch::digest,
    slot::{COMPILER_SLOTS, DISK_PER_SLOT, MEMORY_PER_SLOT, STACK_BYTES, THREADS_PER_SLOT},
};

/// Handle to the components of this node. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Runner(Arc<RunnerState>);

#[derive(Debug)]
struct RunnerState {
    handle: Handle,
    settings: Settings,
    dir: StateDir,
    /// Absolute path of the components' directory.
    root: PathBuf,
    barred: Barred,
    spawner: OnceLock<io::Result<Spawner>>,
    /// The parts of the sandbox that this system lacks, once a process has entered it.
    sandbox_gaps: OnceCell<Vec<String>>,
    /// Parent of the components' control groups, if this node may create them.
    groups: OnceLock<Option<PathBuf>>,
    components: Components,
    /// Hosted applications that run without a lease. Each receiver waits for a place among them.
    unleased: watch::Sender<BTreeSet<OverlayId>>,
    /// Held while a component is compiled.
    compiler: Mutex<()>,
    stop: watch::Sender<bool>,
}

impl Runner {
    /// A runner that runs nothing yet. It follows `apps.*`, `market.*` and the limits.
    pub fn new(handle: Handle, settings: Settings, dir: StateDir) -> Self {
        // A component has another working directory than the node.
        let root = std::path::absolute(dir.path());
        let root = root.unwrap_or_else(|_| dir.path().to_owned());
        Self(Arc::new(RunnerState {
            components: Components::new(handle.clock()),
            handle,
            settings,
            dir,
            root: root.join(COMPONENTS_DIR),
            barred: Barred::default(),
            spawner: OnceLock::new(),
            sandbox_gaps: OnceCell::new(),
            groups: OnceLock::new(),
            unleased: watch::Sender::default(),
            compiler: Mutex::default(),
            stop: watch::channel(false).0,
        }))
    }

    /// Stops all components gracefully.
    pub fn stop(&self) {
        self.0.stop.send_replace(true);
    }

    /// The component processes, which may use only their private sockets.
    pub fn barred(&self) -> &Barred {
        &self.0.barred
    }

    /// The state of the components, for the service.
    pub fn components(&self) -> &Components {
        &self.0.components
    }

    fn root(&self) -> &Path {
        &self.0.root
    }

    fn groups(&self) -> Option<&Path> {
        self.0.groups.get_or_init(group::home).as_deref()
    }

    fn spawner(&self) -> io::Result<&Spawner> {
        let start = || Spawner::start(self.0.barred.clone());
        let spawner = self.0.spawner.get_or_init(start).as_ref();
        spawner.map_err(|error| io::Error::other(format!("no component can start: {error}")))
    }

    /// Errors: no process can start in the sandbox.
    async fn sandbox_gaps(&self) -> io::Result<&Vec<String>> {
        self.spawner()?;
        self.0
            .sandbox_gaps
            .get_or_try_init(probe::sandbox_gaps)
            .await
    }

    fn clock(&self) -> Clock {
        self.0.handle.clock()
    }

    fn now(&self) -> Time {
        self.clock().now()
    }

    fn report_event(&self, msg: String) {
        self.0
            .handle
            .event_log()
            .record(Level::Info, "component", msg);
    }
}
