//! The seller's side of a trade. A cell sells free slots at the reserve. Otherwise it sells slots
//! that its holders release for less than the bid.
//!
//! A sale waits only for replies, each with a deadline, and a busy holder refuses immediately.
//! Offered slots stay reserved until the buyer commits or aborts.

use opus_core::{OverlayId, pack::Few};

use super::{
    Seller,
    sale::{HolderShare, Sale, SaleStage},
};
use crate::{
    Bidder, Money,
    exchange::{
        buyers::Buyers,
        calls::{Caller, Key, Timeout},
        ctx::ExchangeCtx,
        tasks::{Task, Tasks},
        wire::{Bid, Commit, HopPrices, Payload, Prepare, Slots, Vote, VoteReason, worthwhile},
    },
};

impl Seller {
    /// Offers free slots, or starts asking holders.
    pub(crate) fn on_bid(&mut self, ctx: &mut ExchangeCtx, buyers: &Buyers, key: Key, bid: Bid) {
        let gain = ctx.local.config.gain_min;
        let app = bid.bidder.app;
        let limit = self.book.limits.get(&app).cloned();
        if limit.as_ref().is_some_and(|limit| !limit.served) {
            return self.refuse_bid(ctx, buyers, key, VoteReason::Unserved);
        }
        let free = limit.as_ref().map_or(self.book.free(), |limit| {
            let taken = self.book.held_by(app) + reserved_for(&ctx.tasks, app);
            self.book.free().min(limit.slots.saturating_sub(taken))
        });
        let best = bid.values.0.first().copied().unwrap_or(Money::ZERO);
        if self.book.slots() == 0 || bid.values.0.is_empty() {
            return self.refuse_bid(ctx, buyers, key, VoteReason::Gone);
        }
        let mut sale = Sale {
            rest: Vec::new(),
            free: 0,
            shares: Vec::new(),
            offer: Vec::new(),
            stage: SaleStage::Asking,
            bid,
        };
        if free > 0 {
            let costs = std::iter::repeat_n(self.book.reserve, free as usize);
            let count = worthwhile(&sale.bid.values.0, costs, gain);
            if count == 0 {
                return self.refuse_bid(ctx, buyers, key, VoteReason::Short);
            }
            sale.free = u32::try_from(count).unwrap_or(0);
            self.book.reserve_free(sale.free);
            sale.offer = vec![(self.book.reserve, None); count];
            ctx.tasks.insert(key, Task::Sale(Box::new(sale)));
            return self.offer(ctx, buyers, key);
        }
        if sale.bid.is_for_free_slots() {
            return self.refuse_bid(ctx, buyers, key, VoteReason::Short);
        }
        self.refresh_local_prices(ctx, buyers);
        let hops = usize::from(sale.bid.hops);
        let (path, origin) = (&sale.bid.path.0, sale.bid.origin);
        let many = ctx.local.config.candidates_max.max(sale.bid.values.0.len());
        sale.rest = self.book.candidates(hops, best - gain, path, origin, many);
        if let Some(limit) = limit {
            sale.rest
                .retain(|(_, holder)| limit.rivals.contains(&holder.app));
        }
        ctx.tasks.insert(key, Task::Sale(Box::new(sale)));
        self.ask_holders(ctx, buyers, key);
    }

    fn refuse_bid(&mut self, ctx: &mut ExchangeCtx, buyers: &Buyers, key: Key, why: VoteReason) {
        let quote = Some(self.quote(ctx, buyers));
        let vote = Vote {
            costs: Few::default(),
            why,
            quote,
            release_prices: None,
            swaps: false,
        };
        ctx.reply(key, Payload::Vote(Box::new(vote)));
    }

    /// Asks the next holders in parallel, one per requested slot. Refuses the bid if no holder is
    /// left.
    fn ask_holders(&mut self, ctx: &mut ExchangeCtx, buyers: &Buyers, key: Key) {
        let Some(sale) = ctx.tasks.sale(key) else {
            return;
        };
        // Floors are asked only after all others have refused.
        let others = sale
            .rest
            .iter()
            .take_while(|(cost, _)| *cost < Money::FLOORS);
        let many = match others.count() {
            0 => sale.rest.len(),
            others => others,
        };
        let many = many.min(sale.bid.values.0.len());
        let rest = sale.rest.split_off(many);
        let holders = std::mem::replace(&mut sale.rest, rest);
        let limit = stop_price(&sale.bid, &holders, &sale.rest, ctx.local.config.gain_min);
        let mut bid = sale.bid.clone();
        bid.stop = limit;
        bid.path.0.extend(holders.iter().map(|&(_, bidder)| bidder));
        for (_, holder) in holders {
            let open = self.book.askable_of(holder) as usize;
            let mut bid = bid.clone();
            bid.values.0.truncate(open);
            let slots = u32::try_from(bid.values.0.len()).unwrap_or(0);
            if slots == 0 {
                continue;
            }
            let timeout = Timeout::Sale { hops: bid.hops };
            let index = ctx.tasks.sale(key).map_or(0, |sale| sale.shares.len());
            let caller = Caller::Sale(key, index);
            let body = Payload::Prepare(Box::new(Prepare { bid, holder }));
            let Some(call) = ctx.call(holder.home(), body, caller, timeout) else {
                continue;
            };
            self.book.lock(holder, slots);
            if let Some(sale) = ctx.tasks.sale(key) {
                sale.shares.push(HolderShare {
                    holder,
                    call,
                    asked: slots,
                    costs: Vec::new(),
                    waiting: true,
                    busy: false,
                    given: 0,
                    swaps: false,
                });
            }
        }
        self.conclude(ctx, buyers, key);
    }

    /// Handles the vote of a holder's region. `None` means that it timed out.
    pub(crate) fn on_share_vote(
        &mut self,
        ctx: &mut ExchangeCtx,
        buyers: &Buyers,
        key: Key,
        at: usize,
        vote: Option<&Vote>,
    ) {
        let Some(sale) = ctx.tasks.sale(key) else {
            return;
        };
        let Some(share) = sale.shares.get_mut(at) else {
            return;
        };
        share.waiting = false;
        if let Some(vote) = vote {
            share.costs.clone_from(&vote.costs.0);
            share.costs.truncate(share.asked as usize);
            share.swaps = vote.swaps;
            share.busy = share.costs.is_empty() && vote.why == VoteReason::Busy;
            if let Some(release_prices) = vote.release_prices {
                self.book.set_release_prices(share.holder, release_prices);
            }
        } else {
            // Skip this holder until its agent sends new release prices.
            self.book.set_release_prices(share.holder, HopPrices::NEVER);
        }
        self.conclude(ctx, buyers, key);
    }

    /// Merges the holders' offers by cost once all have voted.
    fn conclude(&mut self, ctx: &mut ExchangeCtx, buyers: &Buyers, key: Key) {
        let gain = ctx.local.config.gain_min;
        let Some(sale) = ctx.tasks.sale(key) else {
            return;
        };
        if sale.shares.iter().any(|share| share.waiting) {
            return;
        }
        let shares = sale.shares.iter().enumerate();
        let mut offer: Vec<_> = shares
            .flat_map(|(at, share)| share.costs.iter().map(move |&cost| (cost, Some(at))))
            .collect();
        offer.sort_unstable();
        let costs = offer.iter().map(|&(cost, _)| cost);
        offer.truncate(worthwhile(&sale.bid.values.0, costs, gain));
        for share in &mut sale.shares {
            share.given = 0;
        }
        for at in offer.iter().filter_map(|&(_, at)| at) {
            sale.shares[at].given += 1;
        }
        let hops = usize::from(sale.bid.hops);
        let worth = sale.bid.values.0.first().copied().unwrap_or(Money::ZERO);
        let nothing = offer.is_empty();
        let busy = sale.shares.iter().any(|share| share.busy);
        sale.offer = offer;
        let again = nothing && !sale.rest.is_empty();
        self.unlock_unused(ctx, key);
        if again {
            self.ask_holders(ctx, buyers, key);
        } else if nothing {
            ctx.tasks.remove(key);
            if busy {
                return self.refuse_bid(ctx, buyers, key, VoteReason::Busy);
            }
            self.book.on_refused(hops, worth - gain);
            self.refuse_bid(ctx, buyers, key, VoteReason::Short);
        } else {
            self.offer(ctx, buyers, key);
        }
    }

    /// Unlocks the slots that the sale does not need, and aborts the requests to unused holders.
    fn unlock_unused(&mut self, ctx: &mut ExchangeCtx, key: Key) {
        let Some(sale) = ctx.tasks.sale(key) else {
            return;
        };
        let mut idle = Vec::new();
        for share in &mut sale.shares {
            self.book.unlock(share.holder, share.asked - share.given);
            share.asked = share.given;
            if share.given == 0 && !share.costs.is_empty() {
                share.costs.clear();
                idle.push(share.call);
            }
        }
        for call in idle {
            ctx.abort_call(call);
        }
    }

    fn offer(&mut self, ctx: &mut ExchangeCtx, buyers: &Buyers, key: Key) {
        let quote = self.quote(ctx, buyers);
        let round = ctx.local.round();
        let Some(sale) = ctx.tasks.sale(key) else {
            return;
        };
        sale.stage = SaleStage::Offered { round };
        let vote = Vote {
            costs: Few(sale.offer.iter().map(|&(cost, _)| cost).collect()),
            why: VoteReason::Short,
            quote: Some(quote),
            release_prices: None,
            swaps: false,
        };
        ctx.reply(key, Payload::Vote(Box::new(vote)));
    }

    /// Commits the cheapest slots of the offer. The book changes in the same step that tells the
    /// holders and the buyer, so a crash of this agent leaves the sale either whole or undone.
    pub(crate) fn on_sale_commit(&mut self, ctx: &mut ExchangeCtx, key: Key, commit: Commit) {
        let Some(sale) = ctx.tasks.sale(key) else {
            return;
        };
        if !matches!(sale.stage, SaleStage::Offered { .. }) {
            return;
        }
        let slots = commit
            .slots
            .0
            .min(u32::try_from(sale.offer.len()).unwrap_or(0));
        if slots == 0 {
            return self.abort_sale(ctx, key);
        }
        sale.offer.truncate(slots as usize);
        for share in &mut sale.shares {
            share.given = 0;
        }
        for at in sale.offer.iter().filter_map(|&(_, at)| at) {
            sale.shares[at].given += 1;
        }
        self.unlock_unused(ctx, key);
        let Some(Task::Sale(sale)) = ctx.tasks.remove(key) else {
            return;
        };

        let mut swapped = Vec::new();
        for share in sale.shares.iter().filter(|share| share.given > 0) {
            self.book.unlock(share.holder, share.given);
            self.book.take(share.holder, share.given);
            ctx.commit_call(share.call, share.given, HopPrices::NEVER);
            if share.swaps {
                swapped.push((share.holder, Slots(share.given)));
            }
        }
        self.book.unreserve(sale.free);
        self.book.add(sale.bid.bidder, slots);
        self.book
            .set_release_prices(sale.bid.bidder, commit.release_prices);
        ctx.finish(key, Payload::Done(Few(swapped)));
    }

    /// Cancels the sale, because the buyer aborted or failed.
    pub(crate) fn abort_sale(&mut self, ctx: &mut ExchangeCtx, key: Key) {
        let Some(sale) = ctx.tasks.sale(key) else {
            return;
        };
        let calls: Vec<_> = sale.shares.iter().map(|share| share.call).collect();
        for share in &sale.shares {
            self.book.unlock(share.holder, share.asked);
        }
        self.book.unreserve(sale.free);
        ctx.tasks.remove(key);
        for call in calls {
            ctx.abort_call(call);
        }
    }
}

/// Free slots reserved for other bids of `app`.
fn reserved_for(tasks: &Tasks, app: OverlayId) -> u32 {
    let sales = tasks.iter().filter_map(|(_, task)| match task {
        Task::Sale(sale) if sale.bid.bidder.app == app => Some(sale.free),
        Task::Sale(_) | Task::Concession(_) | Task::Finished(_) => None,
    });
    sales.sum()
}

/// The highest price that a holder may ask: the buyer's next best alternative. It is at least
/// halfway from the cheapest holder to the bid, or a trade of many slots would stop after the
/// first.
fn stop_price(
    bid: &Bid,
    asked: &[(Money, Bidder)],
    rest: &[(Money, Bidder)],
    gain: Money,
) -> Money {
    let next = rest
        .first()
        .map_or(Money::NEVER, |&(cost, _)| cost + cost.percent(5).max(gain));
    let best = bid.values.0.first().copied().unwrap_or(Money::ZERO);
    let half = asked.first().map_or(Money::ZERO, |&(cost, _)| {
        Money(cost.0 + (best - cost).0 / 2)
    });
    bid.stop.min(next).max(half)
}
