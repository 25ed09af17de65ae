//! Transfers: a region releases slots or passes them to another bidder, and the cell updates its
//! book.
//!
//! Transfers may arrive out of order: a bidder may pass on a slot before the cell knows that it
//! received it. A transfer therefore waits until its slots are available. The region repeats it for
//! two rounds. If the slots never arrive, reconciliation corrects both sides.

use opus_core::{Time, pack::Few};

use crate::{
    Cell, Pair,
    exchange::{
        calls::{Caller, Key, Task, Timeout},
        machine::Market,
        wire::{Body, Give, Gone, Slots},
    },
};

/// Pending transfers. Overflow: the newest is dropped, and its sender repeats it.
const PENDING_MAX: usize = 1_024;

/// Failed transfers per round whose recipients are notified immediately. Overflow: the others find
/// out by reconciliation.
const NOTICES_MAX: u32 = 64;

/// A transfer whose slots are not available yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingTransfer {
    pub(crate) key: Key,
    pub(crate) give: Give,
    /// Time of the last repetition. A transfer that is no longer repeated was abandoned.
    heard: Time,
}

impl Market {
    /// Asks `cell` to pass slots of a local bidder to `to`, or to free them.
    pub(crate) fn give(&mut self, cell: Cell, pair: Pair, to: Option<Pair>, slots: u32) {
        if slots == 0 {
            return;
        }
        let slots = Slots(slots);
        let body = Body::Give(Give { pair, to, slots });
        self.call(cell, body, Caller::Notification, Timeout::Delivery);
    }

    pub(crate) fn on_give(&mut self, key: Key, give: Give) {
        let heard = self.local.now;
        if let Some(pending) = self.gives.iter_mut().find(|pending| pending.key == key) {
            pending.heard = heard;
        } else if self.gives.len() < PENDING_MAX {
            self.gives.push(PendingTransfer { key, give, heard });
            self.carry_out();
        }
    }

    /// Applies all possible transfers: one by one, then mutually dependent ones together.
    pub(crate) fn carry_out(&mut self) {
        self.forget_given_up();
        loop {
            let single = self
                .gives
                .iter()
                .position(|pending| self.book.give(&[pending.give]));
            let Some(at) = single else {
                break;
            };
            let PendingTransfer { key, .. } = self.gives.remove(at);
            self.confirm(key);
        }
        let all: Vec<_> = self.gives.iter().map(|pending| pending.give).collect();
        if !all.is_empty() && self.book.give(&all) {
            for pending in std::mem::take(&mut self.gives) {
                self.confirm(pending.key);
            }
        }
        self.book
            .set_pending(self.gives.iter().map(|pending| pending.give));
    }

    /// Cancels transfers that their senders no longer repeat.
    fn forget_given_up(&mut self) {
        let (now, round) = (self.local.now, self.local.config.round);
        let is_repeated = |pending: &mut PendingTransfer| {
            self.tasks.is_new(pending.key) && now - pending.heard <= round
        };
        let given_up = self
            .gives
            .extract_if(.., |pending| !is_repeated(pending))
            .collect();
        self.end_orders(given_up);
    }

    /// Cancels transfers for good, even if a duplicate still arrives.
    ///
    /// The sending region disagrees with the book and is scheduled for reconciliation. The
    /// recipient has counted the slots since the commit and is notified of their loss.
    pub(crate) fn end_orders(&mut self, transfers: Vec<PendingTransfer>) {
        for PendingTransfer { key, give, .. } in transfers {
            let (from, slots) = (give.pair.home(), give.slots);
            if self.tasks.is_new(key) {
                self.tasks
                    .insert(key, Task::Finished(Body::Done(Few::default())));
            }
            self.doubts.insert(from);
            let own = self.local.cell;
            let is_reachable = |to: &Pair| to.home() == own || !self.is_silent(to.home());
            if let Some(pair) = give.to.filter(is_reachable)
                && self.ended < NOTICES_MAX
            {
                self.ended += 1;
                let given = Some(from);
                self.tell_gone(Gone { pair, slots, given });
            }
        }
    }

    /// Confirms a request and stores the reply for duplicates.
    pub(crate) fn confirm(&mut self, key: Key) {
        let done = Body::Done(Few::default());
        self.tasks.insert(key, Task::Finished(done.clone()));
        self.answer(key, done);
    }
}
