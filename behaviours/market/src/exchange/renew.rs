//! After crashes and partitions: cells tell regions what these hold, and regions believe them.
//!
//! Both sides count changes by messages, and agree while nobody dies. The cell's count is that of
//! the leases which its nodes signed; so where the two differ and nothing is under way, or differ
//! by as much for rounds (`apart.rs`), the region takes over what the cell says. A new agent begins
//! with nothing and learns all in this way.
//!
//! *Doubt*: a cell tells a region each round until both agree, if one of them has a new agent, if
//! the region could not take over what it was told, or if it gave up an order. Else once an epoch
//! is enough.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

use opus_core::{NodeId, pack::Few};

use crate::{
    Cell, Pair,
    exchange::{
        Event,
        calls::{Asker, Call, Key, Patience},
        machine::Market,
        missing,
        round::unvalued,
        wire::{Body, COUNT_MAX, Give, PAIRS_MAX, Renew, SLOTS_MAX, Slots},
    },
};

/// Rounds without a change after which a count is the same on both sides.
const QUIET_ROUNDS: u64 = 3;
/// A new agent has heard of most cells after so many rounds.
const LEARNING_ROUNDS: u64 = 2;

/// What a new agent does not know yet.
#[derive(Debug)]
pub(crate) struct Learning {
    /// The round in which it began.
    since: u64,
    /// Cells that were told what their pairs hold here.
    told: BTreeSet<Cell>,
    /// Cells that have told what its pairs hold there.
    heard: BTreeSet<Cell>,
    /// Cells that told a part, and could not say all of it.
    unsure: BTreeSet<Cell>,
}

impl Market {
    /// The cells will tell what our pairs hold.
    pub(crate) fn learn(&mut self) {
        self.learning = Some(Learning {
            since: self.local.round(),
            told: BTreeSet::from([self.local.cell]),
            heard: BTreeSet::from([self.local.cell]),
            unsure: BTreeSet::new(),
        });
        self.renew_own();
    }

    /// A round begins: a new agent tells all that it has heard of since what they hold here, and
    /// trades once they have told the same, or after an epoch.
    pub(crate) fn go_on_learning(&mut self) {
        let round = self.local.round();
        let Some(learning) = &mut self.learning else {
            return;
        };
        let mut complete = true;
        let (now, quiet) = (self.local.now, self.local.config.round * missing::ROUNDS);
        for (cell, view) in self.views.iter() {
            complete &= learning.heard.contains(&cell) || now - view.heard > quiet;
            if learning.told.insert(cell) {
                self.doubts.insert(cell);
            }
        }
        let lasts = round.saturating_sub(learning.since);
        if lasts >= self.local.config.epoch_rounds || (complete && lasts >= LEARNING_ROUNDS) {
            self.learning = None;
        }
    }

    /// Tells regions that may not know what they hold here.
    pub(crate) fn renew_doubtful(&mut self) {
        for home in std::mem::take(&mut self.doubts) {
            if self.is_silent(home) || !self.renew(home) {
                self.doubts.insert(home);
            }
        }
    }

    /// What became of a `Renew`: the region still counts `otherwise`, or does not answer.
    pub(crate) fn on_renewed(&mut self, call: &Call, otherwise: bool) {
        if otherwise && matches!(call.body, Body::Renew(_)) {
            self.doubts.insert(call.to);
        }
    }

    /// What our own book says of our own pairs. *Before anything else is done in a round*: what we
    /// have said to ourselves by then is heard.
    pub(crate) fn renew_own(&mut self) {
        let own = self.local.cell;
        let ours = self.buyers.iter();
        let ours = ours.filter(|(_, buyer)| buyer.holding.held_in(own) > 0);
        let mut counts: BTreeMap<_, _> = ours.map(|(&pair, _)| (pair, Some(Slots(0)))).collect();
        counts.extend(self.counts(own, u64::MAX));
        for (pair, slots) in counts {
            if let Some(Slots(slots)) = slots {
                self.mend(pair, own, slots);
            }
        }
    }

    /// What changed after this round may not be known everywhere.
    pub(crate) fn quiet(&self) -> u64 {
        self.local.round().saturating_sub(QUIET_ROUNDS)
    }

    /// Another agent speaks for `cell`: what the old one asked for is over unless it stands, and
    /// the new one hears what its pairs hold here.
    pub(crate) fn on_successor(&mut self, cell: Cell, old: NodeId) {
        let under_way = self.tasks.iter().filter(|((peer, _), _)| *peer == old);
        let under_way: Vec<Key> = under_way.map(|(key, _)| key).collect();
        for key in under_way {
            self.abort_task(key);
        }
        let orders = self.gives.extract_if(.., |waits| waits.key.0 == old);
        let orders = orders.collect();
        self.end_orders(orders);
        // The old agent may have written down what we ordered, and the leases say so.
        for serial in self.calls.to(cell) {
            let order = |call: &Call| matches!(call.body, Body::Give(_) | Body::Gone(_));
            if self.calls.get(serial).is_some_and(order) {
                self.close_call(serial);
            }
        }
        self.doubts.insert(cell);
        for buyer in self.buyers.values_mut() {
            buyer.holding.doubt(cell, true);
        }
    }

    /// Slots came with their node, and with who has them.
    pub(crate) fn on_found(&mut self, pair: Pair, slots: u32) {
        let slots = slots.min(self.book.free());
        if !self.local.leads || slots == 0 {
            return;
        }
        self.book.add(pair, slots);
        if pair.home() != self.local.cell {
            return self.tell_later(pair.home());
        }
        self.gain(pair, self.local.cell, slots);
    }

    /// One of our pairs has slots in `cell` that it did not buy.
    pub(crate) fn gain(&mut self, pair: Pair, cell: Cell, slots: u32) {
        let full = self.buyers.len() >= self.local.config.pairs_max;
        if slots == 0 || full && !self.buyers.contains_key(&pair) {
            return;
        }
        let holding = &mut self.buyers.entry(pair).or_insert_with(unvalued).holding;
        let from = holding.held_in(cell);
        // Others say how many there are.
        let slots = slots.min(COUNT_MAX.saturating_sub(from));
        holding.buy(slots);
        holding.arrive(cell, slots);
        self.local.event(Event::Mended {
            pair,
            cell,
            from,
            to: from + slots,
        });
    }

    /// A region hears of it once the count has stood long enough to be believed.
    pub(crate) fn tell_later(&mut self, home: Cell) {
        let due = self.local.round() + QUIET_ROUNDS + 1;
        self.carried.insert(home, due);
    }

    pub(crate) fn tell_carried(&mut self) {
        let round = self.local.round();
        let carried = std::mem::take(&mut self.carried);
        let (due, later) = carried.into_iter().partition(|(_, at)| *at <= round);
        self.carried = later;
        let due: BTreeMap<Cell, u64> = due;
        for home in due.into_keys() {
            self.renew(home);
        }
    }

    /// Tells all regions with slots here how many they hold.
    pub(crate) fn renew_all(&mut self) {
        self.renew_own();
        let homes: BTreeSet<_> = self.book.holders().map(|(pair, _)| pair.home()).collect();
        for home in homes {
            if home != self.local.cell {
                self.renew(home);
            }
        }
    }

    /// Tells one region. `false`: some counts are about to change.
    pub(crate) fn renew(&mut self, home: Cell) -> bool {
        let round = self.local.round();
        let counts = self.counts(home, self.quiet());
        let sure = counts.iter().all(|(_, slots)| slots.is_some());
        let mut after = None;
        let mut rest = counts.as_slice();
        loop {
            let (some, left) = rest.split_at(rest.len().min(PAIRS_MAX));
            let body = Body::Renew(Renew {
                round,
                after,
                last: left.is_empty(),
                counts: Few(some.to_vec()),
            });
            self.call(home, body, Asker::Hint, Patience::Deal);
            after = some.last().map(|&(pair, _)| pair);
            rest = left;
            if rest.is_empty() {
                return sure;
            }
        }
    }

    /// All cells with slots of ours hear again what we would leave them for: then those notice that
    /// know nothing of it.
    pub(crate) fn doubt(&mut self) {
        for buyer in self.buyers.values_mut() {
            let cells: Vec<_> = buyer.holding.held().map(|(cell, _)| cell).collect();
            for cell in cells {
                buyer.holding.tell_again(cell);
            }
        }
    }

    pub(crate) fn on_renew(&mut self, key: Key, cell: Cell, renew: &Renew) {
        let now = self.local.round();
        let mut otherwise = Vec::new();
        if now.abs_diff(renew.round) < QUIET_ROUNDS {
            for (pair, slots) in self.told(cell, renew) {
                let Some(Slots(slots)) = slots else {
                    continue;
                };
                if !self.mend(pair, cell, slots) {
                    otherwise.push((pair, Slots(slots)));
                } else if let Some(buyer) = self.buyers.get_mut(&pair) {
                    buyer.holding.doubt(cell, false);
                }
            }
            self.on_told(cell, renew);
        }
        otherwise.truncate(SLOTS_MAX);
        self.answer(key, Body::Done(Few(otherwise)));
    }

    /// What `renew` says of our pairs: also of those that it does not name, since they hold none.
    fn told(&self, cell: Cell, renew: &Renew) -> BTreeMap<Pair, Option<Slots>> {
        let mut counts = BTreeMap::new();
        let after = renew.after.map_or(Bound::Unbounded, Bound::Excluded);
        let last = renew.counts.0.last().map(|&(pair, _)| pair);
        let until = match last {
            Some(pair) if !renew.last => Bound::Included(pair),
            Some(_) | None => Bound::Unbounded,
        };
        if renew
            .after
            .is_none_or(|after| last.is_none_or(|last| after < last))
        {
            let ours = self.buyers.range((after, until));
            let held = ours.filter(|(_, buyer)| buyer.holding.held_in(cell) > 0);
            counts.extend(held.map(|(&pair, _)| (pair, Some(Slots(0)))));
        }
        let told = renew.counts.0.iter();
        counts.extend(
            told.copied()
                .filter(|(pair, _)| pair.home() == self.local.cell),
        );
        counts
    }

    /// As a new agent: whether all cells have told by now what our pairs hold.
    fn on_told(&mut self, cell: Cell, renew: &Renew) {
        let Some(learning) = &mut self.learning else {
            return;
        };
        if renew.after.is_none() {
            learning.unsure.remove(&cell);
        }
        if renew.counts.0.iter().any(|(_, slots)| slots.is_none()) {
            learning.unsure.insert(cell);
        }
        if renew.last && !learning.unsure.contains(&cell) {
            learning.heard.insert(cell);
        }
    }

    /// Takes over what a cell says. `false`: something is under way between both, or there is no
    /// room for another pair.
    fn mend(&mut self, pair: Pair, cell: Cell, slots: u32) -> bool {
        let full = self.buyers.len() >= self.local.config.pairs_max;
        let known = self.buyers.get(&pair);
        let from = known.map_or(0, |buyer| buyer.holding.held_in(cell));
        if from == slots {
            self.end_promises(pair, cell);
            return true;
        }
        let trades = known.map_or(full, |buyer| buyer.trades_in(cell));
        let fresh = known.is_some_and(|buyer| buyer.holding.is_fresh(cell));
        let (more, round) = (i64::from(from) - i64::from(slots), self.local.round());
        let waits = fresh && !self.apart.lasts((pair, cell), more, round);
        if trades || waits || self.orders(pair, cell) {
            return false;
        }
        self.apart.end((pair, cell));
        // Slots that are not there cannot move elsewhere.
        self.stay(pair, cell);
        let holding = &mut self.buyers.entry(pair).or_insert_with(unvalued).holding;
        if holding.bound_in(cell) > slots {
            return false;
        }
        holding.end_promises(cell);
        if slots > from {
            holding.buy(slots - from);
            holding.arrive(cell, slots - from);
        } else {
            holding.drop_from(cell, from - slots);
        }
        self.local.event(Event::Mended {
            pair,
            cell,
            from,
            to: slots,
        });
        true
    }

    fn end_promises(&mut self, pair: Pair, cell: Cell) {
        if let Some(buyer) = self.buyers.get_mut(&pair) {
            buyer.holding.end_promises(cell);
        }
    }

    /// Whether `cell` has not confirmed yet that `pair` gives slots there, or is given some.
    fn orders(&self, pair: Pair, cell: Cell) -> bool {
        let concerns = |give: &Give| give.pair == pair || give.to == Some(pair);
        let ordered = |call: &Call| matches!(&call.body, Body::Give(give) if concerns(give));
        let mut calls = self.calls.to(cell).into_iter();
        calls.any(|serial| self.calls.get(serial).is_some_and(ordered))
    }

    /// What pairs of `home` hold here; `None` if that has changed after round `quiet`, or may.
    fn counts(&self, home: Cell, quiet: u64) -> Vec<(Pair, Option<Slots>)> {
        let counts = self.book.counts(home, quiet);
        let waits = |pair| {
            let mut gives = self.gives.iter();
            gives.any(|waits| waits.give.pair == pair || waits.give.to == Some(pair))
        };
        counts
            .map(|(pair, slots)| (pair, slots.filter(|_| !waits(pair))))
            .collect()
    }

    /// Frees the slots of regions that nobody has spoken for. *Who is new does not know all cells
    /// yet*: one that it never heard of has as long from when its slots were first seen.
    pub(crate) fn lapse(&mut self) {
        let (now, own) = (self.local.now, self.local.cell);
        let lasts = self.local.config.round * self.local.config.lapse_rounds;
        let before = std::mem::take(&mut self.unheard);
        for (pair, _) in self.book.holders() {
            let home = pair.home();
            if home != own && self.views.get(home).is_none() {
                let seen = before.get(&home).copied().unwrap_or(now);
                self.unheard.insert(home, seen);
            }
        }
        let silent = |home: Cell| {
            let heard = self.views.get(home).map(|view| view.heard);
            let heard = heard.or_else(|| self.unheard.get(&home).copied());
            home != own && heard.is_some_and(|heard| now - heard > lasts)
        };
        let holders = self.book.holders().map(|(pair, _)| pair.home());
        let lapsed: BTreeSet<Cell> = holders.filter(|&home| silent(home)).collect();
        self.free(|home| lapsed.contains(&home));
    }

    /// Regions have no slots here any more.
    pub(crate) fn free(&mut self, of: impl Fn(Cell) -> bool) {
        let theirs = self.book.holders().filter(|(pair, _)| of(pair.home()));
        for (pair, _) in theirs.collect::<Vec<_>>() {
            let open = self.book.open_of(pair);
            self.book.take(pair, open);
        }
    }
}
