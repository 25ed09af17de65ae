//! The state that the process, the replica and the compiler of one application share.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use opus_apps::ContentKind;
use opus_core::Time;
use opus_fetch::Digest;
use opus_ipc::message::ContentReport;
use opus_runtime::components::Log;
use tokio::sync::{Notify, watch};

use super::{Runner, desired::DesiredComponent};

/// An application that runs here, or stands by.
pub(super) struct Tenant {
    pub(super) runner: Runner,
    pub(super) app: DesiredComponent,
    pub(super) log: Arc<Log>,
    pub(super) state: watch::Sender<TenantState>,
    /// The last report of its running hosted process.
    pub(super) work: watch::Sender<Option<WorkSample>>,
    /// Requests that the current release be prepared again.
    pub(super) recheck: Notify,
}

/// The facts that decide whether the node sends clients to an application.
#[derive(Clone, Default)]
pub(super) struct TenantState {
    /// The listener that the node attaches as a replica.
    pub(super) address: Option<SocketAddr>,
    /// The last hosted release that was prepared successfully.
    pub(super) release: Option<(ContentKind, Digest)>,
    /// Whether the process waits for its restart.
    pub(super) is_paused: bool,
}

/// The totals of a hosted process at one time.
#[derive(Clone)]
pub(super) struct WorkSample {
    pub(super) at: Time,
    pub(super) totals: ContentReport,
    /// Processor time.
    pub(super) cpu: Option<Duration>,
}

impl Tenant {
    pub(super) fn new(runner: Runner, app: DesiredComponent) -> Self {
        Self {
            log: runner.components().enter(app.overlay),
            runner,
            app,
            state: watch::Sender::default(),
            work: watch::Sender::default(),
            recheck: Notify::new(),
        }
    }

    pub(super) fn set_address(&self, at: Option<SocketAddr>) {
        let state = &self.state;
        state.send_if_modified(|it| std::mem::replace(&mut it.address, at) != at);
    }

    /// The kind of the prepared release.
    pub(super) fn kind(&self) -> Option<ContentKind> {
        self.state.borrow().release.map(|(kind, _)| kind)
    }

    /// Reports a message as an event and in the component's log.
    pub(super) fn report(&self, what: &str) {
        self.runner
            .report_event(format!("{}: {what}", self.app.app));
        self.log.push(self.runner.now(), &format!("opus: {what}"));
    }
}
