//! The link prices that the operator has set. Changes at run time are not persisted, so the next
//! start uses the configuration again.

use opus_config::LinkPrices;
use opus_transport::net::Behaviour;

/// The configured and the current link prices.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PriceSettings {
    /// The prices from the configuration.
    pub at_start: LinkPrices,
    /// The prices in effect.
    pub in_force: LinkPrices,
}

impl PriceSettings {
    /// Sends the configured prices to the overlay machine, before it joins any overlay.
    pub(super) fn begin(at_start: LinkPrices, behaviour: &mut Behaviour) -> Self {
        send_changes(behaviour, &at_start, &LinkPrices::default());
        Self {
            in_force: at_start.clone(),
            at_start,
        }
    }

    /// Applies the prices of a reloaded configuration. If they have changed, they replace those of
    /// [`Self::set`].
    pub(super) fn configure(&mut self, behaviour: &mut Behaviour, prices: LinkPrices) {
        if prices == self.at_start {
            return;
        }
        let before = std::mem::replace(&mut self.in_force, prices.clone());
        send_changes(behaviour, &prices, &before);
        self.at_start = prices;
    }

    /// Overrides the prices. Returns whether they have changed.
    pub(super) fn set(&mut self, behaviour: &mut Behaviour, prices: LinkPrices) -> bool {
        if prices == self.in_force {
            return false;
        }
        let before = std::mem::replace(&mut self.in_force, prices);
        send_changes(behaviour, &self.in_force, &before);
        true
    }
}

fn send_changes(behaviour: &mut Behaviour, prices: &LinkPrices, before: &LinkPrices) {
    for command in prices.commands(before) {
        behaviour.opus.overlay.command(command);
    }
}
