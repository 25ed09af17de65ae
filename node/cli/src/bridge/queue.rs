//! A queue of payloads that is bounded by their size.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    time::Instant,
};

/// Capacity of a queue, bytes: more than a second of 100 Mbit/s.
const BYTES_MAX: usize = 16 << 20;

/// What a payload costs beyond its length, bytes. It also bounds the number of empty ones.
const OVERHEAD: usize = 128;

#[derive(Debug)]
struct Entry {
    data: Bytes,
    queued_at: Instant,
    _room: OwnedSemaphorePermit,
}

/// The writing end of a queue. Payloads have at most 1 MiB.
#[derive(Clone, Debug)]
pub(super) struct Producer {
    entries: mpsc::Sender<Entry>,
    room: Arc<Semaphore>,
}

/// The reading end of a queue.
#[derive(Debug)]
pub(super) struct Consumer(mpsc::Receiver<Entry>);

/// Creates an empty queue.
pub(super) fn queue() -> (Producer, Consumer) {
    let (entries, receiver) = mpsc::channel(BYTES_MAX / OVERHEAD);
    let room = Arc::new(Semaphore::new(BYTES_MAX));
    (Producer { entries, room }, Consumer(receiver))
}

impl Producer {
    /// Adds a payload if it fits and the queue is open. Returns whether it did.
    pub(super) fn try_push(&self, data: Bytes) -> bool {
        let room = Arc::clone(&self.room).try_acquire_many_owned(cost(&data));
        room.is_ok_and(|room| self.enqueue(data, room))
    }

    /// Adds a payload once it fits. Returns false if the queue is closed.
    pub(super) async fn push(&self, data: Bytes) -> bool {
        let room = Arc::clone(&self.room).acquire_many_owned(cost(&data)).await;
        room.is_ok_and(|room| self.enqueue(data, room))
    }

    /// Waits until `data` would fit.
    pub(super) async fn wait_for_room(&self, data: &Bytes) {
        drop(self.room.acquire_many(cost(data)).await);
    }

    pub(super) fn has_room(&self, data: &Bytes) -> bool {
        self.room.available_permits() >= cost(data) as usize
    }

    pub(super) fn is_closed(&self) -> bool {
        self.entries.is_closed()
    }

    fn enqueue(&self, data: Bytes, room: OwnedSemaphorePermit) -> bool {
        let entry = Entry {
            data,
            queued_at: Instant::now(),
            _room: room,
        };
        self.entries.try_send(entry).is_ok()
    }
}

impl Consumer {
    /// The next payload; `None` once the queue is closed and empty. Cancel safe.
    pub(super) async fn pop(&mut self) -> Option<Bytes> {
        self.0.recv().await.map(|entry| entry.data)
    }

    /// The next payload, if one is waiting.
    pub(super) fn try_pop(&mut self) -> Option<Bytes> {
        self.0.try_recv().ok().map(|entry| entry.data)
    }

    /// Drops the payloads that are older than `age`. Returns the first one that is not.
    pub(super) fn skip_older(&mut self, age: Duration) -> Option<Bytes> {
        let mut entries = std::iter::from_fn(|| self.0.try_recv().ok());
        let fresh = entries.find(|entry| entry.queued_at.elapsed() <= age);
        fresh.map(|entry| entry.data)
    }

    /// Refuses further payloads.
    pub(super) fn close(&mut self) {
        self.0.close();
    }
}

fn cost(data: &Bytes) -> u32 {
    u32::try_from(data.len() + OVERHEAD).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_queue_accepts_again_after_a_pop() {
        let (producer, mut consumer) = queue();
        let data = Bytes::from(vec![0; (1 << 20) - OVERHEAD]);
        let accepted = (0..20).filter(|_| producer.try_push(data.clone())).count();
        assert_eq!(accepted, 16);
        consumer.try_pop().unwrap();
        assert!(producer.try_push(data));
    }

    #[tokio::test(start_paused = true)]
    async fn skips_only_old_payloads() {
        let (producer, mut consumer) = queue();
        producer.try_push("old".into());
        tokio::time::advance(Duration::from_secs(2)).await;
        producer.try_push("new".into());
        assert_eq!(consumer.skip_older(Duration::from_secs(1)).unwrap(), "new");
    }
}
