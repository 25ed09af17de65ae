//! The book of a cell: the holders of its slots, reservations for trades, and prices.

use std::collections::BTreeMap;

use opus_core::OverlayId;

use crate::{
    Bidder, Cell, Money,
    exchange::{
        Limit,
        wire::{Give, HOPS, HopPrices, LIKED_MAX, Origin, PRICES, ReleaseOffer, Savings},
    },
};

/// The slots of one cell. No slot is sold twice: trades only reserve slots that are free.
#[derive(Debug, Default)]
pub(crate) struct Book {
    slots: u32,
    pub(crate) reserve: Money,
    /// Limits for applications that some nodes do not serve.
    pub(crate) limits: BTreeMap<OverlayId, Limit>,
    /// At most one holder per slot.
    holders: BTreeMap<Bidder, Holder>,
    /// Sum over all holders.
    held: u32,
    /// Free slots that are reserved for trades.
    reserved: u32,
    /// Slots that pending transfers will give away, by holder. Trades may not request them, or a
    /// sequence of trades could starve the transfer.
    leaving: BTreeMap<Bidder, u32>,
    /// Whether slots were added or unlocked, which may unblock a pending transfer.
    unblocked: bool,
    /// Cache of the cells that holders prefer. Cleared when a holder leaves or changes its
    /// preferences.
    liked: Option<Savings>,
    /// Lower bound of the ask. See [`Self::fade`].
    fading: Money,
    /// The price at which recent bids failed, by hop count. See [`Self::on_refused`].
    refused: [Money; HOPS],
    /// Incremented whenever a slot changes its holder.
    changes: u64,
}

/// A bidder with slots in this cell.
#[derive(Debug)]
struct Holder {
    slots: u32,
    /// Slots that a trade has requested and locked.
    locked: u32,
    release_prices: HopPrices,
    /// The number of the request that carried the release prices. Older requests are ignored.
    serial: u64,
    liked: Vec<(Cell, Money)>,
}

impl Default for Holder {
    fn default() -> Self {
        Self {
            slots: 0,
            locked: 0,
            release_prices: HopPrices::NEVER,
            serial: 0,
            liked: Vec::new(),
        }
    }
}

impl Book {
    /// Sets the number of slots. If more are held, the cell sells none until the excess is gone.
    pub(crate) const fn resize(&mut self, slots: u32) {
        self.slots = slots;
    }

    pub(crate) const fn slots(&self) -> u32 {
        self.slots
    }

    pub(crate) const fn free(&self) -> u32 {
        self.slots.saturating_sub(self.held + self.reserved)
    }

    /// Slots held by `app`, over all regions.
    pub(crate) fn held_by(&self, app: OverlayId) -> u32 {
        let matching = self.holders.iter().filter(|(bidder, _)| bidder.app == app);
        matching.map(|(_, holder)| holder.slots).sum()
    }

    pub(crate) fn reserve_free(&mut self, slots: u32) {
        assert!(slots <= self.free(), "only free slots can be reserved");
        self.reserved += slots;
    }

    pub(crate) const fn unreserve(&mut self, slots: u32) {
        self.reserved -= slots;
    }

    /// A counter that changes whenever a slot changes its holder.
    pub(crate) const fn changes(&self) -> u64 {
        self.changes
    }

    /// The holders and their slots, in ascending order.
    pub(crate) fn holders(&self) -> impl Iterator<Item = (Bidder, u32)> {
        self.holders
            .iter()
            .map(|(&bidder, holder)| (bidder, holder.slots))
    }

    pub(crate) fn holds(&self, bidder: Bidder) -> bool {
        self.holders.contains_key(&bidder)
    }

    pub(crate) fn slots_of(&self, bidder: Bidder) -> u32 {
        self.holders.get(&bidder).map_or(0, |holder| holder.slots)
    }

    /// Slots of `bidder` that no trade has locked.
    pub(crate) fn open_of(&self, bidder: Bidder) -> u32 {
        self.holders
            .get(&bidder)
            .map_or(0, |holder| holder.slots - holder.locked)
    }

    /// Slots of `bidder` that a trade may request.
    pub(crate) fn askable_of(&self, bidder: Bidder) -> u32 {
        let holder = self.holders.get(&bidder);
        holder.map_or(0, |holder| self.askable(&bidder, holder))
    }

    fn askable(&self, bidder: &Bidder, holder: &Holder) -> u32 {
        let leaving = self.leaving.get(bidder).copied().unwrap_or(0);
        (holder.slots - holder.locked).saturating_sub(leaving)
    }

    /// Replaces the set of pending transfers.
    pub(crate) fn set_pending(&mut self, transfers: impl Iterator<Item = Give>) {
        self.leaving.clear();
        for Give { bidder, slots, .. } in transfers {
            let leaving = self.leaving.entry(bidder).or_default();
            *leaving = leaving.saturating_add(slots.0);
        }
    }

    /// Returns whether slots were added or unlocked since the last call.
    pub(crate) const fn take_unblocked(&mut self) -> bool {
        std::mem::replace(&mut self.unblocked, false)
    }

    /// Locks slots of `bidder` for one trade.
    pub(crate) fn lock(&mut self, bidder: Bidder, slots: u32) {
        assert!(
            slots <= self.open_of(bidder),
            "only unlocked slots can be locked"
        );
        if let Some(holder) = self.holders.get_mut(&bidder) {
            holder.locked += slots;
        }
    }

    pub(crate) fn unlock(&mut self, bidder: Bidder, slots: u32) {
        if let Some(holder) = self.holders.get_mut(&bidder) {
            holder.locked = holder.locked.saturating_sub(slots);
            self.unblocked |= slots > 0;
        }
    }

    /// Adds slots to `bidder`.
    pub(crate) fn add(&mut self, bidder: Bidder, slots: u32) {
        if slots > 0 {
            let holder = self.holders.entry(bidder).or_default();
            holder.slots += slots;
            self.changes += 1;
            self.held += slots;
            self.unblocked = true;
        }
    }

    /// Removes unlocked slots from `bidder`.
    pub(crate) fn take(&mut self, bidder: Bidder, slots: u32) {
        assert!(
            slots <= self.open_of(bidder),
            "only unlocked slots can be removed"
        );
        let Some(holder) = self.holders.get_mut(&bidder) else {
            return;
        };
        holder.slots -= slots;
        self.changes += 1;
        if holder.slots == 0 {
            self.holders.remove(&bidder);
            self.liked = None;
        }
        self.held -= slots;
    }

    /// Applies transfers and releases atomically, since one may pass on slots that another
    /// provides. Returns `false` and changes nothing if a holder lacks the slots.
    pub(crate) fn give(&mut self, transfers: &[Give]) -> bool {
        let mut changes: BTreeMap<Bidder, i64> = BTreeMap::new();
        for &Give { bidder, to, slots } in transfers {
            *changes.entry(bidder).or_default() -= i64::from(slots.0);
            if let Some(to) = to {
                *changes.entry(to).or_default() += i64::from(slots.0);
            }
        }
        let covered =
            |(&bidder, &change): (&Bidder, &i64)| i64::from(self.open_of(bidder)) + change >= 0;
        if !changes.iter().all(covered) {
            return false;
        }
        for (bidder, change) in changes {
            let slots = u32::try_from(change.unsigned_abs()).unwrap_or(u32::MAX);
            if change < 0 {
                self.take(bidder, slots);
            } else {
                self.add(bidder, slots);
            }
        }
        true
    }

    /// Updates a holder's release prices and preferred cells, unless a request newer than `serial`
    /// already did.
    pub(crate) fn on_release_prices(&mut self, exit: &ReleaseOffer, serial: u64) {
        if let Some(holder) = self.holders.get_mut(&exit.bidder)
            && serial >= holder.serial
        {
            holder.serial = serial;
            holder.release_prices = exit.release_prices;
            if holder.liked != exit.liked.0 {
                holder.liked.clone_from(&exit.liked.0);
                self.liked = None;
            }
        }
    }

    pub(crate) fn set_release_prices(&mut self, bidder: Bidder, release_prices: HopPrices) {
        if let Some(holder) = self.holders.get_mut(&bidder) {
            holder.release_prices = release_prices;
        }
    }

    /// Lowers the ask at the start of a round, as in a Dutch auction: to no less than a quarter per
    /// round, down to the lowest release price. After a sudden drop, all bidders would rush for the
    /// same slot.
    pub(crate) fn fade(&mut self) {
        let least = self.lowest_prices().last();
        if least < self.fading {
            self.fading = least.max(Money(self.fading.0 / 4));
        } else if least < Money::FLOORS {
            self.fading = least;
        }
        for refused in &mut self.refused {
            *refused = Money(refused.0 - refused.0 / 8);
        }
    }

    /// Records that no holder released a slot for `worth`.
    ///
    /// A lower ask rises by an eighth, up to twice the lowest release price, and then decays. This
    /// deters bidders that receive the price late and would be refused too. Without the cap, an
    /// agent could drive up the prices of another cell with insincere bids.
    pub(crate) fn on_refused(&mut self, hops: usize, worth: Money) {
        let (asks, least) = (self.asks().0, self.lowest_prices().0);
        let prices = asks.into_iter().zip(least).take(1 + hops);
        for (refused, (ask, least)) in self.refused.iter_mut().zip(prices) {
            if ask < worth && worth < Money::FLOORS {
                let risen = (ask + ask.percent(12)).min(least + least);
                *refused = worth.min(risen).max(*refused);
            }
        }
    }

    /// The published prices of a slot.
    pub(crate) fn asks(&self) -> HopPrices {
        let mut asks = self.lowest_prices().0.map(|least| least.max(self.fading));
        if self.free() == 0 {
            for (ask, refused) in asks.iter_mut().zip(self.refused) {
                *ask = refused.max(*ask);
            }
        }
        HopPrices(asks)
    }

    /// The lowest possible prices: the reserve if a slot is free, otherwise the lowest release
    /// price.
    pub(crate) fn lowest_prices(&self) -> HopPrices {
        if self.slots == 0 {
            return HopPrices::NEVER;
        }
        if self.free() > 0 {
            return HopPrices([self.reserve; PRICES]);
        }
        let mut asks = [Money::NEVER; PRICES];
        for (bidder, holder) in &self.holders {
            if self.askable(bidder, holder) > 0 {
                for (ask, exit) in asks.iter_mut().zip(holder.release_prices.0) {
                    *ask = exit.min(*ask);
                }
            }
        }
        HopPrices(asks.map(|ask| ask.max(self.reserve)))
    }

    /// The holder with the lowest release price, or `None` while a slot is free.
    pub(crate) fn cheapest(&self) -> Option<Bidder> {
        if self.free() > 0 {
            return None;
        }
        let open = self.holders.iter();
        let open = open.filter(|(bidder, holder)| self.askable(bidder, holder) > 0);
        let release_prices = open.map(|(&bidder, holder)| (holder.release_prices.last(), bidder));
        let least = release_prices
            .min()
            .filter(|&(exit, _)| exit <= Money::MOST);
        least.map(|(_, bidder)| bidder)
    }

    /// The cells that holders would prefer.
    pub(crate) fn liked(&mut self) -> Savings {
        let all = self.holders.values().flat_map(|holder| &holder.liked);
        *self.liked.get_or_insert_with(|| all.copied().collect())
    }

    /// Returns the holders to ask for slots below `worth`: first holders that prefer the origin of
    /// a move, then the `many` cheapest.
    pub(crate) fn candidates(
        &self,
        hops: usize,
        worth: Money,
        path: &[Bidder],
        origin: Option<Origin>,
        many: usize,
    ) -> Vec<(Money, Bidder)> {
        let open = || {
            let holders = self.holders.iter().filter(|(bidder, holder)| {
                self.askable(bidder, holder) > 0 && !path.contains(bidder)
            });
            holders.map(|(&bidder, holder)| (bidder, holder))
        };
        let mut swaps = Vec::new();
        if let Some(origin) = origin.filter(|_| hops > 0) {
            let gains = open().filter_map(|(bidder, holder)| {
                let liked = holder.liked.iter().find(|(cell, _)| *cell == origin.cell);
                liked.map(|&(_, saved)| (origin.reserve - saved, bidder))
            });
            swaps.extend(gains.filter(|&(cost, _)| cost < worth));
            swaps.sort_unstable();
            swaps.truncate(LIKED_MAX);
        }
        let release_prices = open().map(|(bidder, holder)| (holder.release_prices.0[hops], bidder));
        let mut cheap: Vec<_> = release_prices.filter(|&(cost, _)| cost < worth).collect();
        cheap.sort_unstable();
        cheap.truncate(many);
        cheap.retain(|(_, bidder)| swaps.iter().all(|(_, other)| other != bidder));
        swaps.extend(cheap);
        swaps
    }
}

#[cfg(test)]
mod tests;
