//! Chooses the pairs to measure for the spanner.
//!
//! Besides the probe requests that coordinates suggest, a member measures random members, and close
//! members that its table cannot reach.

use opus_core::{Contact, NodeId};

use super::{
    Spanner,
    ctx::MeshCtx,
    probe_requests::ProbeSearch,
    wire::{MeshMessage, ProbeRequest},
};
use crate::{config, ctx::Ctx, discovery::Discovery};

/// Number of initial ticks that each measure a random member.
const SAMPLE_TICKS: u32 = 24;

/// Ticks between two random measurements after that.
const SAMPLE_INTERVAL_TICKS: u32 = 10;

/// Number of close members that an isolated member, or one of a small group, measures at once.
const RECONNECT_PROBES: usize = 4;

impl Spanner {
    /// Measures a random member if one is due, and the closest member without a path.
    pub(super) fn probe(&mut self, cx: &mut Ctx<'_>, known: &Discovery) {
        if cx.local.rtts.outstanding() >= config::PROBES_OPEN_MAX {
            return;
        }
        if (self.ticks < SAMPLE_TICKS || self.ticks.is_multiple_of(SAMPLE_INTERVAL_TICKS))
            && let Some(contact) = known.draw(&mut cx.local.rng)
            && !self.measured.contains(contact.id)
        {
            cx.measure(contact);
        }
        let threshold_us = self.threshold_us(cx.local);
        let ranked = known.ranked(cx);
        let paths = self.table.paths();
        let unreached = ranked
            .iter()
            .filter(|it| !it.measured && !self.measured.contains(it.id))
            .find(|it| it.rtt_us <= threshold_us && paths.us(it.id.folded()).is_none());
        if let Some(peer) = unreached.and_then(|it| known.peer(it.id)) {
            cx.measure(&peer.contact);
        }
    }

    /// Measures all known members of a small group.
    pub(super) fn probe_all(&self, cx: &mut Ctx<'_>, known: &Discovery) {
        let ranked = known.ranked(cx);
        let unmeasured: Vec<_> = ranked
            .iter()
            .filter(|it| !self.measured.contains(it.id))
            .filter(|it| !cx.local.rtts.unreachable(cx.local.now, it.id))
            .filter_map(|it| known.peer(it.id))
            .take(RECONNECT_PROBES)
            .collect();
        for peer in unmeasured {
            cx.local.measure_again(cx.tree.overlay(), &peer.contact);
        }
    }

    /// Measures the closest members again if the last edge is gone.
    ///
    /// An isolated member receives no updates, and the peers that it measured earlier may have
    /// failed too. It offers an edge to the first peer that answers.
    pub(super) fn probe_if_isolated(&self, cx: &mut Ctx<'_>, known: &Discovery) {
        if !self.neighbours.is_isolated() {
            return;
        }
        let ranked = known.ranked(cx);
        let closest: Vec<_> = ranked
            .iter()
            .filter(|it| !cx.local.rtts.unreachable(cx.local.now, it.id))
            .filter_map(|it| known.peer(it.id))
            .take(RECONNECT_PROBES)
            .collect();
        for peer in closest {
            // Each failed dial leads here, and a peer penalises more than a few pings a second.
            let last = self.measured.get(peer.contact.id);
            if last.is_none_or(|it| it.at + config::TICK / 2 <= cx.local.now) {
                cx.local.measure_again(cx.tree.overlay(), &peer.contact);
            }
        }
    }

    /// Asks the members that most likely need an edge to measure this member.
    pub(super) fn request_probes(&mut self, cx: &mut MeshCtx<'_>) {
        let Some(position) = cx.local.position else {
            return;
        };
        let search = ProbeSearch {
            now: cx.local.now,
            tick: self.ticks,
            me: self.me,
            position,
            k_milli: self.k_milli,
            threshold_us: self.threshold_us(cx.local),
        };
        for route in self
            .probe_requests
            .select(&search, &mut self.table, &self.measured)
        {
            let contact = Contact {
                id: cx.local.id,
                hint: cx.local.hint.clone(),
            };
            self.forward_probe_request(
                cx,
                ProbeRequest {
                    contact,
                    route,
                    at: 0,
                },
            );
        }
    }

    /// Forwards a probe request, or measures its origin if this member is the destination.
    pub(super) fn on_probe_request(
        &mut self,
        cx: &mut MeshCtx<'_>,
        from: NodeId,
        request: ProbeRequest,
    ) {
        let at = usize::from(request.at);
        if request.route.get(at) != Some(&self.me) || !self.neighbours.contains(from) {
            return;
        }
        let origin = request.contact.id;
        if at + 1 < request.route.len() {
            self.forward_probe_request(cx, request);
        } else if !self.measured.contains(origin)
            && self.probe_requests.grant(cx.local.now, origin.folded())
        {
            cx.measure(&request.contact);
        }
    }

    fn forward_probe_request(&self, cx: &mut MeshCtx<'_>, mut request: ProbeRequest) {
        let next = usize::from(request.at) + 1;
        if let Some((peer, _)) = self.neighbours.on_route(&request.route, next) {
            request.at += 1;
            cx.send(peer, MeshMessage::Meet(request));
        }
    }
}
