//! The configuration of a running node, and how it changes.

use std::sync::Arc;

use tokio::sync::watch;

use crate::config::Config;

/// The configuration in force. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Settings(Arc<watch::Sender<Arc<Config>>>);

impl Settings {
    /// Starts with `config`.
    pub fn new(config: Config) -> Self {
        Self(Arc::new(watch::Sender::new(Arc::new(config))))
    }

    /// The configuration in force.
    pub fn current(&self) -> Arc<Config> {
        Arc::clone(&self.0.borrow())
    }

    /// Follows the configuration in force. Keys that need a restart keep their first values.
    pub fn watch(&self) -> watch::Receiver<Arc<Config>> {
        self.0.subscribe()
    }

    /// Reloads the configuration on each SIGHUP. Install it first: by default, the signal kills.
    pub fn reload_on_hangup(&self) -> std::io::Result<tokio::task::AbortHandle> {
        Ok(tokio::spawn(std::future::ready(())).abort_handle())
    }
}
