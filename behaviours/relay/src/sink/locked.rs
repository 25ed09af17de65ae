//! Timed frames that wait for their key. Each flow has a queue, so that it delays no other.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use opus_core::Time;

use super::LocalSink;
use crate::{
    command::Delivery,
    context::Ctx,
    flow::{FlowName, FlowRef},
    sealing::Opened,
};

/// A timed frame on its way to a sink.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DueFrame<B> {
    pub(crate) seq: u64,
    /// The flags of its delivery.
    pub(crate) flags: u8,
    /// The frame without its length field.
    pub(crate) body: B,
    /// A kept frame has none.
    pub(crate) deadline: Option<Time>,
}

/// The waiting frames of one sink: at most twice its buffer, like kept frames. Overflow: the
/// oldest frames of the flow are dropped.
#[derive(Debug, Default)]
pub(super) struct LockedFrames {
    flows: BTreeMap<FlowRef, (FlowName, VecDeque<DueFrame<Bytes>>)>,
    bytes: usize,
}

impl LocalSink {
    /// Timed class: opens a frame and offers it, unless it must wait for a key. Returns how many
    /// frames were dropped.
    pub(crate) fn offer_frame(
        &mut self,
        ctx: &mut Ctx<'_>,
        name: &FlowName,
        frame: DueFrame<&Bytes>,
    ) -> u64 {
        if !self.locked.flows.contains_key(&name.at)
            && let Some(dropped) = self.try_offer(ctx, name, frame)
        {
            return dropped;
        }

        let flow = self.locked.flows.entry(name.at);
        let (_, queue) = flow.or_insert_with(|| (*name, VecDeque::new()));
        self.locked.bytes += frame.body.len();
        queue.push_back(DueFrame {
            seq: frame.seq,
            flags: frame.flags,
            // A slice would pin the transport's whole buffer.
            body: Bytes::copy_from_slice(frame.body),
            deadline: frame.deadline,
        });
        ctx.arm_tick();

        let mut dropped = 0;
        while self.locked.bytes > 2 * ctx.config.sink.buffer_bytes
            && let Some(oldest) = queue.pop_front()
        {
            self.locked.bytes -= oldest.body.len();
            self.lost = true;
            dropped += 1;
        }
        dropped
    }

    /// Offers the frames whose key has arrived, and drops late ones. Returns whether any is left.
    pub(crate) fn unlock(&mut self, ctx: &mut Ctx<'_>) -> bool {
        let mut flows = std::mem::take(&mut self.locked.flows);
        flows.retain(|_, (name, queue)| {
            while let Some(frame) = queue.front() {
                let due = DueFrame {
                    seq: frame.seq,
                    flags: frame.flags,
                    body: &frame.body,
                    deadline: frame.deadline,
                };
                if due.deadline.is_some_and(|deadline| deadline < ctx.now) {
                    self.note_lost();
                } else {
                    self.allow(ctx.config, due.body.len());
                    if self.try_offer(ctx, name, due).is_none() {
                        return true;
                    }
                }

                self.locked.bytes -= frame.body.len();
                queue.pop_front();
            }
            false
        });

        self.locked.flows = flows;
        !self.locked.flows.is_empty()
    }

    /// Drops the waiting frames of a flow that closes.
    pub(super) fn drop_locked(&mut self, at: FlowRef) {
        if let Some((_, queue)) = self.locked.flows.remove(&at) {
            self.locked.bytes -= queue.iter().map(|frame| frame.body.len()).sum::<usize>();
            self.note_lost();
        }
    }

    /// Returns how many frames were dropped, or `None` if the frame must wait.
    fn try_offer(
        &mut self,
        ctx: &mut Ctx<'_>,
        name: &FlowName,
        frame: DueFrame<&Bytes>,
    ) -> Option<u64> {
        let data = match ctx.open(name, frame.body) {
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
            data,
        };
        Some(self.offer(ctx.now, ctx.config, name.at, delivery, ctx.out))
    }
}
