//! Slots that are lost together with their node.
//!
//! The cell removes them from its book and notifies their region immediately. Otherwise the region
//! would pass the missing slots to other bidders and spread the error. Reconciliation would also
//! find the loss, but only after some rounds without trades, which are rare in a crisis.

use crate::{
    Cell, Pair,
    exchange::{
        Event,
        calls::{Caller, Key, Timeout},
        machine::Market,
        wire::{Body, Gone, Slots},
    },
};

impl Market {
    /// Removes slots whose node left. Locked slots stay in the book until their trade ends; the
    /// cell is then oversold and sells no more.
    pub(crate) fn on_lost(&mut self, pair: Pair, slots: u32) {
        let slots = slots.min(self.book.open_of(pair));
        if !self.local.leads || slots == 0 {
            return;
        }
        self.book.take(pair, slots);
        let (slots, given) = (Slots(slots), None);
        self.tell_gone(Gone { pair, slots, given });
    }

    /// Notifies a bidder's region that some of its slots in this cell do not exist.
    pub(crate) fn tell_gone(&mut self, gone: Gone) {
        let home = gone.pair.home();
        if home == self.local.cell {
            return self.do_without(home, gone);
        }
        self.call(
            home,
            Body::Gone(gone),
            Caller::Notification,
            Timeout::Delivery,
        );
        self.tell_later(home);
    }

    /// Handles a cell's notice that slots of a local bidder are lost.
    pub(crate) fn on_gone(&mut self, key: Key, cell: Cell, gone: Gone) {
        self.do_without(cell, gone);
        self.confirm(key);
    }

    /// Removes lost slots from a local bidder. Slots in committed trades are left to the next
    /// reconciliation.
    ///
    /// Any peer can order a transfer of slots that it does not have. A failed transfer therefore
    /// removes at most the slots that this peer promised.
    fn do_without(&mut self, cell: Cell, gone: Gone) {
        let Gone { pair, slots, given } = gone;
        let Some(buyer) = self.buyers.get_mut(&pair) else {
            return;
        };
        let slots = given.map_or(slots.0, |by| {
            buyer.holding.break_promise((cell, by), slots.0)
        });
        if slots == 0 {
            return;
        }
        self.stay(pair, cell);
        let Some(buyer) = self.buyers.get_mut(&pair) else {
            return;
        };
        let from = buyer.holding.held_in(cell);
        let gone = slots.min(buyer.holding.free_in(cell));
        if gone > 0 {
            buyer.holding.drop_from(cell, gone);
            let to = from - gone;
            self.local.event(Event::Mended {
                pair,
                cell,
                from,
                to,
            });
        }
    }
}
