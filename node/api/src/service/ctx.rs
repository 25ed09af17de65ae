//! The state that all methods of the service share: the node and the process around it.

use std::{fmt, path::PathBuf, sync::Arc};

use opus_config::Config;
use opus_ipc::message::{Check, Code, Fault};
use opus_runtime::{
    Handle, Level, components::Components, direct::Direct, ledger::Ledger, limits::Limiter,
    permits::PermitStore, stores::NodeStores, survey::Surveys, tunnel::Tunnels,
};

use super::{flow_ends::FlowEnds, shares::KeptShares, slow_clients::SlowClients};

/// The shared part of the service.
#[derive(Debug)]
pub(super) struct ServiceCtx {
    pub(super) handle: Handle,
    pub(super) process: ProcessInfo,
    pub(super) direct: Arc<Direct>,
    pub(super) flow_ends: FlowEnds,
    pub(super) surveys: Arc<Surveys>,
    /// `None` without a data directory.
    pub(super) stores: Option<Arc<NodeStores>>,
    pub(super) pings: tokio::sync::Semaphore,
    pub(super) tunnels: Tunnels,
    pub(super) slow_clients: SlowClients,
}

impl ServiceCtx {
    pub(super) fn shares(&self) -> Result<&KeptShares, Fault> {
        let msg = "this node runs inside another program, and keeps no shares";
        self.process
            .shares
            .as_deref()
            .ok_or_else(|| Fault::new(Code::Unsupported, msg))
    }

    /// Passes on the `result` of a command that may have changed a spec or a name.
    pub(super) fn renamed<T>(&self, result: T) -> T {
        self.stores.iter().for_each(|stores| stores.forget_recent());
        result
    }

    /// Logs a client that was disconnected because it did not read, and records it for `doctor`.
    pub(super) fn report_slow_client(&self, client: String) {
        self.warn(&client);
        self.slow_clients.record(self.handle.clock().now(), client);
    }

    pub(super) fn warn(&self, msg: &str) {
        self.handle
            .event_log()
            .record(Level::Warn, "ipc", msg.to_owned());
    }
}

/// A problem found at the start, which lasts until the next start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartupWarning {
    /// Name of the check in `doctor`.
    pub name: &'static str,
    /// The problem and its cause.
    pub cause: String,
    /// The command that fixes it.
    pub fix: String,
}

/// Changes the log filter of the running process.
pub trait LogControl: Send + Sync {
    /// Sets a filter and returns the previous one. Errors: the reason why the filter is invalid.
    fn set(&self, filter: &str) -> Result<String, String>;
}

/// The process around the node. A node embedded in another program lacks the optional parts.
#[derive(Clone)]
pub struct ProcessInfo {
    /// Network name.
    pub network: String,
    /// `home`, `server` or `isolated`.
    pub profile: String,
    /// Path of the socket; empty for an embedded node.
    pub socket: PathBuf,
    /// Path of the data directory.
    pub data_dir: Option<PathBuf>,
    /// The owner's limits.
    pub limiter: Option<Limiter>,
    /// The earnings of the node's leases.
    pub ledger: Option<Ledger>,
    /// The state of the components that the process runs.
    pub components: Option<Components>,
    /// The current configuration.
    pub settings: Option<opus_config::settings::Settings>,
    /// The data directory, with its space accounting.
    pub state: Option<opus_config::state::StateDir>,
    /// The stored specs.
    pub specs: Option<opus_runtime::specs::Specs>,
    /// The permits that local programs have shown.
    pub permits: PermitStore,
    /// The shares and forwards that the process runs.
    pub shares: Option<Arc<KeptShares>>,
    /// URL of the page, once it is served.
    pub page: Arc<std::sync::OnceLock<String>>,
    /// Problems found at the start.
    pub warnings: Vec<StartupWarning>,
    /// The log of the process, if the node may change it.
    pub log: Option<Arc<dyn LogControl>>,
    /// The check of `doctor` for the service manager, if one runs this process.
    pub service_check: fn(&Config) -> Option<Check>,
}

impl ProcessInfo {
    /// The values for a node embedded in another program, which has no socket, files or log.
    pub fn in_process() -> Self {
        Self {
            network: "main".to_owned(),
            profile: "isolated".to_owned(),
            socket: PathBuf::new(),
            data_dir: None,
            limiter: None,
            ledger: None,
            components: None,
            settings: None,
            state: None,
            specs: None,
            permits: PermitStore::default(),
            shares: None,
            page: Arc::default(),
            warnings: Vec::new(),
            log: None,
            service_check: |_| None,
        }
    }
}

impl fmt::Debug for ProcessInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Facts")
            .field("network", &self.network)
            .finish_non_exhaustive()
    }
}
