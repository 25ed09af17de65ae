//! A pair is asked for slots: it moves to another cell if that is cheaper, else it gives them up.

use opus_core::pack::Few;

use crate::{
    Cell, Money, Pair,
    exchange::{
        calls::{Asker, Key, Patience, Task},
        command::{Event, Moved},
        holding::Holding,
        machine::Market,
        sale::worthwhile,
        view::Views,
        wire::{Bid, Body, Commit, Prepare, Prices, Slots, Vote, Why},
    },
};

/// Slots of one of our pairs that another trade asks for.
#[derive(Debug)]
pub(crate) struct Concession {
    bid: Bid,
    holder: Pair,
    /// The cell that asks.
    cell: Cell,
    /// Slots that are kept for this trade.
    bound: u32,
    way: Way,
    stage: Stage,
}

/// How the pair makes room.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    /// It has fewer slots from then on.
    Drop,
    /// It takes the slots that the trade itself frees.
    Swap { to: Cell },
    /// It buys elsewhere, by this request; a slot there costs so much more delay.
    Move { to: Cell, call: u64, dearer: Money },
}

/// How far a concession is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The cell that it would move to has not answered.
    Asking,
    /// We said yes in this round.
    Offered { round: u64 },
    /// The trade stands, with so many slots; the new ones are not there yet.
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
            way: Way::Drop,
            stage: Stage::Asking,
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
            concession.way = Way::Swap { to: target.cell };
            self.tasks
                .insert(key, Task::Concession(Box::new(concession)));
            let costs = vec![target.cost; bound as usize];
            return self.concede(key, costs);
        }
        self.tasks
            .insert(key, Task::Concession(Box::new(concession)));
        self.ask_elsewhere(key, target);
    }

    /// Bids at the cell that the pair would rather be in; what its way there costs is taken off.
    fn ask_elsewhere(&mut self, key: Key, target: Target) {
        let Some(concession) = self.tasks.concession(key) else {
            return;
        };
        let (pair, dearer) = (concession.holder, target.dearer);
        let gain = self.local.config.gain_min;
        let mut bid = concession.bid.clone();
        bid.pair = pair;
        bid.hops -= 1;
        bid.stop = bid.stop - dearer;
        let values = bid.values.0.iter().map(|&value| value - dearer);
        bid.values = Few(values
            .take_while(|&value| value > target.reserve + gain)
            .collect());
        let nothing = bid.values.0.is_empty();
        let asker = Asker::Concession(key);
        let body = Body::Bid(Box::new(bid));
        let call = (!nothing)
            .then(|| self.call(target.cell, body, asker, Patience::Concession))
            .flatten();
        let Some(call) = call else {
            return self.give_up(key, true);
        };
        if let Some(concession) = self.tasks.concession(key) {
            let to = target.cell;
            concession.way = Way::Move { to, call, dearer };
        }
    }

    /// The cell that the pair would move to answered; without `vote` it is silent.
    pub(crate) fn on_move_vote(&mut self, key: Key, vote: Option<&Vote>) {
        let costs = vote.map(|vote| vote.costs.0.as_slice()).unwrap_or_default();
        let Some(concession) = self.tasks.concession(key) else {
            return;
        };
        let Way::Move { dearer, .. } = concession.way else {
            return;
        };
        if costs.is_empty() {
            return self.give_up(key, true);
        }
        let costs = costs.iter().take(concession.bound as usize);
        let costs = costs.map(|&cost| cost + dearer).collect();
        self.concede(key, costs);
    }

    /// No other cell: what would it lose by having fewer? One trade at a time may take slots.
    fn give_up(&mut self, key: Key, bound: bool) {
        let gain = self.local.config.gain_min;
        let Some(concession) = self.tasks.concession(key) else {
            return;
        };
        concession.way = Way::Drop;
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

    /// Says yes: these slots are kept until the cell commits or aborts.
    fn concede(&mut self, key: Key, costs: Vec<Money>) {
        let round = self.local.round();
        let Some(concession) = self.tasks.concession(key) else {
            return;
        };
        let slots = u32::try_from(costs.len()).unwrap_or(0);
        let (pair, cell) = (concession.holder, concession.cell);
        let spare = concession.bound - slots;
        concession.bound = slots;
        concession.stage = Stage::Offered { round };
        if let Some(buyer) = self.buyers.get_mut(&pair) {
            buyer.holding.unbind(cell, spare);
        }
        self.vote_of_pair(key, Some((pair, cell)), costs, Why::Short);
    }

    fn refuse_prepare(&mut self, key: Key, of: Option<(Pair, Cell)>, why: Why) {
        self.vote_of_pair(key, of, Vec::new(), why);
    }

    fn vote_of_pair(&mut self, key: Key, of: Option<(Pair, Cell)>, costs: Vec<Money>, why: Why) {
        let exits = of.and_then(|(pair, cell)| {
            let holding = &mut self.buyers.get_mut(&pair)?.holding;
            let exits = holding.exits(cell, &self.views);
            holding.has_told(cell, exits);
            Some(exits)
        });
        let vote = Vote {
            costs: Few(costs),
            why,
            quote: None,
            exits: Some(exits.unwrap_or(Prices::NEVER)),
        };
        self.answer(key, Body::Vote(Box::new(vote)));
    }

    pub(crate) fn on_concession_commit(&mut self, key: Key, commit: Commit) {
        let Some(concession) = self.tasks.concession(key) else {
            return;
        };
        if !matches!(concession.stage, Stage::Offered { .. }) {
            return;
        }
        let slots = commit.slots.0.min(concession.bound);
        if slots == 0 {
            return self.abort_concession(key);
        }
        concession.stage = Stage::Leaving { slots };
        match concession.way {
            Way::Drop | Way::Swap { .. } => self.leave(key, true),
            Way::Move { to, call, .. } => {
                let pair = concession.holder;
                let exits = self.exits_of(pair, to);
                self.commit_call(call, slots, exits);
            }
        }
    }

    /// The slots elsewhere are there, or will never be: the old ones go.
    pub(crate) fn leave(&mut self, key: Key, arrived: bool) {
        let Some(Task::Concession(concession)) = self.tasks.remove(key) else {
            return;
        };
        let Stage::Leaving { slots } = concession.stage else {
            return;
        };
        let (pair, cell) = (concession.holder, concession.cell);
        let mut swapped = Vec::new();
        let mut to = None;
        if let Some(buyer) = self.buyers.get_mut(&pair) {
            let holding = &mut buyer.holding;
            holding.unbind(cell, concession.bound);
            let slots = slots.min(holding.held_in(cell));
            match concession.way {
                Way::Drop => {
                    holding.dropping = 0;
                    holding.drop_from(cell, slots);
                }
                Way::Swap { to: other } => {
                    holding.leave(cell, slots);
                    holding.arrive_by_promise((other, concession.bid.pair.home()), slots);
                    to = Some(other);
                    swapped.push((pair, Slots(slots)));
                }
                Way::Move { to: other, .. } if arrived => {
                    holding.leave(cell, slots);
                    holding.arrive(other, slots);
                    to = Some(other);
                }
                Way::Move { .. } => holding.drop_from(cell, slots),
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
        self.tasks.insert(key, Task::Over(done.clone()));
        self.answer(key, done);
    }

    /// The cell does not want the slots after all, or is gone.
    pub(crate) fn abort_concession(&mut self, key: Key) {
        let Some(concession) = self.tasks.concession(key) else {
            return;
        };
        if matches!(concession.stage, Stage::Leaving { .. }) {
            return;
        }
        let (pair, cell, way) = (concession.holder, concession.cell, concession.way);
        if let Some(buyer) = self.buyers.get_mut(&pair) {
            buyer.holding.unbind(cell, concession.bound);
            if way == Way::Drop {
                buyer.holding.dropping = 0;
            }
            // It may have waited for our answer in vain, and ask nobody of whom it heard nothing.
            buyer.holding.tell_again(cell);
        }
        self.tasks.remove(key);
        if let Way::Move { call, .. } = way {
            self.abort_call(call);
        }
    }
}

impl Concession {
    /// The cell whose agent asks.
    pub(crate) const fn asker(&self) -> Cell {
        self.cell
    }

    /// Slots of `pair` that it may take away for good.
    pub(crate) fn drops(&self, pair: Pair) -> Option<u32> {
        let stands = self.way == Way::Drop && self.stage != Stage::Asking;
        (stands && self.holder == pair).then_some(self.bound)
    }

    /// Who would have slots elsewhere by it, and where.
    pub(crate) fn leads_to(&self) -> Option<(Pair, Cell)> {
        match self.way {
            Way::Swap { to } | Way::Move { to, .. } => Some((self.holder, to)),
            Way::Drop => None,
        }
    }

    /// Whether the cell owes an answer since an earlier round than `round`.
    pub(crate) const fn waits_since(&self, round: u64) -> bool {
        matches!(self.stage, Stage::Offered { round: since } if since < round)
    }
}

/// What the pair loses with each slot that it gives up, rising: as long as the buyer would pay it,
/// and beyond the first only up to the bid's stop.
fn drops(holding: &Holding, cell: Cell, bid: &Bid, gain: Money) -> Vec<Money> {
    if holding.dropping > 0 {
        return Vec::new();
    }
    let wanted = u32::try_from(bid.values.0.len()).unwrap_or(0);
    // Fewer than were asked for may be left, if the cell was silent meanwhile.
    let mut costs: Vec<_> = (0..wanted.min(holding.free_in(cell)))
        .map(|nth| holding.loss(cell, nth) + holding.toll)
        .collect();
    let within = costs.iter().skip(1).take_while(|&&cost| cost <= bid.stop);
    let within = 1 + within.count();
    costs.truncate(within);
    let count = worthwhile(&bid.values.0, costs.iter().copied(), gain);
    costs.truncate(count);
    costs
}

/// Where a pair would rather be if it must leave.
#[derive(Clone, Copy, Debug)]
struct Target {
    cell: Cell,
    /// By how much it is dearer for a slot than to stay: delay, toll, what is asked there.
    cost: Money,
    /// The same without what is asked there.
    dearer: Money,
    reserve: Money,
    /// The trade itself frees slots there.
    swaps: bool,
}

fn target(holding: &Holding, cell: Cell, bid: &Bid, views: &Views) -> Option<Target> {
    let hops = usize::from(bid.hops).checked_sub(1)?;
    let here = holding.cost(cell) - holding.toll;
    let ways = views
        .along(holding.costs())
        .filter_map(|(other, cost, view)| {
            let origin = bid.origin.filter(|origin| origin.cell == other);
            let ask = origin.map_or(view.quote.asks.0[hops], |origin| origin.reserve);
            let idle = origin.is_some() || !view.is_bid_for();
            (other != cell && idle).then(|| Target {
                cell: other,
                cost: cost - here + ask,
                dearer: cost - here,
                reserve: view.quote.reserve,
                swaps: origin.is_some(),
            })
        });
    ways.min_by_key(|way| (way.cost, way.cell))
}
