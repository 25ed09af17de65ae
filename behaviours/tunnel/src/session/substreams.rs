//! The substreams of a session: attaching them, and the frames that leave and arrive on them.

use std::time::Duration;

use bytes::Bytes;
use opus_core::Time;

use super::{Opened, Session, Side};
use crate::{
    cut::Cut,
    flight::Aim,
    frame::{HEADER, Hello, LaneFrame, SessionFrame, Slot, decode_address},
    outbox::{SessionTask, length},
    reader::Piece,
    substream::{SubstreamId, SubstreamState},
};

/// Bytes of the urgent lane, or of datagrams, that get an acknowledgement of their own.
const ACK_BYTES: u64 = 4 << 10;
/// Unlogged bytes that wait for all substreams together. Overflow: the new frame is dropped.
const UNLOGGED_MAX: usize = 1 << 20;

impl Session {
    /// Attaches a substream that this end has opened.
    pub fn attach(&mut self, slot: Slot, is_shared: bool) -> SubstreamId {
        self.generation = self.generation.saturating_add(1);
        let hello = Hello {
            session: self.id,
            slot,
            is_new: self.is_new,
            is_shared,
            generation: self.generation,
        };
        self.install(hello, &hello.encode())
    }

    /// Attaches a substream that the dialler has opened, unless a newer one has overtaken it.
    pub fn accept(&mut self, hello: Hello) -> Option<SubstreamId> {
        let is_valid = self.side == Side::Listener
            && hello.slot.is_lane()
            && hello.generation > self.receipts[hello.slot.index()].generation;
        is_valid.then(|| self.install(hello, &[]))
    }

    /// Forgets a substream that has ended.
    pub fn detach(&mut self, substream: SubstreamId) {
        if self.is_current(substream) {
            self.clear_slot(substream.slot);
        }
    }

    /// Whether a substream is still needed.
    pub fn is_current(&self, substream: SubstreamId) -> bool {
        let current = self.substreams.get(&substream.slot);
        current.is_some_and(|it| it.generation == substream.generation)
    }

    /// The next bytes for a substream, which must be written before the next call. May be empty.
    pub fn transmit(&mut self, now: Time, substream: SubstreamId) -> Bytes {
        let SubstreamId { slot, generation } = substream;
        let state = self.substreams.get_mut(&slot);
        let Some(state) = state.filter(|it| it.generation == generation) else {
            return Bytes::new();
        };
        let mut bytes = std::mem::take(&mut state.unlogged);
        if !slot.is_lane() || self.end.is_some() {
            return bytes.into();
        }
        if !std::mem::replace(&mut state.has_pinged, true) {
            bytes.extend(SessionFrame::Ping(now.as_micros()).encode(0));
        }
        if let Some(time) = state.ping.take() {
            bytes.extend(SessionFrame::Pong(time).encode(0));
        }
        let batch = self.out.take(now, slot);
        if slot == Slot::BULK {
            self.channels.on_progress(&mut self.out);
        }
        // Adding an acknowledgement would copy a large batch.
        let is_sending = !bytes.is_empty() || slot == Slot::URGENT && !batch.is_empty();
        for of in [Slot::URGENT, Slot::BULK, Slot::DATAGRAMS] {
            let rides_along = of == slot && is_sending;
            if rides_along || self.due_ack(of) == Some(slot) {
                bytes.extend(self.receipts[of.index()].ack(of));
            }
        }
        if bytes.is_empty() {
            return batch;
        }
        bytes.extend_from_slice(&batch);
        bytes.into()
    }

    /// Handles bytes of a substream, and returns how many it took. The rest must wait for a wake.
    pub fn receive(&mut self, now: Time, substream: SubstreamId, input: &[u8]) -> usize {
        if !self.is_current(substream) || self.end.is_some() {
            return input.len();
        }
        self.is_new = false;
        if substream.slot.is_lane() {
            self.receipts[substream.slot.index()].heard_at = now;
        }
        let was_blocked = self.is_bulk_blocked();
        let mut rest = input;
        if let Err(cut) = self.read_frames(now, substream.slot, &mut rest) {
            self.close(cut);
        }
        if self.out.is_congested(self.channels.len()) {
            self.close(Cut::Violation);
        }
        if was_blocked && !self.is_bulk_blocked() {
            self.out.woken.insert(SessionTask::Substream(Slot::BULK));
        }
        for of in [Slot::URGENT, Slot::BULK, Slot::DATAGRAMS] {
            let lane = self.due_ack(of);
            self.out.woken.extend(lane.map(SessionTask::Substream));
        }
        input.len() - rest.len()
    }

    pub(crate) fn clear_slot(&mut self, slot: Slot) {
        if self.substreams.remove(&slot).is_none() {
            return;
        }
        self.out
            .woken
            .extend([SessionTask::Substream(slot), SessionTask::Paths]);
        self.datagrams.restart();
    }

    pub(crate) fn is_attached(&self, slot: Slot) -> bool {
        self.substreams.contains_key(&slot)
    }

    pub(crate) const fn heard_at(&self, lane: Slot) -> Time {
        self.receipts[lane.index()].heard_at
    }

    pub(super) fn send_unlogged(&mut self, slot: Slot, frame: &[u8]) {
        let waiting: usize = self.substreams.values().map(|it| it.unlogged.len()).sum();
        if waiting >= UNLOGGED_MAX {
            // No acknowledgement would free the window of a dropped datagram.
            self.datagrams.restart();
        } else if let Some(state) = self.substreams.get_mut(&slot) {
            state.unlogged.extend_from_slice(frame);
            self.out.woken.insert(SessionTask::Substream(slot));
        }
    }

    fn install(&mut self, hello: Hello, greeting: &[u8]) -> SubstreamId {
        let Hello {
            slot, generation, ..
        } = hello;
        let mut state = SubstreamState {
            generation,
            unlogged: greeting.to_vec(),
            ..SubstreamState::default()
        };
        if slot.is_lane() {
            if self.receipts.iter().all(|it| it.generation < generation) {
                self.is_shared = hello.is_shared;
            }
            self.receipts[slot.index()].generation = generation;
            state
                .unlogged
                .extend(SessionFrame::Start(self.out.rewind(slot)).encode(0));
            // The last acknowledgements may have been lost with either lane.
            for lane in Slot::LANES {
                state.unlogged.extend(self.receipts[lane.index()].ack(lane));
            }
        }
        if slot == Slot::URGENT {
            self.datagrams.end_unordered();
            self.datagrams.restart();
        }
        self.substreams.insert(slot, state);
        self.out
            .woken
            .extend([SessionTask::Substream(slot), SessionTask::Paths]);
        SubstreamId { slot, generation }
    }

    /// The lane that must acknowledge the bytes of `of` now, if any.
    fn due_ack(&self, of: Slot) -> Option<Slot> {
        let unacked = self.receipts[of.index()].unacked();
        let is_due = unacked >= if of == Slot::BULK { 1 } else { ACK_BYTES };
        // Behind an upload, the acknowledgements of a download would measure the wrong queue.
        let is_bulk_free = of == Slot::BULK && self.out.backlog(Slot::BULK) == 0;
        let lane = if is_bulk_free {
            Slot::BULK
        } else {
            Slot::URGENT
        };
        is_due.then_some(lane)
    }

    const fn is_bulk_blocked(&self) -> bool {
        self.receipts[Slot::BULK.index()].after > self.receipts[Slot::URGENT.index()].whole
    }

    fn read_frames(&mut self, now: Time, slot: Slot, input: &mut &[u8]) -> Result<(), Cut> {
        while !(slot == Slot::BULK && self.is_bulk_blocked())
            && let Some(state) = self.substreams.get_mut(&slot)
            && let Some(piece) = state.reader.next(input)?
        {
            match piece.frame {
                SessionFrame::Logged(frame) if slot.is_lane() => {
                    let start = state.position;
                    if piece.offset + piece.body.len() == piece.frame.body() {
                        state.position += HEADER as u64 + piece.frame.body() as u64;
                    }
                    let receipt = &mut self.receipts[slot.index()];
                    receipt.whole = receipt.whole.max(state.position);
                    self.on_logged(slot, start, frame, &piece)?;
                }
                SessionFrame::Start(position)
                    if slot.is_lane() && position <= self.receipts[slot.index()].whole =>
                {
                    state.position = position;
                }
                SessionFrame::Logged(_) | SessionFrame::Start(_) => return Err(Cut::Violation),
                SessionFrame::Ack(of, position) => self.on_ack(now, of, position)?,
                SessionFrame::Pong(time) => {
                    let delay = Duration::from_micros(now.as_micros().saturating_sub(time));
                    state.round_trip = delay;
                    if slot == Slot::BULK {
                        self.out.flight.on_round_trip(now, delay);
                    }
                }
                SessionFrame::Ping(time) => {
                    state.ping = Some(time);
                    self.out.woken.insert(SessionTask::Substream(slot));
                }
                SessionFrame::Datagram { position, .. } => {
                    let receipt = &mut self.receipts[Slot::DATAGRAMS.index()];
                    receipt.whole = receipt.whole.max(position);
                    self.channels
                        .on_datagram(&mut self.out, piece.channel, &piece.body);
                }
                SessionFrame::Report(report) if slot == Slot::URGENT => {
                    let before = std::mem::replace(&mut state.peer_report, report);
                    self.datagrams.is_unordered = report.takes_datagrams;
                    if report.seeks_detour && !before.seeks_detour {
                        self.out.woken.insert(SessionTask::Paths);
                    }
                }
                SessionFrame::Report(_) => {}
                SessionFrame::Close(cut) => return Err(cut),
            }
        }
        Ok(())
    }

    /// Handles the part of a piece that no earlier substream has delivered.
    fn on_logged(
        &mut self,
        lane: Slot,
        start: u64,
        frame: LaneFrame,
        piece: &Piece<'_>,
    ) -> Result<(), Cut> {
        let receipt = &mut self.receipts[lane.index()];
        let body_start = start + HEADER as u64 + piece.offset as u64;
        let end = body_start + piece.body.len() as u64;
        if end <= receipt.handled {
            return Ok(());
        }
        let body = &piece.body[length(receipt.handled.saturating_sub(body_start))..];
        receipt.handled = end;
        let channel = piece.channel;
        let is_valid = if let LaneFrame::After(position) = frame {
            receipt.after = position;
            lane == Slot::BULK
        } else if let LaneFrame::Open(target) | LaneFrame::OpenFor(target) = frame {
            let is_new = self.side == Side::Listener && self.channels.insert(channel, target);
            let client = decode_address(body);
            self.opened.extend(is_new.then_some(Opened {
                channel,
                target,
                client,
            }));
            is_new
        } else {
            self.channels.on_frame(&mut self.out, channel, frame, body)
        };
        is_valid.then_some(()).ok_or(Cut::Violation)
    }

    fn on_ack(&mut self, now: Time, of: Slot, position: u64) -> Result<(), Cut> {
        if of == Slot::DATAGRAMS {
            self.datagrams.on_ack(now, position);
            self.send_datagrams(now);
            return Ok(());
        }
        let has_company = self.is_shared && self.clients() > 1;
        let aim = if has_company {
            Aim::Delay
        } else {
            Aim::Throughput
        };
        if self.out.on_ack(now, of, position, aim)? {
            self.receipts[of.index()].heard_at = now;
            self.channels.on_progress(&mut self.out);
        }
        Ok(())
    }
}
