//! Link costs, which operators can set independently of delay.
//!
//! The cost of a link is `w * RTT + half(u) + half(v)` microseconds, so it equals the RTT unless an
//! operator sets a price. `half` is a node's price for one more link at its end. The weight `w` is
//! 1, except between nodes of the same provider. An operator can also override the whole cost of
//! the links to one peer. If both ends do so, the larger value applies.
//!
//! Costs decide which edge is best. Delay bounds and slack depend only on RTTs.
//!
//! The child computes the cost of an edge. Prices travel in tree positions, in heartbeats and in
//! gossip entries. A node without prices omits these fields.
//!
//! Source: Opus 3.1 (link costs are arbitrary, and change).

use std::collections::BTreeMap;

use opus_core::{NodeId, packed, serde_packed};

use crate::wire::RTT_US_MAX;

/// Maximum number of peers with a cost override. Overflow: the new override is ignored.
pub const LINKS_MAX: usize = 1_024;
/// Maximum price of one end of a link. Ten seconds already rule the link out.
pub const HALF_US_MAX: u32 = 10_000_000;
/// Maximum cost of a link, equal to the maximum RTT.
pub const COST_US_MAX: u32 = RTT_US_MAX;
/// Valid weights of a link inside a provider, in thousandths.
pub const INSIDE_PERMILLE: std::ops::RangeInclusive<u32> = 1..=10_000;
/// Descendants learn of a changed edge cost only if it differs by more than a tenth.
const CHANGE_DIVISOR: u32 = 10;

/// A network provider with its own price for internal links.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Provider {
    /// Non-zero identifier, the same at all nodes of the provider.
    pub label: u32,
    /// Cost of an internal link relative to its RTT, in thousandths; 1 to 10,000.
    pub permille: u32,
}

/// The prices that a node announces.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Price {
    /// Price of one more link at the node's end, in microseconds.
    pub half_us: u32,
    /// The [`Provider::label`] of the node's provider, or 0 without a provider.
    pub provider: u32,
    /// The sender's cost override for the link to the receiver, in microseconds. Ignored in prices
    /// that a third party relays.
    pub link_us: Option<u32>,
}

/// The prices of this node, for all overlays.
#[derive(Clone, Debug, Default)]
pub(crate) struct LocalPrices {
    half_us: u32,
    /// Added to `half_us` while the uplink is busy.
    surcharge_us: u32,
    provider: Option<Provider>,
    /// At most [`LINKS_MAX`].
    links: BTreeMap<NodeId, u32>,
}

/// Inputs to the cost of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct CostInputs {
    rtt_us: u32,
    /// Weight of the RTT, in thousandths.
    weight_permille: u32,
    /// Sum of the prices of both ends.
    halves_us: u32,
    /// The larger of the two operators' overrides.
    override_us: Option<u32>,
}

packed!(Price {
    half_us,
    provider,
    link_us,
});

// Uses the packed encoding of about 12 bytes, because one gossip message can carry many prices.
serde_packed!(Price);

impl Price {
    /// Clamps the values to the ranges that a message allows.
    pub(crate) fn clamped(self) -> Self {
        Self {
            half_us: self.half_us.min(HALF_US_MAX),
            provider: self.provider,
            link_us: self.link_us.map(|us| us.clamp(1, COST_US_MAX)),
        }
    }

    /// The part of the price that third parties may relay.
    pub(crate) fn relayed(self) -> Self {
        Self {
            link_us: None,
            ..self
        }
    }

    /// The price as a message field: `None` if all values are defaults.
    pub(crate) fn announced(self) -> Option<Self> {
        (self != Self::default()).then_some(self)
    }
}

impl LocalPrices {
    /// Sets the price of one more link at this end.
    pub(crate) fn set_half(&mut self, half_us: u32) {
        self.half_us = half_us.min(HALF_US_MAX);
    }

    /// Sets the surcharge for a busy uplink.
    pub(crate) fn set_surcharge(&mut self, half_us: u32) {
        self.surcharge_us = half_us.min(HALF_US_MAX);
    }

    /// Price of one more link at this end, surcharge included.
    fn half_us(&self) -> u32 {
        (self.half_us + self.surcharge_us).min(HALF_US_MAX)
    }

    /// Sets the provider of this node.
    pub(crate) fn set_provider(&mut self, provider: Option<Provider>) {
        self.provider = provider.map(|provider| Provider {
            label: provider.label.max(1),
            permille: provider
                .permille
                .clamp(*INSIDE_PERMILLE.start(), *INSIDE_PERMILLE.end()),
        });
    }

    /// Sets or removes the cost override for links to `peer`.
    pub(crate) fn set_link(&mut self, peer: NodeId, cost_us: Option<u32>) {
        match cost_us {
            Some(us) if self.links.len() < LINKS_MAX || self.links.contains_key(&peer) => {
                self.links.insert(peer, us.clamp(1, COST_US_MAX));
            }
            Some(_) => {}
            None => {
                self.links.remove(&peer);
            }
        }
    }

    /// The price to announce to `peer`.
    pub(crate) fn announced(&self, peer: NodeId) -> Option<Price> {
        let price = Price {
            half_us: self.half_us(),
            provider: self.provider.map_or(0, |provider| provider.label),
            link_us: self.links.get(&peer).copied(),
        };
        price.announced()
    }

    /// Cost of a link with RTT `rtt_us` to `peer`, which has announced the price `theirs`.
    pub(crate) fn cost_us(&self, peer: NodeId, theirs: Price, rtt_us: u32) -> u32 {
        let provider = self.provider.filter(|own| own.label == theirs.provider);
        let link = CostInputs {
            rtt_us,
            weight_permille: provider.map_or(1_000, |provider| provider.permille),
            halves_us: self.half_us() + theirs.half_us,
            override_us: self.links.get(&peer).copied().max(theirs.link_us),
        };
        cost_us(link)
    }
}

/// The override if there is one, otherwise the weighted RTT plus the prices of both ends.
fn cost_us(link: CostInputs) -> u32 {
    if let Some(us) = link.override_us {
        return us;
    }
    let weighed_us = u64::from(link.rtt_us) * u64::from(link.weight_permille) / 1_000;
    let sum_us = weighed_us.saturating_add(link.halves_us.into()).max(1);
    u32::try_from(sum_us).unwrap_or(u32::MAX).min(COST_US_MAX)
}

/// Whether an edge cost has changed enough to inform the descendants.
pub(crate) fn is_significant_change(known_us: Option<u32>, us: Option<u32>) -> bool {
    match (known_us, us) {
        (Some(known_us), Some(us)) => known_us.abs_diff(us) > known_us / CHANGE_DIVISOR,
        (None, None) => false,
        (Some(_), None) | (None, Some(_)) => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: u32 = 7;

    fn cost(prices: &LocalPrices, theirs: Price, rtt_us: u32) -> u32 {
        prices.cost_us(NodeId::from_index(PEER), theirs, rtt_us)
    }

    #[test]
    fn link_costs_its_rtt_without_prices() {
        let prices = LocalPrices::default();
        for rtt_us in [1, 999, RTT_US_MAX] {
            assert_eq!(cost(&prices, Price::default(), rtt_us), rtt_us);
        }
        assert_eq!(prices.announced(NodeId::from_index(PEER)), None);
    }

    #[test]
    fn cost_adds_both_prices_and_applies_provider_weight() {
        let mut prices = LocalPrices::default();
        prices.set_half(500);
        prices.set_provider(Some(Provider {
            label: 9,
            permille: 300,
        }));
        let theirs = |provider| Price {
            half_us: 70,
            provider,
            link_us: None,
        };
        assert_eq!(cost(&prices, theirs(8), 10_000), 10_570);
        assert_eq!(cost(&prices, theirs(9), 10_000), 3_570);
        prices.set_provider(None);
        assert_eq!(cost(&prices, theirs(0), 10_000), 10_570);
    }

    #[test]
    fn larger_override_replaces_the_computed_cost() {
        let mut prices = LocalPrices::default();
        prices.set_half(500);
        let theirs = Price {
            link_us: Some(40),
            ..Price::default()
        };
        assert_eq!(cost(&prices, theirs, 10_000), 40);
        prices.set_link(NodeId::from_index(PEER), Some(90));
        assert_eq!(cost(&prices, theirs, 10_000), 90);
        assert_eq!(cost(&prices, theirs.relayed(), 10_000), 90);
        prices.set_link(NodeId::from_index(PEER), None);
        assert_eq!(cost(&prices, Price::default(), 10_000), 10_500);
    }

    #[test]
    fn clamps_prices_and_bounds_the_override_table() {
        let mut prices = LocalPrices::default();
        prices.set_half(u32::MAX);
        prices.set_provider(Some(Provider {
            label: 0,
            permille: u32::MAX,
        }));
        let theirs = Price {
            half_us: u32::MAX,
            provider: 1,
            link_us: Some(0),
        };
        let theirs = theirs.clamped();
        assert_eq!(cost(&prices, theirs, 1), 1);
        assert_eq!(cost(&prices, theirs.relayed(), RTT_US_MAX), COST_US_MAX);
        assert_eq!(cost(&prices, theirs.relayed(), 1), 2 * HALF_US_MAX + 10);
        for index in 0..2_000 {
            prices.set_link(NodeId::from_index(index), Some(5));
        }
        assert_eq!(prices.links.len(), LINKS_MAX);
        prices.set_link(NodeId::from_index(0), Some(6));
        assert_eq!(prices.links[&NodeId::from_index(0)], 6);
    }

    #[test]
    fn ignores_cost_changes_up_to_a_tenth() {
        assert!(!is_significant_change(None, None));
        assert!(!is_significant_change(Some(100), Some(110)));
        assert!(is_significant_change(Some(100), Some(111)));
        assert!(is_significant_change(Some(100), None));
    }
}
