//! The holder's side of a trade: a bidder is asked to release slots. It moves them to another cell
//! if that is cheaper, and otherwise gives them up.

use opus_core::pack::Few;

use crate::{
    Cell, Money, Pair,
    exchange::{
        calls::{Caller, Key, Task, Timeout},
        command::{Event, Moved},
        holding::Holding,
        machine::Market,
        sale::worthwhile,
        view::Views,
        wire::{Bid, Body, Commit, Prepare, Prices, Slots, Vote, Why},
    },
};

/// A request to release slots of a local bidder.
#[derive(Debug)]
pub(crate) struct Concession {
    bid: Bid,
    holder: Pair,
    /// The requesting cell.
    cell: Cell,
    /// Slots reserved for this trade.
    bound: u32,
    method: ReleaseMethod,
    stage: ConcessionStage,
}

/// The way in which a holder releases slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReleaseMethod {
    /// It gives them up.
    Drop,
    /// It takes the slots that the trade itself frees.
    Swap { to: Cell },
    /// It buys slots in cell `to` with request `call`. Each costs `extra_cost` more than staying,
    /// excluding the price.
    Move {
        to: Cell,
        call: u64,
        extra_cost: Money,
    },
}

/// The progress of a concession.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ConcessionStage {
    /// The target cell of the move has not replied yet.
    Asking,
    /// The holder voted yes in this round.
    Offered { round: u64 },
    /// The trade is committed for `slots` slots, but their replacements have not arrived.
    Leaving { slots: u32 },
}

impl Market {
    pub(crate) fn on_prepare(&mut self, key: Key, cell: Cell, prepare: Prepare) {
        let Prepare { mut bid, holder } = prepare;
        let Some(buyer) = self.buyers.get_mut(&holder) else {
            return self.refuse_prepare(key, None, Why::Gone);
        };
        let holding = &mut buyer.holding;
        let open = holding.free_in(cell) as usize;
        bid.values.0.truncate(open);
        let Some(&best) = bid.values.0.first() else {
            return self.refuse_prepare(key, Some((holder, cell)), Why::Short);
        };
        let bound = u32::try_from(bid.values.0.len()).unwrap_or(0);
        let drops = drops(holding, cell, &bid, self.local.config.gain_min);
        let mut concession = Concession {
            holder,
            cell,
            bound,
            method: ReleaseMethod::Drop,
            stage: ConcessionStage::Asking,
            bid,
        };
        let lost = drops.first().copied().unwrap_or(Money::NEVER);
        let target = (concession.bid.hops > 0)
            .then(|| target(holding, cell, &concession.bid, &self.views))
            .flatten()
            .filter(|target| target.cost < lost && target.cost < best - self.local.config.gain_min);
        let Some(target) = target else {
            self.tasks
                .insert(key, Task::Concession(Box::new(concession)));
            return self.give_up(key, false);
        };
        holding.bind(cell, bound);
        if target.swaps {
            concession.method = ReleaseMethod::Swap { to: target.cell };
            self.tasks
                .insert(key, Task::Concession(Box::new(concession)));
            let costs = vec![target.cost; bound as usize];
            return self.concede(key, costs);
        }
        self.tasks
            .insert(key, Task::Concession(Box::new(concession)));
        self.ask_elsewhere(key, target);
    }

    /// Bids in the target cell, with the values reduced by the cost of moving there.
    fn ask_elsewhere(&mut self, key: Key, target: MoveTarget) {
        let Some(concession) = self.tasks.concession(key) else {
            return;
        };
        let (pair, extra_cost) = (concession.holder, target.extra_cost);
        let gain = self.local.config.gain_min;
        let mut bid = concession.bid.clone();
        bid.pair = pair;
        bid.hops -= 1;
        bid.stop = bid.stop - extra_cost;
        let values = bid.values.0.iter().map(|&value| value - extra_cost);
        bid.values = Few(values
            .take_while(|&value| value > target.reserve + gain)
            .collect());
        let nothing = bid.values.0.is_empty();
        let asker = Caller::Concession(key);
        let body = Body::Bid(Box::new(bid));
        let call = (!nothing)
            .then(|| self.call(target.cell, body, asker, Timeout::Concession))
            .flatten();
        let Some(call) = call else {
            return self.give_up(key, true);
        };
        if let Some(concession) = self.tasks.concession(key) {
            let to = target.cell;
            concession.method = ReleaseMethod::Move {
                to,
                call,
                extra_cost,
            };
        }
    }

    /// Handles the vote of the target cell. `None` means that it timed out.
    pub(crate) fn on_move_vote(&mut self, key: Key, vote: Option<&Vote>) {
        let costs = vote.map(|vote| vote.costs.0.as_slice()).unwrap_or_default();
        let Some(concession) = self.tasks.concession(key) else {
            return;
        };
        let ReleaseMethod::Move { extra_cost, .. } = concession.method else {
            return;
        };
        if costs.is_empty() {
            return self.give_up(key, true);
        }
        let costs = costs.iter().take(concession.bound as usize);
        let costs = costs.map(|&cost| cost + extra_cost).collect();
        self.concede(key, costs);
    }

    /// Offers to give up slots, because no move is possible. Only one trade at a time may reduce a
    /// bidder's slots.
    fn give_up(&mut self, key: Key, bound: bool) {
        let gain = self.local.config.gain_min;
        let Some(concession) = self.tasks.concession(key) else {
            return;
        };
        concession.method = ReleaseMethod::Drop;
        let (pair, cell) = (concession.holder, concession.cell);
        let Some(buyer) = self.buyers.get_mut(&pair) else {
            self.tasks.remove(key);
            return self.refuse_prepare(key, None, Why::Gone);
        };
        let holding = &mut buyer.holding;
        if bound {
            holding.unbind(cell, concession.bound);
        }
        let costs = drops(holding, cell, &concession.bid, gain);
        if costs.is_empty() {
            let why = if holding.dropping > 0 {
                Why::Busy
            } else {
                Why::Short
            };
            self.tasks.remove(key);
            return self.refuse_prepare(key, Some((pair, cell)), why);
        }
        concession.bound = u32::try_from(costs.len()).unwrap_or(0);
        holding.bind(cell, concession.bound);
        holding.dropping = concession.bound;
        self.concede(key, costs);
    }

    /// Votes yes and keeps the slots reserved until the cell commits or aborts.
    fn concede(&mut self, key: Key, costs: Vec<Money>) {
        let round = self.local.round();
        let Some(concession) = self.tasks.concession(key) else {
            return;
        };
        let slots = u32::try_from(costs.len()).unwrap_or(0);
        let (pair, cell) = (concession.holder, concession.cell);
        let spare = concession.bound - slots;
        concession.bound = slots;
        concession.stage = ConcessionStage::Offered { round };
        if let Some(buyer) = self.buyers.get_mut(&pair) {
            buyer.holding.unbind(cell, spare);
        }
        self.vote_of_pair(key, Some((pair, cell)), costs, Why::Short);
    }

    fn refuse_prepare(&mut self, key: Key, of: Option<(Pair, Cell)>, why: Why) {
        self.vote_of_pair(key, of, Vec::new(), why);
    }

    fn vote_of_pair(&mut self, key: Key, of: Option<(Pair, Cell)>, costs: Vec<Money>, why: Why) {
        let release_prices = of.and_then(|(pair, cell)| {
            let holding = &mut self.buyers.get_mut(&pair)?.holding;
            let release_prices = holding.release_prices(cell, &self.views);
            holding.mark_sent(cell, release_prices);
            Some(release_prices)
        });
        let vote = Vote {
            costs: Few(costs),
            why,
            quote: None,
            release_prices: Some(release_prices.unwrap_or(Prices::NEVER)),
        };
        self.answer(key, Body::Vote(Box::new(vote)));
    }

    pub(crate) fn on_concession_commit(&mut self, key: Key, commit: Commit) {
        let Some(concession) = self.tasks.concession(key) else {
            return;
        };
        if !matches!(concession.stage, ConcessionStage::Offered { .. }) {
            return;
        }
        let slots = commit.slots.0.min(concession.bound);
        if slots == 0 {
            return self.abort_concession(key);
        }
        concession.stage = ConcessionStage::Leaving { slots };
        match concession.method {
            ReleaseMethod::Drop | ReleaseMethod::Swap { .. } => self.leave(key, true),
            ReleaseMethod::Move { to, call, .. } => {
                let pair = concession.holder;
                let release_prices = self.exits_of(pair, to);
                self.commit_call(call, slots, release_prices);
            }
        }
    }

    /// Releases the old slots once their replacements have arrived or are known to be lost.
    pub(crate) fn leave(&mut self, key: Key, arrived: bool) {
        let Some(Task::Concession(concession)) = self.tasks.remove(key) else {
            return;
        };
        let ConcessionStage::Leaving { slots } = concession.stage else {
            return;
        };
        let (pair, cell) = (concession.holder, concession.cell);
        let mut swapped = Vec::new();
        let mut to = None;
        if let Some(buyer) = self.buyers.get_mut(&pair) {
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
                    holding.arrive_by_promise((other, concession.bid.pair.home()), slots);
                    to = Some(other);
                    swapped.push((pair, Slots(slots)));
                }
                ReleaseMethod::Move { to: other, .. } if arrived => {
                    holding.leave(cell, slots);
                    holding.arrive(other, slots);
                    to = Some(other);
                }
                ReleaseMethod::Move { .. } => holding.drop_from(cell, slots),
            }
            self.local.event(Event::Moved(Moved {
                trade: concession.bid.trade,
                pair,
                from: Some(cell),
                to,
                slots,
            }));
        }
        let done = Body::Done(Few(swapped));
        self.tasks.insert(key, Task::Finished(done.clone()));
        self.answer(key, done);
    }

    /// Cancels the concession, because the cell aborted or failed.
    pub(crate) fn abort_concession(&mut self, key: Key) {
        let Some(concession) = self.tasks.concession(key) else {
            return;
        };
        if matches!(concession.stage, ConcessionStage::Leaving { .. }) {
            return;
        }
        let (pair, cell, way) = (concession.holder, concession.cell, concession.method);
        if let Some(buyer) = self.buyers.get_mut(&pair) {
            buyer.holding.unbind(cell, concession.bound);
            if way == ReleaseMethod::Drop {
                buyer.holding.dropping = 0;
            }
            // The cell may have timed out on this vote, and then skips the holder until it receives
            // new release prices.
            buyer.holding.mark_unsent(cell);
        }
        self.tasks.remove(key);
        if let ReleaseMethod::Move { call, .. } = way {
            self.abort_call(call);
        }
    }
}

impl Concession {
    /// The requesting cell.
    pub(crate) const fn requester(&self) -> Cell {
        self.cell
    }

    /// The number of slots that this concession may make `pair` give up.
    pub(crate) fn drops(&self, pair: Pair) -> Option<u32> {
        let stands = self.method == ReleaseMethod::Drop && self.stage != ConcessionStage::Asking;
        (stands && self.holder == pair).then_some(self.bound)
    }

    /// The holder and the cell in which it would get replacement slots.
    pub(crate) fn leads_to(&self) -> Option<(Pair, Cell)> {
        match self.method {
            ReleaseMethod::Swap { to } | ReleaseMethod::Move { to, .. } => Some((self.holder, to)),
            ReleaseMethod::Drop => None,
        }
    }

    /// Returns whether the vote has been waiting for a decision since before `round`.
    pub(crate) const fn waits_since(&self, round: u64) -> bool {
        matches!(self.stage, ConcessionStage::Offered { round: since } if since < round)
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
    targets.min_by_key(|way| (way.cost, way.cell))
}
