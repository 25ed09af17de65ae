//! Reconciliation after crashes and partitions: cells report holdings, and regions adopt them.
//!
//! Both sides track changes through messages and agree as long as no agent fails. The cell's count
//! comes from signed leases and is authoritative. A region adopts it when the counts differ while
//! no trade is pending, or when the difference persists (`mismatch.rs`). A new agent recovers all
//! its holdings this way.
//!
//! A cell normally reports once per epoch. It reports every round until both agree if either side
//! has a new agent, the region could not adopt the last report, or the region abandoned a transfer.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
};

use opus_core::{NodeId, pack::Few};

use crate::{
    Cell, Pair,
    exchange::{
        Event,
        calls::{Call, Caller, Key, Timeout},
        machine::Market,
        missing,
        round::unvalued,
        wire::{Body, COUNT_MAX, Give, PAIRS_MAX, Renew, SLOTS_MAX, Slots},
    },
};

/// Rounds without a change after which both sides must have the same count.
const QUIET_ROUNDS: u64 = 3;
/// Rounds after which a new agent has received the prices of most cells.
const LEARNING_ROUNDS: u64 = 2;

/// The progress of a new agent in recovering its holdings.
#[derive(Debug)]
pub(crate) struct Learning {
    /// The round in which recovery began.
    since: u64,
    /// Cells that were sent the holdings of their bidders in this cell.
    told: BTreeSet<Cell>,
    /// Cells that have reported the holdings of the local bidders.
    heard: BTreeSet<Cell>,
    /// Cells whose current report contains unsettled counts.
    unsure: BTreeSet<Cell>,
}

impl Market {
    /// Starts recovering the holdings of the local bidders from the other cells.
    pub(crate) fn learn(&mut self) {
        self.learning = Some(Learning {
            since: self.local.round(),
            told: BTreeSet::from([self.local.cell]),
            heard: BTreeSet::from([self.local.cell]),
            unsure: BTreeSet::new(),
        });
        self.renew_own();
    }

    /// Advances a new agent's recovery by one round. It reports to each newly known cell, and
    /// starts buying once all cells have reported back, or after one epoch.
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

    /// Sends reports to the regions that may disagree with the book.
    pub(crate) fn renew_doubtful(&mut self) {
        for home in std::mem::take(&mut self.doubts) {
            if self.is_silent(home) || !self.renew(home) {
                self.doubts.insert(home);
            }
        }
    }

    /// Handles the result of a `Renew`. `differs` is set if the region still disagrees or did not
    /// reply.
    pub(crate) fn on_renewed(&mut self, call: &Call, differs: bool) {
        if differs && matches!(call.body, Body::Renew(_)) {
            self.doubts.insert(call.to);
        }
    }

    /// Reconciles the local bidders with the local book. It must run first in a round, when all
    /// messages to this node itself have been delivered.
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

    /// The latest round whose changes are known everywhere.
    pub(crate) fn quiet(&self) -> u64 {
        self.local.round().saturating_sub(QUIET_ROUNDS)
    }

    /// Handles a new agent of `cell`: aborts the old agent's uncommitted requests and schedules a
    /// report to the new one.
    pub(crate) fn on_successor(&mut self, cell: Cell, old: NodeId) {
        let under_way = self.tasks.iter().filter(|((peer, _), _)| *peer == old);
        let under_way: Vec<Key> = under_way.map(|(key, _)| key).collect();
        for key in under_way {
            self.abort_task(key);
        }
        let orders = self.gives.extract_if(.., |waits| waits.key.0 == old);
        let orders = orders.collect();
        self.end_orders(orders);
        // The old agent may already have applied these requests, in which case the leases reflect
        // them.
        for serial in self.calls.to(cell) {
            let order = |call: &Call| matches!(call.body, Body::Give(_) | Body::Gone(_));
            if self.calls.get(serial).is_some_and(order) {
                self.close_call(serial);
            }
        }
        self.doubts.insert(cell);
        for buyer in self.buyers.values_mut() {
            buyer.holding.set_unconfirmed(cell, true);
        }
    }

    /// Adds slots that a joining node has already leased.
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

    /// Adds slots in `cell` that a local bidder received without a purchase.
    pub(crate) fn gain(&mut self, pair: Pair, cell: Cell, slots: u32) {
        let full = self.buyers.len() >= self.local.config.pairs_max;
        if slots == 0 || full && !self.buyers.contains_key(&pair) {
            return;
        }
        let holding = &mut self.buyers.entry(pair).or_insert_with(unvalued).holding;
        let from = holding.held_in(cell);
        // The count comes from peers.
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

    /// Schedules a report to a region for the time when the count has been stable long enough to be
    /// adopted.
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

    /// Reports to all regions with slots in this cell.
    pub(crate) fn renew_all(&mut self) {
        self.renew_own();
        let homes: BTreeSet<_> = self.book.holders().map(|(pair, _)| pair.home()).collect();
        for home in homes {
            if home != self.local.cell {
                self.renew(home);
            }
        }
    }

    /// Reports to one region. Returns `false` if some counts are unsettled.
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
            self.call(home, body, Caller::Hint, Timeout::Purchase);
            after = some.last().map(|&(pair, _)| pair);
            rest = left;
            if rest.is_empty() {
                return sure;
            }
        }
    }

    /// Sends all release prices again, so that cells notice holders that are missing from their
    /// books.
    pub(crate) fn doubt(&mut self) {
        for buyer in self.buyers.values_mut() {
            let cells: Vec<_> = buyer.holding.held().map(|(cell, _)| cell).collect();
            for cell in cells {
                buyer.holding.mark_unsent(cell);
            }
        }
    }

    pub(crate) fn on_renew(&mut self, key: Key, cell: Cell, renew: &Renew) {
        let now = self.local.round();
        let mut differs = Vec::new();
        if now.abs_diff(renew.round) < QUIET_ROUNDS {
            for (pair, slots) in self.told(cell, renew) {
                let Some(Slots(slots)) = slots else {
                    continue;
                };
                if !self.mend(pair, cell, slots) {
                    differs.push((pair, Slots(slots)));
                } else if let Some(buyer) = self.buyers.get_mut(&pair) {
                    buyer.holding.set_unconfirmed(cell, false);
                }
            }
            self.on_told(cell, renew);
        }
        differs.truncate(SLOTS_MAX);
        self.answer(key, Body::Done(Few(differs)));
    }

    /// Returns the counts that `renew` reports for local bidders. Bidders in its range that it
    /// omits hold no slots.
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

    /// Records a cell's report in the progress of a new agent.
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

    /// Adopts a cell's count. Returns `false` if a change is in progress or the limit of bidders is
    /// reached.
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
        let waits = fresh && !self.apart.persists((pair, cell), more, round);
        if trades || waits || self.orders(pair, cell) {
            return false;
        }
        self.apart.remove((pair, cell));
        // Slots that do not exist cannot be moved.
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

    /// Returns whether `cell` has yet to confirm a transfer from or to `pair`.
    fn orders(&self, pair: Pair, cell: Cell) -> bool {
        let concerns = |give: &Give| give.pair == pair || give.to == Some(pair);
        let ordered = |call: &Call| matches!(&call.body, Body::Give(give) if concerns(give));
        let mut calls = self.calls.to(cell).into_iter();
        calls.any(|serial| self.calls.get(serial).is_some_and(ordered))
    }

    /// The slots of each bidder of `home`. A count is `None` if it changed after round `quiet` or
    /// may still change.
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

    /// Frees the slots of regions that have been silent for too long. A new agent does not know all
    /// cells yet, so the timeout of an unknown region starts when its slots are first seen.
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

    /// Frees the unlocked slots of the regions that `of` selects.
    pub(crate) fn free(&mut self, of: impl Fn(Cell) -> bool) {
        let theirs = self.book.holders().filter(|(pair, _)| of(pair.home()));
        for (pair, _) in theirs.collect::<Vec<_>>() {
            let open = self.book.open_of(pair);
            self.book.take(pair, open);
        }
    }
}
