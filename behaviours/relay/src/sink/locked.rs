//! Timed frames that wait for their key. Each flow has a queue, so that it delays no other.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use opus_core::Time;

use crate::flow::{FlowName, FlowRef};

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

/// The waiting frames of one sink.
#[derive(Debug, Default)]
pub(super) struct LockedFrames {
    flows: BTreeMap<FlowRef, (FlowName, VecDeque<DueFrame<Bytes>>)>,
    bytes: usize,
}

impl LockedFrames {
    /// Queues a frame. Beyond `bytes_max`, drops the flow's oldest frames, and returns their count.
    pub(super) fn push(
        &mut self,
        name: &FlowName,
        frame: DueFrame<&Bytes>,
        bytes_max: usize,
    ) -> u64 {
        let flow = self.flows.entry(name.at);
        let (_, queue) = flow.or_insert_with(|| (*name, VecDeque::new()));
        self.bytes += frame.body.len();
        // A slice would pin the transport's whole buffer.
        queue.push_back(frame.with_body(Bytes::copy_from_slice(frame.body)));

        let mut dropped = 0;
        while self.bytes > bytes_max
            && let Some(oldest) = queue.pop_front()
        {
            self.bytes -= oldest.body.len();
            dropped += 1;
        }
        dropped
    }

    /// Removes the frames of each flow in order, as long as `take` returns `true`.
    pub(super) fn release(&mut self, mut take: impl FnMut(&FlowName, DueFrame<&Bytes>) -> bool) {
        self.flows.retain(|_, (name, queue)| {
            while let Some(frame) = queue.front()
                && take(name, frame.with_body(&frame.body))
            {
                self.bytes -= frame.body.len();
                queue.pop_front();
            }
            !queue.is_empty()
        });
    }

    pub(super) fn has_flow(&self, at: FlowRef) -> bool {
        self.flows.contains_key(&at)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.flows.is_empty()
    }
}

impl<B> DueFrame<B> {
    const fn with_body<C>(&self, body: C) -> DueFrame<C> {
        DueFrame {
            seq: self.seq,
            flags: self.flags,
            body,
            deadline: self.deadline,
        }
    }
}
