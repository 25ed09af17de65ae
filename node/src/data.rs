//! The node's data plane: one forwarding core behind one lock, between the frame channels of the
//! connections and the local attachments.
//!
//! Frames go substream -> [`Forward`] -> substream in the connection tasks, bypassing the swarm
//! task. A batch of frames takes the lock once. Deliveries wait in the queue of their attachment,
//! which the core bounds to 4 MiB per sink. Events wait in a bounded queue for the node's loop.

mod plane;
mod queue;
mod sink;
mod source;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::{Mutex, MutexGuard, PoisonError},
};

use opus_core::{NodeId, OverlayId, Time};
use opus_model::Class;
use opus_relay::{Command, Event, Forward};
use opus_swarm::{Clock, frames::Wake};
use tokio::sync::Notify;

use self::queue::SinkQueue;
pub use self::{
    sink::{Batch, Deliveries},
    source::{SendBatch, SendError},
};
use crate::traffic::{Tally, Traffic};

/// Maximum queued events. Overflow: the newest is dropped, counted, and reported by `doctor`.
const EVENTS_MAX: usize = 1_024;

/// The data plane. Shared by the frame handlers, the service and the node's loop.
#[derive(Debug)]
pub struct Data {
    clock: Clock,
    traffic: Traffic,
    inner: Mutex<PlaneState>,
    /// Signals that the core's next deadline moved.
    rearm: Notify,
    /// Signals that an event is queued.
    event_ready: Notify,
    /// Signals that a source may have buffer space again, or that frames became stable.
    progress: Notify,
}

#[derive(Debug)]
struct PlaneState {
    forward: Forward,
    wakes: BTreeMap<NodeId, Wake>,
    /// Payload of the frames that were handed to the connections.
    tally: Tally,
    sinks: BTreeMap<u32, SinkQueue>,
    events: VecDeque<Event>,
    events_dropped: u64,
    /// Open overlays of the complete class.
    complete: BTreeSet<OverlayId>,
    /// Overlays with a local source.
    sources: BTreeSet<OverlayId>,
    /// Multi-sender overlays with a local source that the root has not necessarily listed yet.
    awaited: BTreeSet<OverlayId>,
    /// Highest stable sequence number of local sources, by overlay and flow.
    stable: BTreeMap<(OverlayId, u8), u64>,
    /// Last sequence number sent by local sources, by overlay and flow.
    sent: BTreeMap<(OverlayId, u8), u64>,
    /// Achievable fraction of frames in time, for local sources whose overlays miss their target.
    attainable: BTreeMap<OverlayId, f64>,
    /// When [`Data::run`] wakes up. It is never after the core's deadline, but may be before it,
    /// since each batch of frames postpones that deadline.
    armed: Option<Time>,
}

impl PlaneState {
    /// Mirrors a command in the state that senders and receivers query.
    fn note(&mut self, command: &Command) {
        match *command {
            Command::Open {
                overlay,
                class: Class::Complete,
                ..
            } => {
                self.complete.insert(overlay);
            }
            Command::Source { overlay, .. } => {
                self.sources.insert(overlay);
            }
            Command::SourceGone { overlay } | Command::Close { overlay } => {
                self.sources.remove(&overlay);
                if matches!(command, Command::SourceGone { .. }) {
                    self.awaited.remove(&overlay);
                }
                self.attainable.remove(&overlay);
                self.stable.retain(|(of, _), _| *of != overlay);
                self.sent.retain(|(of, _), _| *of != overlay);
                if matches!(command, Command::Close { .. }) {
                    self.complete.remove(&overlay);
                }
            }
            Command::Open {
                class: Class::Timed { .. },
                ..
            }
            | Command::Root { .. }
            | Command::Delay { .. }
            | Command::Edges { .. }
            | Command::ChildLeft { .. }
            | Command::ChildMoved { .. }
            | Command::Sink { .. }
            | Command::SinkGone { .. }
            | Command::Mesh { .. }
            | Command::Senders { .. }
            | Command::Install { .. }
            | Command::Follow { .. }
            | Command::StopRelaying { .. }
            | Command::Taken { .. } => {}
        }
    }
}

impl Data {
    /// Wraps `forward`. Its timers fire only while [`Data::run`] is running.
    pub fn new(forward: Forward, clock: Clock, traffic: Traffic) -> Self {
        Self {
            clock,
            traffic,
            inner: Mutex::new(PlaneState {
                forward,
                wakes: BTreeMap::new(),
                tally: Tally::default(),
                sinks: BTreeMap::new(),
                events: VecDeque::new(),
                events_dropped: 0,
                complete: BTreeSet::new(),
                sources: BTreeSet::new(),
                awaited: BTreeSet::new(),
                stable: BTreeMap::new(),
                sent: BTreeMap::new(),
                attainable: BTreeMap::new(),
                armed: None,
            }),
            rearm: Notify::new(),
            event_ready: Notify::new(),
            progress: Notify::new(),
        }
    }

    /// Fires the core's timers until dropped.
    pub async fn run(&self) {
        loop {
            let armed = self.lock().armed;
            let rearmed = self.rearm.notified();
            match armed {
                None => rearmed.await,
                Some(at) => {
                    let wait = at - self.clock.now();
                    tokio::select! {
                        () = rearmed => continue,
                        () = tokio::time::sleep(wait) => {}
                    }
                    self.lock().armed = None;
                    self.mutate(Forward::handle_timeout);
                }
            }
        }
    }

    /// Passes a command from the site manager to the core.
    pub fn command(&self, command: Command) {
        let moves = matches!(
            command,
            Command::Source { .. } | Command::SourceGone { .. } | Command::Close { .. }
        );
        self.lock().note(&command);
        self.mutate(|forward, now| forward.command(now, command));
        if moves {
            // Blocked senders may now proceed or fail.
            self.progress.notify_waiters();
        }
    }

    /// Waits for the next event of the core.
    pub async fn next_event(&self) -> Event {
        loop {
            let event_ready = self.event_ready.notified();
            if let Some(event) = self.lock().events.pop_front() {
                return event;
            }
            event_ready.await;
        }
    }

    /// Reads the core, for status and reports.
    pub fn inspect<T>(&self, read: impl FnOnce(&Forward) -> T) -> T {
        read(&self.lock().forward)
    }

    /// The meter and the accounts.
    pub fn traffic(&self) -> &Traffic {
        &self.traffic
    }

    /// Takes the payload of the frames that were sent since the last call.
    pub fn take_tally(&self) -> Tally {
        std::mem::take(&mut self.lock().tally)
    }

    /// Limits the bytes in all backup rings together.
    pub fn set_ring_bytes(&self, bytes: usize) {
        self.lock().forward.set_ring_bytes(bytes);
    }

    /// Number of events dropped because the node's loop was too slow.
    pub fn events_dropped(&self) -> u64 {
        self.lock().events_dropped
    }

    fn lock(&self) -> MutexGuard<'_, PlaneState> {
        // A panic under the lock leaves counters inconsistent at worst, so keep forwarding.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// One mutation of the core, then drain.
    fn mutate<T>(&self, change: impl FnOnce(&mut Forward, Time) -> T) -> T {
        let mut inner = self.lock();
        // Read the clock under the lock, so that the core sees monotonic time.
        let now = self.clock.now();
        let result = change(&mut inner.forward, now);
        self.drain_outputs(&mut inner);
        result
    }

    /// Dispatches all outputs of the core after a mutation.
    fn drain_outputs(&self, inner: &mut PlaneState) {
        while let Some(peer) = inner.forward.poll_wake() {
            if let Some(wake) = inner.wakes.get(&peer) {
                wake.wake();
            }
        }
        while let Some(delivery) = inner.forward.poll_deliver() {
            if let Some(queue) = inner.sinks.get_mut(&delivery.att) {
                queue.push(delivery);
            }
        }
        while let Some(event) = inner.forward.poll_event() {
            self.on_event(inner, event);
        }
        if let Some(next) = inner.forward.poll_timeout()
            && inner.armed.is_none_or(|armed| next.at < armed)
        {
            inner.armed = Some(next.at);
            self.rearm.notify_one();
        }
    }

    fn on_event(&self, inner: &mut PlaneState, event: Event) {
        match event {
            Event::Stable { overlay, flow, seq } => {
                inner.stable.insert((overlay, flow), seq);
                self.progress.notify_waiters();
            }
            Event::WindowOpen { .. } => self.progress.notify_waiters(),
            Event::SlowSink { .. }
            | Event::SlowBranch { .. }
            | Event::LinkOutcomes { .. }
            | Event::Lost { .. }
            | Event::Installed { .. }
            | Event::FlowCounts { .. }
            | Event::Refused { .. }
            | Event::Offence { .. } => {
                if inner.events.len() >= EVENTS_MAX {
                    inner.events_dropped += 1;
                } else {
                    inner.events.push_back(event);
                    self.event_ready.notify_one();
                }
            }
        }
    }
}
