//! Views that one machine needs of another's state.

use opus_core::NodeId;
use opus_dicast::{Dicast, cluster::View};
use opus_market::cell::{Post, Standing, Trader};
use opus_model::{Coordinate, Place, coordinate::ERROR_MAX, money::value};
use opus_site::summary::{PRICE_MAX, Trade};

/// As `dicast` has it at this moment, and where the probe takes us to be.
pub fn standing(dicast: &Dicast, coordinate: &Coordinate) -> Standing {
    let me = dicast.id();
    let Some((leaf, _)) = dicast.leaf() else {
        return Standing::default();
    };
    // Who has measured nobody stands nowhere.
    let known = coordinate.error() < ERROR_MAX;
    let above = |level| dicast.seat_above(level).map(|(view, _)| view.agent.id);
    let own = dicast.posts().find(|view| view.level == 1);
    let posts = dicast.posts().filter(|view| view.level > 1);
    let view = own.unwrap_or(leaf);
    Standing {
        cell: Some(view.cluster),
        agent: Some(own.map_or(leaf.agent.id, |_| me)),
        size: u32::try_from(view.roster.len()).unwrap_or(u32::MAX),
        mates: own.map(seated).unwrap_or_default(),
        hub: own.and_then(|_| above(1)),
        posts: posts
            .map(|view| Post {
                level: view.level,
                seats: view
                    .roster
                    .iter()
                    .map(|(at, seat)| (seat.id(), at))
                    .collect(),
                hub: above(view.level),
            })
            .collect(),
        place: if known {
            Place::at((*coordinate).into())
        } else {
            Place::default()
        },
    }
}

fn seated(view: &View) -> Vec<NodeId> {
    let mut seated: Vec<_> = view.roster.iter().map(|(_, seat)| seat.id()).collect();
    seated.sort_unstable();
    seated.dedup();
    seated
}

/// What this site does in the market; `None`: it offers nothing, or its cell has no price yet.
pub fn traded(trader: &Trader) -> Option<Trade> {
    trader.cell()?;
    let (slots, taken) = trader.slots();
    if slots == 0 {
        return None;
    }
    let price = value(trader.price().0.into());
    Some(Trade {
        slots,
        free: slots.saturating_sub(taken),
        price: price.clamp(0.0, PRICE_MAX),
    })
}
