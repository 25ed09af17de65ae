//! Adds edges by offer and reply.
//!
//! Both ends look for a detour first: the offering end in its own table, the receiver in both. If a
//! lost message leaves an edge at only one end, the other end answers its next update with
//! [`MeshMessage::Gone`].

use std::time::Duration;

use opus_core::{Backoff, NodeId};
use rand::RngExt;

use super::{
    Spanner,
    ctx::MeshCtx,
    request::RequestKind,
    rule,
    table::PathCache,
    wire::{Distance, EdgeDecision, EdgeOffer, EdgeReply, MeshMessage},
};
use crate::{config, local::Local};

/// Maximum age of a measurement for an offer to a peer without a mesh path. After that, the peer
/// may have failed. A live peer reconnects through its own offers or the tree.
const FRESH: Duration = Duration::from_secs(30);

/// Minimum time between two spare edges to one peer, in case it drops them again.
const SPARE_PAUSE: Duration = Duration::from_secs(120);

impl Spanner {
    /// Offers an edge to the closest measured peer that needs one. Returns whether there was one.
    pub(super) fn offer_edge(&mut self, cx: &mut MeshCtx<'_>) -> bool {
        if self.offers_left == 0 || self.neighbours.is_full() {
            return false;
        }
        let Some((rtt_us, target)) = self.closest_unserved(cx.local) else {
            return false;
        };
        self.offers_left -= 1;
        // Without edges, empty lists show the receiver that any path in its table is outdated.
        // They also make it accept a spare edge.
        let (ball, marks) = if self.neighbours.is_empty() || self.connects_all {
            (Vec::new(), Vec::new())
        } else {
            (self.detour_distances(target, rtt_us), self.landmarks.all())
        };
        let serial = self
            .request
            .begin(cx.local, RequestKind::Add, target, rtt_us);
        let offer = EdgeOffer {
            serial,
            rtt_us,
            ball,
            marks,
        };
        cx.send(target, MeshMessage::Offer(offer));
        true
    }

    pub(super) fn on_offer(&mut self, cx: &mut MeshCtx<'_>, from: NodeId, offer: &EdgeOffer) {
        // A local measurement is more trustworthy than the sender's.
        let rtt_us = self
            .measured
            .get(from)
            .map_or(offer.rtt_us, |peer| peer.rtt_us);
        let answer = match self.shortest_detour_us(from, rtt_us, offer) {
            _ if self.neighbours.contains(from) => EdgeDecision::Accept,
            _ if !self.neighbours.allows(from) => EdgeDecision::Full,
            Some(us) if us <= rule::allowed_us(self.k_milli, rtt_us) => EdgeDecision::Detour(us),
            Some(_) | None if self.neighbours.is_full() => EdgeDecision::Full,
            Some(_) | None => EdgeDecision::Accept,
        };
        if answer == EdgeDecision::Accept {
            self.neighbours.reset(cx.local, from, rtt_us);
            self.add_edge(cx, from, rtt_us);
        }
        let serial = offer.serial;
        cx.send(from, MeshMessage::Verdict(EdgeReply { serial, answer }));
    }

    pub(super) fn on_offer_reply(&mut self, cx: &mut MeshCtx<'_>, from: NodeId, reply: EdgeReply) {
        if !self.request.on_reply(RequestKind::Add, from, reply.serial)
            || !self.neighbours.allows(from)
        {
            // The offer was abandoned, so the other end must remove the edge again.
            if reply.answer == EdgeDecision::Accept && !self.neighbours.contains(from) {
                cx.send(from, MeshMessage::Gone);
            }
            return;
        }
        let peer = self.measured.get(from).copied();
        let pause_ticks = match reply.answer {
            EdgeDecision::Accept => None,
            EdgeDecision::Detour(_) => {
                let refusals = peer.map_or(0, |peer| peer.refusals);
                let first: u32 = cx.local.rng.random_range(10..=14);
                Some(Backoff::new(first, 16 * first).nth(refusals))
            }
            EdgeDecision::Full => Some(cx.local.rng.random_range(3..=6)),
            EdgeDecision::NotMember => Some(24),
        };
        let Some(peer) = peer else {
            return;
        };
        if let Some(ticks) = pause_ticks {
            self.measured
                .on_refused(from, cx.local.now + config::TICK * ticks);
        } else {
            self.measured.on_accepted(from);
            if self.connects_all {
                self.measured.defer(from, cx.local.now + SPARE_PAUSE);
            }
            self.add_edge(cx, from, peer.rtt_us);
        }
        self.step(cx);
    }

    /// RTT and id of the closest eligible peer that has no path within the bound.
    fn closest_unserved(&mut self, local: &Local) -> Option<(u32, NodeId)> {
        let threshold_us = self.threshold_us(local);
        let shape = self.table.shape();
        let paths = self.table.paths();
        let exempt = self
            .tree_parent
            .filter(|id| paths.us(id.folded()).is_none());
        let mut eligible: Vec<(u32, NodeId)> = self
            .measured
            .iter()
            .filter(|&(id, peer)| {
                let is_alive = peer.at + FRESH > local.now || paths.us(id.folded()).is_some();
                (exempt == Some(id) || is_alive && peer.rtt_us <= threshold_us)
                    && peer.needs_check(local.now, shape)
                    && !self.neighbours.contains(id)
                    && self.neighbours.allows(id)
            })
            .map(|(id, peer)| (peer.rtt_us, id))
            .collect();
        eligible.sort_unstable();

        if self.connects_all {
            return eligible.first().copied();
        }
        let mut cache = PathCache::default();
        eligible.into_iter().find(|&(rtt_us, id)| {
            let allowed_us = rule::allowed_us(self.k_milli, rtt_us);
            let cached_us = cache.us(&mut self.table, id.folded(), rtt_us);
            let is_served = cached_us.is_some_and(|us| us <= allowed_us)
                || self.table.has_path(id.folded(), rtt_us, allowed_us);
            if is_served {
                self.measured.mark_served(id, shape);
            }
            !is_served
        })
    }

    /// Length of the shortest detour to the sender of `offer` that the two ends know together.
    fn shortest_detour_us(&mut self, from: NodeId, rtt_us: u32, offer: &EdgeOffer) -> Option<u32> {
        let via_tables = if offer.ball.is_empty() {
            // The sender has no edges, whatever the local table contains.
            None
        } else {
            let paths = self.detour_paths(from, rtt_us);
            let via = |&Distance(id, us): &Distance| Some(paths.us(id)?.saturating_add(us));
            offer
                .ball
                .iter()
                .filter_map(via)
                .chain(paths.us(from.folded()))
                .min()
        };
        let via_landmarks = self
            .landmarks
            .path_us(&offer.marks)
            .filter(|_| self.table.is_partial());
        via_tables.into_iter().chain(via_landmarks).min()
    }
}
