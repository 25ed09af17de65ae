//! Failure probabilities of links.

use crate::network::Network;

/// The failure probabilities of all links.
#[derive(Debug)]
pub(super) struct Risks {
    /// Probability that a send fails, shared risks included.
    pub(super) miss: Vec<f64>,
}

impl Risks {
    pub(super) fn new(network: &Network) -> Self {
        let links = 0..network.links().len();
        Self {
            miss: links.map(|link| network.miss(link)).collect(),
        }
    }

    /// Outage of the groups that both links are in.
    pub(super) fn shared(network: &Network, one: usize, other: usize) -> f64 {
        let links = network.links();
        let is_shared = |group: &&usize| links[other].groups.binary_search(group).is_ok();
        let shared = links[one].groups.iter().filter(is_shared);
        shared.map(|&group| network.groups()[group]).sum()
    }
}
