//! Transfers: a region releases slots or passes them to another bidder, and the cell updates its
//! book.
//!
//! Transfers may arrive out of order: a bidder may pass on a slot before the cell knows that it
//! received it. A transfer therefore waits until its slots are available. The region repeats it for
//! two rounds. If the slots never arrive, reconciliation corrects both sides.

use opus_core::{NodeId, pack::Few};

use super::{PendingTransfer, Seller};
use crate::{
    Bidder,
    exchange::{
        calls::Key,
        ctx::ExchangeCtx,
        tasks::Task,
        wire::{Give, Gone, Payload},
    },
};

/// Pending transfers. Overflow: the newest is dropped, and its sender repeats it.
const PENDING_MAX: usize = 1_024;

/// Failed transfers per round whose recipients are notified immediately. Overflow: the others find
/// out by reconciliation.
const NOTICES_MAX: u32 = 64;

impl Seller {
    /// Queues a transfer. Returns whether it is new.
    pub(crate) fn queue_transfer(&mut self, ctx: &ExchangeCtx, key: Key, give: Give) -> bool {
        let repeated = ctx.local.now;
        if let Some(pending) = self.transfers.iter_mut().find(|pending| pending.key == key) {
            pending.repeated = repeated;
            return false;
        }
        let has_room = self.transfers.len() < PENDING_MAX;
        if has_room {
            self.transfers.push(PendingTransfer {
                key,
                give,
                repeated,
            });
        }
        has_room
    }

    /// Returns whether a change of the book may have unblocked a transfer since the last call.
    pub(crate) const fn take_unblocked_transfers(&mut self) -> bool {
        self.book.take_unblocked() && !self.transfers.is_empty()
    }

    /// Applies all possible transfers: one by one, then mutually dependent ones together.
    pub(crate) fn apply_transfers(&mut self, ctx: &mut ExchangeCtx) {
        loop {
            let single = self
                .transfers
                .iter()
                .position(|pending| self.book.give(&[pending.give]));
            let Some(at) = single else {
                break;
            };
            let PendingTransfer { key, .. } = self.transfers.remove(at);
            ctx.confirm(key);
        }
        let all: Vec<_> = self.transfers.iter().map(|pending| pending.give).collect();
        if !all.is_empty() && self.book.give(&all) {
            for pending in std::mem::take(&mut self.transfers) {
                ctx.confirm(pending.key);
            }
        }
        self.book
            .set_pending(self.transfers.iter().map(|pending| pending.give));
    }

    /// Removes the transfers that their senders no longer repeat.
    pub(crate) fn take_abandoned(&mut self, ctx: &ExchangeCtx) -> Vec<PendingTransfer> {
        let (now, round) = (ctx.local.now, ctx.local.config.round);
        let is_repeated = |pending: &PendingTransfer| {
            ctx.tasks.is_new(pending.key) && now - pending.repeated <= round
        };
        self.transfers
            .extract_if(.., |pending| !is_repeated(pending))
            .collect()
    }

    /// Removes the transfers that `agent` sent.
    pub(crate) fn take_transfers_of(&mut self, agent: NodeId) -> Vec<PendingTransfer> {
        self.transfers
            .extract_if(.., |pending| pending.key.0 == agent)
            .collect()
    }

    /// Cancels a removed transfer for good, even if a duplicate still arrives.
    ///
    /// The sending region disagrees with the book and is scheduled for reconciliation. The
    /// recipient has counted the slots since the commit, so the result is a loss notice for its
    /// region.
    pub(crate) fn cancel_transfer(
        &mut self,
        ctx: &mut ExchangeCtx,
        transfer: &PendingTransfer,
    ) -> Option<Gone> {
        let PendingTransfer { key, give, .. } = *transfer;
        let (from, slots) = (give.bidder.home(), give.slots);
        if ctx.tasks.is_new(key) {
            ctx.tasks
                .insert(key, Task::Finished(Payload::Done(Few::default())));
        }
        self.disputed.insert(from);
        let own = ctx.local.cell;
        let is_reachable = |to: &Bidder| to.home() == own || !ctx.is_silent(to.home());
        let bidder = give.to.filter(is_reachable)?;
        if self.notices_sent >= NOTICES_MAX {
            return None;
        }
        self.notices_sent += 1;
        let given = Some(from);
        Some(Gone {
            bidder,
            slots,
            given,
        })
    }

    /// Restarts the limit of [`NOTICES_MAX`] for a new round.
    pub(crate) const fn reset_notices(&mut self) {
        self.notices_sent = 0;
    }
}
