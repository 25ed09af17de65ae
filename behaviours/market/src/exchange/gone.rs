//! Slots that are gone with the node that had them.
//!
//! The cell takes them off its book, and tells their region in the same moment. *Who trades on what
//! he has not spreads the error*: he gives it to others, who count on it too. Comparing counts
//! would find that out as well, but only once nothing had changed hands for some rounds, and in a
//! crisis something always does.

use crate::{
    Cell, Pair,
    exchange::{
        Event,
        calls::{Asker, Key, Patience},
        machine::Market,
        wire::{Body, Gone, Slots},
    },
};

impl Market {
    /// Slots went with their node. Those that a trade asks for stay in the book until it is over:
    /// the cell has sold more than it has then, and sells none.
    pub(crate) fn on_lost(&mut self, pair: Pair, slots: u32) {
        let slots = slots.min(self.book.open_of(pair));
        if !self.local.leads || slots == 0 {
            return;
        }
        self.book.take(pair, slots);
        let (slots, given) = (Slots(slots), None);
        self.tell_gone(Gone { pair, slots, given });
    }

    /// The region of a pair counts on slots here that are not there.
    pub(crate) fn tell_gone(&mut self, gone: Gone) {
        let home = gone.pair.home();
        if home == self.local.cell {
            return self.do_without(home, gone);
        }
        self.call(home, Body::Gone(gone), Asker::Order, Patience::Order);
        self.tell_later(home);
    }

    /// The cell says that slots of one of our pairs are gone there.
    pub(crate) fn on_gone(&mut self, key: Key, cell: Cell, gone: Gone) {
        self.do_without(cell, gone);
        self.confirm(key);
    }

    /// A pair of ours has fewer slots in `cell`. What trades that stand are about to move is left
    /// to the next comparison. *Anybody may order to give us what he does not have*: that takes
    /// nothing away but what he has promised.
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
