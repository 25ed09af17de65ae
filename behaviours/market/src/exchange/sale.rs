//! A cell sells: free slots at the reserve, else those that its holders give for less than the
//! buyer would pay.
//!
//! Nothing waits for anything but answers with a deadline: whoever is busy says so at once. What
//! was promised stays promised until the buyer commits or aborts.

use opus_core::{OverlayId, pack::Few};

use crate::{
    Cell, Money, Pair,
    exchange::{
        calls::{Asker, Key, Patience, Task},
        machine::Market,
        wire::{ASKED_MAX, Bid, Body, Commit, Prepare, Prices, Quote, Slots, Vote, Why},
    },
};

/// A bid that this cell answers.
#[derive(Debug)]
pub(crate) struct Sale {
    bid: Bid,
    /// Holders not asked so far, in the order in which to ask them.
    rest: Vec<(Money, Pair)>,
    /// Free slots that are promised.
    free: u32,
    /// Holders that were asked.
    shares: Vec<Share>,
    /// What the offered slots cost, rising, and whose they are; free ones are nobody's.
    offer: Vec<(Money, Option<usize>)>,
    stage: Stage,
}

/// How far a sale is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// Holders have not all answered.
    Asking,
    /// We said yes in this round.
    Offered { round: u64 },
    /// The buyer took so many; holders have not all confirmed.
    Sold { slots: u32, exits: Prices },
}

/// A holder's part in a sale.
#[derive(Debug)]
struct Share {
    holder: Pair,
    /// Our request to its region.
    call: u64,
    /// Slots that are kept for this sale in the book.
    asked: u32,
    costs: Vec<Money>,
    /// Whether an answer is still to come.
    waiting: bool,
    /// Another trade held what it could have given.
    busy: bool,
    /// Slots that it gives.
    given: u32,
    /// Those of its slots that go to the origin of the move.
    swapped: Vec<(Pair, Slots)>,
}

/// How many of `values`, which fall, are worth more than the rising `costs` by `gain`.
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
            stage: Stage::Asking,
            bid,
        };
        if free > 0 {
            let costs = std::iter::repeat_n(self.book.reserve, free as usize);
            let count = worthwhile(&sale.bid.values.0, costs, gain);
            if count == 0 {
                return self.refuse_bid(key, Why::Short);
            }
            sale.free = u32::try_from(count).unwrap_or(0);
            self.book.promise(sale.free);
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

    /// Free slots that other bids of an application may get.
    fn promised_to(&self, app: OverlayId) -> u32 {
        let sales = self.tasks.iter().filter_map(|(_, task)| match task {
            Task::Sale(sale) if sale.bid.pair.app == app => Some(sale.free),
            Task::Sale(_) | Task::Concession(_) | Task::Over(_) => None,
        });
        sales.sum()
    }

    fn refuse_bid(&mut self, key: Key, why: Why) {
        let quote = Some(self.quote());
        let vote = Vote {
            costs: Few::default(),
            why,
            quote,
            exits: None,
        };
        self.answer(key, Body::Vote(Box::new(vote)));
    }

    /// Asks the next few holders at once, one for each slot that is wanted; without any, the bid is
    /// refused.
    fn ask_holders(&mut self, key: Key) {
        let Some(sale) = self.tasks.sale(key) else {
            return;
        };
        let many = sale.bid.values.0.len().min(ASKED_MAX).min(sale.rest.len());
        let rest = sale.rest.split_off(many);
        let holders = std::mem::replace(&mut sale.rest, rest);
        let limit = limit(&sale.bid, &holders, &sale.rest, self.local.config.gain_min);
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
            let patience = Patience::Sale { hops: bid.hops };
            let shares = |market: &mut Self| market.tasks.sale(key).map_or(0, |s| s.shares.len());
            let asker = Asker::Sale(key, shares(self));
            let body = Body::Prepare(Box::new(Prepare { bid, holder }));
            let Some(call) = self.call(holder.home(), body, asker, patience) else {
                continue;
            };
            self.book.ask(holder, slots);
            if let Some(sale) = self.tasks.sale(key) {
                sale.shares.push(Share {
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

    /// A holder's region answered; without `vote` it is silent.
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
            if let Some(exits) = vote.exits {
                self.book.set_exits(share.holder, exits);
            }
        } else {
            // Nobody asks him again until his agent tells a new price.
            self.book.set_exits(share.holder, Prices::NEVER);
        }
        self.conclude(key);
    }

    /// Merges what the holders offer by cost, once all have answered.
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

    /// Frees the holders that give nothing, and what the others keep beyond their part.
    fn part_with_idle(&mut self, key: Key) {
        let Some(sale) = self.tasks.sale(key) else {
            return;
        };
        let mut idle = Vec::new();
        for share in &mut sale.shares {
            self.book.unask(share.holder, share.asked - share.given);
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
        sale.stage = Stage::Offered { round };
        let vote = Vote {
            costs: Few(sale.offer.iter().map(|&(cost, _)| cost).collect()),
            why: Why::Short,
            quote: Some(quote),
            exits: None,
        };
        self.answer(key, Body::Vote(Box::new(vote)));
    }

    /// The buyer takes the cheapest slots of the offer: deepest cell first.
    pub(crate) fn on_sale_commit(&mut self, key: Key, commit: Commit) {
        let Some(sale) = self.tasks.sale(key) else {
            return;
        };
        if !matches!(sale.stage, Stage::Offered { .. }) {
            return;
        }
        let slots = commit
            .slots
            .0
            .min(u32::try_from(sale.offer.len()).unwrap_or(0));
        if slots == 0 {
            return self.abort_sale(key);
        }
        let exits = commit.exits;
        sale.stage = Stage::Sold { slots, exits };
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

    /// A holder's region has let go; without `swapped` it may be silent: the slots go on.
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

    /// Once all holders have let go, the slots are the buyer's.
    fn hand_over(&mut self, key: Key) {
        let Some(sale) = self.tasks.sale(key) else {
            return;
        };
        let Stage::Sold { slots, exits } = sale.stage else {
            return;
        };
        if sale.shares.iter().any(|share| share.waiting) {
            return;
        }
        let buyer = sale.bid.pair;
        self.book.recall(sale.free);
        let mut swapped = Vec::new();
        for share in &mut sale.shares {
            self.book.unask(share.holder, share.given);
            self.book.take(share.holder, share.given);
            swapped.append(&mut share.swapped);
        }
        swapped.truncate(crate::exchange::wire::SLOTS_MAX);
        self.book.add(buyer, slots);
        self.book.set_exits(buyer, exits);
        if self.views.agent(buyer.home()) != Some(key.0) {
            // Who bid is gone, and its successor may know nothing of it.
            self.doubts.insert(buyer.home());
        }
        let done = Body::Done(Few(swapped));
        self.tasks.insert(key, Task::Over(done.clone()));
        self.answer(key, done);
    }

    /// The buyer is not interested, or gone.
    pub(crate) fn abort_sale(&mut self, key: Key) {
        let Some(sale) = self.tasks.sale(key) else {
            return;
        };
        if matches!(sale.stage, Stage::Sold { .. }) {
            return;
        }
        let calls: Vec<_> = sale.shares.iter().map(|share| share.call).collect();
        for share in &sale.shares {
            self.book.unask(share.holder, share.asked);
        }
        self.book.recall(sale.free);
        self.tasks.remove(key);
        for call in calls {
            self.abort_call(call);
        }
    }

    /// What a slot costs at this moment.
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
    /// The cell whose agent bids.
    pub(crate) const fn asker(&self) -> Cell {
        self.bid.pair.home()
    }

    /// Whether the buyer owes an answer since an earlier round than `round`.
    pub(crate) const fn waits_since(&self, round: u64) -> bool {
        matches!(self.stage, Stage::Offered { round: since } if since < round)
    }
}

/// The most that a holder may ask: the next best way of the buyer, but at least half way from the
/// cheapest to what the slot is worth, or a trade of many slots would stop at the first.
fn limit(bid: &Bid, asked: &[(Money, Pair)], rest: &[(Money, Pair)], gain: Money) -> Money {
    let next = rest
        .first()
        .map_or(Money::NEVER, |&(cost, _)| cost + cost.percent(5).max(gain));
    let best = bid.values.0.first().copied().unwrap_or(Money::ZERO);
    let half = asked.first().map_or(Money::ZERO, |&(cost, _)| {
        Money(cost.0 + (best - cost).0 / 2)
    });
    bid.stop.min(next).max(half)
}
