//! The handle through which other tasks reach a running node's event loop and data plane.

use std::sync::Arc;

use opus_apps::RosterView;
use opus_core::NodeId;
use opus_ipc::message::{Code, Fault};
use opus_swarm::Clock;
use opus_transport::{data::Data, traffic::Traffic};
use tokio::sync::{mpsc, oneshot, watch};

use super::{event_log::EventLog, replicas::RecentChoices, state::Core};
use crate::{admission::Gatekeeper, hosting::Hosting};

/// A closure that the loop runs between two events, with access to its state.
pub(super) type LoopRequest = Box<dyn FnOnce(&mut Core) + Send>;

/// The node stopped before it could answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the node is stopping")]
pub struct Stopped;

impl From<Stopped> for Fault {
    fn from(stopped: Stopped) -> Self {
        Self::new(Code::Unavailable, stopped.to_string()).retry_ms(1_000)
    }
}

/// A reserved entry in the loop's request queue.
#[derive(Debug)]
pub struct QueueTicket<'a>(mpsc::Permit<'a, LoopRequest>);

impl QueueTicket<'_> {
    /// Queues `order` to run in the loop.
    pub fn order(self, order: impl FnOnce(&mut Core) + Send + 'static) {
        self.0.send(Box::new(order));
    }
}

/// A running node. Cheap to clone; the node stops when the last one is dropped.
#[derive(Clone, Debug)]
pub struct Handle {
    requests: mpsc::Sender<LoopRequest>,
    data: Arc<Data>,
    me: NodeId,
    boots: u32,
    clock: Clock,
    log: EventLog,
    gatekeeper: Option<Gatekeeper>,
    recent_choices: Arc<RecentChoices>,
    hosting: Hosting,
    roster: watch::Sender<Arc<RosterView>>,
}

impl Handle {
    pub(super) fn new(
        requests: mpsc::Sender<LoopRequest>,
        data: Arc<Data>,
        me: NodeId,
        boots: u32,
        clock: Clock,
        log: EventLog,
        gatekeeper: Option<Gatekeeper>,
    ) -> Self {
        Self {
            requests,
            data,
            me,
            boots,
            clock,
            log,
            gatekeeper,
            recent_choices: Arc::default(),
            hosting: Hosting::default(),
            roster: watch::Sender::default(),
        }
    }

    pub(crate) fn recent_choices(&self) -> &RecentChoices {
        &self.recent_choices
    }

    /// Runs `request` in the loop and returns its result.
    pub async fn ask<T: Send + 'static>(
        &self,
        request: impl FnOnce(&mut Core) -> T + Send + 'static,
    ) -> Result<T, Stopped> {
        let (reply, answer) = oneshot::channel();
        let ask: LoopRequest = Box::new(move |core| {
            // The caller may be gone.
            drop(reply.send(request(core)));
        });
        self.requests.send(ask).await.map_err(|_| Stopped)?;
        answer.await.map_err(|_| Stopped)
    }

    /// Queues `order` to run in the loop, for callers that cannot wait. If the queue is full, a new
    /// task waits instead.
    pub fn order(&self, order: impl FnOnce(&mut Core) + Send + 'static) {
        if let Err(mpsc::error::TrySendError::Full(ask)) = self.requests.try_send(Box::new(order)) {
            let requests = self.requests.clone();
            opus_transport::task::spawn(async move { drop(requests.send(ask).await) });
        }
    }

    /// Reserves an entry in the queue, for requests that must keep their order. `None` if it is
    /// full.
    pub fn reserve(&self) -> Result<Option<QueueTicket<'_>>, Stopped> {
        match self.requests.try_reserve() {
            Ok(permit) => Ok(Some(QueueTicket(permit))),
            Err(mpsc::error::TrySendError::Full(())) => Ok(None),
            Err(mpsc::error::TrySendError::Closed(())) => Err(Stopped),
        }
    }

    /// The data plane.
    pub fn data(&self) -> &Arc<Data> {
        &self.data
    }

    /// The meter and the accounts.
    pub fn traffic(&self) -> &Traffic {
        self.data.traffic()
    }

    /// The state in a closed network.
    pub fn gatekeeper(&self) -> Option<&Gatekeeper> {
        self.gatekeeper.as_ref()
    }

    /// The guests, groups and names of a closed network, as they change.
    pub fn roster(&self) -> watch::Receiver<Arc<RosterView>> {
        self.roster.subscribe()
    }

    pub(super) fn roster_sender(&self) -> watch::Sender<Arc<RosterView>> {
        self.roster.clone()
    }

    /// The hosted applications.
    pub fn hosting(&self) -> &Hosting {
        &self.hosting
    }

    /// This node.
    pub fn me(&self) -> NodeId {
        self.me
    }

    /// Number of earlier starts of this node.
    pub fn boots(&self) -> u32 {
        self.boots
    }

    /// The node's clock.
    pub fn clock(&self) -> Clock {
        self.clock
    }

    /// The log of events for the operator.
    pub fn event_log(&self) -> &EventLog {
        &self.log
    }
}
