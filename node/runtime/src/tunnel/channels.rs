//! The state of a tunnel of version 2: its channels, and the frames that wait to be sent.
//!
//! Each channel carries one client. This module does no I/O; `muxer.rs` shares the state between
//! the clients' tasks and the task that owns the substream.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    task::{Context, Poll, Waker},
};

use opus_site::routes::{Target, Unreached};

use super::{
    budget::Budget,
    end::cut,
    frame::{Frame, HEADER},
    window::{WINDOW_MIN, Window},
};

/// Queued bytes from which writers wait for their turn, and the longest body of a frame.
const BATCH: usize = 128 << 10;
/// Waiting writers that may add one frame each to the next batch.
const TURNS: usize = 4;
/// Queued bytes, plus a few frames for each channel, above which the peer has stopped reading.
const QUEUE_MAX: usize = 2 << 20;
/// Ticks without a write after which a sender releases its credit.
const IDLE_TICKS: u8 = 3;

/// The channels of one tunnel.
#[derive(Debug)]
pub(super) struct Channels {
    /// Bounded by `limits.clients`, because each has a handle that counts as a client.
    open: BTreeMap<u32, ChannelState>,
    last_id: u32,
    budget: Budget,
    /// Encoded frames for the peer.
    queue: Vec<u8>,
    /// Channels that wait for room in `queue`, first come first.
    waiting: VecDeque<u32>,
    /// Channels that were given a turn and have not used it.
    turns: Vec<u32>,
    /// The task that owns the substream.
    driver: Option<Waker>,
    is_closed: bool,
}

#[derive(Debug)]
struct ChannelState {
    window: Window,
    /// Bytes that this end may send.
    credit: usize,
    reply: Option<Result<(), Unreached>>,
    progress: Progress,
    is_waiting: bool,
    idle_ticks: u8,
    /// The client's task, which both reads and writes.
    task: Option<Waker>,
}

/// How far the directions of a channel have ended.
#[derive(Debug, Default)]
struct Progress {
    has_sent_end: bool,
    has_received_end: bool,
    is_cut: bool,
}

impl Channels {
    pub(super) const fn new(budget: Budget) -> Self {
        Self {
            open: BTreeMap::new(),
            last_id: 0,
            budget,
            queue: Vec::new(),
            waiting: VecDeque::new(),
            turns: Vec::new(),
            driver: None,
            is_closed: false,
        }
    }

    /// Opens a channel. Returns `None` if the tunnel has closed.
    pub(super) fn open(&mut self, target: Target) -> Option<u32> {
        if self.is_closed {
            return None;
        }
        loop {
            self.last_id = self.last_id.wrapping_add(1);
            if self.insert(self.last_id) {
                self.send(self.last_id, Frame::Open(target));
                return Some(self.last_id);
            }
        }
    }

    /// Adds a channel. Returns `false` if the number is in use.
    pub(super) fn insert(&mut self, id: u32) -> bool {
        if self.open.contains_key(&id) {
            return false;
        }
        let state = ChannelState {
            window: Window::new(self.budget.loan()),
            credit: WINDOW_MIN,
            reply: None,
            progress: Progress::default(),
            is_waiting: false,
            idle_ticks: 0,
            task: None,
        };
        self.open.insert(id, state);
        true
    }

    /// Removes a channel, and resets it unless both directions have ended.
    pub(super) fn remove(&mut self, id: u32) {
        let Some(state) = self.open.remove(&id) else {
            return;
        };
        if state.is_waiting {
            self.waiting.retain(|&other| other != id);
            self.turns.retain(|&other| other != id);
            wake(&mut self.driver);
        }
        let progress = state.progress;
        if !(progress.is_cut || progress.has_sent_end && progress.has_received_end) {
            self.send(id, Frame::Reset);
        }
    }

    /// Answers the peer's request to open a channel.
    pub(super) fn reply(&mut self, id: u32, reply: Result<(), Unreached>) {
        self.state(id).progress.is_cut |= reply.is_err();
        self.send(id, reply.map_or_else(Frame::Refuse, |()| Frame::Accept));
    }

    pub(super) fn poll_reply(&mut self, id: u32, cx: &Context<'_>) -> Poll<Result<(), Unreached>> {
        let state = self.state(id);
        match state.reply {
            Some(reply) => Poll::Ready(reply),
            None if state.progress.is_cut => Poll::Ready(Err(Unreached::Unavailable)),
            None => state.wait(cx),
        }
    }

    pub(super) fn poll_read(
        &mut self,
        id: u32,
        cx: &Context<'_>,
        to: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let state = self.state(id);
        let count = state.window.read(to);
        if count == 0 && !state.progress.has_received_end {
            state.check()?;
            return state.wait(cx);
        }
        if let Some(credit) = state.window.take_credit() {
            self.send(id, Frame::Credit(credit));
        }
        Poll::Ready(Ok(count))
    }

    pub(super) fn poll_write(
        &mut self,
        id: u32,
        cx: &Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let turn = self.turns.iter().position(|&other| other == id);
        let is_free = self.waiting.is_empty() && self.queue.len() < BATCH;
        let state = self.state(id);
        state.idle_ticks = 0;
        if state.progress.is_cut {
            return Poll::Ready(Err(cut()));
        }
        if state.credit == 0 || state.is_waiting && turn.is_none() {
            return state.wait(cx);
        }
        state.is_waiting = !is_free && turn.is_none();
        if state.is_waiting {
            let pending = state.wait(cx);
            self.waiting.push_back(id);
            return pending;
        }
        let count = bytes.len().min(state.credit).min(BATCH);
        state.credit -= count;
        if let Some(turn) = turn {
            self.turns.swap_remove(turn);
        }
        self.send(id, Frame::Data(count));
        self.queue.extend_from_slice(&bytes[..count]);
        Poll::Ready(Ok(count))
    }

    /// Ends this end's direction cleanly. Errors: the channel was cut.
    pub(super) fn finish(&mut self, id: u32) -> io::Result<()> {
        let state = self.state(id);
        state.check()?;
        state.progress.has_sent_end = true;
        self.send(id, Frame::End);
        Ok(())
    }

    /// Errors: the channel was cut, and no complete stream is left to read.
    pub(super) fn check(&mut self, id: u32) -> io::Result<()> {
        self.state(id).check()
    }

    /// Handles a frame other than `Open`, with a part of its body. Returns `false` if the peer has
    /// violated the protocol. Frames for a removed channel were in flight, and are ignored.
    pub(super) fn on_frame(&mut self, id: u32, frame: Frame, body: &[u8]) -> bool {
        let Some(state) = self.open.get_mut(&id) else {
            return true;
        };
        wake(&mut state.task);
        match frame {
            Frame::Open(_) => return false,
            Frame::Data(_) => {
                return !state.progress.has_received_end && state.window.receive(body);
            }
            Frame::Release(bytes) => return state.window.release(bytes),
            Frame::Accept => state.reply = Some(Ok(())),
            Frame::Refuse(why) => (state.reply, state.progress.is_cut) = (Some(Err(why)), true),
            Frame::End => state.progress.has_received_end = true,
            Frame::Reset => state.progress.is_cut = true,
            Frame::Credit(bytes) => state.credit = state.credit.saturating_add(bytes),
        }
        true
    }

    /// Swaps the queued frames into the empty `batch`, and lets the next writers fill the queue.
    pub(super) fn poll_batch(&mut self, cx: &Context<'_>, batch: &mut Vec<u8>) -> Poll<()> {
        if self.turns.is_empty() {
            let next = self.waiting.drain(..TURNS.min(self.waiting.len()));
            self.turns.extend(next);
            for id in &self.turns {
                self.open.entry(*id).and_modify(|it| wake(&mut it.task));
            }
        }
        if self.queue.is_empty() {
            self.driver = Some(cx.waker().clone());
            return Poll::Pending;
        }
        std::mem::swap(&mut self.queue, batch);
        Poll::Ready(())
    }

    /// Releases the credit and the memory of idle channels. Call it once a second.
    pub(super) fn tick(&mut self) {
        let mut released = Vec::new();
        for (&id, state) in &mut self.open {
            state.idle_ticks = state.idle_ticks.saturating_add(1);
            if state.idle_ticks >= IDLE_TICKS && !state.is_waiting && state.credit > WINDOW_MIN {
                let surplus = (state.credit - WINDOW_MIN).min(u32::MAX as usize);
                state.credit -= surplus;
                released.push((id, surplus));
            }
            if state.window.is_empty() {
                state.window.trim();
            }
        }
        for (id, surplus) in released {
            self.send(id, Frame::Release(surplus));
        }
        self.queue.shrink_to_fit();
    }

    /// Cuts all channels.
    pub(super) fn close(&mut self) {
        self.is_closed = true;
        self.queue = Vec::new();
        for state in self.open.values_mut() {
            state.progress.is_cut = true;
            wake(&mut state.task);
        }
    }

    /// Whether the peer keeps causing replies without reading them.
    pub(super) fn is_congested(&self) -> bool {
        self.queue.len() > QUEUE_MAX + 8 * HEADER * self.open.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// A number that changes whenever this end opens a channel.
    pub(super) const fn last_id(&self) -> u32 {
        self.last_id
    }

    fn state(&mut self, id: u32) -> &mut ChannelState {
        let state = self.open.get_mut(&id);
        state.expect("only its handle removes a channel")
    }

    fn send(&mut self, id: u32, frame: Frame) {
        if !self.is_closed {
            self.queue.extend(frame.encode(id));
            wake(&mut self.driver);
        }
    }
}

impl ChannelState {
    fn wait<T>(&mut self, cx: &Context<'_>) -> Poll<T> {
        self.task = Some(cx.waker().clone());
        Poll::Pending
    }

    fn check(&self) -> io::Result<()> {
        let has_rest = self.progress.has_received_end && !self.window.is_empty();
        if self.progress.is_cut && !has_rest {
            return Err(cut());
        }
        Ok(())
    }
}

fn wake(task: &mut Option<Waker>) {
    if let Some(task) = task.take() {
        task.wake();
    }
}
