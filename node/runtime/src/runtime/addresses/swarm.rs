//! The addresses that the swarm holds: those it listens on, and the confirmed ones.

use std::collections::BTreeSet;

use libp2p::Multiaddr;
use opus_transport::net::addr::{Reach, Stack, is_global, is_relayed, reach_of};

use crate::runtime::ctx::RuntimeCtx;

/// Replaces the confirmed addresses other than circuits. Returns whether they have changed.
pub(super) fn set_external_addresses(ctx: &mut RuntimeCtx, wanted: &BTreeSet<Multiaddr>) -> bool {
    let direct = ctx.swarm.external_addresses().filter(|at| !is_relayed(at));
    let before: BTreeSet<Multiaddr> = direct.cloned().collect();
    for address in before.difference(wanted) {
        ctx.swarm.remove_external_address(address);
    }
    for address in wanted.difference(&before) {
        ctx.swarm.add_external_address(address.clone());
    }
    *wanted != before
}

/// Whether this node listens on an address of the family that may lead to the internet.
pub(super) fn has_family(ctx: &RuntimeCtx, is_v6: bool) -> bool {
    ctx.swarm.listeners().any(|at| {
        let is_routed = is_global(at) || (!is_v6 && reach_of(at) == Some(Reach::Private));
        is_routed && Stack::of(at).is_some_and(|it| it.is_v6 == is_v6)
    })
}
