//! The queue of one attachment's reader, filled by the forwarding core and by direct messages.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use opus_core::{NodeId, OverlayId};
use opus_relay::{Delivery, FlowId, Notice};
use tokio::sync::Notify;

use super::flags::{CONTINUED, DIRECT, DUPLICATE, HIDDEN, LAST, LOST, MORE, NOTICE};

/// Maximum bytes of queued direct frames. Overflow: their sender's node keeps them.
const DIRECT_BYTES_MAX: usize = 4 << 20;
/// Bytes that a queued direct frame costs besides its payload.
const DIRECT_OVERHEAD: usize = 128;
/// Maximum remembered positions of direct senders: twice all flows of 64. Overflow: one is
/// forgotten, and restarts at its sender's oldest unacknowledged frame.
const DIRECT_FLOWS_MAX: usize = 2_048;

/// A direct frame that has arrived at this node.
#[derive(Clone, Debug)]
pub struct DirectDelivery {
    /// Application, sender and flow.
    pub flow: FlowId,
    /// The oldest frame that its sender could still retransmit.
    pub base: u64,
    /// Its sequence number, below `u64::MAX`.
    pub seq: u64,
    /// The flags that its sender set.
    pub flags: u8,
    /// The payload.
    pub data: Bytes,
}

/// The result of queueing a [`DirectDelivery`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QueueResult {
    /// The frame is queued, or was queued before.
    Queued,
    /// The program has to read first. State is unchanged.
    Full,
    /// An earlier frame is missing. State is unchanged.
    Early,
}

/// The id under which a queue receives direct messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Recipient {
    /// A sink, which has no id of its own.
    #[default]
    None,
    /// A peer whose attachment is not confirmed yet.
    Pending,
    /// A peer with this id.
    Peer(OverlayId, NodeId),
}

/// Which frames with a peer's own id it receives.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Echo {
    /// All, as in timed groups.
    #[default]
    All,
    /// Only kept frames of earlier programs that had the id.
    Earlier,
    /// None, because the earlier program was this one, before it attached again.
    None,
}

/// Deliveries queued for a program. The core bounds its own to 4 MiB per sink.
#[derive(Debug, Default)]
pub(super) struct SinkQueue {
    pub(super) recipient: Recipient,
    pub(super) echo: Echo,
    items: VecDeque<Delivery>,
    /// Deliveries of the core that are queued or with a reader, and not acknowledged yet.
    unacknowledged: u32,
    /// The loss flag of a hidden delivery, for the next visible one.
    lost: u8,
    arrived: Arc<Notify>,
    direct_bytes: usize,
    /// By sender and flow.
    direct: BTreeMap<(NodeId, u8), DirectPosition>,
}

/// What a program has received of one sender's direct frames.
#[derive(Clone, Copy, Debug, Default)]
struct DirectPosition {
    /// Sequence number of the next frame.
    next: u64,
    /// Whether the program has the start of a message, and no end yet.
    is_in_message: bool,
    /// Whether the next frame must report a loss.
    has_lost: bool,
}

impl DirectPosition {
    /// Moves past the next frame. Returns its flags for the program, or `None` if the program has
    /// missed an earlier part of its message.
    fn advance(&mut self, frame: &DirectDelivery) -> Option<u8> {
        let continues = frame.flags & CONTINUED != 0;
        let is_whole = continues && self.is_in_message && frame.seq == self.next;
        self.has_lost |= frame.flags & LOST != 0 || (self.is_in_message && !is_whole);
        self.next = frame.seq.saturating_add(1);
        self.is_in_message = false;
        if continues && !is_whole {
            return None;
        }
        self.is_in_message = frame.flags & MORE != 0;
        let lost = if std::mem::take(&mut self.has_lost) {
            LOST
        } else {
            0
        };
        Some(frame.flags & (LAST | DUPLICATE | MORE) | DIRECT | lost)
    }
}

impl SinkQueue {
    /// Notified when a delivery is queued, and when the queue is dropped.
    pub(super) fn arrived(&self) -> Arc<Notify> {
        Arc::clone(&self.arrived)
    }

    /// Removes up to `max` deliveries, oldest first.
    pub(super) fn take(&mut self, max: usize) -> Vec<Delivery> {
        let count = self.items.len().min(max);
        let taken: Vec<Delivery> = self.items.drain(..count).collect();
        self.direct_bytes -= taken.iter().map(direct_bytes).sum::<usize>();
        taken
    }

    /// Returns deliveries to the front of the queue, in their order.
    pub(super) fn put_back(&mut self, deliveries: Vec<Delivery>) {
        for delivery in deliveries.into_iter().rev() {
            self.direct_bytes += direct_bytes(&delivery);
            self.items.push_front(delivery);
        }
    }

    /// Queues a delivery of the core. `is_current`: a local program sent it in its current
    /// attachment. Returns `false` if the core can be told at once that it was consumed.
    pub(super) fn offer(&mut self, mut delivery: Delivery, is_current: bool) -> bool {
        let has_own_id =
            self.recipient == Recipient::Peer(delivery.flow.overlay, delivery.flow.source);
        let is_hidden = match self.echo {
            Echo::All => false,
            Echo::Earlier => has_own_id && is_current,
            Echo::None => has_own_id,
        };
        if is_hidden {
            self.lost |= delivery.flags & LOST;
            // The core takes acknowledgements in the order of its deliveries.
            if self.unacknowledged == 0 {
                return false;
            }
            delivery.flags |= HIDDEN;
        } else {
            delivery.flags |= std::mem::take(&mut self.lost);
        }
        self.unacknowledged += 1;
        self.push(delivery);
        true
    }

    /// Queues a notice. The core sends at most two after each delivery of a flow.
    pub(super) fn notify(&mut self, Notice { att, flow, has_gap }: Notice) {
        let is_own = self.recipient == Recipient::Peer(flow.overlay, flow.source);
        self.push(Delivery {
            att,
            flow,
            seq: 0,
            flags: if has_gap && !is_own {
                NOTICE | LOST
            } else {
                NOTICE
            },
            data: Bytes::new(),
            mark: None,
        });
    }

    /// Records that a reader has consumed deliveries of the core.
    pub(super) const fn acknowledge(&mut self, frames: u32) {
        self.unacknowledged = self.unacknowledged.saturating_sub(frames);
    }

    pub(super) fn push(&mut self, delivery: Delivery) {
        self.direct_bytes += direct_bytes(&delivery);
        self.items.push_back(delivery);
        // A reader waits only after it has found the queue empty.
        if self.items.len() == 1 {
            self.arrived.notify_one();
        }
    }

    /// Queues a direct frame for the attachment `att`, if it is the next one of its sender.
    pub(super) fn push_direct(&mut self, att: u32, frame: DirectDelivery) -> QueueResult {
        let key = (frame.flow.source, frame.flow.flow);
        let known = self.direct.get(&key).map(|position| position.next);
        let next = known.unwrap_or(0).max(frame.base);
        if frame.seq < next {
            return QueueResult::Queued;
        }
        if frame.seq > next {
            return QueueResult::Early;
        }
        if self.direct_bytes >= DIRECT_BYTES_MAX {
            return QueueResult::Full;
        }
        if known.is_none() && self.direct.len() >= DIRECT_FLOWS_MAX {
            self.direct.pop_first();
        }
        if let Some(flags) = self.direct.entry(key).or_default().advance(&frame) {
            self.push(Delivery {
                att,
                flow: frame.flow,
                seq: frame.seq,
                flags,
                data: frame.data,
                mark: None,
            });
        }
        QueueResult::Queued
    }
}

impl Drop for SinkQueue {
    fn drop(&mut self) {
        // The reader wakes, finds no queue and ends.
        self.arrived.notify_one();
    }
}

/// The share of a delivery in [`DIRECT_BYTES_MAX`].
fn direct_bytes(delivery: &Delivery) -> usize {
    if delivery.flags & DIRECT == 0 {
        return 0;
    }
    DIRECT_OVERHEAD + delivery.data.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn direct(base: u64, seq: u64, bytes: usize) -> DirectDelivery {
        DirectDelivery {
            flow: FlowId {
                overlay: OverlayId(1),
                source: NodeId([2; 32]),
                flow: 0,
            },
            base,
            seq,
            flags: 0,
            data: vec![0; bytes].into(),
        }
    }

    #[test]
    fn direct_frames_are_queued_once_and_in_order() {
        let mut queue = SinkQueue::default();
        assert_eq!(queue.push_direct(1, direct(5, 6, 0)), QueueResult::Early);
        for seq in [5, 6, 5, 6, 7] {
            assert_eq!(queue.push_direct(1, direct(5, seq, 0)), QueueResult::Queued);
        }
        let seqs: Vec<u64> = queue.take(64).iter().map(|it| it.seq).collect();
        assert_eq!(seqs, [5, 6, 7]);
    }

    #[test]
    fn program_gets_no_direct_part_without_the_earlier_ones() {
        let mut queue = SinkQueue::default();
        let sent = [
            (1, CONTINUED),
            (2, MORE),
            (3, CONTINUED),
            (4, MORE),
            (5, MORE),
        ];
        for (seq, flags) in sent.into_iter().chain([(7, CONTINUED), (8, 0)]) {
            let frame = direct(seq, seq, 0);
            queue.push_direct(1, DirectDelivery { flags, ..frame });
        }
        let queued = queue.take(64).into_iter();
        let queued: Vec<_> = queued.map(|it| (it.seq, it.flags ^ DIRECT)).collect();
        assert_eq!(
            queued,
            [(2, MORE), (3, 0), (4, MORE), (5, MORE | LOST), (8, LOST)]
        );
    }

    #[test]
    fn full_queue_accepts_direct_frames_after_a_read() {
        let mut queue = SinkQueue::default();
        let mut push = |seq| queue.push_direct(1, direct(0, seq, 64 << 10));
        assert_eq!(
            (0..99).find(|&seq| push(seq) == QueueResult::Full),
            Some(64)
        );
        queue.take(1);
        assert_eq!(queue.push_direct(1, direct(0, 64, 0)), QueueResult::Queued);
    }
}
