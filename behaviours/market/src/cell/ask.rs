//! Price queries: the slots that an application could buy in each cell. Used for explanations and
//! for dry runs of a deployment.

use opus_core::{NodeId, OverlayId, pack::Few};

use super::{
    Event, Trader,
    wire::{Message, OFFERED_MAX, Offered, Offers},
};
use crate::{Cell, Money, Pair, Region, exchange::wire::Slots};

/// Pending queries of this node. Overflow: the oldest is dropped.
const QUESTIONS_MAX: usize = 64;

impl Trader {
    /// Queries the agent of the cell. The reply is [`Event::Offers`], unless the agent fails.
    pub(super) fn ask(&mut self, id: u64, app: OverlayId) {
        let agent = self.standing.agent;
        let agent = agent.filter(|&agent| agent == self.me || self.is_connected(agent));
        match agent {
            Some(agent) => {
                if self.questions.len() >= QUESTIONS_MAX {
                    self.questions.pop_first();
                }
                self.questions.insert(id);
                self.say(agent, Message::Ask { id, app: app.0 });
            }
            None => self.tell(Event::Offers { id, offers: None }),
        }
    }

    pub(super) fn on_ask(&mut self, from: NodeId, id: u64, app: OverlayId) {
        let seated = self.standing.mates.binary_search(&from).is_ok();
        if !seated {
            return;
        }
        let offers = self.offers(app).map(Box::new);
        self.say(from, Message::AskReply { id, offers });
    }

    pub(super) fn on_told(&mut self, from: NodeId, id: u64, offers: Option<Box<Offers>>) {
        if self.standing.agent == Some(from) && self.questions.remove(&id) {
            self.tell(Event::Offers { id, offers });
        }
    }

    /// Returns `None` if this node does not trade as agent yet, or has no price.
    fn offers(&self, app: OverlayId) -> Option<Offers> {
        let (cell, _) = self.cell.filter(|_| self.leads)?;
        let region = Region { cell, part: 0 };
        let explained = self.market.explain(Pair { region, app });
        let held = |cell: Cell| {
            let offers = explained.iter().flat_map(|standing| &standing.offers);
            let mut here = offers.filter(|offer| offer.cell == cell);
            Slots(here.next().map_or(0, |offer| offer.held))
        };
        let price = self.asked.0?;
        let own = Offered {
            cell,
            held: held(cell),
            delay_us: Some(0),
            ask: price.quote.asks.last(),
            displaced: price.quote.leaves.map(|pair| pair.app.0),
            barred: self.is_barred(app, cell),
        };
        let place = self.standing.place;
        let others = self.listed.values().map(|listed| {
            let known = place.is_known() && listed.place.is_known();
            Offered {
                cell: listed.price.cell,
                held: held(listed.price.cell),
                delay_us: known.then(|| place.estimate_us(listed.place)),
                ask: listed.price.quote.asks.last(),
                displaced: listed.price.quote.leaves.map(|pair| pair.app.0),
                barred: self.is_barred(app, listed.price.cell),
            }
        });
        let mut cells: Vec<_> = std::iter::once(own).chain(others).collect();
        cells.sort_by_key(|offered| (offered.held == Slots(0), offered.ask, offered.cell));
        cells.truncate(OFFERED_MAX);
        let demand = self.sold.get(&app).map_or(0.0, super::AppDemand::demand);
        Some(Offers {
            cell,
            slots: Slots(explained.as_ref().map_or(0, |standing| standing.slots)),
            next: explained.map_or(Money::ZERO, |standing| standing.next),
            demand: super::member::narrow(demand),
            demand_range: self.demand_ranges.get(&app.0).copied(),
            affordable: self.affordable.get(&app.0).copied(),
            cells: Few(cells),
        })
    }
}
