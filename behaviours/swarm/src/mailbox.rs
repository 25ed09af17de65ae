//! The send queues for one peer, shared between the behaviour and the peer's handlers.
//!
//! The behaviour enqueues without blocking, and the handler of the active connection dequeues. If
//! that connection closes, the next one sends the remaining messages. Messages bypass the swarm's
//! command channel, where one slow connection would delay all others.

use std::{
    collections::VecDeque,
    sync::{Mutex, MutexGuard},
    task::{Context, Waker},
};

use libp2p::swarm::ConnectionId;
use opus_core::Lane;

/// Bounds of one lane. Overflow: the oldest message is dropped.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LaneLimits {
    pub(crate) messages: usize,
    pub(crate) bytes: usize,
}

/// The control and bulk queues for one peer.
#[derive(Debug)]
pub(crate) struct Mailbox {
    limits: LaneLimits,
    shared: Mutex<MailboxState>,
}

#[derive(Debug, Default)]
struct MailboxState {
    active: Option<ConnectionId>,
    wanted: bool,
    /// Control and bulk. Allocated only while a message waits, because most mailboxes are idle.
    queues: Option<Box<[Queue; 2]>>,
    /// Number of messages in the last batch, which may be only partly written.
    writing: u64,
    /// One waker per polled connection. A map would waste memory, since there is usually only one.
    wakers: Vec<(ConnectionId, Waker)>,
}

/// The state that a handler needs to manage its outbound substream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SendStatus {
    /// Whether outgoing messages use this connection.
    pub(crate) active: bool,
    /// Whether the machine wants the peer.
    pub(crate) wanted: bool,
    /// Whether a message is queued.
    pub(crate) waiting: bool,
}

impl Mailbox {
    pub(crate) fn new(limits: LaneLimits) -> Self {
        Self {
            limits,
            shared: Mutex::default(),
        }
    }

    /// Enqueues an encoded message. Returns the number of older messages dropped.
    pub(crate) fn enqueue(&self, lane: Lane, message: Vec<u8>) -> u64 {
        let mut shared = self.lock();
        let [control, bulk] = &mut **shared.queues.get_or_insert_default();
        let queue = match lane {
            Lane::Control => control,
            // Datagrams go to the node's socket and never reach the mailbox.
            Lane::Bulk | Lane::Datagram => bulk,
        };
        let dropped = queue.push(message, self.limits);
        shared.wake_active();
        dropped
    }

    /// Moves length-prefixed messages to `out`, control first, until it holds `budget` bytes.
    /// Returns their number, which is 0 unless connection `id` is active. The caller must have
    /// written the previous batch.
    pub(crate) fn take(&self, id: ConnectionId, out: &mut Vec<u8>, budget: usize) -> u64 {
        let mut shared = self.lock();
        let mut taken = 0;
        while shared.active == Some(id) && out.len() < budget {
            let Some(message) = shared.pop() else { break };
            let length = u32::try_from(message.len()).expect("the protocol's limit is below 4 GiB");
            out.extend_from_slice(&length.to_be_bytes());
            out.extend_from_slice(&message);
            taken += 1;
        }
        shared.writing = taken;
        taken
    }

    /// Messages that the active connection has not written yet.
    pub(crate) fn unsent(&self) -> u64 {
        let shared = self.lock();
        let queues = shared.queues.as_deref().into_iter().flatten();
        let waiting: usize = queues.map(|it| it.messages.len()).sum();
        shared.writing + waiting as u64
    }

    /// Returns the status of connection `id`, and registers `cx` to be woken when it changes.
    pub(crate) fn status(&self, id: ConnectionId, cx: &Context<'_>) -> SendStatus {
        let mut shared = self.lock();
        if let Some((_, waker)) = shared.wakers.iter_mut().find(|(other, _)| *other == id) {
            waker.clone_from(cx.waker());
        } else {
            shared.wakers.reserve_exact(1);
            shared.wakers.push((id, cx.waker().clone()));
        }
        SendStatus {
            active: shared.active == Some(id),
            wanted: shared.wanted,
            waiting: !shared.is_empty(),
        }
    }

    /// Whether connection `id` must stay open: it is active and the machine wants the peer.
    pub(crate) fn keeps(&self, id: ConnectionId) -> bool {
        let shared = self.lock();
        shared.wanted && shared.active == Some(id)
    }

    pub(crate) fn set_wanted(&self, wanted: bool) {
        let mut shared = self.lock();
        shared.wanted = wanted;
        shared.wake_all();
    }

    /// Selects the connection to send on. `None` drops all queued messages.
    pub(crate) fn set_active(&self, active: Option<ConnectionId>) {
        let mut shared = self.lock();
        shared.active = active;
        shared.writing = 0;
        if active.is_none() {
            shared.queues = None;
        }
        shared.wake_all();
    }

    /// Forgets a connection that closed.
    pub(crate) fn forget(&self, id: ConnectionId) {
        self.lock().wakers.retain(|(other, _)| *other != id);
    }

    fn lock(&self) -> MutexGuard<'_, MailboxState> {
        self.shared
            .lock()
            .expect("no panic happens under this lock")
    }
}

impl MailboxState {
    fn pop(&mut self) -> Option<Vec<u8>> {
        let message = self.queues.as_mut()?.iter_mut().find_map(Queue::pop);
        self.queues
            .take_if(|queues| queues.iter().all(|it| it.messages.is_empty()));
        message
    }

    fn is_empty(&self) -> bool {
        self.queues.is_none()
    }

    fn wake_active(&self) {
        let active = self.wakers.iter().find(|(id, _)| Some(*id) == self.active);
        if let Some((_, waker)) = active {
            waker.wake_by_ref();
        }
    }

    fn wake_all(&self) {
        for (_, waker) in &self.wakers {
            waker.wake_by_ref();
        }
    }
}

/// The encoded messages of one lane, and their total size.
#[derive(Debug, Default)]
struct Queue {
    messages: VecDeque<Vec<u8>>,
    bytes: usize,
}

impl Queue {
    /// Never drops the newest message, so a message larger than the lane's limit is still sent.
    fn push(&mut self, message: Vec<u8>, limits: LaneLimits) -> u64 {
        self.bytes += message.len();
        self.messages.push_back(message);
        let mut dropped = 0;
        while self.messages.len() > 1
            && (self.messages.len() > limits.messages || self.bytes > limits.bytes)
        {
            self.pop();
            dropped += 1;
        }
        dropped
    }

    fn pop(&mut self) -> Option<Vec<u8>> {
        let message = self.messages.pop_front()?;
        self.bytes -= message.len();
        Some(message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: LaneLimits = LaneLimits {
        messages: 3,
        bytes: 100,
    };

    fn id(id: usize) -> ConnectionId {
        ConnectionId::new_unchecked(id)
    }

    #[test]
    fn only_active_connection_dequeues_and_control_comes_first() {
        let mailbox = Mailbox::new(LIMITS);
        mailbox.set_active(Some(id(1)));
        mailbox.enqueue(Lane::Bulk, vec![1]);
        mailbox.enqueue(Lane::Control, vec![2]);
        let mut out = Vec::new();
        assert_eq!(mailbox.take(id(2), &mut out, 1_000), 0);
        assert_eq!(mailbox.take(id(1), &mut out, 1_000), 2);
        assert_eq!(out, [0, 0, 0, 1, 2, 0, 0, 0, 1, 1]);
    }

    #[test]
    fn message_counts_as_unsent_until_the_next_batch() {
        let mailbox = Mailbox::new(LIMITS);
        mailbox.set_active(Some(id(1)));
        mailbox.enqueue(Lane::Bulk, vec![1]);
        mailbox.enqueue(Lane::Control, vec![2]);
        assert_eq!(mailbox.unsent(), 2);
        let mut out = Vec::new();
        mailbox.take(id(1), &mut out, 1);
        assert_eq!(mailbox.unsent(), 2, "one is being written");
        mailbox.take(id(1), &mut out, 1_000);
        mailbox.take(id(1), &mut out, 1_000);
        assert_eq!(mailbox.unsent(), 0);
        mailbox.enqueue(Lane::Bulk, vec![3]);
        mailbox.set_active(None);
        assert_eq!(mailbox.unsent(), 0, "no connection is left");
    }

    #[test]
    fn full_lane_drops_oldest_by_count_and_bytes() {
        let mailbox = Mailbox::new(LIMITS);
        mailbox.set_active(Some(id(1)));
        let dropped: u64 = (0..5).map(|n| mailbox.enqueue(Lane::Bulk, vec![n])).sum();
        assert_eq!(dropped, 2);
        assert_eq!(mailbox.enqueue(Lane::Bulk, vec![9; 99]), 2);
        assert_eq!(
            mailbox.enqueue(Lane::Control, vec![7; 500]),
            0,
            "the other lane"
        );
        let mut out = Vec::new();
        assert_eq!(mailbox.take(id(1), &mut out, 10_000), 3);
        assert_eq!(out.len(), 4 + 500 + 4 + 1 + 4 + 99);
    }

    #[test]
    fn queue_survives_failover_but_not_disconnection() {
        let mailbox = Mailbox::new(LIMITS);
        mailbox.set_active(Some(id(1)));
        mailbox.enqueue(Lane::Control, vec![1]);
        mailbox.set_active(Some(id(2)));
        let mut out = Vec::new();
        assert_eq!(mailbox.take(id(2), &mut out, 1_000), 1);
        mailbox.enqueue(Lane::Control, vec![2]);
        mailbox.set_active(None);
        mailbox.set_active(Some(id(3)));
        assert_eq!(mailbox.take(id(3), &mut out, 1_000), 0);
    }
}
