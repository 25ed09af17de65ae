//! The queue between the forwarding core and one attachment's reader.

use std::{collections::VecDeque, sync::Arc};

use opus_relay::Delivery;
use tokio::sync::Notify;

/// Deliveries queued for a program. The core bounds them to 4 MiB per sink.
#[derive(Debug, Default)]
pub(super) struct SinkQueue {
    items: VecDeque<Delivery>,
    arrived: Arc<Notify>,
}

impl SinkQueue {
    /// Notified when a delivery is queued, and when the queue is dropped.
    pub(super) fn arrived(&self) -> Arc<Notify> {
        Arc::clone(&self.arrived)
    }

    /// Removes up to `max` deliveries, oldest first.
    pub(super) fn take(&mut self, max: usize) -> Vec<Delivery> {
        let count = self.items.len().min(max);
        self.items.drain(..count).collect()
    }

    /// Returns deliveries to the front of the queue, in their order.
    pub(super) fn put_back(&mut self, deliveries: Vec<Delivery>) {
        for delivery in deliveries.into_iter().rev() {
            self.items.push_front(delivery);
        }
    }

    pub(super) fn push(&mut self, delivery: Delivery) {
        self.items.push_back(delivery);
        self.arrived.notify_one();
    }
}

impl Drop for SinkQueue {
    fn drop(&mut self) {
        // The reader wakes, finds no queue and ends.
        self.arrived.notify_one();
    }
}
