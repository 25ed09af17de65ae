//! *Listed* flows, whose pieces all members know beforehand: see [`Crowd::set_sizes`].
//!
//! Members may hold most pieces already, and the driver's wire carries only requested ones. The
//! source therefore cannot deal. It *withholds* each piece that it has just granted, and members
//! request from it only the pieces that no dependable partner offers.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{NodeId, Time};

use super::Crowd;
use crate::{command::PieceId, flow::CrowdFlow, partner::Partner, set::PieceSet};

/// The source withholds a piece for this time, in which its receiver gets and offers it.
const WITHHELD: Duration = Duration::from_secs(5);
/// A partner whose answers take longer spares the source nothing.
const LATENCY_MAX: Duration = Duration::from_secs(8);

impl Crowd {
    /// Decides on any member's request for a piece of a listed flow. Returns whether to send it.
    pub fn grant(&mut self, now: Time, piece: PieceId) -> bool {
        let Some(flow) = self.flows.get_mut(&piece.flow) else {
            return false;
        };

        let withheld_until = flow.withheld.get(&piece.number);
        let is_granted =
            flow.can_serve(piece.number) && withheld_until.is_none_or(|&until| until <= now);
        if is_granted && flow.source == self.me {
            flow.withheld.insert(piece.number, now + WITHHELD);
        }
        is_granted
    }

    /// The pieces of a listed `flow` that [`Crowd::grant`] would grant.
    pub fn grantable(&mut self, now: Time, flow: u64) -> PieceSet {
        let Some(flow) = self.flows.get_mut(&flow) else {
            return PieceSet::default();
        };
        flow.withheld.retain(|_, until| now < *until);

        let mut offers = flow.held.clone();
        for &number in flow.withheld.keys() {
            offers.remove(&(number..number + 1));
        }
        offers
    }

    /// Handles a refusal by the source of a listed flow, and returns whether it is one. Another
    /// member was first to request the piece, so the source needs no pause.
    pub(super) fn on_withheld(&mut self, from: NodeId, piece: PieceId) -> bool {
        let flow = self.flows.get(&piece.flow);
        let is_source = flow.is_some_and(|flow| flow.is_listed() && flow.source == from);
        let (true, Some(source)) = (is_source, self.partners.get_mut(&from)) else {
            return false;
        };

        if let Some(request) = source.supply.withdraw(piece) {
            if let Some((_, latest)) = source.announcements.get_mut(&piece.flow) {
                latest.offers.remove(&(piece.number..piece.number + 1));
            }
            self.reopen(&request);
        }
        true
    }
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
        other != peer
            && supply.is_reliable()
            && !supply.is_refusing()
            && supply.latency < LATENCY_MAX
    });
    dependable
        .filter_map(|(_, partner)| Some(&partner.announcement(tag)?.offers))
        .collect()
}
