//! What links of this node cost by its operator's word: at the start as the configuration has it,
//! and as it was changed since. Nothing of a change is written anywhere: the next start has the
//! prices of the configuration again.

use crate::{config::LinkPrices, net::Behaviour};

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Prices {
    /// Those of the configuration.
    pub at_start: LinkPrices,
    /// Those that count.
    pub in_force: LinkPrices,
}

impl Prices {
    /// Tells the overlay what the configuration has, before it is a member of anything.
    pub(super) fn begin(at_start: LinkPrices, behaviour: &mut Behaviour) -> Self {
        send_changes(behaviour, &at_start, &LinkPrices::default());
        Self {
            in_force: at_start.clone(),
            at_start,
        }
    }

    /// Takes the prices of a reloaded configuration. If they are new, they replace those of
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
