//! *Listed* flows, whose pieces all members know beforehand: see `Crowd::set_sizes`.
//!
//! Members may hold most pieces already, and the driver's wire carries only requested ones. The
//! source therefore cannot deal. It *withholds* each piece that it has just granted, and members
//! request from it only the pieces that no dependable partner offers.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{NodeId, Time};

use crate::{flow::CrowdFlow, partner::Partner, set::PieceSet};

/// The source withholds a piece for this time, in which its receiver gets and offers it.
const WITHHELD: Duration = Duration::from_secs(5);
/// Partners spare the source nothing if it is this many times faster than all of them together.
/// Windows stand for rates, and the largest one for 70 Mbit/s, so 9 Mbit/s always suffice.
const LEAD_MAX: usize = 8;

/// Decides whether the source sends piece `number` of `flow` to a member. One that `is_alone`
/// cannot get it elsewhere.
pub(super) fn grant(
    now: Time,
    to: NodeId,
    is_alone: bool,
    flow: &mut CrowdFlow,
    number: u64,
) -> bool {
    let withheld = flow.listing.withheld.get(&number);
    let is_granted =
        flow.can_serve(number) && (is_alone || withheld.is_none_or(|&(_, until)| until <= now));

    if is_granted {
        flow.listing.withheld.insert(number, (to, now + WITHHELD));
    }
    is_granted
}

/// The pieces of `flow` that are held and not withheld.
pub(super) fn grantable(now: Time, flow: &mut CrowdFlow) -> PieceSet {
    flow.listing.withheld.retain(|_, (_, until)| now < *until);

    let mut offers = flow.held.clone();
    for &number in flow.listing.withheld.keys() {
        offers.remove(&(number..number + 1));
    }
    offers
}

/// The offers whose pieces are not requested from `peer`. Empty unless `peer` is the source of the
/// listed `flow`.
pub(super) fn spared_offers<'a>(
    partners: &'a BTreeMap<NodeId, Partner>,
    tag: u64,
    flow: &CrowdFlow,
    peer: NodeId,
) -> Vec<&'a PieceSet> {
    if !flow.is_listed() || peer != flow.source {
        return Vec::new();
    }

    let dependable = partners.iter().filter(|&(&other, partner)| {
        let supply = &partner.supply;
        let has_announced = partner.announcement(tag).is_some();
        other != peer && has_announced && supply.is_reliable() && !supply.is_refusing()
    });
    // A window shows the rate of a link only once it has filled that.
    let supplies = dependable
        .clone()
        .map(|(_, other)| other.supply.window().filled());
    let together = supplies.sum::<Option<usize>>();
    if together.is_some_and(|bytes| LEAD_MAX * bytes < partners[&peer].supply.window().limit()) {
        return Vec::new();
    }

    dependable
        .filter_map(|(_, partner)| Some(&partner.announcement(tag)?.offers))
        .collect()
}
