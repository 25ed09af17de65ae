//! Events for the operator. They go to the log and to the subscribers of `node.events`.

use std::sync::{Arc, OnceLock};

use opus_core::Time;
use opus_swarm::Clock;
use tokio::sync::broadcast;

/// Maximum number of events that a subscriber can lag behind. Overflow: it learns how many it lost.
const LAG_MAX: usize = 256;

/// The severity of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Only for developers.
    Debug,
    /// Normal operation.
    Info,
    /// A problem that the operator may need to fix.
    Warn,
}

impl Level {
    /// The name used in `node.events`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Debug => "debug",
            Self::Info => "info",
            Self::Warn => "warn",
        }
    }
}

/// An event for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoggedEvent {
    /// Time of the event.
    pub at: Time,
    /// Severity.
    pub level: Level,
    /// Category, such as app, overlay, member, relay, peer, reach, ipc or life.
    pub kind: &'static str,
    /// One sentence.
    pub msg: Arc<str>,
}

/// The destination of events. Cheap to clone.
#[derive(Clone, Debug)]
pub struct EventLog {
    clock: Clock,
    /// Created for the first subscriber, because it allocates its whole buffer.
    listeners: Arc<OnceLock<broadcast::Sender<LoggedEvent>>>,
}

impl EventLog {
    pub(super) fn new(clock: Clock) -> Self {
        Self {
            clock,
            listeners: Arc::default(),
        }
    }

    /// Logs an event and sends it to the subscribers.
    pub fn record(&self, level: Level, kind: &'static str, msg: impl Into<Arc<str>>) {
        let msg = msg.into();
        match level {
            Level::Debug => tracing::debug!(kind, "{msg}"),
            Level::Info => tracing::info!(kind, "{msg}"),
            Level::Warn => tracing::warn!(kind, "{msg}"),
        }
        let Some(listeners) = self.listeners.get() else {
            return;
        };
        // The subscribers may have left.
        drop(listeners.send(LoggedEvent {
            at: self.clock.now(),
            level,
            kind,
            msg,
        }));
    }

    /// Subscribes to future events.
    pub fn subscribe(&self) -> broadcast::Receiver<LoggedEvent> {
        let listeners = self.listeners.get_or_init(|| broadcast::channel(LAG_MAX).0);
        listeners.subscribe()
    }
}
