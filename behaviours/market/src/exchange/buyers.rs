//! The buying side of an agent: the bidders of its region, their values and their holdings.

use std::collections::BTreeMap;

use opus_core::pack::Few;

use self::{
    buyer::Buyer,
    holding::{Holding, PriceThreshold},
};
use super::{
    command::Refusal,
    ctx::ExchangeCtx,
    explain::{CellOption, Explanation},
    view::Views,
    wire::{HOPS, HopPrices, PRICES, ReleaseOffer},
};
use crate::{Bidder, Cell, Money};

mod backoff;
mod buyer;
mod cheapest;
mod concede;
pub(super) mod concession;
mod holding;
mod purchase;
mod reconcile;
mod swap;

pub(super) use self::holding::MarginalValues;

/// Maximum number of marginal values per bidder.
const MARGINALS_MAX: usize = 65_536;

/// The local bidders.
#[derive(Debug, Default)]
pub(crate) struct Buyers {
    /// At most `Config::bidders_max`. Overflow: `Table` is refused.
    by_bidder: BTreeMap<Bidder, Buyer>,
    /// The bidder of each pending bid, by request number.
    by_request: BTreeMap<u64, Bidder>,
}

impl Buyers {
    /// Starts a term in `round` with known holdings.
    pub(crate) fn restore(&mut self, held: Vec<(Bidder, Cell, u32)>, round: u64) {
        for (bidder, cell, slots) in held {
            let buyer = self.by_bidder.entry(bidder);
            let buyer = buyer.or_insert_with(|| Buyer::unvalued(round));
            buyer.holding.buy(slots);
            buyer.holding.arrive(cell, slots);
        }
    }

    /// Validates and sets a bidder's values and delay costs.
    pub(crate) fn set_values(
        &mut self,
        ctx: &ExchangeCtx,
        bidder: Bidder,
        table: MarginalValues,
        costs: Vec<(Cell, Money)>,
    ) -> Result<(), Refusal> {
        if !ctx.local.leads || bidder.home() != ctx.local.cell {
            return Err(Refusal::NotLocal);
        }
        let marginals = &table.marginals;
        if !marginals.iter().rev().is_sorted() {
            return Err(Refusal::Increasing);
        }
        let ordered = costs.is_sorted_by(|(one, _), (other, _)| one < other);
        let in_range = |worth: &i64| (0..=Money::MOST.0).contains(worth);
        let costs_in_range = costs.iter().all(|(_, cost)| in_range(&cost.0));
        let short = marginals.len() <= MARGINALS_MAX && costs.len() <= ctx.local.config.cells_max;
        if !ordered
            || !short
            || !costs_in_range
            || !marginals.iter().all(in_range)
            || !in_range(&table.raise.0)
        {
            return Err(Refusal::Table);
        }
        if let Some(buyer) = self.by_bidder.get_mut(&bidder) {
            buyer.holding.revalue(table, costs);
            return Ok(());
        }
        if self.by_bidder.len() >= ctx.local.config.bidders_max {
            return Err(Refusal::TooMany);
        }
        let mut buyer = Buyer::new(Holding::new(table, costs));
        buyer.holding.begin_round(ctx.local.round());
        self.by_bidder.insert(bidder, buyer);
        Ok(())
    }

    pub(crate) fn set_move_cost(
        &mut self,
        bidder: Bidder,
        move_cost: Money,
    ) -> Result<(), Refusal> {
        let buyer = self.by_bidder.get_mut(&bidder).ok_or(Refusal::Unknown)?;
        buyer.holding.move_cost = move_cost.clamped().max(Money::ZERO);
        Ok(())
    }

    pub(crate) fn begin_round(&mut self, ctx: &ExchangeCtx, round: u64) {
        for buyer in self.by_bidder.values_mut() {
            buyer.holding.begin_round(round);
            buyer.begin_round(round, &ctx.local.config, &ctx.views);
        }
    }

    /// Collects release prices that changed by the minimum gain of a trade. A coarser threshold
    /// would reveal small gains only once in an epoch. With `exact`, just before cells fix a
    /// certificate price, it collects nearly all changes.
    pub(crate) fn take_release_offers(
        &mut self,
        ctx: &ExchangeCtx,
        exact: bool,
    ) -> BTreeMap<Cell, Vec<ReleaseOffer>> {
        let gain = ctx.local.config.gain_min;
        let threshold = PriceThreshold {
            money: if exact { Money(gain.0 / 20) } else { gain },
            prices: if exact { PRICES } else { HOPS },
        };
        let is_silent =
            |cell| cell != ctx.local.cell && ctx.views.get(cell).is_some() && ctx.is_silent(cell);
        let mut by_cell: BTreeMap<Cell, Vec<ReleaseOffer>> = BTreeMap::new();
        for (&bidder, buyer) in &mut self.by_bidder {
            buyer.holding.mark_unsent_where(is_silent);
            for (cell, release_prices) in buyer.holding.take_price_changes(&ctx.views, threshold) {
                let liked = Few(buyer.holding.liked(cell));
                let exit = ReleaseOffer {
                    bidder,
                    release_prices,
                    liked,
                };
                by_cell.entry(cell).or_default().push(exit);
            }
        }
        by_cell
    }

    /// Sends all release prices again, so that cells notice holders that are missing from their
    /// books.
    pub(crate) fn resend_release_prices(&mut self) {
        for buyer in self.by_bidder.values_mut() {
            buyer.holding.mark_unsent_where(|_| true);
        }
    }

    /// Removes idle bidders, so that they never fill the limit.
    pub(crate) fn forget_idle(&mut self) {
        self.by_bidder.retain(|_, buyer| !buyer.is_idle());
    }

    /// The local bidders, in ascending order.
    pub(crate) fn bidders(&self) -> Vec<Bidder> {
        self.by_bidder.keys().copied().collect()
    }

    /// The slots of each bidder by cell, excluding purchases that are not handed over yet.
    pub(crate) fn held(&self) -> impl Iterator<Item = (Bidder, Cell, u32)> {
        let buyers = self.by_bidder.iter();
        buyers.flat_map(|(&bidder, buyer)| {
            let held = buyer.holding.held();
            held.map(move |(cell, slots)| (bidder, cell, slots))
        })
    }

    /// The cells in which committed purchases and moves may add slots.
    pub(crate) fn arriving(&self) -> impl Iterator<Item = (Bidder, Cell)> {
        let buyers = self.by_bidder.iter();
        buyers.flat_map(|(&bidder, buyer)| buyer.coming().map(move |cell| (bidder, cell)))
    }

    /// The current release prices of all bidders with slots in `cell`.
    pub(crate) fn release_prices_in(
        &self,
        cell: Cell,
        views: &Views,
    ) -> impl Iterator<Item = (Bidder, HopPrices)> {
        for buyer in self.by_bidder.values() {
            buyer.holding.prefetch();
        }
        let holders = self
            .by_bidder
            .iter()
            .filter(move |(_, buyer)| buyer.holding.held_in(cell) > 0);
        holders.map(move |(&bidder, buyer)| (bidder, buyer.holding.release_prices(cell, views)))
    }

    fn release_prices_of(&self, ctx: &ExchangeCtx, bidder: Bidder, cell: Cell) -> HopPrices {
        let Some(buyer) = self.by_bidder.get(&bidder) else {
            return HopPrices::NEVER;
        };
        buyer.holding.release_prices_if_held(cell, &ctx.views)
    }

    /// Returns the highest unserved bid for each cell, where it exceeds the ask. A bidder bids in
    /// its cheapest cell, up to its value or the cost of the second-best cell.
    pub(crate) fn unserved_bids(&self, ctx: &ExchangeCtx) -> BTreeMap<Cell, Money> {
        let mut unserved_bids = BTreeMap::new();
        for buyer in self.by_bidder.values() {
            let holding = &buyer.holding;
            let [(price, cell), (second, _)] = cheapest::two(holding.costs(), &ctx.views);
            let next = holding.marginal(holding.slots() + 1);
            if next > price {
                let unserved_bid = unserved_bids.entry(cell).or_insert(Money::ZERO);
                *unserved_bid = (next.min(second) - holding.cost(cell)).max(*unserved_bid);
            }
        }
        unserved_bids
    }

    /// The value of all held slots, minus delay costs and reserves. Conceded slots are left out,
    /// because their buyer may already count them.
    pub(crate) fn utility(&self, ctx: &ExchangeCtx) -> i128 {
        let reserve = |cell| {
            let view = ctx.views.get(cell);
            view.map_or(Money::ZERO, |view| view.quote.reserve)
        };
        let utility = self.by_bidder.iter().map(|(&bidder, buyer)| {
            buyer
                .holding
                .utility(reserve, |cell| ctx.conceded(bidder, cell))
        });
        utility.sum()
    }

    /// The surplus of all bidders if they bought freely at `prices`, which are sorted by cell.
    pub(crate) fn surplus(&self, prices: &[(Cell, Money)]) -> i128 {
        let surplus = self.by_bidder.values().map(|buyer| {
            let lowest = lowest_cost(buyer.holding.costs(), prices);
            lowest.map_or(0, |lowest| buyer.holding.surplus(lowest))
        });
        surplus.sum()
    }

    /// Explains the allocation of `bidder`. Returns `None` if it is not a local bidder.
    pub(crate) fn explain(&self, ctx: &ExchangeCtx, bidder: Bidder) -> Option<Explanation> {
        let holding = &self.by_bidder.get(&bidder)?.holding;
        let next = holding.marginal(holding.slots().saturating_add(1));
        let offers = ctx.views.along(holding.costs());
        let offers = offers.map(|(cell, delay, view)| CellOption {
            cell,
            held: holding.held_in(cell),
            delay,
            ask: view.quote.asks.last(),
            value: next - delay,
            displaced: view.quote.leaves,
            silent: cell != ctx.local.cell && ctx.is_silent(cell),
        });
        Some(Explanation {
            slots: holding.slots(),
            next,
            offers: offers.collect(),
        })
    }

    /// Checks each bidder's cached count of pending drops.
    pub(crate) fn drops_add_up(&self, ctx: &ExchangeCtx) -> bool {
        self.by_bidder.iter().all(|(&bidder, buyer)| {
            let drops = ctx.tasks.iter().filter_map(|(_, task)| task.drops(bidder));
            buyer.holding.dropping == drops.sum::<u32>()
        })
    }
}

/// Returns the minimum of delay cost plus price. Both lists are sorted by cell, and a missing price
/// counts as zero.
fn lowest_cost(costs: &[(Cell, Money)], prices: &[(Cell, Money)]) -> Option<Money> {
    let mut prices = prices.iter().peekable();
    let sums = costs.iter().map(|&(cell, cost)| {
        while prices.next_if(|(known, _)| *known < cell).is_some() {}
        let price = prices.next_if(|(known, _)| *known == cell);
        price.map_or(cost, |&(_, price)| cost + price)
    });
    sums.min()
}
