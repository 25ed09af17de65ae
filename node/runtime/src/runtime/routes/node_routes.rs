//! The replicas at one node, as this node's clients see them.

use std::net::IpAddr;

use opus_core::Rng;
use opus_site::routes::{ListedPort, Listing, Port, Replica, draw, split};

/// How this node's clients reach the replicas at one node without a tunnel.
#[derive(Clone, Debug)]
pub struct NodeRoutes {
    /// The ports that have a usable address.
    pub(super) ports: Vec<ListedPort>,
    /// The addresses of the node, whether or not a replica listens there.
    pub(super) ips: Vec<IpAddr>,
    /// Whether a replica has an address or a URL.
    pub(super) is_direct: bool,
    /// The replicas that have an address or a URL, or else one that stands for all. Never empty.
    siblings: Vec<Sibling>,
}

/// One of the replicas at a node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sibling {
    /// Its number at its node.
    pub(super) index: u8,
    /// Its fraction of the node's clients.
    pub(super) share: f32,
    load_level: u8,
}

impl NodeRoutes {
    pub(super) fn new(replica: &Replica, ports: Vec<ListedPort>, ips: Vec<IpAddr>) -> Self {
        let offers = &replica.offers;
        let with_url = offers.iter().filter(|(_, offer)| offer.url.is_some());
        let listed = ports.iter().map(|port| port.replica);
        let mut indices: Vec<u8> = listed.chain(with_url.map(|(index, _)| index)).collect();
        indices.sort_unstable();
        indices.dedup();
        let is_direct = !indices.is_empty();
        if !is_direct {
            indices.push(offers.iter().next().map_or(0, |(index, _)| index));
        }
        let capacity = |&index: &u8| offers.get(index).and_then(|offer| offer.capacity);
        let shares = split(&indices.iter().map(capacity).collect::<Vec<_>>());
        let listing = replica.listing.as_ref().and_then(Listing::ports);
        let sibling = |(index, share)| {
            let port = listing.iter().flatten().find(|port| port.replica == index);
            let load_level = port.map_or(0, |port| port.load_level);
            Sibling {
                index,
                share,
                load_level,
            }
        };
        let siblings = indices.into_iter().zip(shares).map(sibling).collect();
        Self {
            ports,
            ips,
            is_direct,
            siblings,
        }
    }

    /// The numbers of the replicas.
    pub fn indices(&self) -> impl Iterator<Item = u8> {
        self.siblings.iter().map(|sibling| sibling.index)
    }

    /// The ports of one replica, each with its addresses.
    pub fn ports_of(&self, index: u8) -> Vec<(Port, Vec<IpAddr>)> {
        let ports = self.ports.iter().filter(|it| it.replica == index);
        ports.map(|it| (it.port, it.ips.clone())).collect()
    }

    /// The replicas by ascending load level, and within a level drawn by their shares.
    pub(super) fn least_busy_first(&self, rng: &mut Rng) -> Vec<Sibling> {
        let mut siblings = self.siblings.clone();
        if siblings.len() > 1 {
            let shares: Vec<f32> = siblings.iter().map(|sibling| sibling.share).collect();
            let drawn = draw(&shares, shares.len(), rng).into_iter();
            siblings = drawn.map(|at| self.siblings[at]).collect();
            siblings.sort_by_key(|sibling| sibling.load_level);
        }
        siblings
    }
}

#[cfg(test)]
mod tests {
    use opus_core::{Contact, NodeId, Seed};
    use opus_site::routes::{Offer, Offers, Serving};

    use super::*;

    #[test]
    fn draws_replicas_without_addresses_by_capacity_if_they_have_urls() {
        let offer = |capacity, url: Option<&str>| Offer {
            capacity: Some(capacity),
            url: url.map(str::to_owned),
        };
        let offers = [offer(1, Some("a")), offer(9, None), offer(3, Some("c"))];
        let serving = Serving {
            offers: Offers::new((0..).zip(offers)),
            ..Serving::default()
        };
        let replica = Replica::new(Contact::bare(NodeId::from_index(1)), None, &serving);
        let routes = NodeRoutes::new(&replica, Vec::new(), Vec::new());
        assert!(routes.is_direct && routes.indices().eq([0, 2]));
        let mut rng = Seed::new(1).rng();
        let large = (0..4_000).filter(|_| routes.least_busy_first(&mut rng)[0].index == 2);
        assert!((2_900..3_100).contains(&large.count()));
    }
}
