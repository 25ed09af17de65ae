//! A pair buys, or moves to a cheaper cell. Its agent coordinates the trade.
//!
//! *Order-free*: a buyer takes no lock. Its agent owns the pair, values it again when the answer is
//! there, and may take fewer slots. So in whatever order trades commit, each gains what was
//! verified or more.

use std::{cmp::Reverse, collections::BTreeMap};

use opus_core::pack::Few;

use crate::{
    Cell, Money, Pair,
    exchange::{
        Config,
        calls::{self, Asker, Patience},
        command::{Event, Moved},
        holding::Holding,
        luck::Luck,
        machine::Market,
        sale::worthwhile,
        view::Views,
        wire::{Bid, Body, Origin, Prices, SLOTS_MAX, Slots, Vote, Why},
    },
};

/// A pair and what it tries at present.
#[derive(Debug)]
pub(crate) struct Buyer {
    pub(crate) holding: Holding,
    /// Bids under way, by the number of their request; at most `Config::bids_open_max`, and a move.
    deals: BTreeMap<u64, Deal>,
    /// Where it was refused: moving from the first, if any, to the second.
    refused: BTreeMap<(Option<Cell>, Cell), Refused>,
    /// Bids in this round so far.
    tries: u32,
    round: u64,
    luck: Luck,
}

/// After so many refusals at one price the rest grows: what is still on the move has settled.
const REST_TIMES: u32 = 3;

/// A refusal: at which price, and in which round to ask again.
#[derive(Clone, Copy, Debug)]
struct Refused {
    price: Money,
    until: u64,
    /// How often it was refused at this price.
    times: u32,
}

/// A bid under way.
#[derive(Clone, Copy, Debug)]
struct Deal {
    cell: Cell,
    /// Where the slots are now, if it is a move.
    from: Option<Cell>,
    /// Slots that the bid asks for; from the commit on those that it gets.
    slots: u32,
    /// What each is worth there, if it is a move.
    worth: Money,
    /// What a slot was to gain when it was bid for, if it is no move.
    hope: Money,
    /// For how much the pair would leave again, as the cell hears with the commit; `None` until
    /// then.
    exits: Option<Prices>,
}

impl Deal {
    const fn is_committed(&self) -> bool {
        self.exits.is_some()
    }
}

impl Buyer {
    pub(crate) fn new(holding: Holding) -> Self {
        Self {
            holding,
            deals: BTreeMap::new(),
            refused: BTreeMap::new(),
            tries: 0,
            round: 0,
            luck: Luck::default(),
        }
    }

    /// Whether it has nothing, wants nothing, and nothing is under way.
    pub(crate) fn is_idle(&self) -> bool {
        self.deals.is_empty() && self.holding.is_idle()
    }

    /// Whether a trade that stands is about to change what the pair has in `cell`.
    pub(crate) fn trades_in(&self, cell: Cell) -> bool {
        let mut deals = self.deals.values().filter(|deal| deal.is_committed());
        deals.any(|deal| deal.cell == cell || deal.from == Some(cell))
    }

    /// Where slots arrive by deals that stand, or come back to if these fail.
    pub(crate) fn coming(&self) -> impl Iterator<Item = Cell> {
        let deals = self.deals.values().filter(|deal| deal.is_committed());
        deals.flat_map(|deal| [Some(deal.cell), deal.from].into_iter().flatten())
    }

    /// Whether the way is worth no try in this round.
    fn rests(&self, from: Option<Cell>, to: Cell) -> bool {
        let refused = self.refused.get(&(from, to));
        refused.is_some_and(|refused| self.round < refused.until)
    }

    fn on_refused(&mut self, way: (Option<Cell>, Cell), price: Money, config: &Config) {
        let times = self.refused.get(&way).map_or(0, |refused| refused.times);
        let doubled = times.saturating_sub(REST_TIMES).min(16);
        let rest = (config.rest_rounds << doubled).min(config.rest_rounds_max);
        let refused = Refused {
            price,
            until: self.round + rest,
            times: times + 1,
        };
        self.refused.insert(way, refused);
    }

    /// Bids for further slots that have no answer yet.
    fn bids(&self) -> impl Iterator<Item = &Deal> {
        let open = |deal: &&Deal| deal.from.is_none() && !deal.is_committed();
        self.deals.values().filter(open)
    }

    /// A new round: refusals whose price moved count no more. Those of moves do until their time is
    /// over: mostly they wait for a swap, and no price tells of one.
    pub(crate) fn begin_round(&mut self, round: u64, config: &Config, views: &Views) {
        self.tries = 0;
        self.luck.begin_round(round);
        self.round = round;
        self.refused.retain(|&(from, cell), refused| {
            if from.is_some() {
                return round < refused.until + config.rest_rounds_max;
            }
            let moved = views.asks(cell).last() - refused.price;
            let moved = Money(moved.0.abs());
            moved <= refused.price.percent(2).max(config.gain_min)
        });
    }

    /// The cell where the next slot is worth most after its price, and the price of the second
    /// best; prices include delay.
    fn best(&self, views: &Views) -> Option<(Cell, Money, Money)> {
        let (mut best, mut second) = (None, Money::NEVER);
        for (cell, cost, view) in views.along(self.holding.costs()) {
            let price = cost + view.quote.asks.last();
            let taken = || view.is_bid_for() || self.bids().any(|deal| deal.cell == cell);
            match best {
                Some((_, least)) if price >= least => {
                    if price < second && !self.rests(None, cell) && !taken() {
                        second = price;
                    }
                }
                _ if self.rests(None, cell) || taken() => {}
                _ => {
                    second = best.map_or(second, |(_, least)| least);
                    best = Some((cell, price));
                }
            }
        }
        best.map(|(cell, price)| (cell, price, second))
    }

    /// The move of one slot that gains most at present prices, and more than twice `least`: from
    /// where, to where. *Who is asked can say yes*: the cell that is left counts with its reserve,
    /// or somebody would rather be there.
    fn best_move(&self, views: &Views, least: Money) -> Option<(Cell, Cell)> {
        let holding = &self.holding;
        let cheapest = holding.cheapest(views);
        let (mut best, mut most) = (None, least + least);
        for from in holding.open() {
            let Some(view) = views.get(from) else {
                continue;
            };
            let here = holding.cost(from) + view.quote.asks.last() - holding.toll;
            if here - cheapest.beside(from) <= most {
                continue;
            }
            let idle = holding.cost(from) + view.quote.reserve - holding.toll;
            for (to, cost, view) in views.along(holding.costs()) {
                let price = cost + view.quote.asks.last();
                let gain = here - price;
                if gain <= most || to == from || view.is_bid_for() || self.rests(Some(from), to) {
                    continue;
                }
                let nearer = holding.cost(from) - holding.toll - cost;
                let swapped = || view.quote.liked.most(from).map(|saved| nearer + saved);
                let pays = |gain: Money| gain > least;
                if pays(idle - price) || swapped().is_some_and(pays) {
                    (best, most) = (Some((from, to)), gain);
                }
            }
        }
        best
    }
}

impl Market {
    /// Whatever `pair` can gain by another trade in this round.
    pub(crate) fn turn(&mut self, pair: Pair) {
        if self.local.since_round() >= self.local.config.window || !self.may_buy() {
            return;
        }
        while self.buy(pair) {}
        self.relocate(pair);
    }

    /// Bids for further slots where they are cheapest; `false` if that gains nothing.
    fn buy(&mut self, pair: Pair) -> bool {
        let config = &self.local.config;
        let (gain, batch) = (config.gain_min, config.batch.min(SLOTS_MAX));
        let Some(buyer) = self.buyers.get(&pair) else {
            return false;
        };
        let under_way = buyer.bids().count();
        if under_way >= config.bids_open_max || buyer.tries >= config.bids_max {
            return false;
        }
        let coming: u32 = buyer.bids().map(|deal| deal.slots).sum();
        let next = buyer.holding.slots() + coming + 1;
        let least = buyer.holding.cheapest(&self.views).least();
        if buyer.holding.marginal(next) - least <= gain {
            return false;
        }
        let Some((cell, price, second)) = buyer.best(&self.views) else {
            return false;
        };
        let worth = buyer.holding.marginal(next);
        let hope = worth - price;
        // Floors are not a question of luck.
        if hope <= gain || (worth < Money::FLOORS && buyer.luck.rests(hope)) {
            return false;
        }
        let Some(view) = self.views.get(cell) else {
            return false;
        };
        let cost = buyer.holding.cost(cell);
        let ask = price - cost;
        let values = (next..).map(|nth| buyer.holding.marginal(nth) - cost);
        let least = ask.max(view.quote.reserve) + gain;
        // Who wants many more asks for more at once, or a crowd would wait for its turns.
        let most = config.bids_open_max.saturating_mul(SLOTS_MAX);
        let mut values: Vec<_> = values.take_while(|&v| v > least).take(most).collect();
        let part = values.len() / config.bids_open_max.max(1);
        values.truncate(part.clamp(batch, SLOTS_MAX));
        let Some(&best) = values.first() else {
            return false;
        };
        let stop = (second - cost + second.percent(2).max(gain)).max(half_way(ask, best));
        let deal = Deal {
            cell,
            from: None,
            slots: u32::try_from(values.len()).unwrap_or(0),
            worth: Money::ZERO,
            hope,
            exits: None,
        };
        self.bid(pair, deal, values, stop, None)
    }

    /// Moves slots to where they cost less, delay and price together.
    fn relocate(&mut self, pair: Pair) {
        let config = &self.local.config;
        let (gain, batch) = (config.gain_min, config.batch.min(SLOTS_MAX));
        let Some(buyer) = self.buyers.get(&pair) else {
            return;
        };
        let moving = |deal: &Deal| deal.from.is_some() && !deal.is_committed();
        let moves = buyer.deals.values().any(moving);
        if moves || buyer.tries >= config.bids_max {
            return;
        }
        let Some((from, to)) = buyer.best_move(&self.views, gain) else {
            return;
        };
        let Some(view) = self.views.get(from) else {
            return;
        };
        let holding = &buyer.holding;
        let reserve = view.quote.reserve;
        // The slot that becomes free is worth its reserve, unless somebody is moved into it.
        let worth = holding.cost(from) + reserve - holding.cost(to) - holding.toll;
        let slots = holding.free_in(from).min(u32::try_from(batch).unwrap_or(0));
        let origin = Some(Origin {
            cell: from,
            reserve,
        });
        let deal = Deal {
            cell: to,
            from: Some(from),
            slots,
            worth,
            hope: Money::ZERO,
            exits: None,
        };
        let values = vec![worth; slots as usize];
        if self.bid(pair, deal, values, Money::NEVER, origin)
            && let Some(buyer) = self.buyers.get_mut(&pair)
        {
            buyer.holding.bind(from, slots);
        }
    }

    fn bid(
        &mut self,
        pair: Pair,
        deal: Deal,
        values: Vec<Money>,
        stop: Money,
        origin: Option<Origin>,
    ) -> bool {
        let bid = Bid {
            trade: calls::trade(self.local.cell, self.calls.next()),
            pair,
            values: Few(values),
            stop,
            hops: 1,
            path: Few(vec![pair]),
            origin,
        };
        let body = Body::Bid(Box::new(bid));
        let Some(serial) = self.call(deal.cell, body, Asker::Deal, Patience::Deal) else {
            return false;
        };
        self.traders.insert(serial, pair);
        if let Some(buyer) = self.buyers.get_mut(&pair) {
            buyer.tries += 1;
            buyer.deals.insert(serial, deal);
        }
        true
    }

    /// The cell answered; without `vote` it is silent.
    pub(crate) fn on_deal_vote(&mut self, serial: u64, vote: Option<&Vote>) {
        let gain = self.local.config.gain_min;
        let Some(&pair) = self.traders.get(&serial) else {
            return;
        };
        let Some(buyer) = self.buyers.get_mut(&pair) else {
            return;
        };
        let Some(deal) = buyer.deals.get_mut(&serial) else {
            return;
        };
        let costs = vote.map(|vote| vote.costs.0.as_slice()).unwrap_or_default();
        let holding = &mut buyer.holding;
        // The cell that it would leave may have fallen silent meanwhile, and its slots with it.
        let most = deal
            .from
            .map_or(deal.slots, |from| deal.slots.min(holding.held_in(from)));
        let costs = &costs[..costs.len().min(most as usize)];
        let values: Vec<_> = match deal.from {
            Some(_) => vec![deal.worth; costs.len()],
            None => (1..=u32::try_from(costs.len()).unwrap_or(0))
                .map(|nth| holding.marginal(holding.slots() + nth) - holding.cost(deal.cell))
                .collect(),
        };
        let count = worthwhile(&values, costs.iter().copied(), gain);
        let hope = deal.hope;
        let taken = u32::try_from(count).unwrap_or(0);
        if taken == 0 {
            let price = self.views.asks(deal.cell).last();
            let way = (deal.from, deal.cell);
            if vote.is_some_and(|vote| vote.why == Why::Unserved) {
                let cell = deal.cell;
                self.local.event(Event::Unserved { pair, cell });
            }
            // Who is only busy may be free a moment later.
            if vote.is_none_or(|vote| vote.why != Why::Busy) {
                buyer.on_refused(way, price, &self.local.config);
                buyer.luck.on_refused(hope);
            }
            self.drop_deal(serial);
            self.abort_call(serial);
            return self.turn(pair);
        }
        let gains = values.iter().zip(costs).take(count);
        let gains = gains.fold(Money::ZERO, |sum, (&value, &cost)| sum + value - cost);
        if let Some(from) = deal.from {
            // On their way: nobody else may have them, and they count in neither cell.
            holding.unbind(from, deal.slots);
            holding.leave(from, taken);
        } else {
            holding.buy(taken);
        }
        deal.slots = taken;
        let cell = deal.cell;
        let trade = calls::trade(self.local.cell, serial);
        self.local.event(Event::Traded { trade, gain: gains });
        let exits = self.exits_of(pair, cell);
        if let Some(buyer) = self.buyers.get_mut(&pair)
            && let Some(deal) = buyer.deals.get_mut(&serial)
        {
            deal.exits = Some(exits);
            buyer.luck.on_bought();
        }
        self.commit_call(serial, taken, exits);
        self.turn(pair);
    }

    /// The slots are ours. Of a move, `swapped` says who has those that it freed.
    pub(crate) fn on_deal_done(&mut self, serial: u64, swapped: &[(Pair, Slots)]) {
        let Some((pair, deal)) = self.end_deal(serial) else {
            return;
        };
        let Some(buyer) = self.buyers.get_mut(&pair) else {
            return;
        };
        let trade = calls::trade(self.local.cell, serial);
        buyer.holding.arrive(deal.cell, deal.slots);
        if let Some(exits) = deal.exits {
            buyer.holding.has_told(deal.cell, exits);
        }
        self.local.event(Event::Moved(Moved {
            trade,
            pair,
            from: deal.from,
            to: Some(deal.cell),
            slots: deal.slots,
        }));
        self.turn(pair);
        let Some(from) = deal.from else {
            return;
        };
        let mut left = deal.slots;
        for &(to, Slots(slots)) in swapped {
            let slots = slots.min(left);
            left -= slots;
            self.give(from, pair, Some(to), slots);
        }
        self.give(from, pair, None, left);
    }

    /// The cell fell silent in the middle: what was bought there never came.
    pub(crate) fn on_deal_lost(&mut self, serial: u64) {
        let Some((pair, deal)) = self.end_deal(serial) else {
            return;
        };
        if let Some(buyer) = self.buyers.get_mut(&pair) {
            match deal.from {
                Some(from) => buyer.holding.arrive(from, deal.slots),
                None => buyer.holding.miss(deal.slots),
            }
        }
    }

    /// Calls off what would move slots away from `cell`, unless it stands.
    pub(crate) fn stay(&mut self, pair: Pair, cell: Cell) {
        let deals = self.buyers.get(&pair).into_iter();
        let deals = deals.flat_map(|buyer| &buyer.deals);
        let moves = deals.filter(|(_, deal)| deal.from == Some(cell) && !deal.is_committed());
        let moves: Vec<_> = moves.map(|(&serial, _)| serial).collect();
        for serial in moves {
            self.drop_deal(serial);
            self.abort_call(serial);
        }
    }

    /// A bid came to nothing.
    fn drop_deal(&mut self, serial: u64) {
        if let Some((pair, deal)) = self.end_deal(serial)
            && let (Some(from), Some(buyer)) = (deal.from, self.buyers.get_mut(&pair))
        {
            buyer.holding.unbind(from, deal.slots);
        }
    }

    fn end_deal(&mut self, serial: u64) -> Option<(Pair, Deal)> {
        let pair = self.traders.remove(&serial)?;
        let deal = self.buyers.get_mut(&pair)?.deals.remove(&serial)?;
        Some((pair, deal))
    }

    pub(crate) fn exits_of(&self, pair: Pair, cell: Cell) -> Prices {
        let Some(buyer) = self.buyers.get(&pair) else {
            return Prices::NEVER;
        };
        buyer.holding.exits_if_held(cell, &self.views)
    }

    /// Slots that are worth less than their cell wants for idle ones are given back.
    pub(crate) fn release(&mut self, pair: Pair) {
        let Some(buyer) = self.buyers.get_mut(&pair) else {
            return;
        };
        let holding = &mut buyer.holding;
        if holding.dropping > 0 {
            return;
        }
        let mut cells: Vec<_> = holding.held().map(|(cell, _)| cell).collect();
        cells.sort_by_key(|&cell| (Reverse(holding.cost(cell)), cell));
        let mut given = Vec::new();
        for cell in cells {
            let Some(view) = self.views.get(cell) else {
                continue;
            };
            // Beyond its table all slots are alike: others say how many there are.
            let (mut slots, mut gain) = (holding.beyond().min(holding.free_in(cell)), Money::ZERO);
            let loss = holding.loss(cell, 0);
            if loss < view.quote.reserve {
                let each = view.quote.reserve - loss;
                gain = Money(each.0.saturating_mul(slots.into()));
                holding.drop_from(cell, slots);
            } else {
                slots = 0;
            }
            while holding.free_in(cell) > 0 && holding.loss(cell, 0) < view.quote.reserve {
                gain = gain + view.quote.reserve - holding.loss(cell, 0);
                holding.drop_from(cell, 1);
                slots += 1;
            }
            if slots > 0 {
                given.push((cell, slots, gain));
            }
        }
        for (cell, slots, gain) in given {
            let trade = calls::trade(self.local.cell, self.calls.next());
            self.local.event(Event::Traded { trade, gain });
            self.local.event(Event::Moved(Moved {
                trade,
                pair,
                from: Some(cell),
                to: None,
                slots,
            }));
            self.give(cell, pair, None, slots);
        }
    }
}

fn half_way(from: Money, to: Money) -> Money {
    Money(from.0.saturating_add((to - from).0 / 2))
}
