//! The IP addresses that lead to this node, or to its router.

use std::{collections::BTreeSet, net::IpAddr};

use super::Core;
use crate::runtime::routes::ips_of;

impl Core {
    /// The addresses at which this node listens or was reached, and those at which any peer sees
    /// it. A peer can lie, so these serve only to refuse something.
    pub fn apparent_ips(&self) -> BTreeSet<IpAddr> {
        let observed = self.ctx.peers.observed().into_keys();
        let external = ips_of(self.ctx.swarm.external_addresses());
        let known = ips_of(&self.addresses()).into_iter().chain(external);
        known.chain(observed).map(|ip| ip.to_canonical()).collect()
    }
}
