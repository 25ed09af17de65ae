//! The node's data plane: one forwarding core behind one lock, between the frame channels of the
//! connections and the local attachments.
//!
//! Frames go substream -> [`Forward`] -> substream in the connection tasks, bypassing the swarm
//! task. A batch of frames takes the lock once. Deliveries wait in the queue of their attachment,
//! which the core bounds to 4 MiB per sink. Events wait in a bounded queue for the node's loop.

mod files;
pub mod flags;
mod members;
mod plane;
mod queue;
mod senders;
mod sink;
mod source;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use opus_core::{NodeId, Time};
use opus_relay::{Command, DiskJob, Event, FlowId, Forward, Uploaded};
use opus_swarm::{Clock, frames::Wake};
use tokio::sync::Notify;

pub use self::{
    files::FlowFile,
    members::{GroupMembers, MemberLists},
    queue::{DirectDelivery, Echo, QueueResult},
    sink::{Batch, Deliveries},
    source::{FrameMarks, LISTING_TIMEOUT, SendBatch, SendError, Taken},
};
use self::{queue::SinkQueue, senders::LocalSenders};
use crate::{
    net::quic::QuicHandle,
    traffic::{Tally, Traffic},
};

/// Maximum queued events. Overflow: the newest is dropped, counted, and reported by `doctor`.
const EVENTS_MAX: usize = 1_024;

/// The data plane. Shared by the frame handlers, the service and the node's loop.
#[derive(Debug)]
pub struct Data {
    clock: Clock,
    traffic: Traffic,
    members: MemberLists,
    inner: Mutex<PlaneState>,
    /// Signals that the core's next deadline moved.
    rearm: Notify,
    /// Signals that an event is queued.
    event_ready: Notify,
    /// Signals that a source may have buffer space again, or that frames became stable.
    progress: Notify,
    /// Signals that a disk job is queued.
    disk_ready: Notify,
}

#[derive(Debug)]
struct PlaneState {
    forward: Forward,
    wakes: BTreeMap<NodeId, Wake>,
    /// The connection of each channel that sends over QUIC.
    paths: BTreeMap<NodeId, Arc<QuicHandle>>,
    /// Payload of the frames that were handed to the connections.
    tally: Tally,
    sinks: BTreeMap<u32, SinkQueue>,
    events: VecDeque<Event>,
    events_dropped: u64,
    /// The core bounds the jobs in flight.
    disk_jobs: VecDeque<DiskJob>,
    senders: LocalSenders,
    /// When [`Data::run`] wakes up. It is never after the core's deadline, but may be before it,
    /// since each batch of frames postpones that deadline.
    armed: Option<Time>,
    /// The pace that the meter has.
    pace: Option<u64>,
}

impl Data {
    /// Wraps `forward`. Its timers fire only while [`Data::run`] is running.
    pub fn new(forward: Forward, clock: Clock, traffic: Traffic) -> Self {
        Self {
            clock,
            traffic,
            members: MemberLists::default(),
            inner: Mutex::new(PlaneState {
                senders: LocalSenders::new(forward.me()),
                forward,
                wakes: BTreeMap::new(),
                paths: BTreeMap::new(),
                tally: Tally::default(),
                sinks: BTreeMap::new(),
                events: VecDeque::new(),
                events_dropped: 0,
                disk_jobs: VecDeque::new(),
                armed: None,
                pace: None,
            }),
            rearm: Notify::new(),
            event_ready: Notify::new(),
            progress: Notify::new(),
            disk_ready: Notify::new(),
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
        // One lock for both, so that senders never see the copy ahead of the core.
        let mut inner = self.lock();
        let moves = inner.senders.note(&command);
        if let Command::Taken { att, frames, .. } = command
            && let Some(queue) = inner.sinks.get_mut(&att)
        {
            queue.acknowledge(frames);
        }
        inner.forward.command(self.clock.now(), command);
        self.drain_outputs(&mut inner);
        drop(inner);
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

    /// The members of the overlays that have local attachments.
    pub fn members(&self) -> &MemberLists {
        &self.members
    }

    /// The meter and the accounts.
    pub fn traffic(&self) -> &Traffic {
        &self.traffic
    }

    /// Takes the payload of the frames that were sent since the last call.
    pub fn take_tally(&self) -> Tally {
        std::mem::take(&mut self.lock().tally)
    }

    /// Passes the meter's counters to the measurement of the line. Call it once a second.
    pub fn count_upload(&self) {
        let totals = self.traffic.meter().totals();
        let uploaded = Uploaded {
            bytes: self.traffic.sample_paths(self.clock.now()),
            limit_waits: totals.limit_waits,
        };
        self.mutate(|forward, now| forward.count_upload(now, uploaded));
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
        while let Some(delivery) = inner.forward.poll_deliver() {
            let (att, bytes) = (delivery.att, delivery.data.len() as u64);
            let is_current = inner.senders.has_sent(delivery.flow, delivery.seq);
            let queue = inner.sinks.get_mut(&att);
            if queue.is_some_and(|queue| !queue.offer(delivery, is_current)) {
                let taken = Command::Taken {
                    att,
                    frames: 1,
                    bytes,
                };
                inner.forward.command(self.clock.now(), taken);
            }
        }
        while let Some(notice) = inner.forward.poll_notice() {
            if let Some(queue) = inner.sinks.get_mut(&notice.att) {
                queue.notify(notice);
            }
        }
        while let Some(job) = inner.forward.poll_disk() {
            inner.disk_jobs.push_back(job);
            self.disk_ready.notify_one();
        }
        while let Some(peer) = inner.forward.poll_wake() {
            if let Some(wake) = inner.wakes.get(&peer) {
                wake.wake();
            }
        }
        while let Some(event) = inner.forward.poll_event() {
            self.on_event(inner, event);
        }
        if inner.pace != inner.forward.pace() {
            inner.pace = inner.forward.pace();
            self.traffic.meter().set_pace(inner.pace);
        }
        if let Some(next) = inner.forward.poll_timeout()
            && inner.armed.is_none_or(|armed| next.at < armed)
        {
            inner.armed = Some(next.at);
            self.rearm.notify_one();
        }
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "all other events are for the node's loop"
    )]
    fn on_event(&self, inner: &mut PlaneState, event: Event) {
        match event {
            Event::Stable {
                overlay,
                source,
                flow,
                seq,
            } => {
                inner.senders.set_stable(
                    FlowId {
                        overlay,
                        source,
                        flow,
                    },
                    seq,
                );
                self.progress.notify_waiters();
            }
            Event::WindowOpen { .. } => self.progress.notify_waiters(),
            event => {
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
