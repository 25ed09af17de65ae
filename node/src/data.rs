//! The data plane of a node: one forwarding core behind one lock, between the connections' frame
//! channels and the local attachments.
//!
//! Frames go substream -> [`Forward`] -> substream in the tasks of the connections; the swarm task
//! never sees one. A batch of frames takes the lock once. What the core delivers waits in the
//! queue of its attachment, which the core itself bounds (4 MiB a sink); what it tells waits in a
//! bounded queue for the node's loop.

mod plane;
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

use self::sink::SinkQueue;
pub use self::{
    sink::{Batch, Deliveries},
    source::{SendError, Sending},
};
use crate::traffic::{Tally, Traffic};

/// Most events that wait for the node's loop. Overflow: the newest is dropped, counted and told by
/// `doctor`.
const EVENTS_MAX: usize = 1_024;

/// The data plane. Shared by the frame handlers, the service and the node's loop.
#[derive(Debug)]
pub struct Data {
    clock: Clock,
    traffic: Traffic,
    inner: Mutex<Inner>,
    /// The core's next deadline moved.
    rearm: Notify,
    /// Events wait for the node's loop.
    told: Notify,
    /// A source may have room again, or frames became stable.
    moved: Notify,
}

#[derive(Debug)]
struct Inner {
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
    /// Overlays in which many send and a program here will too, once the root has listed it.
    awaited: BTreeSet<OverlayId>,
    /// Highest stable sequence by overlay and flow of our own sources.
    stable: BTreeMap<(OverlayId, u8), u64>,
    /// Last sequence sent by overlay and flow of our own sources.
    sent: BTreeMap<(OverlayId, u8), u64>,
    /// Share in time that is kept, of own sources whose overlays bring less than they promise.
    kept: BTreeMap<OverlayId, f64>,
    /// When [`Data::run`] wakes: never later than the core's deadline, and earlier when that moved
    /// away since, as it does with each batch of frames.
    armed: Option<Time>,
}

impl Inner {
    /// Keeps what senders and receivers ask about in step with the core.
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
                self.kept.remove(&overlay);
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
    /// A data plane around `forward`. [`Data::run`] must be running for its timers to fire.
    pub fn new(forward: Forward, clock: Clock, traffic: Traffic) -> Self {
        Self {
            clock,
            traffic,
            inner: Mutex::new(Inner {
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
                kept: BTreeMap::new(),
                armed: None,
            }),
            rearm: Notify::new(),
            told: Notify::new(),
            moved: Notify::new(),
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

    /// Gives the core a command of the site manager.
    pub fn command(&self, command: Command) {
        let moves = matches!(
            command,
            Command::Source { .. } | Command::SourceGone { .. } | Command::Close { .. }
        );
        self.lock().note(&command);
        self.mutate(|forward, now| forward.command(now, command));
        if moves {
            // Senders that wait may begin, or learn that there is no room to come.
            self.moved.notify_waiters();
        }
    }

    /// Waits for the next event of the core.
    pub async fn next_event(&self) -> Event {
        loop {
            let told = self.told.notified();
            if let Some(event) = self.lock().events.pop_front() {
                return event;
            }
            told.await;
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

    /// Events that the node's loop never saw because it was too slow.
    pub fn events_dropped(&self) -> u64 {
        self.lock().events_dropped
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        // A panic while holding the lock leaves counters half-updated at worst; frames of others
        // must go on.
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// One mutation of the core, then drain.
    fn mutate<T>(&self, change: impl FnOnce(&mut Forward, Time) -> T) -> T {
        let mut inner = self.lock();
        // Read under the lock: the core never sees time go back.
        let now = self.clock.now();
        let result = change(&mut inner.forward, now);
        self.settle(&mut inner);
        result
    }

    /// Hands out everything the core has to say after a mutation.
    fn settle(&self, inner: &mut Inner) {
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

    fn on_event(&self, inner: &mut Inner, event: Event) {
        match event {
            Event::Stable { overlay, flow, seq } => {
                inner.stable.insert((overlay, flow), seq);
                self.moved.notify_waiters();
            }
            Event::Room { .. } => self.moved.notify_waiters(),
            Event::SlowSink { .. }
            | Event::SlowBranch { .. }
            | Event::Tried { .. }
            | Event::Lost { .. }
            | Event::Installed { .. }
            | Event::Flowed { .. }
            | Event::Refused { .. }
            | Event::Offence { .. } => {
                if inner.events.len() >= EVENTS_MAX {
                    inner.events_dropped += 1;
                } else {
                    inner.events.push_back(event);
                    self.told.notify_one();
                }
            }
        }
    }
}
