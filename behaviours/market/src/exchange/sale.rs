//! The seller's side of a trade. A cell sells free slots at the reserve. Otherwise it sells slots
//! that its holders release for less than the bid.
//!
//! A sale waits only for replies, each with a deadline, and a busy holder refuses immediately.
//! Offered slots stay reserved until the buyer commits or aborts.

use opus_core::{OverlayId, pack::Few};

use crate::{
    Cell, Money, Pair,
    exchange::{
        calls::{Caller, Key, Task, Timeout},
        machine::Market,
        wire::{ASKED_MAX, Bid, Body, Commit, Prepare, Prices, Quote, Slots, Vote, Why},
    },
};

/// A bid that this cell is handling.
#[derive(Debug)]
pub(crate) struct Sale {
    bid: Bid,
    /// Holders that were not asked yet, in order of preference.
    rest: Vec<(Money, Pair)>,
    /// Free slots reserved for this sale.
    free: u32,
    /// Holders that were asked.
    shares: Vec<HolderShare>,
    /// The cost of each offered slot in ascending order, with the index of its share. Free slots
    /// have no share.
    offer: Vec<(Money, Option<usize>)>,
    stage: SaleStage,
}

/// The progress of a sale.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SaleStage {
    /// Some holders have not voted yet.
    Asking,
    /// The cell voted yes in this round.
    Offered { round: u64 },
    /// The buyer committed to `slots` slots, and some holders have not confirmed yet.
    Sold { slots: u32, release_prices: Prices },
}

/// A holder's part in a sale.
#[derive(Debug)]
struct HolderShare {
    holder: Pair,
    /// The number of the request to the holder's region.
    call: u64,
    /// Slots locked in the book for this sale.
    asked: u32,
    costs: Vec<Money>,
    /// Whether a reply is outstanding.
    waiting: bool,
    /// Whether another trade had reserved the holder's slots.
    busy: bool,
    /// Slots that the holder releases.
    given: u32,
    /// Released slots whose holder moves to the origin of the buyer's move.
    swapped: Vec<(Pair, Slots)>,
}

/// Counts the leading `values` that exceed their `costs` by more than `gain`. Values descend and
/// costs ascend.
pub(crate) fn worthwhile(
    values: &[Money],
    costs: impl IntoIterator<Item = Money>,
    gain: Money,
) -> usize {
    let pairs = values.iter().zip(costs);
    pairs
        .take_while(|&(&value, cost)| value - cost > gain)
        .count()
}

impl Market {
    pub(crate) fn on_bid(&mut self, key: Key, bid: Bid) {
        let gain = self.local.config.gain_min;
        let app = bid.pair.app;
        let limit = self.book.limits.get(&app).cloned();
        if limit.as_ref().is_some_and(|limit| !limit.served) {
            return self.refuse_bid(key, Why::Unserved);
        }
        let free = limit.as_ref().map_or(self.book.free(), |limit| {
            let taken = self.book.held_by(app) + self.promised_to(app);
            self.book.free().min(limit.slots.saturating_sub(taken))
        });
        let best = bid.values.0.first().copied().unwrap_or(Money::ZERO);
        if self.book.slots() == 0 || bid.values.0.is_empty() {
            return self.refuse_bid(key, Why::Gone);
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
                return self.refuse_bid(key, Why::Short);
            }
            sale.free = u32::try_from(count).unwrap_or(0);
            self.book.reserve_free(sale.free);
            sale.offer = vec![(self.book.reserve, None); count];
            self.tasks.insert(key, Task::Sale(Box::new(sale)));
            return self.offer(key);
        }
        self.refresh_own_exits();
        let hops = usize::from(sale.bid.hops);
        let (path, origin) = (&sale.bid.path.0, sale.bid.origin);
        let many = self.local.config.candidates_max;
        sale.rest = self.book.candidates(hops, best - gain, path, origin, many);
        if let Some(limit) = limit {
            sale.rest
                .retain(|(_, holder)| limit.rivals.contains(&holder.app));
        }
        self.tasks.insert(key, Task::Sale(Box::new(sale)));
        self.ask_holders(key);
    }

    /// Free slots reserved for other bids of `app`.
    fn promised_to(&self, app: OverlayId) -> u32 {
        let sales = self.tasks.iter().filter_map(|(_, task)| match task {
            Task::Sale(sale) if sale.bid.pair.app == app => Some(sale.free),
            Task::Sale(_) | Task::Concession(_) | Task::Finished(_) => None,
        });
        sales.sum()
    }

    fn refuse_bid(&mut self, key: Key, why: Why) {
        let quote = Some(self.quote());
        let vote = Vote {
            costs: Few::default(),
            why,
            quote,
            release_prices: None,
        };
        self.answer(key, Body::Vote(Box::new(vote)));
    }

    /// Asks the next holders in parallel, one per requested slot. Refuses the bid if no holder is
    /// left.
    fn ask_holders(&mut self, key: Key) {
        let Some(sale) = self.tasks.sale(key) else {
            return;
        };
        let many = sale.bid.values.0.len().min(ASKED_MAX).min(sale.rest.len());
        let rest = sale.rest.split_off(many);
        let holders = std::mem::replace(&mut sale.rest, rest);
        let limit = stop_price(&sale.bid, &holders, &sale.rest, self.local.config.gain_min);
        let mut bid = sale.bid.clone();
        bid.stop = limit;
        bid.path.0.extend(holders.iter().map(|&(_, pair)| pair));
        for (_, holder) in holders {
            let open = self.book.askable_of(holder) as usize;
            let mut bid = bid.clone();
            bid.values.0.truncate(open);
            let slots = u32::try_from(bid.values.0.len()).unwrap_or(0);
            if slots == 0 {
                continue;
            }
            let patience = Timeout::Sale { hops: bid.hops };
            let shares = |market: &mut Self| market.tasks.sale(key).map_or(0, |s| s.shares.len());
            let asker = Caller::Sale(key, shares(self));
            let body = Body::Prepare(Box::new(Prepare { bid, holder }));
            let Some(call) = self.call(holder.home(), body, asker, patience) else {
                continue;
            };
            self.book.lock(holder, slots);
            if let Some(sale) = self.tasks.sale(key) {
                sale.shares.push(HolderShare {
                    holder,
                    call,
                    asked: slots,
                    costs: Vec::new(),
                    waiting: true,
                    busy: false,
                    given: 0,
                    swapped: Vec::new(),
                });
            }
        }
        self.conclude(key);
    }

    /// Handles the vote of a holder's region. `None` means that it timed out.
    pub(crate) fn on_share_vote(&mut self, key: Key, at: usize, vote: Option<&Vote>) {
        let Some(sale) = self.tasks.sale(key) else {
            return;
        };
        let Some(share) = sale.shares.get_mut(at) else {
            return;
        };
        share.waiting = false;
        if let Some(vote) = vote {
            share.costs.clone_from(&vote.costs.0);
            share.costs.truncate(share.asked as usize);
            share.busy = share.costs.is_empty() && vote.why == Why::Busy;
            if let Some(release_prices) = vote.release_prices {
                self.book.set_release_prices(share.holder, release_prices);
            }
        } else {
            // Skip this holder until its agent sends new release prices.
            self.book.set_release_prices(share.holder, Prices::NEVER);
        }
        self.conclude(key);
    }

    /// Merges the holders' offers by cost once all have voted.
    fn conclude(&mut self, key: Key) {
        let gain = self.local.config.gain_min;
        let Some(sale) = self.tasks.sale(key) else {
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
        self.part_with_idle(key);
        if again {
            self.ask_holders(key);
        } else if nothing {
            self.tasks.remove(key);
            if busy {
                return self.refuse_bid(key, Why::Busy);
            }
            self.book.on_refused(hops, worth - gain);
            self.refuse_bid(key, Why::Short);
        } else {
            self.offer(key);
        }
    }

    /// Unlocks the slots that the sale does not need, and aborts the requests to unused holders.
    fn part_with_idle(&mut self, key: Key) {
        let Some(sale) = self.tasks.sale(key) else {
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
            self.abort_call(call);
        }
    }

    fn offer(&mut self, key: Key) {
        let quote = self.quote();
        let round = self.local.round();
        let Some(sale) = self.tasks.sale(key) else {
            return;
        };
        sale.stage = SaleStage::Offered { round };
        let vote = Vote {
            costs: Few(sale.offer.iter().map(|&(cost, _)| cost).collect()),
            why: Why::Short,
            quote: Some(quote),
            release_prices: None,
        };
        self.answer(key, Body::Vote(Box::new(vote)));
    }

    /// Commits the cheapest slots of the offer. The last cell in the chain hands over first, so no
    /// holder leaves before it has a replacement.
    pub(crate) fn on_sale_commit(&mut self, key: Key, commit: Commit) {
        let Some(sale) = self.tasks.sale(key) else {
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
            return self.abort_sale(key);
        }
        let release_prices = commit.release_prices;
        sale.stage = SaleStage::Sold {
            slots,
            release_prices,
        };
        sale.offer.truncate(slots as usize);
        for share in &mut sale.shares {
            share.given = 0;
        }
        for at in sale.offer.iter().filter_map(|&(_, at)| at) {
            sale.shares[at].given += 1;
            sale.shares[at].waiting = true;
        }
        let givers = sale.shares.iter().filter(|share| share.given > 0);
        let commits: Vec<_> = givers.map(|share| (share.call, share.given)).collect();
        self.part_with_idle(key);
        for (call, slots) in commits {
            self.commit_call(call, slots, Prices::NEVER);
        }
        self.hand_over(key);
    }

    /// Records that a holder has released its slots. A silent holder counts as done, with no
    /// `swapped` slots.
    pub(crate) fn on_share_done(&mut self, key: Key, at: usize, swapped: &[(Pair, Slots)]) {
        let Some(sale) = self.tasks.sale(key) else {
            return;
        };
        if let Some(share) = sale.shares.get_mut(at) {
            share.waiting = false;
            share.swapped = swapped.to_vec();
        }
        self.hand_over(key);
    }

    /// Hands the slots to the buyer once all holders have released them.
    fn hand_over(&mut self, key: Key) {
        let Some(sale) = self.tasks.sale(key) else {
            return;
        };
        let SaleStage::Sold {
            slots,
            release_prices,
        } = sale.stage
        else {
            return;
        };
        if sale.shares.iter().any(|share| share.waiting) {
            return;
        }
        let buyer = sale.bid.pair;
        self.book.unreserve(sale.free);
        let mut swapped = Vec::new();
        for share in &mut sale.shares {
            self.book.unlock(share.holder, share.given);
            self.book.take(share.holder, share.given);
            swapped.append(&mut share.swapped);
        }
        swapped.truncate(crate::exchange::wire::SLOTS_MAX);
        self.book.add(buyer, slots);
        self.book.set_release_prices(buyer, release_prices);
        if self.views.agent(buyer.home()) != Some(key.0) {
            // The buyer's agent has changed, and the new one may not know about this trade.
            self.doubts.insert(buyer.home());
        }
        let done = Body::Done(Few(swapped));
        self.tasks.insert(key, Task::Finished(done.clone()));
        self.answer(key, done);
    }

    /// Cancels the sale, because the buyer aborted or failed.
    pub(crate) fn abort_sale(&mut self, key: Key) {
        let Some(sale) = self.tasks.sale(key) else {
            return;
        };
        if matches!(sale.stage, SaleStage::Sold { .. }) {
            return;
        }
        let calls: Vec<_> = sale.shares.iter().map(|share| share.call).collect();
        for share in &sale.shares {
            self.book.unlock(share.holder, share.asked);
        }
        self.book.unreserve(sale.free);
        self.tasks.remove(key);
        for call in calls {
            self.abort_call(call);
        }
    }

    /// Returns the cell's current prices under a new version number.
    pub fn quote(&mut self) -> Quote {
        self.refresh_own_exits();
        self.version += 1;
        let quote = Quote {
            version: self.version,
            reserve: self.book.reserve,
            asks: self.book.asks(),
            free: Slots(self.book.free()),
            leaves: self.book.cheapest(),
            liked: self.book.liked(),
        };
        self.views.on_quote(self.local.cell, quote);
        quote
    }
}

impl Sale {
    /// The buyer's cell.
    pub(crate) const fn requester(&self) -> Cell {
        self.bid.pair.home()
    }

    /// Returns whether the vote has been waiting for a decision since before `round`.
    pub(crate) const fn waits_since(&self, round: u64) -> bool {
        matches!(self.stage, SaleStage::Offered { round: since } if since < round)
    }
}

/// The highest price that a holder may ask: the buyer's next best alternative. It is at least
/// halfway from the cheapest holder to the bid, or a trade of many slots would stop after the
/// first.
fn stop_price(bid: &Bid, asked: &[(Money, Pair)], rest: &[(Money, Pair)], gain: Money) -> Money {
    let next = rest
        .first()
        .map_or(Money::NEVER, |&(cost, _)| cost + cost.percent(5).max(gain));
    let best = bid.values.0.first().copied().unwrap_or(Money::ZERO);
    let half = asked.first().map_or(Money::ZERO, |&(cost, _)| {
        Money(cost.0 + (best - cost).0 / 2)
    });
    bid.stop.min(next).max(half)
}
