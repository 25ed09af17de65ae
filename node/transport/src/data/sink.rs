//! The receiving end of an attachment.

use std::{
    ops::Deref,
    sync::{Arc, Weak},
};

use opus_core::{NodeId, OverlayId};
use opus_relay::{Command, Delivery};
use tokio::sync::Notify;

use super::{
    Data, flags,
    queue::{DirectDelivery, Echo, QueueResult, Recipient, SinkQueue},
};

/// Reads the deliveries of one attachment.
#[derive(Debug)]
pub struct Deliveries {
    data: Weak<Data>,
    att: u32,
    arrived: Arc<Notify>,
}

/// Maximum deliveries in a batch.
const BATCH_MAX: usize = 256;

impl Data {
    /// Opens the queue of sink `att`. The queue lives as long as the attachment, so a program can
    /// wait for frames before the node has joined the overlay.
    pub fn open_queue(&self, att: u32) {
        self.lock().sinks.insert(att, SinkQueue::default());
    }

    /// Like [`Data::open_queue`], for a peer. It also receives direct messages, once
    /// [`Data::set_recipient`] has given it an id.
    pub fn open_peer_queue(&self, att: u32) {
        let mut queue = SinkQueue::default();
        queue.recipient = Recipient::Pending;
        self.lock().sinks.insert(att, queue);
    }

    /// Sets the id under which the peer `att` receives direct messages, and its own frames.
    pub fn set_recipient(&self, att: u32, overlay: OverlayId, id: NodeId, echo: Echo) {
        if let Some(queue) = self.lock().sinks.get_mut(&att) {
            queue.recipient = Recipient::Peer(overlay, id);
            queue.echo = echo;
        }
    }

    /// Whether a local peer has the id `to`, or may be about to get it.
    pub fn has_recipient(&self, overlay: OverlayId, to: NodeId) -> bool {
        let possible = [Recipient::Pending, Recipient::Peer(overlay, to)];
        let inner = self.lock();
        inner
            .sinks
            .values()
            .any(|it| possible.contains(&it.recipient))
    }

    /// Queues a direct frame for the local peer `to`; `None` if there is no such peer.
    pub fn deliver_direct(&self, to: NodeId, frame: DirectDelivery) -> Option<QueueResult> {
        let recipient = Recipient::Peer(frame.flow.overlay, to);
        let mut inner = self.lock();
        let mut queues = inner.sinks.iter_mut();
        if let Some((&att, queue)) = queues.find(|(_, it)| it.recipient == recipient) {
            return Some(queue.push_direct(att, frame));
        }
        // Other nodes can learn a peer's id before its own node does.
        let mut queues = inner.sinks.values();
        let may_come = queues.any(|it| it.recipient == Recipient::Pending);
        may_come.then_some(QueueResult::Full)
    }

    /// Closes the queue of `att`, if it has one; its reader ends.
    pub fn close_queue(&self, att: u32) {
        self.lock().sinks.remove(&att);
    }

    /// See [`opus_relay::Forward::confirm`].
    pub fn confirm(&self, overlay: OverlayId, att: u32) {
        self.mutate(|forward, now| forward.confirm(now, overlay, att));
    }

    /// A reader of sink `att`; `None` when there is no such sink.
    pub fn deliveries(self: &Arc<Self>, att: u32) -> Option<Deliveries> {
        let arrived = self.lock().sinks.get(&att)?.arrived();
        Some(Deliveries {
            data: Arc::downgrade(self),
            att,
            arrived,
        })
    }
}

impl Deliveries {
    /// The next deliveries, at least one, at most `max`; `None` when the attachment has ended.
    pub async fn next(&self, max: usize) -> Option<Batch> {
        loop {
            let arrived = self.arrived.notified();
            let data = self.data.upgrade()?;
            let max = max.clamp(1, BATCH_MAX);
            let items = data.lock().sinks.get_mut(&self.att)?.take(max);
            if items.is_empty() {
                drop(data);
                arrived.await;
                continue;
            }
            let att = self.att;
            return Some(Batch { data, att, items });
        }
    }
}

/// Deliveries in flight to a program. Dropping the batch acknowledges them, which frees their
/// buffer space in the core.
#[derive(Debug)]
pub struct Batch {
    data: Arc<Data>,
    att: u32,
    items: Vec<Delivery>,
}

impl Batch {
    /// Discards the batch unacknowledged, because the program is gone. Its next attachment receives
    /// the frames again.
    pub fn give_up(mut self) {
        self.items.clear();
    }

    /// Requeues the deliveries from index `first` for the next reader, and acknowledges the others.
    pub fn put_back(mut self, first: usize) {
        let rest = self.items.split_off(first.min(self.items.len()));
        let mut inner = self.data.lock();
        if let Some(queue) = inner.sinks.get_mut(&self.att) {
            queue.put_back(rest);
        }
        // Dropping `self` acknowledges the rest, which takes the lock again.
        drop(inner);
    }
}

impl Deref for Batch {
    type Target = [Delivery];

    fn deref(&self) -> &[Delivery] {
        &self.items
    }
}

impl Drop for Batch {
    fn drop(&mut self) {
        // The core counts neither direct frames nor notices.
        let relayed = self
            .iter()
            .filter(|it| it.flags & (flags::DIRECT | flags::NOTICE) == 0);
        let (mut frames, mut bytes) = (0, 0);
        for delivery in relayed {
            frames += 1;
            bytes += delivery.data.len() as u64;
        }
        if frames == 0 {
            return;
        }
        let att = self.att;
        self.data.command(Command::Taken { att, frames, bytes });
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use opus_core::{NodeId, OverlayId};
    use opus_relay::{Config, FlowId, Forward};
    use opus_swarm::Clock;

    use super::*;

    fn delivery(seq: u64) -> Delivery {
        Delivery {
            att: 1,
            flow: FlowId {
                overlay: OverlayId(1),
                source: NodeId([2; 32]),
                flow: 0,
            },
            seq,
            flags: 0,
            data: Bytes::from_static(b"frame"),
            mark: None,
        }
    }

    fn with_deliveries(count: u64) -> (Arc<Data>, Deliveries) {
        let core = Forward::new(Config::default(), NodeId([1; 32]));
        let data = Arc::new(Data::new(
            core,
            Clock::new(),
            crate::traffic::Traffic::default(),
        ));
        data.open_queue(1);
        for seq in 1..=count {
            let mut inner = data.lock();
            inner.sinks.get_mut(&1).unwrap().push(delivery(seq));
        }
        let deliveries = data.deliveries(1).unwrap();
        (data, deliveries)
    }

    fn seqs(batch: &Batch) -> Vec<u64> {
        batch.iter().map(|delivery| delivery.seq).collect()
    }

    #[tokio::test]
    async fn next_reader_receives_requeued_frames_in_order() {
        let (data, first) = with_deliveries(5);
        let batch = first.next(4).await.unwrap();
        assert_eq!(seqs(&batch), [1, 2, 3, 4]);
        batch.put_back(2);
        let second = data.deliveries(1).unwrap();
        assert_eq!(seqs(&second.next(64).await.unwrap()), [3, 4, 5]);
    }

    #[tokio::test]
    async fn ended_attachment_requeues_nothing() {
        let (data, deliveries) = with_deliveries(2);
        let batch = deliveries.next(2).await.unwrap();
        data.close_queue(1);
        batch.put_back(0);
        assert!(deliveries.next(1).await.is_none());
    }
}
