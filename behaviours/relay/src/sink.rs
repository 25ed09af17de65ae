//! Flow control and buffering for local sinks.

pub(crate) mod locked;
pub(crate) mod start;

mod messages;

use std::collections::VecDeque;

use bytes::Bytes;
use opus_core::{BoundedQueue, Time};

use self::{
    locked::{DueFrame, LockedFrames},
    messages::OpenMessages,
    start::{FlowStart, Starts},
};
use crate::{
    command::Delivery,
    config::{self, Config},
    context::{Ctx, Outputs},
    flow::{FlowId, FlowName, FlowRef},
    header::{DELIVERY_GAP, take_mark},
    sealing::Opened,
};

/// A delivery that the sink has received but not consumed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Unconsumed {
    pub(crate) at: FlowRef,
    pub(crate) seq: u64,
    bytes: usize,
}

/// One local sink.
#[derive(Debug)]
pub(crate) struct LocalSink {
    pub(crate) att: u32,
    pub(crate) starts: Starts,
    messages: OpenMessages,
    /// Closed flows that ended in the middle of a message. Overflow: the oldest is forgotten.
    unfinished: BoundedQueue<FlowId>,
    unconsumed: VecDeque<Unconsumed>,
    unconsumed_bytes: usize,
    /// Timed class: frames waiting for the sink, at most `buffer_bytes`. Overflow: the oldest is
    /// dropped, and the next delivery carries [`DELIVERY_GAP`].
    waiting: VecDeque<(FlowRef, Delivery)>,
    waiting_bytes: usize,
    /// Timed class: frames waiting for their key, at most twice `buffer_bytes` like kept frames.
    /// Overflow: as for `waiting`.
    locked: LockedFrames,
    /// Bytes of kept frames by which `waiting` may exceed its limit, until they are delivered.
    allowance: usize,
    lost: bool,
    progress_at: Time,
}

impl LocalSink {
    pub(crate) fn new(now: Time, att: u32, starts: Starts) -> Self {
        Self {
            att,
            starts,
            messages: OpenMessages::default(),
            unfinished: BoundedQueue::new(Config::SENDERS),
            unconsumed: VecDeque::new(),
            unconsumed_bytes: 0,
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            locked: LockedFrames::default(),
            allowance: 0,
            lost: false,
            progress_at: now,
        }
    }

    /// Returns where the sink starts in a flow that it is about to receive.
    pub(crate) fn enter(&mut self, name: &FlowName) -> FlowStart {
        let start = self.starts.of(name.id);
        if let FlowStart::After(seq) = start {
            let is_open = self.unfinished.iter().any(|&id| id == name.id);
            self.messages
                .resume(name.at, seq.saturating_add(1), is_open);
        }
        self.unfinished.retain(|&id| id != name.id);
        start
    }

    /// Records that a flow closes, of which the sink has received all up to `seq`, if anything.
    pub(crate) fn leave(&mut self, name: &FlowName, seq: Option<u64>) {
        if self.messages.is_open(name.at) {
            self.unfinished.push(name.id);
        }
        self.messages.forget(name.at);
        self.lost |= self.locked.has_flow(name.at);
        self.locked.release(|of, _| of.at == name.at);
        if let Some(seq) = seq {
            self.starts.note(name.id.source, name.id.flow, seq);
        }
    }

    /// Timed class: makes room for `bytes` of kept frames or a burst, up to twice the usual buffer.
    pub(crate) fn allow(&mut self, config: &Config, bytes: usize) {
        self.allowance = (self.allowance + bytes).min(2 * config.sink.buffer_bytes);
    }

    /// Whether the sink can accept another delivery.
    pub(crate) fn has_space(&self, config: &Config) -> bool {
        self.unconsumed.len() < config.sink.unconsumed_frames
            && self.unconsumed_bytes < config::UNCONSUMED_BYTES
    }

    /// Delivers a frame. Returns `false` if it is withheld as the tail of a broken message.
    pub(crate) fn deliver(
        &mut self,
        now: Time,
        at: FlowRef,
        mut delivery: Delivery,
        out: &mut Outputs,
    ) -> bool {
        if !self.messages.admit(at, &mut delivery) {
            return false;
        }
        if self.unconsumed.is_empty() {
            self.progress_at = now;
        }
        let bytes = delivery.data.len();
        self.unconsumed.push_back(Unconsumed {
            at,
            seq: delivery.seq,
            bytes,
        });
        self.unconsumed_bytes += bytes;
        out.deliveries.push_back(delivery);
        true
    }

    /// Timed class: opens a frame and offers it, unless it must wait for a key. Returns how many
    /// frames were dropped.
    pub(crate) fn offer_frame(
        &mut self,
        ctx: &mut Ctx<'_>,
        name: &FlowName,
        frame: DueFrame<&Bytes>,
    ) -> u64 {
        if !self.locked.has_flow(name.at)
            && let Some(dropped) = self.try_offer(ctx, name, frame)
        {
            return dropped;
        }

        ctx.arm_tick();
        let bytes_max = 2 * ctx.config.sink.buffer_bytes;
        let dropped = self.locked.push(name, frame, bytes_max);
        self.lost |= dropped > 0;
        dropped
    }

    /// Offers the frames whose key has arrived, and drops late ones. Returns whether any is left.
    pub(crate) fn unlock(&mut self, ctx: &mut Ctx<'_>) -> bool {
        let mut locked = std::mem::take(&mut self.locked);
        locked.release(|name, frame| {
            if frame.deadline.is_some_and(|deadline| deadline < ctx.now) {
                self.note_lost();
                return true;
            }
            self.allow(ctx.config, frame.body.len());
            self.try_offer(ctx, name, frame).is_some()
        });

        self.locked = locked;
        !self.locked.is_empty()
    }

    /// Returns how many frames were dropped, or `None` if the frame must wait.
    fn try_offer(
        &mut self,
        ctx: &mut Ctx<'_>,
        name: &FlowName,
        frame: DueFrame<&Bytes>,
    ) -> Option<u64> {
        let mut data = match ctx.open(name, frame.body) {
            Opened::Payload(data) => data,
            Opened::Locked => return None,
            Opened::Rejected => {
                self.note_lost();
                return Some(1);
            }
        };

        let delivery = Delivery {
            att: self.att,
            flow: name.id,
            seq: frame.seq,
            flags: frame.flags,
            mark: take_mark(frame.body, &mut data),
            data,
        };
        Some(self.offer(ctx.now, ctx.config, name.at, delivery, ctx.out))
    }

    /// Timed class: delivers or buffers a frame. Returns how many frames were dropped.
    fn offer(
        &mut self,
        now: Time,
        config: &Config,
        at: FlowRef,
        delivery: Delivery,
        out: &mut Outputs,
    ) -> u64 {
        let mut dropped = 0;
        self.waiting_bytes += delivery.data.len();
        self.waiting.push_back((at, delivery));
        self.refill(now, config, out);
        while self.waiting_bytes + self.unconsumed_bytes > config.sink.buffer_bytes + self.allowance
            || self.waiting.len() > Self::WAITING_MAX
        {
            let Some((_, oldest)) = self.waiting.pop_front() else {
                break;
            };
            self.waiting_bytes -= oldest.data.len();
            self.lost = true;
            dropped += 1;
        }
        dropped
    }

    /// Maximum buffered frames. The byte limit alone would not bound empty frames.
    const WAITING_MAX: usize = 65_536;

    /// Delivers as many buffered frames as the sink can accept.
    pub(crate) fn refill(&mut self, now: Time, config: &Config, out: &mut Outputs) {
        while self.has_space(config)
            && let Some((at, mut delivery)) = self.waiting.pop_front()
        {
            self.waiting_bytes -= delivery.data.len();
            self.allowance = self.allowance.saturating_sub(delivery.data.len());
            delivery.flags |= self.take_lost();
            self.deliver(now, at, delivery, out);
        }
    }

    /// Records that frames before the next delivery were lost.
    pub(crate) fn note_lost(&mut self) {
        self.lost = true;
    }

    /// Takes the loss flag for the next delivery.
    pub(crate) fn take_lost(&mut self) -> u8 {
        if std::mem::take(&mut self.lost) {
            DELIVERY_GAP
        } else {
            0
        }
    }

    /// Records that the application consumed one delivery.
    pub(crate) fn take(&mut self, now: Time) -> Option<Unconsumed> {
        let handed = self.unconsumed.pop_front()?;
        self.unconsumed_bytes -= handed.bytes;
        self.progress_at = now;
        Some(handed)
    }

    /// Whether the sink has pending deliveries and consumed none for `slow`.
    pub(crate) fn is_slow(&self, now: Time, slow: std::time::Duration) -> bool {
        !self.unconsumed.is_empty() && now - self.progress_at > slow
    }

    /// Whether any delivery is unconsumed.
    pub(crate) fn has_unconsumed(&self) -> bool {
        !self.unconsumed.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use opus_core::{NodeId, OverlayId};

    use super::*;

    const AT: FlowRef = FlowRef {
        overlay: 0,
        stream: 0,
        flow: 0,
    };

    fn delivery(seq: u64) -> Delivery {
        Delivery {
            att: 1,
            flow: FlowId {
                overlay: OverlayId(1),
                source: NodeId::from_index(0),
                flow: 0,
            },
            seq,
            flags: 0,
            data: Bytes::from(vec![0; 100]),
            mark: None,
        }
    }

    #[test]
    fn slow_sink_loses_oldest_frames_and_sees_one_flag() {
        let config = Config {
            sink: crate::SinkConfig {
                unconsumed_frames: 2,
                buffer_bytes: 500,
            },
            ..Config::default()
        };
        let mut out = Outputs::default();
        let mut sink = LocalSink::new(Time(0), 1, Starts::next_or_after(None));
        let dropped: u64 = (1..=8)
            .map(|seq| sink.offer(Time(0), &config, AT, delivery(seq), &mut out))
            .sum();
        assert_eq!(dropped, 3, "2 delivered, 3 buffered");
        while sink.take(Time(1)).is_some() {
            sink.refill(Time(1), &config, &mut out);
        }
        let got: Vec<_> = out.deliveries.iter().map(|d| (d.seq, d.flags)).collect();
        assert_eq!(got, [(1, 0), (2, 0), (6, 2), (7, 0), (8, 0)]);
    }

    #[test]
    fn sink_is_slow_only_with_unconsumed_frames() {
        let mut out = Outputs::default();
        let slow = std::time::Duration::from_secs(30);
        let mut sink = LocalSink::new(Time(0), 1, Starts::next_or_after(None));
        assert!(!sink.is_slow(Time::from_secs(99), slow));
        sink.deliver(Time::from_secs(99), AT, delivery(1), &mut out);
        assert!(!sink.is_slow(Time::from_secs(120), slow));
        assert!(sink.is_slow(Time::from_secs(130), slow));
        assert!(sink.take(Time::from_secs(130)).is_some());
        assert!(!sink.is_slow(Time::from_secs(999), slow));
    }
}
