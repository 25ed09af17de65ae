//! What links of this node cost by its operator's word: at the start as the configuration has it,
//! and as it was changed since. Nothing of a change is written anywhere: the next start has the
//! prices of the configuration again.

use super::{Core, told::Level};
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
        tell(behaviour, &at_start, &LinkPrices::default());
        Self {
            in_force: at_start.clone(),
            at_start,
        }
    }
}

impl Core {
    /// What links of this node cost.
    pub fn prices(&self) -> &Prices {
        &self.prices
    }

    /// Takes the prices of a reloaded configuration. If they are new, they replace those of
    /// [`Self::set_prices`].
    pub fn configure_prices(&mut self, prices: LinkPrices) {
        if prices == self.prices.at_start {
            return;
        }
        let before = std::mem::replace(&mut self.prices.in_force, prices.clone());
        tell(self.behaviour(), &prices, &before);
        self.prices.at_start = prices;
    }

    /// From here on links cost this, in all overlays, until the node ends.
    pub fn set_prices(&mut self, prices: LinkPrices) {
        if prices == self.prices.in_force {
            return;
        }
        let before = std::mem::replace(&mut self.prices.in_force, prices);
        let after = self.prices.in_force.clone();
        tell(self.behaviour(), &after, &before);
        let msg = "what links cost was changed, until the node ends: opus-node prices";
        self.tellers.tell(Level::Info, "overlay", msg);
    }
}

fn tell(behaviour: &mut Behaviour, prices: &LinkPrices, before: &LinkPrices) {
    for command in prices.commands(before) {
        behaviour.opus.overlay.command(command);
    }
}
