//! The receive window of a channel: the bytes that wait for the reader, and the sender's credit.
//!
//! A window starts small, so that thousands of stalled clients fit in memory. It grows while the
//! reader keeps up, with memory from the node's [`Budget`](super::budget::Budget). An idle sender
//! releases its credit, which returns that memory.

use std::collections::VecDeque;

use bytes::Buf;

use super::budget::Loan;

/// The credit of a new channel in each direction, bytes. It is part of the protocol.
pub(crate) const WINDOW_MIN: usize = 32 << 10;
/// Size of the length before each datagram of a channel, bytes.
pub(crate) const PREFIX: usize = size_of::<u16>();
/// Factor by which a window grows with each credit.
const GROWTH: usize = 4;
/// Read bytes that are credited even if they are less than half of the window.
const CREDIT_STEP: usize = 512 << 10;
/// Bytes of datagrams that wait for the reader. Overflow: the new one is dropped.
const DATAGRAMS_MAX: usize = 1 << 20;

/// A window. Its size is always the sum of `credit`, `consumed` and the length of `received`.
#[derive(Debug)]
pub(crate) struct Window {
    received: VecDeque<u8>,
    /// Bytes that the sender may still send.
    credit: usize,
    /// Bytes that were read and not yet credited again.
    consumed: usize,
    /// Whether the reader has emptied the window since the last credit.
    has_kept_up: bool,
    /// The size beyond [`WINDOW_MIN`].
    loan: Loan,
}

impl Window {
    pub(crate) const fn new(loan: Loan) -> Self {
        Self {
            received: VecDeque::new(),
            credit: WINDOW_MIN,
            consumed: 0,
            has_kept_up: false,
            loan,
        }
    }

    /// Stores received bytes. Returns `false` if they exceed the sender's credit.
    pub(crate) fn receive(&mut self, bytes: &[u8]) -> bool {
        let Some(credit) = self.credit.checked_sub(bytes.len()) else {
            return false;
        };
        self.credit = credit;
        self.received.extend(bytes);
        true
    }

    /// Stores a datagram behind its length, if there is room. Datagrams need no credit.
    pub(crate) fn receive_datagram(&mut self, body: &[u8]) {
        let has_room = self.received.len() < DATAGRAMS_MAX.min(WINDOW_MIN + self.loan.share());
        if has_room && let Ok(length) = u16::try_from(body.len()) {
            self.received.extend(length.to_be_bytes());
            self.received.extend(body);
            self.settle();
        }
    }

    /// Borrows exactly the memory of the waiting datagrams.
    pub(crate) fn settle(&mut self) {
        self.consumed = 0;
        self.loan
            .resize(self.received.len().saturating_sub(WINDOW_MIN));
    }

    /// Moves received bytes to `to`, and returns their number.
    pub(crate) fn read(&mut self, to: &mut [u8]) -> usize {
        let count = to.len().min(self.received.len());
        self.received.copy_to_slice(&mut to[..count]);
        self.consumed += count;
        if self.received.is_empty() {
            // Restart at the front of the ring, which is in the processor's cache.
            self.received.clear();
            self.has_kept_up = true;
        }
        count
    }

    /// Returns the credit to send, once enough has been read.
    pub(crate) fn take_credit(&mut self) -> Option<usize> {
        let size = self.size();
        if self.consumed < CREDIT_STEP.min(size / 2) {
            return None;
        }
        let has_kept_up = std::mem::take(&mut self.has_kept_up);
        let wanted = if has_kept_up { GROWTH * size } else { size };
        // Credit cannot be revoked, so a window shrinks by at most the bytes that were read.
        let outstanding = size - std::mem::take(&mut self.consumed);
        let size = wanted.min(WINDOW_MIN + self.loan.share()).max(outstanding);
        self.loan.resize(size - WINDOW_MIN);
        self.credit += size - outstanding;
        Some(size - outstanding).filter(|&credit| credit > 0)
    }

    /// Takes back unused credit. Returns `false` if that leaves less than [`WINDOW_MIN`].
    pub(crate) fn release(&mut self, bytes: usize) -> bool {
        if self.credit < bytes.saturating_add(WINDOW_MIN) {
            return false;
        }
        (self.credit, self.consumed) = (self.credit - bytes, 0);
        let size = self.credit + self.received.len();
        self.loan.resize(size - WINDOW_MIN);
        self.trim();
        true
    }

    /// Frees the memory that the waiting bytes do not need.
    pub(crate) fn trim(&mut self) {
        self.received.shrink_to_fit();
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.received.is_empty()
    }

    const fn size(&self) -> usize {
        WINDOW_MIN + self.loan.bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::budget::Budget;

    /// Sends all credit and reads it, `rounds` times. Returns the sender's credit.
    fn transfer(window: &mut Window, mut credit: usize, rounds: usize) -> usize {
        for _ in 0..rounds {
            assert!(window.receive(&vec![0; credit]));
            assert!(!window.receive(&[0]), "the credit is used up");
            assert_eq!(window.read(&mut vec![0; credit]), credit);
            credit = window.take_credit().unwrap();
        }
        credit
    }

    #[test]
    fn window_follows_the_budget_and_returns_it_when_released() {
        let budget = Budget::default();
        let whole = budget.loan().share();
        let mut window = Window::new(budget.loan());
        let credit = transfer(&mut window, WINDOW_MIN, 5);
        assert_eq!(credit, WINDOW_MIN + whole);
        assert!(!window.release(credit));
        assert!(window.release(credit - WINDOW_MIN));
        assert_eq!(budget.loan().share(), whole);
        let credit = transfer(&mut window, WINDOW_MIN, 5);
        budget.set_limit(0);
        assert_eq!(transfer(&mut window, credit, 1), WINDOW_MIN);
    }
}
