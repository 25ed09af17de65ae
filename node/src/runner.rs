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
//! The runner does not distribute native programs.
//!
//! Source: Opus 2 (the site manager starts replicas); `docs/operations.md`.

pub mod confine;
#[cfg(not(target_os = "linux"))]
#[path = "runner/confine_elsewhere.rs"]
pub mod confine;
mod desired;
mod directory;
mod group;
pub mod launch;
mod lifecycle;
mod ports;
mod process;
mod rate_limit;
#[cfg(target_os = "linux")]
mod slot;
mod supervise;
mod usage;

use std::{
    io,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

use opus_config::{
    settings::Settings,
    state::{COMPONENTS_DIR, StateDir},
};
use opus_core::Time;
use opus_ipc::serve::Barred;
use opus_runtime::{Handle, Level, components::Components};
use opus_swarm::Clock;
use tokio::sync::watch;

use self::process::Spawner;

pub use self::{
    launch::digest,
    slot::{DISK_PER_SLOT, MEMORY_PER_SLOT, STACK_BYTES, THREADS_PER_SLOT},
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
    spawner: OnceLock<Spawner>,
    /// Parent of the components' control groups, if this node may create them.
    groups: OnceLock<Option<PathBuf>>,
    components: Components,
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
            groups: OnceLock::new(),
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

    fn report_event(&self, msg: String) {
        self.0
            .handle
            .event_log()
            .record(Level::Info, "component", msg);
    }
}
