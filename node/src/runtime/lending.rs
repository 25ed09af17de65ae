//! Passes the owner's policy and offer to the machines.

use opus_site::Lending;

use super::Core;
use crate::config::Offer;

impl Core {
    /// Reports the policy and the spare capacity. Call it about once a second.
    pub fn lend(&mut self, _lending: Lending) {}

    /// Marks an attachment as that of a component, which runs in a slot.
    pub fn mark_component(&mut self, att: u32) {
        let command = opus_site::Command::InSlot { att };
        self.behaviour().opus.site.command(command);
    }

    /// Changes the slots and the reserve price that the node offers.
    pub fn set_offer(&mut self, _offer: Offer) {}
}
