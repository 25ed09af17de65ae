//! Regions give slots back, or to other pairs; the cell writes it down.
//!
//! Orders may overtake each other: who was given a slot in one trade may give it on in the next
//! before the cell has heard of the first. So an order waits until its slots are there. Its region
//! says it again for two rounds; if that never comes, both sides learn from `Renew` what is so.

use opus_core::{Time, pack::Few};

use crate::{
    Cell, Pair,
    exchange::{
        calls::{Asker, Key, Patience, Task},
        machine::Market,
        wire::{Body, Give, Gone, Slots},
    },
};

/// Orders that wait. Overflow: the newest comes again.
const WAITING_MAX: usize = 1_024;

/// Of orders that end in one round, those whose receivers hear it at once. Overflow: the others
/// compare counts later.
const TOLD_MAX: u32 = 64;

/// An order whose slots are not there yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Waiting {
    pub(crate) key: Key,
    pub(crate) give: Give,
    /// When it was said last. Who says it no more has given it up.
    heard: Time,
}

impl Market {
    /// Slots of ours in `cell` go to another pair, or are free.
    pub(crate) fn give(&mut self, cell: Cell, pair: Pair, to: Option<Pair>, slots: u32) {
        if slots == 0 {
            return;
        }
        let slots = Slots(slots);
        let body = Body::Give(Give { pair, to, slots });
        self.call(cell, body, Asker::Order, Patience::Order);
    }

    pub(crate) fn on_give(&mut self, key: Key, give: Give) {
        let heard = self.local.now;
        if let Some(waits) = self.gives.iter_mut().find(|waits| waits.key == key) {
            waits.heard = heard;
        } else if self.gives.len() < WAITING_MAX {
            self.gives.push(Waiting { key, give, heard });
            self.carry_out();
        }
    }

    /// Carries out all orders that can be: one by one, and those that lean on each other at once.
    pub(crate) fn carry_out(&mut self) {
        self.forget_given_up();
        loop {
            let single = self
                .gives
                .iter()
                .position(|waits| self.book.give(&[waits.give]));
            let Some(at) = single else {
                break;
            };
            let Waiting { key, .. } = self.gives.remove(at);
            self.confirm(key);
        }
        let all: Vec<_> = self.gives.iter().map(|waits| waits.give).collect();
        if !all.is_empty() && self.book.give(&all) {
            for waits in std::mem::take(&mut self.gives) {
                self.confirm(waits.key);
            }
        }
        self.book.wait(self.gives.iter().map(|waits| waits.give));
    }

    /// Orders that nobody says any more.
    fn forget_given_up(&mut self) {
        let (now, round) = (self.local.now, self.local.config.round);
        let stands =
            |waits: &mut Waiting| self.tasks.is_new(waits.key) && now - waits.heard <= round;
        let given_up = self.gives.extract_if(.., |waits| !stands(waits)).collect();
        self.end_orders(given_up);
    }

    /// These orders will never be carried out, though a copy may come yet. Their region counts
    /// otherwise than our book, and hears what stands there. Who was to have the slots has counted
    /// on them since the trade stood, and hears that they never come.
    pub(crate) fn end_orders(&mut self, orders: Vec<Waiting>) {
        for Waiting { key, give, .. } in orders {
            let (from, slots) = (give.pair.home(), give.slots);
            if self.tasks.is_new(key) {
                self.tasks
                    .insert(key, Task::Over(Body::Done(Few::default())));
            }
            self.doubts.insert(from);
            let own = self.local.cell;
            let hears = |to: &Pair| to.home() == own || !self.is_silent(to.home());
            if let Some(pair) = give.to.filter(hears)
                && self.ended < TOLD_MAX
            {
                self.ended += 1;
                let given = Some(from);
                self.tell_gone(Gone { pair, slots, given });
            }
        }
    }

    /// An order is carried out: a copy of it is not.
    pub(crate) fn confirm(&mut self, key: Key) {
        let done = Body::Done(Few::default());
        self.tasks.insert(key, Task::Over(done.clone()));
        self.answer(key, done);
    }
}
