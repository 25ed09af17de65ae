//! What a link costs: a number of its own beside its round trip.
//!
//! A cost is in microseconds, so that it is the round trip where nobody has set a price: `w * RTT +
//! half(u) + half(v)`. *Half* is what a node asks for one more link at its end. The weight w is 1,
//! but between nodes of one *provider* what their operators say that a round trip inside costs. An
//! operator may also set the whole cost of links to one peer; of two such values the larger counts,
//! before all else. Bounds and slacks are of round trips alone, whatever they cost.
//!
//! What both ends of a link pay is reckoned by the child. For that, nodes tell their prices, where
//! they have any, in standings, to their children, and in what gossip says of others.
//!
//! Source: Opus 3.1: link costs are arbitrary, and change.

use std::collections::BTreeMap;

use opus_core::{NodeId, pack, packed};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{
    command::Inside,
    local::Local,
    member::{Member, Parent},
    wire::RTT_US_MAX,
};

/// Peers with a cost of their own. Overflow: a further one is passed over.
pub const LINKS_MAX: usize = 1_024;
/// Ten seconds: half of a link beyond that says "never", and so does this.
pub const HALF_US_MAX: u32 = 10_000_000;
/// No link costs more than the longest round trip.
pub const COST_US_MAX: u32 = RTT_US_MAX;
/// What a round trip inside a provider may cost, thousandths of one outside.
pub const INSIDE_PERMILLE: std::ops::RangeInclusive<u32> = 1..=10_000;
/// A cost that moved by less than this share is no news to those below.
const NEWS_SHARE: u32 = 10;

/// What a node tells of its price. Nothing is told where it has none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Price {
    /// For one more link at its end, microseconds.
    pub half_us: u32,
    /// Its provider, [`Inside::label`]; 0: none.
    pub provider: u32,
    /// What its operator says that a link to the receiver costs, microseconds. Nobody else's word
    /// on that counts.
    pub link_us: Option<u32>,
}

/// The prices of this node, for all overlays.
#[derive(Clone, Debug, Default)]
pub(crate) struct Prices {
    half_us: u32,
    /// Added to `half_us` while the uplink is busy.
    surcharge_us: u32,
    inside: Option<Inside>,
    /// At most [`LINKS_MAX`].
    links: BTreeMap<NodeId, u32>,
}

/// The edge above a member as far as its cost goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Link {
    rtt_us: u32,
    /// Of a round trip, thousandths.
    weight_permille: u32,
    /// Of both ends together.
    halves_us: u32,
    /// What either operator says instead.
    set_us: Option<u32>,
}

packed!(Price {
    half_us,
    provider,
    link_us,
});

/// Many entries of one gossip carry a price: without names it takes a dozen bytes.
impl Serialize for Price {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        pack::serialize(self, to)
    }
}

impl<'de> Deserialize<'de> for Price {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        pack::deserialize(from)
    }
}

impl Price {
    /// Within what a message may say.
    pub(crate) fn clamped(self) -> Self {
        Self {
            half_us: self.half_us.min(HALF_US_MAX),
            provider: self.provider,
            link_us: self.link_us.map(|us| us.clamp(1, COST_US_MAX)),
        }
    }

    /// The same as others may pass it on.
    pub(crate) fn hearsay(self) -> Self {
        Self {
            link_us: None,
            ..self
        }
    }

    /// As it is told: nothing if there is nothing to tell.
    pub(crate) fn told(self) -> Option<Self> {
        (self != Self::default()).then_some(self)
    }
}

impl Prices {
    /// Sets what one more link at this end costs.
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
    pub(crate) fn set_inside(&mut self, inside: Option<Inside>) {
        self.inside = inside.map(|inside| Inside {
            label: inside.label.max(1),
            permille: inside
                .permille
                .clamp(*INSIDE_PERMILLE.start(), *INSIDE_PERMILLE.end()),
        });
    }

    /// Sets the cost of links to `peer`; `None`: it follows from the delay again.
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

    /// What `peer` is told.
    pub(crate) fn told(&self, peer: NodeId) -> Option<Price> {
        let price = Price {
            half_us: self.half_us(),
            provider: self.inside.map_or(0, |inside| inside.label),
            link_us: self.links.get(&peer).copied(),
        };
        price.told()
    }

    /// What a link of round trip `rtt_us` to `peer` costs, who told `theirs`.
    pub(crate) fn cost_us(&self, peer: NodeId, theirs: Price, rtt_us: u32) -> u32 {
        let inside = self.inside.filter(|ours| ours.label == theirs.provider);
        let link = Link {
            rtt_us,
            weight_permille: inside.map_or(1_000, |inside| inside.permille),
            halves_us: self.half_us() + theirs.half_us,
            set_us: self.links.get(&peer).copied().max(theirs.link_us),
        };
        cost_us(link)
    }
}

impl Parent {
    /// What the edge to this parent costs.
    pub(crate) fn cost_us(&self, local: &Local) -> u32 {
        let prices = &local.prices;
        prices.cost_us(self.contact.id, self.price, self.rtt_us)
    }
}

impl Member {
    /// What the edge to the parent costs, if not what its round trip says: for those below.
    pub(crate) fn edge_told_us(&self, local: &Local) -> Option<u32> {
        let parent = self.parent.as_ref()?;
        Some(parent.cost_us(local)).filter(|&us| us != parent.rtt_us)
    }

    /// Takes over what the parent says of its price and of the edge above it.
    pub(crate) fn on_parents_price(
        &mut self,
        local: &mut Local,
        price: Option<Price>,
        edge_us: Option<u32>,
    ) {
        let Some(parent) = &mut self.parent else {
            return;
        };
        if is_news(parent.edge_us, edge_us) {
            parent.edge_us = edge_us;
            self.path_serial = self.path_serial.wrapping_add(1);
        }
        let price = price.unwrap_or_default();
        if std::mem::replace(&mut parent.price, price) != price {
            self.reconsider(local);
        }
    }

    /// The prices of this node are others: those below hear at once, the others by gossip.
    pub(crate) fn on_prices(&mut self, local: &mut Local) {
        self.reconsider(local);
        self.beat_children(local);
    }

    /// Some link costs more or less than before: this member looks around like one that moved.
    fn reconsider(&mut self, local: &mut Local) {
        self.idle = 0;
        self.hurry(local, 0);
    }
}

#[cfg(test)]
impl Price {
    /// Any numbers.
    pub(crate) fn any(rng: &mut opus_core::Rng) -> Self {
        use rand::RngExt as _;
        Self {
            half_us: rng.random(),
            provider: rng.random(),
            link_us: Some(rng.random()),
        }
    }
}

/// The larger of what operators say; else the weighted round trip and both halves.
fn cost_us(link: Link) -> u32 {
    if let Some(us) = link.set_us {
        return us;
    }
    let weighed_us = u64::from(link.rtt_us) * u64::from(link.weight_permille) / 1_000;
    let sum_us = weighed_us.saturating_add(link.halves_us.into()).max(1);
    u32::try_from(sum_us).unwrap_or(u32::MAX).min(COST_US_MAX)
}

/// Whether those below should hear of another cost.
fn is_news(known_us: Option<u32>, us: Option<u32>) -> bool {
    match (known_us, us) {
        (Some(known_us), Some(us)) => known_us.abs_diff(us) > known_us / NEWS_SHARE,
        (None, None) => false,
        (Some(_), None) | (None, Some(_)) => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: u32 = 7;

    fn cost(prices: &Prices, theirs: Price, rtt_us: u32) -> u32 {
        prices.cost_us(NodeId::from_index(PEER), theirs, rtt_us)
    }

    #[test]
    fn without_prices_a_link_costs_its_round_trip() {
        let prices = Prices::default();
        for rtt_us in [1, 999, RTT_US_MAX] {
            assert_eq!(cost(&prices, Price::default(), rtt_us), rtt_us);
        }
        assert_eq!(prices.told(NodeId::from_index(PEER)), None);
    }

    #[test]
    fn both_halves_are_paid_and_inside_a_provider_less_for_the_way() {
        let mut prices = Prices::default();
        prices.set_half(500);
        prices.set_inside(Some(Inside {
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
        prices.set_inside(None);
        assert_eq!(cost(&prices, theirs(0), 10_000), 10_570);
    }

    #[test]
    fn the_larger_of_what_operators_say_counts_before_all_else() {
        let mut prices = Prices::default();
        prices.set_half(500);
        let theirs = Price {
            link_us: Some(40),
            ..Price::default()
        };
        assert_eq!(cost(&prices, theirs, 10_000), 40);
        prices.set_link(NodeId::from_index(PEER), Some(90));
        assert_eq!(cost(&prices, theirs, 10_000), 90);
        assert_eq!(cost(&prices, theirs.hearsay(), 10_000), 90);
        prices.set_link(NodeId::from_index(PEER), None);
        assert_eq!(cost(&prices, Price::default(), 10_000), 10_500);
    }

    #[test]
    fn prices_beyond_the_limits_are_those_limits_and_the_table_is_bounded() {
        let mut prices = Prices::default();
        prices.set_half(u32::MAX);
        prices.set_inside(Some(Inside {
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
        assert_eq!(cost(&prices, theirs.hearsay(), RTT_US_MAX), COST_US_MAX);
        assert_eq!(cost(&prices, theirs.hearsay(), 1), 2 * HALF_US_MAX + 10);
        for index in 0..2_000 {
            prices.set_link(NodeId::from_index(index), Some(5));
        }
        assert_eq!(prices.links.len(), LINKS_MAX);
        prices.set_link(NodeId::from_index(0), Some(6));
        assert_eq!(prices.links[&NodeId::from_index(0)], 6);
    }

    #[test]
    fn small_changes_are_no_news() {
        assert!(!is_news(None, None));
        assert!(!is_news(Some(100), Some(110)));
        assert!(is_news(Some(100), Some(111)));
        assert!(is_news(Some(100), None));
    }
}
