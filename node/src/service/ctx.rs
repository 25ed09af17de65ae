//! What all methods of the service share: the node and the process around it.

use std::{fmt, path::PathBuf, sync::Arc};

use super::slow_clients::SlowClients;
use crate::{
    ledger::Ledger,
    limits::Limiter,
    runner::Runner,
    runtime::{Handle, Level},
};

/// The shared part of the service.
#[derive(Debug)]
pub(super) struct Ctx {
    pub(super) handle: Handle,
    pub(super) facts: Facts,
    pub(super) slow_clients: SlowClients,
}

impl Ctx {
    /// Logs a client that was disconnected because it did not read, and records it for `doctor`.
    pub(super) fn report_slow_client(&self, client: String) {
        self.warn(&client);
        self.slow_clients.record(self.handle.clock().now(), client);
    }

    pub(super) fn warn(&self, msg: &str) {
        self.handle
            .tellers()
            .tell(Level::Warn, "ipc", msg.to_owned());
    }
}

/// Something that is wrong with the node from its start, until its next start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caution {
    /// A word for `doctor`.
    pub name: &'static str,
    /// What happened and why.
    pub cause: String,
    /// The command that mends it.
    pub fix: String,
}

/// Changes the log filter of the running process.
pub trait LogControl: Send + Sync {
    /// Sets a filter, and gives the one from before. Errors: what is wrong with it.
    fn set(&self, filter: &str) -> Result<String, String>;
}

/// What the service knows of the process around the node.
#[derive(Clone)]
pub struct Facts {
    /// Network name.
    pub network: String,
    /// `home`, `server` or `isolated`.
    pub profile: String,
    /// The socket's path; empty in process.
    pub socket: PathBuf,
    /// Where the node keeps its state; `None` in process.
    pub data_dir: Option<PathBuf>,
    /// The owner's limits; `None` in process.
    pub limiter: Option<Limiter>,
    /// What its leases earned; `None` in process.
    pub ledger: Option<Ledger>,
    /// What runs in its slots; `None` in process.
    pub runner: Option<Runner>,
    /// The configuration in force; `None` in process.
    pub settings: Option<crate::settings::Settings>,
    /// The data directory, with its account of space; `None` in process.
    pub state: Option<crate::state::StateDir>,
    /// The stored specs; `None` in process.
    pub specs: Option<crate::specs::Specs>,
    /// URL of the page, once it is served.
    pub page: Arc<std::sync::OnceLock<String>>,
    /// What was wrong at start.
    pub cautions: Vec<Caution>,
    /// The log of the process, if the node may change it.
    pub log: Option<Arc<dyn LogControl>>,
}

impl Facts {
    /// Of a node that runs inside another program: no socket, no files, no log of its own.
    pub fn in_process() -> Self {
        Self {
            network: "main".to_owned(),
            profile: "isolated".to_owned(),
            socket: PathBuf::new(),
            data_dir: None,
            limiter: None,
            ledger: None,
            runner: None,
            settings: None,
            state: None,
            specs: None,
            page: Arc::default(),
            cautions: Vec::new(),
            log: None,
        }
    }
}

impl fmt::Debug for Facts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Facts")
            .field("network", &self.network)
            .finish_non_exhaustive()
    }
}
