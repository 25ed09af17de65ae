//! The channels of a session, one for each client: their credit, their lanes and their ends.
//!
//! A channel's frames stay in order across the lanes. It moves to the bulk lane behind an `after`
//! frame, and back only when its frames there are acknowledged.

use core::net::SocketAddr;
use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    task::Poll,
    time::Duration,
};

use opus_core::{Bucket, Time};
use opus_site::routes::{Target, Unreached};

use crate::{
    budget::Budget,
    cut::Cut,
    datagrams::DatagramQueue,
    frame::{LaneFrame, Slot, encode_address},
    outbox::{Outbox, SessionTask},
    window::{PREFIX, WINDOW_MIN, Window},
};

/// A channel's allowance on the urgent lane: bytes per second, and at once.
const URGENT_RATE: u32 = 32 << 10;
const URGENT_BURST: u32 = 16 << 10;
/// Backlog of the urgent lane up to which it takes any write, bytes.
const URGENT_BACKLOG: usize = 24 << 10;
/// The same for writes of up to [`TINY`] bytes, such as keystrokes.
const URGENT_BACKLOG_TINY: usize = 128 << 10;
const TINY: usize = 512;
/// Time without a write after which a sender releases its credit.
const IDLE_TIME: Duration = Duration::from_secs(3);

/// The channels of one session.
#[derive(Debug)]
pub(crate) struct Channels {
    /// Bounded by `limits.clients`, because each has a handle that counts as a client.
    open: BTreeMap<u32, ChannelState>,
    last_id: u32,
    budget: Budget,
    /// Channels that wait for their turn on the bulk lane, first come first.
    waiting: VecDeque<u32>,
    /// Channels that wait for an acknowledgement, to return to the urgent lane.
    returning: BTreeSet<u32>,
}

#[derive(Debug)]
struct ChannelState {
    window: Window,
    /// Bytes that this end may send.
    credit: usize,
    /// Drained by the writes to both lanes, so that only thin channels have tokens.
    allowance: Bucket,
    /// The lane of the last data, and the position of its end.
    last: (Slot, u64),
    written_at: Time,
    /// If the channel carries datagrams: the start of the next outgoing one, with its length.
    datagram: Option<Vec<u8>>,
    reply: Option<Result<(), Unreached>>,
    cut: Option<Cut>,
    has_sent_end: bool,
    has_received_end: bool,
    is_waiting: bool,
}

impl Channels {
    pub(crate) const fn new(budget: Budget) -> Self {
        Self {
            open: BTreeMap::new(),
            last_id: 0,
            budget,
            waiting: VecDeque::new(),
            returning: BTreeSet::new(),
        }
    }

    pub(crate) fn open(
        &mut self,
        out: &mut Outbox,
        target: Target,
        client: Option<SocketAddr>,
    ) -> u32 {
        self.last_id = self.last_id.wrapping_add(1);
        while !self.insert(self.last_id, target) {
            self.last_id = self.last_id.wrapping_add(1);
        }
        let id = self.last_id;
        match client.map(encode_address) {
            Some(address) => out.send(Slot::URGENT, id, LaneFrame::OpenFor(target), &address),
            None => out.send(Slot::URGENT, id, LaneFrame::Open(target), &[]),
        };
        id
    }

    /// Adds a channel. Returns `false` if the number is in use.
    pub(crate) fn insert(&mut self, id: u32, target: Target) -> bool {
        if self.open.contains_key(&id) {
            return false;
        }
        let state = ChannelState {
            window: Window::new(self.budget.loan()),
            credit: WINDOW_MIN,
            allowance: Bucket::new(URGENT_RATE, URGENT_BURST),
            last: (Slot::URGENT, 0),
            written_at: Time::ZERO,
            datagram: target.is_udp.then(Vec::new),
            reply: None,
            cut: None,
            has_sent_end: false,
            has_received_end: false,
            is_waiting: false,
        };
        self.open.insert(id, state);
        true
    }

    pub(crate) fn remove(&mut self, out: &mut Outbox, id: u32) {
        let Some(mut state) = self.open.remove(&id) else {
            return;
        };
        if state.cut.is_none() && !state.is_complete() {
            state.send(out, state.lane(out), id, LaneFrame::Reset, &[]);
        }
        self.returning.remove(&id);
        if state.is_waiting {
            self.waiting.retain(|&other| other != id);
            self.offer_turn(out);
        }
    }

    pub(crate) fn reply(&mut self, out: &mut Outbox, id: u32, reply: Result<(), Unreached>) {
        let state = state_of(&mut self.open, id);
        state.cut = state.cut.or(reply.err().map(|_| Cut::Reset));
        let frame = reply.map_or_else(LaneFrame::Refuse, |()| LaneFrame::Accept);
        state.send(out, Slot::URGENT, id, frame, &[]);
    }

    pub(crate) fn poll_reply(&mut self, id: u32) -> Poll<Result<(), Unreached>> {
        let state = state_of(&mut self.open, id);
        let failed = state.cut.map(|_| Err(Unreached::Unavailable));
        state.reply.or(failed).map_or(Poll::Pending, Poll::Ready)
    }

    pub(crate) fn read(
        &mut self,
        out: &mut Outbox,
        id: u32,
        to: &mut [u8],
    ) -> Poll<Result<usize, Cut>> {
        let state = state_of(&mut self.open, id);
        let count = state.window.read(to);
        if count == 0 && !state.has_received_end {
            state.check()?;
            return Poll::Pending;
        }
        if state.datagram.is_some() {
            state.window.settle();
        } else if !state.has_received_end
            && let Some(credit) = state.window.take_credit()
        {
            out.send(Slot::URGENT, id, LaneFrame::Credit(credit), &[]);
        }
        Poll::Ready(Ok(count))
    }

    pub(crate) fn write(
        &mut self,
        now: Time,
        out: &mut Outbox,
        datagrams: &mut DatagramQueue,
        id: u32,
        bytes: &[u8],
    ) -> Poll<Result<usize, Cut>> {
        let state = state_of(&mut self.open, id);
        state.cut.map_or(Ok(()), Err)?;
        state.written_at = now;
        if let Some(partial) = &mut state.datagram {
            let count = missing(partial).min(bytes.len());
            partial.extend_from_slice(&bytes[..count]);
            if missing(partial) == 0 {
                datagrams.push(now, id, std::mem::take(partial).split_off(PREFIX));
            }
            return Poll::Ready(Ok(count));
        }
        if state.credit == 0 {
            return Poll::Pending;
        }
        if state.is_thin(now, out, bytes.len()) {
            if state.lane(out) == Slot::URGENT {
                return Poll::Ready(Ok(state.write(now, out, Slot::URGENT, id, bytes)));
            }
            // A steady trickle always has frames in flight, and would stay behind the downloads.
            let has_calmed = state.allowance.tokens(now) >= (URGENT_BURST / 2).into();
            if has_calmed && bytes.len() <= TINY && !self.waiting.is_empty() {
                self.returning.insert(id);
                return Poll::Pending;
            }
        }
        if !std::mem::replace(&mut state.is_waiting, true) {
            self.waiting.push_back(id);
        }
        let Some(turn) = out.turn().filter(|_| self.waiting.front() == Some(&id)) else {
            return Poll::Pending;
        };
        let count = state.write(now, out, Slot::BULK, id, &bytes[..turn.min(bytes.len())]);
        state.is_waiting = false;
        self.waiting.pop_front();
        self.offer_turn(out);
        Poll::Ready(Ok(count))
    }

    pub(crate) fn finish(&mut self, out: &mut Outbox, id: u32) -> Result<(), Cut> {
        let state = state_of(&mut self.open, id);
        state.check()?;
        state.has_sent_end = true;
        state.send(out, state.lane(out), id, LaneFrame::End, &[]);
        Ok(())
    }

    pub(crate) fn check(&mut self, id: u32) -> Result<(), Cut> {
        state_of(&mut self.open, id).check()
    }

    /// Handles a frame of an open channel, with a part of its body. Returns `false` if the peer has
    /// violated the protocol. Frames for a removed channel were in flight, and are ignored.
    pub(crate) fn on_frame(
        &mut self,
        out: &mut Outbox,
        id: u32,
        frame: LaneFrame,
        body: &[u8],
    ) -> bool {
        let Some(state) = self.open.get_mut(&id) else {
            return true;
        };
        out.woken.insert(SessionTask::Channel(id));
        match frame {
            LaneFrame::Open(_) | LaneFrame::OpenFor(_) | LaneFrame::After(_) => return false,
            LaneFrame::Data(_) | LaneFrame::Release(_) if state.datagram.is_some() => return false,
            LaneFrame::Data(_) => return !state.has_received_end && state.window.receive(body),
            LaneFrame::Release(bytes) => return state.window.release(bytes),
            LaneFrame::Accept => state.reply = Some(Ok(())),
            LaneFrame::Refuse(why) => {
                state.reply = Some(Err(why));
                state.cut = Some(Cut::Reset);
            }
            LaneFrame::End => state.has_received_end = true,
            LaneFrame::Reset => state.cut = Some(Cut::Reset),
            LaneFrame::Credit(bytes) => state.credit = state.credit.saturating_add(bytes),
        }
        true
    }

    pub(crate) fn on_datagram(&mut self, out: &mut Outbox, id: u32, body: &[u8]) {
        if let Some(state) = self.open.get_mut(&id).filter(|it| it.datagram.is_some()) {
            state.window.receive_datagram(body);
            out.woken.insert(SessionTask::Channel(id));
        }
    }

    /// Wakes the writers that wait for the bulk lane, which has sent or lost a part of its backlog.
    pub(crate) fn on_progress(&mut self, out: &mut Outbox) {
        self.offer_turn(out);
        self.returning.retain(|id| {
            let is_back = self
                .open
                .get(id)
                .is_none_or(|it| it.lane(out) == Slot::URGENT);
            out.woken
                .extend(is_back.then_some(SessionTask::Channel(*id)));
            !is_back
        });
    }

    /// Releases the credit and the memory of idle channels.
    pub(crate) fn tick(&mut self, now: Time, out: &mut Outbox) {
        for (&id, state) in &mut self.open {
            let is_idle = now.since(state.written_at) >= IDLE_TIME && !state.is_waiting;
            if is_idle && state.credit > WINDOW_MIN {
                let surplus = (state.credit - WINDOW_MIN).min(u32::MAX as usize);
                state.credit -= surplus;
                state.send(out, state.lane(out), id, LaneFrame::Release(surplus), &[]);
            }
            if state.window.is_empty() {
                state.window.trim();
            }
        }
    }

    /// Cuts all channels that still need the peer.
    pub(crate) fn close(&mut self, out: &mut Outbox, cut: Cut) {
        for (&id, state) in self.open.iter_mut().filter(|(_, it)| !it.is_complete()) {
            state.cut.get_or_insert(cut);
            out.woken.insert(SessionTask::Channel(id));
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.open.len()
    }

    fn offer_turn(&self, out: &mut Outbox) {
        if let Some(&next) = self.waiting.front().filter(|_| out.turn().is_some()) {
            out.woken.insert(SessionTask::Channel(next));
        }
    }
}

impl ChannelState {
    /// Sends as many of `bytes` as the credit allows, and returns their number.
    fn write(&mut self, now: Time, out: &mut Outbox, lane: Slot, id: u32, bytes: &[u8]) -> usize {
        let count = bytes.len().min(self.credit);
        self.credit -= count;
        let tokens = self.allowance.tokens(now).unsigned_abs().min(count as u64);
        self.allowance
            .overdraw(now, u32::try_from(tokens).unwrap_or(URGENT_BURST));
        self.send(out, lane, id, LaneFrame::Data(count), &bytes[..count]);
        count
    }

    /// Sends a frame that must not overtake the previous one.
    fn send(&mut self, out: &mut Outbox, lane: Slot, id: u32, frame: LaneFrame, body: &[u8]) {
        let (previous, end) = self.last;
        if lane != previous && !out.is_acked(previous, end) {
            out.send(lane, 0, LaneFrame::After(end), &[]);
        }
        self.last = (lane, out.send(lane, id, frame, body));
    }

    /// The fastest lane that keeps the order.
    const fn lane(&self, out: &Outbox) -> Slot {
        let (lane, end) = self.last;
        if out.is_acked(lane, end) {
            Slot::URGENT
        } else {
            lane
        }
    }

    /// Whether a write of `count` bytes deserves the urgent lane.
    fn is_thin(&self, now: Time, out: &Outbox, count: usize) -> bool {
        let backlog_max = if count <= TINY {
            URGENT_BACKLOG_TINY
        } else {
            URGENT_BACKLOG
        };
        !self.is_waiting
            && self.allowance.tokens(now).unsigned_abs() >= count as u64
            && out.backlog(Slot::URGENT) + count <= backlog_max
    }

    const fn is_complete(&self) -> bool {
        self.has_sent_end && self.has_received_end
    }

    fn check(&self) -> Result<(), Cut> {
        let has_rest = self.has_received_end && !self.window.is_empty();
        self.cut.filter(|_| !has_rest).map_or(Ok(()), Err)
    }
}

fn state_of(open: &mut BTreeMap<u32, ChannelState>, id: u32) -> &mut ChannelState {
    open.get_mut(&id)
        .expect("only its handle removes a channel")
}

/// Bytes until the length, or else the datagram, in `partial` is complete.
fn missing(partial: &[u8]) -> usize {
    let length = partial.first_chunk().copied().map(u16::from_be_bytes);
    PREFIX + usize::from(length.unwrap_or(0)) - partial.len()
}
