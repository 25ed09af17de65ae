//! Runs hosts ahead of the driver on other threads, with the same trace as on one thread.
//!
//! An event reaches another node no sooner than the *lookahead*, which is the smallest link delay.
//! All events between nodes within one lookahead are therefore already queued. The driver moves
//! them into a *window*. If an event is the first in the window for its node, nothing can change
//! that node earlier. The driver then *lends* the host to a [`Batch`], which any thread may run.
//!
//! The driver still takes the events one by one in their order. For a lent host, it applies the
//! recorded outputs instead of calling the host. Only this thread touches the network, the
//! connections, the queue and the trace, so the choice of lent hosts cannot affect the run.
//!
//! A batch also loads the state of all its hosts into the caches before it runs them. A large
//! network therefore uses batches even on one thread.
//!
//! Limits: the driver's thread also runs connection events, frames, decoded messages and a node's
//! further events in the window. This bounds the gain from more than two or three threads.
//!
//! Source: Chandy, Misra 1979, "Distributed simulation", for the lookahead.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    time::Duration,
};

use opus_core::{Input, Time};

use super::{
    Driver, Host,
    batch::{Batch, HostJob, Rest, map_event},
    id_of,
    state::Scheduled,
};
use crate::{
    threads::{Pool, Threads},
    trace::TraceKind,
};

/// Minimum events in the window for a host to be lent. With fewer, the driver would reach the event
/// before another thread has handled it.
const WINDOW_MIN: usize = 8;
/// Maximum events or commands in the window. Overflow: later ones wait in the queue.
const WINDOW_MAX: usize = 1_024;
/// Minimum and maximum jobs per batch. Handing over a batch costs about a fifth of a job.
const BATCH_JOBS: (usize, usize) = (3, 32);
/// Batches per window, so that all threads find one while the driver waits for the oldest.
const BATCHES: usize = 12;
/// Minimum nodes for batches on a single thread. Their cache hints pay off once the hosts exceed
/// the processor's caches.
const SINGLE_THREAD_NODES_MIN: usize = 2_000;
/// Maximum worker threads. The driver's thread cannot supply more.
const WORKERS_MAX: usize = 3;

/// The worker threads and the batches in circulation.
pub(super) struct Lender<H: Host> {
    pool: Pool<Box<Batch<H>>>,
    lookahead: Duration,
    nodes: usize,
    /// The batch that receives new jobs.
    filling: Box<Batch<H>>,
    /// The batch whose replies are being applied.
    reading: Box<Batch<H>>,
    /// Empty batches. Bounded by the window.
    #[expect(clippy::vec_box, reason = "batches move between threads as pointers")]
    spare: Vec<Box<Batch<H>>>,
}

/// Events that have left the queue and are not yet dispatched. Empty between calls of the driver.
#[derive(Debug, Default)]
pub(super) struct AheadWindow {
    /// Events from the queue in order, each with whether its host is lent.
    pub(super) taken: VecDeque<(Time, Scheduled, bool)>,
    /// Events that were scheduled for a time that the queue has passed, mostly short timers. The
    /// key is the time and a sequence number. They follow the events of `taken` with equal times.
    inserted: BTreeMap<(Time, u64), Scheduled>,
    insertions: u64,
    /// Whether the last event of `taken` ends a pause, which may affect any node.
    closed: bool,
}

impl<H: Host> Driver<H> {
    /// Lets [`Self::run_until`] and [`Self::command_all`] use several threads. The trace and all
    /// results stay the same. Has no effect if the topology has no positive minimum delay.
    pub fn use_threads(&mut self, threads: Threads)
    where
        H: Send + 'static,
        H::Command: Send,
        H::Message: Send,
        H::Event: Send,
    {
        self.threads = threads;
        let workers = (threads.get() - 1).min(WORKERS_MAX);
        self.lender = None;
        if workers > 0 || self.len() >= SINGLE_THREAD_NODES_MIN {
            self.use_batches(workers);
        }
    }

    /// Runs hosts in batches, on the driver's thread and on `workers` others.
    pub(super) fn use_batches(&mut self, workers: usize)
    where
        H: Send + 'static,
        H::Command: Send,
        H::Message: Send,
        H::Event: Send,
    {
        let delay = self.network.topology().one_way_min();
        let lookahead = delay.min(self.options.silence);
        let nodes = self.len();
        self.lender = (!lookahead.is_zero()).then(|| Lender {
            pool: Pool::new(workers, |batch: &mut Box<Batch<H>>| batch.run()),
            lookahead,
            nodes,
            filling: Box::new(Batch::new(nodes)),
            reading: Box::new(Batch::new(nodes)),
            spare: Vec::new(),
        });
    }

    /// Processes all events up to and including `until`.
    pub fn run_until(&mut self, until: Time) {
        if let Some(mut lender) = self.lender.take() {
            self.run_ahead(&mut lender, until);
            self.lender = Some(lender);
        }
        while self.step(until) {}
    }

    /// Delivers commands in order, as [`Self::command`] does.
    pub fn command_all<C: Into<H::Command>>(
        &mut self,
        commands: impl IntoIterator<Item = (usize, C)>,
    ) {
        let mut commands = commands.into_iter();
        let keeps_text = self.trace.keeps_text();
        if let Some(mut lender) = self.lender.take_if(|_| !keeps_text) {
            self.command_ahead(&mut lender, &mut commands);
            self.lender = Some(lender);
        }
        for (node, command) in commands {
            self.command(node, command);
        }
    }

    /// The threads that the run may use.
    pub const fn threads(&self) -> Threads {
        self.threads
    }

    /// Number of batches of inputs that other threads have handled. It depends on their timing.
    pub fn batches_on_workers(&self) -> u64 {
        let lender = self.lender.as_ref();
        lender.map_or(0, |lender| lender.pool.by_workers())
    }

    pub(super) fn schedule(&mut self, at: Time, what: Scheduled) {
        if at >= self.queue.last_at() {
            self.queue.push(at, what);
            return;
        }
        assert!(at >= self.now, "time went backwards");
        for node in what.nodes() {
            let state = &mut self.nodes[node];
            assert!(!state.lent, "an event reached a host that ran ahead");
            state.in_window += 1;
        }
        self.window.insertions += 1;
        let key = (at, self.window.insertions);
        self.window.inserted.insert(key, what);
    }

    fn run_ahead(&mut self, lender: &mut Lender<H>, until: Time) {
        while let Some(next) = self.window.first_at().or_else(|| self.queue.first_at())
            && next <= until
        {
            let unreachable_until = Time((next + lender.lookahead).0 - 1);
            self.fill_window(lender, unreachable_until.min(until));
            let Some((at, what, lent)) = self.window.pop() else {
                continue;
            };
            self.now = at;
            self.prefetch_window();
            for node in what.nodes() {
                self.nodes[node].in_window -= 1;
            }
            if lent {
                self.dispatch_lent(lender, what);
            } else {
                self.dispatch(what);
            }
        }
    }

    fn fill_window(&mut self, lender: &mut Lender<H>, until: Time) {
        while !self.window.closed
            && self.window.taken.len() < WINDOW_MAX
            && let Some((at, what)) = self.pop_and_prefetch(until)
        {
            if let Scheduled::Timeout { node } = what
                && let state = &self.nodes[node.get()]
                && state.in_window == 0
                && state.armed != Some(at)
            {
                // An earlier timeout has replaced this one, and nothing can arm it again.
                continue;
            }
            let ahead = self.window.taken.len();
            let job = (ahead >= WINDOW_MIN).then(|| self.job(at, what)).flatten();
            self.window.taken.push_back((at, what, job.is_some()));
            self.window.closed = matches!(what, Scheduled::Resume { .. });
            for node in what.nodes() {
                self.nodes[node].in_window += 1;
            }
            if let Some(job) = job {
                lender.push(job, ahead);
            }
        }
    }

    /// Lends the host of an event, if the event is a timeout or a message that can run ahead.
    fn job(&mut self, at: Time, what: Scheduled) -> Option<HostJob<H>> {
        if let Scheduled::Timeout { node } = what {
            let node = node.get();
            return self.can_lend(node).then(|| self.lend(node, at, None));
        }
        let Scheduled::Arrival {
            from,
            to,
            connection,
            packet,
        } = what
        else {
            return None;
        };
        let (from, to) = (from.get(), to.get());
        if !(self.can_lend(to) && self.accepts(at, from, to, connection)) {
            return None;
        }
        let (from, message) = (id_of(from), self.packets.take_message(packet)?);
        Some(self.lend(to, at, Some(Input::Received { from, message })))
    }

    fn can_lend(&self, node: usize) -> bool {
        let state = &self.nodes[node];
        state.in_window == 0 && !state.stalled && state.host.is_some()
    }

    fn lend(
        &mut self,
        node: usize,
        at: Time,
        input: Option<Input<H::Command, H::Message>>,
    ) -> HostJob<H> {
        let state = &mut self.nodes[node];
        state.lent = true;
        HostJob {
            node,
            host: state.host.take().expect("checked by `can_lend`"),
            now: state.clock.read(at),
            input,
            keeps_event: self.keeps_event,
        }
    }

    /// Does the driver's part of an event whose host has already handled it.
    fn dispatch_lent(&mut self, lender: &mut Lender<H>, what: Scheduled) {
        if let Scheduled::Arrival {
            from,
            to,
            connection,
            packet,
        } = what
        {
            let bytes = self.packets.take(packet).bytes;
            self.count_received(from.get(), to.get(), connection, &bytes);
            self.packets.free(packet, bytes);
            self.take_back(lender, to.get());
        } else if let Scheduled::Timeout { node } = what {
            self.nodes[node.get()].armed = None;
            self.take_back(lender, node.get());
        }
    }

    fn command_ahead<C: Into<H::Command>>(
        &mut self,
        lender: &mut Lender<H>,
        commands: &mut impl Iterator<Item = (usize, C)>,
    ) {
        // A command is `None` if its host is lent.
        let mut window = VecDeque::new();
        loop {
            for (node, command) in commands.by_ref().take(WINDOW_MAX - window.len()) {
                if window.len() >= WINDOW_MIN && self.can_lend(node) {
                    let input = Some(Input::Command(command.into()));
                    lender.push(self.lend(node, self.now, input), window.len());
                    window.push_back((node, None));
                } else {
                    window.push_back((node, Some(command)));
                }
                self.nodes[node].in_window += 1;
            }
            let Some((node, command)) = window.pop_front() else {
                return;
            };
            self.nodes[node].in_window -= 1;
            if let Some(command) = command {
                self.command(node, command);
            } else {
                self.trace_event(node, TraceKind::Command, None, &[]);
                self.take_back(lender, node);
            }
        }
    }

    /// Returns the oldest lent host to `node` and applies its outputs.
    fn take_back(&mut self, lender: &mut Lender<H>, node: usize) {
        let is_new = lender.reading.replies.is_empty();
        let batch = lender.oldest();
        if is_new {
            self.network.prefetch(batch.sends());
        }
        let reply = batch.replies.pop_front().expect("a batch is never empty");
        let state = &mut self.nodes[node];
        assert!(state.lent, "hosts return in the order of lending");
        (state.host, state.lent) = (Some(reply.host), false);
        if let Some(fired) = reply.fired {
            self.on_fired(node, fired);
        }
        for (output, encoded) in batch.outputs.drain(..reply.outputs) {
            let output = map_event(output, |event| *event);
            self.apply(node, output, Some(&batch.bytes[encoded]));
        }
        match reply.rest {
            Rest::Arm(deadline) => self.arm_for(node, deadline),
            Rest::Wake(peer) => self.drain_frames(node, Some(peer)),
            Rest::Drain => self.drain(node),
        }
    }
}

impl<H: Host> Lender<H> {
    /// Adds a job that has `ahead` events before it.
    fn push(&mut self, job: HostJob<H>, ahead: usize) {
        self.filling.jobs.push(job);
        if self.filling.jobs.len() >= (ahead / BATCHES).clamp(BATCH_JOBS.0, BATCH_JOBS.1) {
            let empty = self.spare.pop();
            let empty = empty.unwrap_or_else(|| Box::new(Batch::new(self.nodes)));
            let full = std::mem::replace(&mut self.filling, empty);
            self.pool.submit(full);
        }
    }

    /// Returns the batch with the oldest reply, and waits for it if necessary.
    fn oldest(&mut self) -> &mut Batch<H> {
        if self.reading.replies.is_empty() {
            if let Some(finished) = self.pool.collect() {
                let read = std::mem::replace(&mut self.reading, finished);
                self.spare.push(read);
            } else {
                self.filling.run();
                std::mem::swap(&mut self.filling, &mut self.reading);
            }
        }
        &mut self.reading
    }
}

impl<H: Host> fmt::Debug for Lender<H> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lender")
            .field("lookahead", &self.lookahead)
            .finish_non_exhaustive()
    }
}

impl AheadWindow {
    fn first_at(&self) -> Option<Time> {
        let taken = self.taken.front().map(|&(at, ..)| at);
        let inserted = self.inserted.first_key_value().map(|(&(at, _), _)| at);
        taken.into_iter().chain(inserted).min()
    }

    fn pop(&mut self) -> Option<(Time, Scheduled, bool)> {
        let taken_at = self.taken.front().map(|&(at, ..)| at);
        if let Some(entry) = self.inserted.first_entry()
            && taken_at.is_none_or(|at| entry.key().0 < at)
        {
            let ((at, _), what) = entry.remove_entry();
            return Some((at, what, false));
        }
        let first = self.taken.pop_front();
        self.closed &= !self.taken.is_empty();
        first
    }
}
