//! Price queries: the slots that an application could buy in each cell. Used for explanations and
//! for dry runs of a deployment.

use opus_core::{OverlayId, pack::Few};

use super::{
    ctx::TraderCtx,
    prices::PriceList,
    replicas::ReplicaSets,
    valuation::Valuation,
    wire::{CellQuote, OFFERED_MAX, Offers, narrow},
};
use crate::{
    Bidder, Cell, Money, Region,
    exchange::{
        Market,
        wire::{Quote, Slots},
    },
};

/// Answers a price query for `app` as the agent of the cell. Returns `None` without a price.
pub(super) fn offers(
    ctx: &TraderCtx,
    exchange: &Market,
    prices: &PriceList,
    valuation: &Valuation,
    replicas: &ReplicaSets,
    app: OverlayId,
) -> Option<Offers> {
    let cell = ctx.cell_id()?;
    let region = Region { cell, part: 0 };
    let explained = exchange.explain(Bidder { region, app });
    let offered = |cell: Cell, quote: &Quote, delay_us| {
        let mut options = explained.iter().flat_map(|explained| &explained.offers);
        let option = options.find(|option| option.cell == cell);
        CellQuote {
            cell,
            held: Slots(option.map_or(0, |option| option.held)),
            delay_us,
            ask: quote.asks.last(),
            displaced: quote.leaves.map(|bidder| bidder.app.0),
            barred: replicas.is_barred(ctx, app, cell),
        }
    };
    let own = offered(cell, &prices.own()?.quote, Some(0));
    let others = prices.listed().map(|listed| {
        offered(
            listed.price.cell,
            &listed.price.quote,
            listed.delay_us(ctx.position.place),
        )
    });
    let mut cells: Vec<_> = std::iter::once(own).chain(others).collect();
    cells.sort_by_key(|offered| (offered.held == Slots(0), offered.ask, offered.cell));
    cells.truncate(OFFERED_MAX);
    Some(Offers {
        cell,
        slots: Slots(explained.as_ref().map_or(0, |explained| explained.slots)),
        next: explained.map_or(Money::ZERO, |explained| explained.next),
        demand: narrow(valuation.demand_of(app)),
        demand_range: valuation.demand_range(app),
        affordable: valuation.affordable(app),
        cells: Few(cells),
    })
}
