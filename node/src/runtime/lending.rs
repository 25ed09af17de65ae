//! Passes the owner's policy and offer to the machines.

use opus_market::{Money, cell as trader};
use opus_model::money::micro;
use opus_site::{Command, Lending, Traffic};

use super::Core;
use crate::config::Offer;

impl Core {
    /// Reports the policy and the spare capacity. Call it about once a second.
    pub fn lend(&mut self, lending: Lending) {
        let (lending, traffic) = (Box::new(lending), self.data.inspect(Traffic::of));
        let command = Command::Lend { lending, traffic };
        self.behaviour().opus.site.command(command);
        self.choose();
    }

    /// Marks an attachment as that of a component, which runs in a slot.
    pub fn mark_component(&mut self, att: u32) {
        let command = Command::InSlot { att };
        self.behaviour().opus.site.command(command);
    }

    /// Changes the slots and the reserve price that the node offers.
    pub fn set_offer(&mut self, offer: Offer) {
        self.order_trader(trader::Command::Slots {
            slots: offer.slots,
            reserve: Money(micro(offer.reserve)),
        });
    }
}
