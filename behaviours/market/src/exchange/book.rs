//! The book of a cell: whose its slots are, which a trade has reserved, what they cost.

use std::collections::BTreeMap;

use opus_core::OverlayId;

use crate::{
    Cell, Money, Pair,
    exchange::{
        Limit,
        wire::{Exit, Give, HOPS, LIKED_MAX, Origin, PRICES, Prices, Savings, Slots},
    },
};

/// The slots of one cell. *No slot is sold twice*: held and promised ones never exceed all.
#[derive(Debug, Default)]
pub(crate) struct Book {
    slots: u32,
    pub(crate) reserve: Money,
    /// Of applications that some nodes do not serve.
    pub(crate) limits: BTreeMap<OverlayId, Limit>,
    /// The present one, from 1.
    pub(crate) round: u64,
    /// At most one a slot.
    holders: BTreeMap<Pair, Holder>,
    /// Sum over all holders.
    held: u32,
    /// Free slots that are promised to trades.
    promised: u32,
    /// Slots that orders give away as soon as they can be carried out, by who gives them. *No trade
    /// asks for them*: one after the other could, and the order would never be carried out.
    leaving: BTreeMap<Pair, u32>,
    /// Whether slots came or were set free, for which an order may wait.
    loosened: bool,
    /// Where holders would rather be, until one goes or says something else.
    liked: Option<Savings>,
    /// No slot is offered for less: see [`Self::fade`].
    fading: Money,
    /// Nobody gave a slot for so much lately, by [`HOPS`]: see [`Self::on_refused`].
    refused: [Money; HOPS],
    /// Rises whenever a slot changes hands.
    changes: u64,
}

/// A pair with slots in this cell.
#[derive(Debug)]
struct Holder {
    slots: u32,
    /// Those of them that a trade asks for.
    asked: u32,
    /// In which round the count changed last.
    touched: u64,
    exits: Prices,
    /// The request by which the exits were told: an older one tells nothing new.
    told: u64,
    liked: Vec<(Cell, Money)>,
}

impl Default for Holder {
    fn default() -> Self {
        Self {
            slots: 0,
            asked: 0,
            touched: 0,
            exits: Prices::NEVER,
            told: 0,
            liked: Vec::new(),
        }
    }
}

impl Book {
    /// How many slots there are. If fewer than are held, none is sold until they are fewer too.
    pub(crate) const fn resize(&mut self, slots: u32) {
        self.slots = slots;
    }

    pub(crate) const fn slots(&self) -> u32 {
        self.slots
    }

    pub(crate) const fn free(&self) -> u32 {
        self.slots.saturating_sub(self.held + self.promised)
    }

    /// Slots of an application, whatever its regions.
    pub(crate) fn held_by(&self, app: OverlayId) -> u32 {
        let ours = self.holders.iter().filter(|(pair, _)| pair.app == app);
        ours.map(|(_, holder)| holder.slots).sum()
    }

    pub(crate) fn promise(&mut self, slots: u32) {
        assert!(slots <= self.free(), "only free slots are promised");
        self.promised += slots;
    }

    pub(crate) const fn recall(&mut self, slots: u32) {
        self.promised -= slots;
    }

    /// A number that is another whenever a slot has changed hands.
    pub(crate) const fn changes(&self) -> u64 {
        self.changes
    }

    /// Whose the slots are, rising.
    pub(crate) fn holders(&self) -> impl Iterator<Item = (Pair, u32)> {
        self.holders
            .iter()
            .map(|(&pair, holder)| (pair, holder.slots))
    }

    /// What pairs of `home` hold, rising; `None` if that changed after round `quiet`, or may.
    pub(crate) fn counts(
        &self,
        home: Cell,
        quiet: u64,
    ) -> impl Iterator<Item = (Pair, Option<Slots>)> {
        let ours = self
            .holders
            .iter()
            .filter(move |(pair, _)| pair.home() == home);
        ours.map(move |(&pair, holder)| {
            let still = holder.asked == 0 && holder.touched <= quiet;
            (pair, still.then_some(Slots(holder.slots)))
        })
    }

    pub(crate) fn holds(&self, pair: Pair) -> bool {
        self.holders.contains_key(&pair)
    }

    /// Slots of `pair` that no trade asks for.
    pub(crate) fn open_of(&self, pair: Pair) -> u32 {
        self.holders
            .get(&pair)
            .map_or(0, |holder| holder.slots - holder.asked)
    }

    /// Slots of `pair` that a trade may ask for.
    pub(crate) fn askable_of(&self, pair: Pair) -> u32 {
        let holder = self.holders.get(&pair);
        holder.map_or(0, |holder| self.askable(&pair, holder))
    }

    fn askable(&self, pair: &Pair, holder: &Holder) -> u32 {
        let leaving = self.leaving.get(pair).copied().unwrap_or(0);
        (holder.slots - holder.asked).saturating_sub(leaving)
    }

    /// These orders wait, and no others.
    pub(crate) fn wait(&mut self, orders: impl Iterator<Item = Give>) {
        self.leaving.clear();
        for Give { pair, slots, .. } in orders {
            let leaving = self.leaving.entry(pair).or_default();
            *leaving = leaving.saturating_add(slots.0);
        }
    }

    /// Whether slots came or were set free since this was asked last.
    pub(crate) const fn take_loosened(&mut self) -> bool {
        std::mem::replace(&mut self.loosened, false)
    }

    /// A trade asks `pair` for slots: no other one does meanwhile.
    pub(crate) fn ask(&mut self, pair: Pair, slots: u32) {
        assert!(slots <= self.open_of(pair), "only open slots are asked for");
        if let Some(holder) = self.holders.get_mut(&pair) {
            holder.asked += slots;
        }
    }

    pub(crate) fn unask(&mut self, pair: Pair, slots: u32) {
        if let Some(holder) = self.holders.get_mut(&pair) {
            holder.asked = holder.asked.saturating_sub(slots);
            self.loosened |= slots > 0;
        }
    }

    /// `pair` has more slots here.
    pub(crate) fn add(&mut self, pair: Pair, slots: u32) {
        if slots > 0 {
            let holder = self.holders.entry(pair).or_default();
            holder.slots += slots;
            holder.touched = self.round;
            self.changes += 1;
            self.held += slots;
            self.loosened = true;
        }
    }

    /// `pair` has fewer slots here; those that trades ask for stay.
    pub(crate) fn take(&mut self, pair: Pair, slots: u32) {
        assert!(slots <= self.open_of(pair), "only open slots are taken");
        let Some(holder) = self.holders.get_mut(&pair) else {
            return;
        };
        holder.slots -= slots;
        holder.touched = self.round;
        self.changes += 1;
        if holder.slots == 0 {
            self.holders.remove(&pair);
            self.liked = None;
        }
        self.held -= slots;
    }

    /// Slots change their owners, or are free, by word of the old ones; all at once, since one may
    /// give on what another gives him. `false`: somebody would give what he has not. Nothing is
    /// changed then.
    pub(crate) fn give(&mut self, gives: &[Give]) -> bool {
        let mut changes: BTreeMap<Pair, i64> = BTreeMap::new();
        for &Give { pair, to, slots } in gives {
            *changes.entry(pair).or_default() -= i64::from(slots.0);
            if let Some(to) = to {
                *changes.entry(to).or_default() += i64::from(slots.0);
            }
        }
        let covered = |(&pair, &change): (&Pair, &i64)| i64::from(self.open_of(pair)) + change >= 0;
        if !changes.iter().all(covered) {
            return false;
        }
        for (pair, change) in changes {
            let slots = u32::try_from(change.unsigned_abs()).unwrap_or(u32::MAX);
            if change < 0 {
                self.take(pair, slots);
            } else {
                self.add(pair, slots);
            }
        }
        true
    }

    /// For how much `pair` leaves, and where to. `told` is the number of the request that says so;
    /// an answer is always news.
    pub(crate) fn on_exit(&mut self, exit: &Exit, told: u64) {
        if let Some(holder) = self.holders.get_mut(&exit.pair)
            && told >= holder.told
        {
            holder.told = told;
            holder.exits = exit.exits;
            if holder.liked != exit.liked.0 {
                holder.liked.clone_from(&exit.liked.0);
                self.liked = None;
            }
        }
    }

    pub(crate) fn set_exits(&mut self, pair: Pair, exits: Prices) {
        if let Some(holder) = self.holders.get_mut(&pair) {
            holder.exits = exits;
        }
    }

    /// A round begins. *What a slot costs falls as in a Dutch auction*: to a quarter in a round at
    /// most, down to what would do. If it fell at once, all that want a slot anywhere would run for
    /// the one that has become free, or that its holder needs no more.
    pub(crate) fn fade(&mut self) {
        let least = self.least().last();
        if least < self.fading {
            self.fading = least.max(Money(self.fading.0 / 4));
        } else if least < Money::FLOORS {
            self.fading = least;
        }
        for refused in &mut self.refused {
            *refused = Money(refused.0 - refused.0 / 8);
        }
    }

    /// Nobody here gave a slot for `worth`. *If the price was lower it rises by an eighth*, up to
    /// twice what a holder would leave for, and sinks again: who hears of it late would run in vain
    /// too.
    pub(crate) fn on_refused(&mut self, hops: usize, worth: Money) {
        let (asks, least) = (self.asks().0, self.least().0);
        let prices = asks.into_iter().zip(least).take(1 + hops);
        for (refused, (ask, least)) in self.refused.iter_mut().zip(prices) {
            if ask < worth && worth < Money::FLOORS {
                let risen = (ask + ask.percent(12)).min(least + least);
                *refused = worth.min(risen).max(*refused);
            }
        }
    }

    /// What a slot costs, as others hear it.
    pub(crate) fn asks(&self) -> Prices {
        let mut asks = self.least().0.map(|least| least.max(self.fading));
        if self.free() == 0 {
            for (ask, refused) in asks.iter_mut().zip(self.refused) {
                *ask = refused.max(*ask);
            }
        }
        Prices(asks)
    }

    /// For how much one could be had: the reserve if it is free, else what the cheapest holder
    /// leaves for.
    pub(crate) fn least(&self) -> Prices {
        if self.slots == 0 {
            return Prices::NEVER;
        }
        if self.free() > 0 {
            return Prices([self.reserve; PRICES]);
        }
        let mut asks = [Money::NEVER; PRICES];
        for (pair, holder) in &self.holders {
            if self.askable(pair, holder) > 0 {
                for (ask, exit) in asks.iter_mut().zip(holder.exits.0) {
                    *ask = exit.min(*ask);
                }
            }
        }
        Prices(asks.map(|ask| ask.max(self.reserve)))
    }

    /// Who would leave for what the cell asks; nobody while a slot is free.
    pub(crate) fn cheapest(&self) -> Option<Pair> {
        if self.free() > 0 {
            return None;
        }
        let open = self.holders.iter();
        let open = open.filter(|(pair, holder)| self.askable(pair, holder) > 0);
        let exits = open.map(|(&pair, holder)| (holder.exits.last(), pair));
        let least = exits.min().filter(|&(exit, _)| exit <= Money::MOST);
        least.map(|(_, pair)| pair)
    }

    /// The cells that holders would rather be in.
    pub(crate) fn liked(&mut self) -> Savings {
        let all = self.holders.values().flat_map(|holder| &holder.liked);
        *self.liked.get_or_insert_with(|| all.copied().collect())
    }

    /// Whom to ask for slots below `worth`: who would like the origin of a move first, then the
    /// cheapest; at most `many` of these.
    pub(crate) fn candidates(
        &self,
        hops: usize,
        worth: Money,
        path: &[Pair],
        origin: Option<Origin>,
        many: usize,
    ) -> Vec<(Money, Pair)> {
        let open = || {
            let holders = self
                .holders
                .iter()
                .filter(|(pair, holder)| self.askable(pair, holder) > 0 && !path.contains(pair));
            holders.map(|(&pair, holder)| (pair, holder))
        };
        let mut swaps = Vec::new();
        if let Some(origin) = origin.filter(|_| hops > 0) {
            let gains = open().filter_map(|(pair, holder)| {
                let liked = holder.liked.iter().find(|(cell, _)| *cell == origin.cell);
                liked.map(|&(_, saved)| (origin.reserve - saved, pair))
            });
            swaps.extend(gains.filter(|&(cost, _)| cost < worth));
            swaps.sort_unstable();
            swaps.truncate(LIKED_MAX);
        }
        let exits = open().map(|(pair, holder)| (holder.exits.0[hops], pair));
        let mut cheap: Vec<_> = exits.filter(|&(cost, _)| cost < worth).collect();
        cheap.sort_unstable();
        cheap.truncate(many);
        cheap.retain(|(_, pair)| swaps.iter().all(|(_, other)| other != pair));
        swaps.extend(cheap);
        swaps
    }
}

#[cfg(test)]
mod tests;
