//! Transfers: a region releases slots or passes them to another bidder, and the cell updates its
//! book.
//!
//! Transfers may arrive out of order: a bidder may pass on a slot before the cell knows that it
//! received it. A transfer therefore waits until its slots are available. The region repeats it for
//! two rounds. If the slots never arrive, the cell reports its counts to both regions.

use opus_core::{NodeId, pack::Few};

use super::{PendingTransfer, Seller};
use crate::exchange::{
    calls::Key,
    ctx::ExchangeCtx,
    tasks::Task,
    wire::{Give, Payload},
};

/// Pending transfers. Overflow: the newest is dropped, and its sender repeats it.
const PENDING_MAX: usize = 1_024;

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

    /// Cancels the transfers that their senders no longer repeat.
    pub(crate) fn cancel_abandoned(&mut self, ctx: &mut ExchangeCtx) {
        let (now, round) = (ctx.local.now, ctx.local.config.round);
        let is_repeated = |pending: &PendingTransfer| {
            ctx.tasks.is_new(pending.key) && now - pending.repeated <= round
        };
        let abandoned = self.transfers.extract_if(.., |it| !is_repeated(it));
        for transfer in abandoned.collect::<Vec<_>>() {
            self.cancel_transfer(ctx, &transfer);
        }
    }

    /// Cancels the transfers that `agent` sent.
    pub(crate) fn cancel_transfers_of(&mut self, ctx: &mut ExchangeCtx, agent: NodeId) {
        let sent = self.transfers.extract_if(.., |it| it.key.0 == agent);
        for transfer in sent.collect::<Vec<_>>() {
            self.cancel_transfer(ctx, &transfer);
        }
    }

    /// Cancels a removed transfer for good, even if a duplicate still arrives. The regions of its
    /// sender and of its recipient have both counted it.
    fn cancel_transfer(&mut self, ctx: &mut ExchangeCtx, transfer: &PendingTransfer) {
        let PendingTransfer { key, give, .. } = *transfer;
        if ctx.tasks.is_new(key) {
            ctx.tasks
                .insert(key, Task::Finished(Payload::Done(Few::default())));
        }
        let homes = [give.bidder].into_iter().chain(give.to).map(|it| it.home());
        let known = homes.filter(|&home| ctx.views.get(home).is_some());
        self.outdated.extend(known);
    }
}
