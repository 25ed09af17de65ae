//! Price queries: the slots that an application could buy in each cell. Used for explanations and
//! for dry runs of a deployment.

use std::time::Duration;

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

/// Time for which a cell's refusal counts. An on-demand service has bid again by then.
const REFUSAL_MEMORY: Duration = Duration::from_secs(30);

/// Answers a price query for `app` as the agent of the cell. Returns `None` without a price.
///
/// A cell without a willing node has no ask. `is_served`: whether this cell has such a node.
pub(super) fn offers(
    ctx: &TraderCtx,
    exchange: &Market,
    prices: &PriceList,
    valuation: &Valuation,
    replicas: &ReplicaSets,
    app: OverlayId,
    is_served: bool,
) -> Option<Offers> {
    let cell = ctx.cell_id()?;
    let region = Region { cell, part: 0 };
    let explained = exchange.explain(Bidder { region, app });
    let offered = |cell: Cell, quote: &Quote, delay_us| {
        let mut options = explained.iter().flat_map(|explained| &explained.offers);
        let option = options.find(|option| option.cell == cell);
        let held = option.map_or(0, |option| option.held);
        let is_willing = if cell == region.cell {
            is_served
        } else {
            !valuation.is_unserved(ctx, app, cell, REFUSAL_MEMORY)
        };
        CellQuote {
            cell,
            held: Slots(held),
            delay_us,
            ask: if is_willing || held > 0 {
                quote.asks.last()
            } else {
                Money::NEVER
            },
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
