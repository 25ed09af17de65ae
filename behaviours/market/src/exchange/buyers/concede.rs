//! The holder's side of a trade: a bidder is asked to release slots. It moves them to another cell
//! if that is cheaper, and otherwise gives them up.

use opus_core::pack::Few;

use super::{
    Buyers,
    concession::{Concession, ConcessionStage, ReleaseMethod},
    holding::Holding,
};
use crate::{
    Bidder, Cell, Money,
    exchange::{
        calls::{Caller, Key, Timeout},
        command::{Event, Moved},
        ctx::ExchangeCtx,
        tasks::Task,
        view::Views,
        wire::{Bid, Commit, HopPrices, Payload, Prepare, Vote, VoteReason, worthwhile},
    },
};

impl Buyers {
    /// Handles a cell's request to release slots.
    pub(crate) fn on_prepare(
        &mut self,
        ctx: &mut ExchangeCtx,
        key: Key,
        cell: Cell,
        prepare: Prepare,
    ) {
        let Prepare { mut bid, holder } = prepare;
        let Some(buyer) = self.by_bidder.get_mut(&holder) else {
            return self.refuse_prepare(ctx, key, None, VoteReason::Gone);
        };
        let holding = &mut buyer.holding;
        let open = holding.free_in(cell) as usize;
        bid.values.0.truncate(open);
        let Some(&best) = bid.values.0.first() else {
            return self.refuse_prepare(ctx, key, Some((holder, cell)), VoteReason::Short);
        };
        let bound = u32::try_from(bid.values.0.len()).unwrap_or(0);
        let drops = drops(holding, cell, &bid, ctx.local.config.gain_min);
        let mut concession = Concession {
            holder,
            cell,
            bound,
            method: ReleaseMethod::Drop,
            stage: ConcessionStage::Asking,
            bid,
        };
        let lost = drops.first().copied().unwrap_or(Money::NEVER);
        let movable = if best < Money::FLOORS {
            bound.min(holding.movable())
        } else {
            bound
        };
        let target = (concession.bid.hops > 0 && movable > 0)
            .then(|| target(holding, cell, &concession.bid, &ctx.views))
            .flatten()
            .filter(|target| target.cost < lost && target.cost < best - ctx.local.config.gain_min);
        let Some(target) = target else {
            ctx.tasks
                .insert(key, Task::Concession(Box::new(concession)));
            return self.offer_drop(ctx, key, false);
        };
        concession.bound = movable;
        concession.bid.values.0.truncate(movable as usize);
        holding.bind(cell, movable);
        if target.swaps {
            concession.method = ReleaseMethod::Swap { to: target.cell };
            ctx.tasks
                .insert(key, Task::Concession(Box::new(concession)));
            let costs = vec![target.cost; movable as usize];
            return self.concede(ctx, key, costs);
        }
        ctx.tasks
            .insert(key, Task::Concession(Box::new(concession)));
        self.bid_for_move(ctx, key, target);
    }

    /// Bids in the target cell, with the values reduced by the cost of moving there.
    fn bid_for_move(&mut self, ctx: &mut ExchangeCtx, key: Key, target: MoveTarget) {
        let Some(concession) = ctx.tasks.concession(key) else {
            return;
        };
        let (bidder, extra_cost) = (concession.holder, target.extra_cost);
        let gain = ctx.local.config.gain_min;
        let mut bid = concession.bid.clone();
        bid.bidder = bidder;
        bid.hops -= 1;
        bid.stop = bid.stop - extra_cost;
        let values = bid.values.0.iter().map(|&value| value - extra_cost);
        bid.values = Few(values
            .take_while(|&value| value > target.reserve + gain)
            .collect());
        let nothing = bid.values.0.is_empty();
        let caller = Caller::Concession(key);
        let body = Payload::Bid(Box::new(bid));
        let call = (!nothing)
            .then(|| ctx.call(target.cell, body, caller, Timeout::Concession))
            .flatten();
        let Some(call) = call else {
            return self.offer_drop(ctx, key, true);
        };
        if let Some(concession) = ctx.tasks.concession(key) {
            let to = target.cell;
            concession.method = ReleaseMethod::Move {
                to,
                call,
                extra_cost,
            };
        }
    }

    /// Handles the vote of the target cell. `None` means that it timed out.
    pub(crate) fn on_move_vote(&mut self, ctx: &mut ExchangeCtx, key: Key, vote: Option<&Vote>) {
        let costs = vote.map_or_default(|vote| vote.costs.0.as_slice());
        let Some(concession) = ctx.tasks.concession(key) else {
            return;
        };
        let ReleaseMethod::Move { extra_cost, .. } = concession.method else {
            return;
        };
        if costs.is_empty() {
            return self.offer_drop(ctx, key, true);
        }
        let costs = costs.iter().take(concession.bound as usize);
        let costs = costs.map(|&cost| cost + extra_cost).collect();
        self.concede(ctx, key, costs);
    }

    /// Offers to give up slots, because no move is possible. Only one trade at a time may reduce a
    /// bidder's slots.
    fn offer_drop(&mut self, ctx: &mut ExchangeCtx, key: Key, bound: bool) {
        let gain = ctx.local.config.gain_min;
        let Some(concession) = ctx.tasks.concession(key) else {
            return;
        };
        concession.method = ReleaseMethod::Drop;
        let (bidder, cell) = (concession.holder, concession.cell);
        let Some(buyer) = self.by_bidder.get_mut(&bidder) else {
            ctx.tasks.remove(key);
            return self.refuse_prepare(ctx, key, None, VoteReason::Gone);
        };
        let holding = &mut buyer.holding;
        if bound {
            holding.unbind(cell, concession.bound);
        }
        let costs = drops(holding, cell, &concession.bid, gain);
        if costs.is_empty() {
            let why = if holding.dropping > 0 {
                VoteReason::Busy
            } else {
                VoteReason::Short
            };
            ctx.tasks.remove(key);
            return self.refuse_prepare(ctx, key, Some((bidder, cell)), why);
        }
        concession.bound = u32::try_from(costs.len()).unwrap_or(0);
        holding.bind(cell, concession.bound);
        holding.dropping = concession.bound;
        self.concede(ctx, key, costs);
    }

    /// Votes yes and keeps the slots reserved until the cell commits or aborts.
    fn concede(&mut self, ctx: &mut ExchangeCtx, key: Key, costs: Vec<Money>) {
        let round = ctx.local.round();
        let Some(concession) = ctx.tasks.concession(key) else {
            return;
        };
        let slots = u32::try_from(costs.len()).unwrap_or(0);
        let (bidder, cell) = (concession.holder, concession.cell);
        let spare = concession.bound - slots;
        concession.bound = slots;
        concession.stage = ConcessionStage::Offered { round };
        if let Some(buyer) = self.by_bidder.get_mut(&bidder) {
            buyer.holding.unbind(cell, spare);
        }
        self.send_vote(ctx, key, Some((bidder, cell)), costs, VoteReason::Short);
    }

    fn refuse_prepare(
        &mut self,
        ctx: &mut ExchangeCtx,
        key: Key,
        of: Option<(Bidder, Cell)>,
        why: VoteReason,
    ) {
        self.send_vote(ctx, key, of, Vec::new(), why);
    }

    fn send_vote(
        &mut self,
        ctx: &mut ExchangeCtx,
        key: Key,
        of: Option<(Bidder, Cell)>,
        costs: Vec<Money>,
        why: VoteReason,
    ) {
        let release_prices = of.and_then(|(bidder, cell)| {
            let holding = &mut self.by_bidder.get_mut(&bidder)?.holding;
            let release_prices = holding.release_prices(cell, &ctx.views);
            holding.mark_sent(cell, release_prices);
            Some(release_prices)
        });
        let method = ctx
            .tasks
            .concession(key)
            .map(|concession| concession.method);
        let vote = Vote {
            costs: Few(costs),
            why,
            quote: None,
            release_prices: Some(release_prices.unwrap_or(HopPrices::NEVER)),
            swaps: matches!(method, Some(ReleaseMethod::Swap { .. })),
        };
        ctx.reply(key, Payload::Vote(Box::new(vote)));
    }

    pub(crate) fn on_concession_commit(&mut self, ctx: &mut ExchangeCtx, key: Key, commit: Commit) {
        let Some(concession) = ctx.tasks.concession(key) else {
            return;
        };
        if !matches!(concession.stage, ConcessionStage::Offered { .. }) {
            return;
        }
        let slots = commit.slots.0.min(concession.bound);
        if slots == 0 {
            return self.abort_concession(ctx, key);
        }
        concession.stage = ConcessionStage::Leaving { slots };
        match concession.method {
            ReleaseMethod::Drop | ReleaseMethod::Swap { .. } => self.leave(ctx, key, true),
            ReleaseMethod::Move { to, call, .. } => {
                let bidder = concession.holder;
                let release_prices = self.release_prices_of(ctx, bidder, to);
                ctx.commit_call(call, slots, release_prices);
            }
        }
    }

    /// Ends a committed concession once the replacements have arrived or are known to be lost.
    pub(crate) fn leave(&mut self, ctx: &mut ExchangeCtx, key: Key, arrived: bool) {
        let Some(Task::Concession(concession)) = ctx.tasks.remove(key) else {
            return;
        };
        let ConcessionStage::Leaving { slots } = concession.stage else {
            return;
        };
        let (bidder, cell) = (concession.holder, concession.cell);
        let mut to = None;
        if let Some(buyer) = self.by_bidder.get_mut(&bidder) {
            let holding = &mut buyer.holding;
            holding.unbind(cell, concession.bound);
            let slots = slots.min(holding.held_in(cell));
            match concession.method {
                ReleaseMethod::Drop => {
                    holding.dropping = 0;
                    holding.drop_from(cell, slots);
                }
                ReleaseMethod::Swap { to: other } => {
                    holding.leave(cell, slots);
                    holding.arrive_by_promise(other, slots);
                    to = Some(other);
                }
                ReleaseMethod::Move { to: other, .. } if arrived => {
                    holding.leave(cell, slots);
                    holding.arrive(other, slots);
                    to = Some(other);
                }
                ReleaseMethod::Move { .. } => holding.drop_from(cell, slots),
            }
            ctx.local.event(Event::Moved(Moved {
                trade: concession.bid.trade,
                bidder,
                from: Some(cell),
                to,
                slots,
            }));
        }
        ctx.confirm(key);
    }

    /// Cancels the concession, because the cell aborted or failed.
    pub(crate) fn abort_concession(&mut self, ctx: &mut ExchangeCtx, key: Key) {
        let Some(concession) = ctx.tasks.concession(key) else {
            return;
        };
        if matches!(concession.stage, ConcessionStage::Leaving { .. }) {
            return;
        }
        let (bidder, cell, target) = (concession.holder, concession.cell, concession.method);
        if let Some(buyer) = self.by_bidder.get_mut(&bidder) {
            buyer.holding.unbind(cell, concession.bound);
            if target == ReleaseMethod::Drop {
                buyer.holding.dropping = 0;
            }
            // The cell may have timed out on this vote, and then skips the holder until it receives
            // new release prices.
            buyer.holding.mark_unsent(cell);
        }
        ctx.tasks.remove(key);
        if let ReleaseMethod::Move { call, .. } = target {
            ctx.abort_call(call);
        }
    }
}

/// Returns the loss for each slot given up, in ascending order. The list ends where the buyer would
/// no longer pay or, after the first slot, at the bid's `stop`.
fn drops(holding: &Holding, cell: Cell, bid: &Bid, gain: Money) -> Vec<Money> {
    if holding.dropping > 0 {
        return Vec::new();
    }
    let wanted = u32::try_from(bid.values.0.len()).unwrap_or(0);
    // Fewer slots than requested may remain if the cell was silent in the meantime.
    let mut costs: Vec<_> = (0..wanted.min(holding.free_in(cell)))
        .map(|nth| holding.loss(cell, nth) + holding.move_cost)
        .collect();
    let within = costs.iter().skip(1).take_while(|&&cost| cost <= bid.stop);
    let within = 1 + within.count();
    costs.truncate(within);
    let count = worthwhile(&bid.values.0, costs.iter().copied(), gain);
    costs.truncate(count);
    costs
}

/// The best alternative cell for a holder that must leave.
#[derive(Clone, Copy, Debug)]
struct MoveTarget {
    cell: Cell,
    /// Extra cost per slot compared with staying: delay, move cost and the price there.
    cost: Money,
    /// The same without the price.
    extra_cost: Money,
    reserve: Money,
    /// Whether the trade itself frees slots in that cell.
    swaps: bool,
}

fn target(holding: &Holding, cell: Cell, bid: &Bid, views: &Views) -> Option<MoveTarget> {
    let hops = usize::from(bid.hops).checked_sub(1)?;
    let here = holding.cost(cell) - holding.move_cost;
    let targets = views
        .along(holding.costs())
        .filter_map(|(other, cost, view)| {
            let origin = bid.origin.filter(|origin| origin.cell == other);
            let ask = origin.map_or(view.quote.asks.0[hops], |origin| origin.reserve);
            let idle = origin.is_some() || !view.is_bid_for();
            (other != cell && idle).then(|| MoveTarget {
                cell: other,
                cost: cost - here + ask,
                extra_cost: cost - here,
                reserve: view.quote.reserve,
                swaps: origin.is_some(),
            })
        });
    targets.min_by_key(|target| (target.cost, target.cell))
}
