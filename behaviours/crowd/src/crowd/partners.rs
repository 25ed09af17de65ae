//! Partnerships: their beginning, their upkeep and their end.

use std::time::Duration;

use opus_core::{Contact, NodeId, Time};

use super::{Crowd, UPKEEP_INTERVAL, set_earliest};
use crate::{
    command::{Output, PartnerCandidate, PieceId},
    partner::Partner,
    search::Avoidance,
    wire::{Feeding, Standing},
};

/// Serving partners that a member seeks. A source seeks twice as many, and all accept twice as many
/// as they seek, besides their neighbours.
const SOUGHT: usize = 12;
/// Time for the answer to a greeting.
const GREETING_TIMEOUT: Duration = Duration::from_secs(3);
/// The time that a node has to find partners, before it counts as alone.
const SETTLING_TIME: Duration = Duration::from_secs(1);
/// The time that a new partner has to deliver, before it may have to make way.
const PROBATION: Duration = Duration::from_secs(5);
/// A file is stalled if its next piece has been missing for this long.
const STALLED_AFTER: Duration = Duration::from_secs(2);
/// From this time on, the next piece of a file goes before rare ones.
const URGENT_AFTER: Duration = Duration::from_millis(500);

impl Crowd {
    /// Sets whether this node dials for further partners.
    pub fn set_seeking(&mut self, now: Time, is_seeking: bool) {
        if std::mem::replace(&mut self.search.is_seeking, is_seeking) != is_seeking && is_seeking {
            self.timers.rotate_at = now + self.bulk.rotation();
            self.timers.settles_at = Some(now + SETTLING_TIME);
            self.review_company();
            self.search.hasten(now);
            self.sample(now);
        }
    }

    /// Sets the members that must be partners, because this node may be their only path.
    pub fn set_neighbours(&mut self, now: Time, neighbours: impl IntoIterator<Item = NodeId>) {
        let before = std::mem::replace(&mut self.neighbours, neighbours.into_iter().collect());
        for &peer in self.neighbours.difference(&before) {
            if !self.partners.contains_key(&peer) {
                self.outputs.push_back(Output::Hold(Contact::bare(peer)));
            }
        }
        for &peer in before.difference(&self.neighbours) {
            if !self.partners.contains_key(&peer) {
                self.outputs.push_back(Output::Release(peer));
            }
        }
        self.arm_upkeep(now);
    }

    /// Dials some of the members that answer an [`Output::Sample`].
    pub fn on_candidates(&mut self, now: Time, mut candidates: Vec<PartnerCandidate>) {
        candidates.retain(|candidate| {
            let peer = candidate.contact.id;
            peer != self.me && !self.partners.contains_key(&peer)
        });
        if !self.search.is_seeking {
            return;
        }

        // Only the source is sure to have what no partner offers.
        let is_source = |candidate: &&PartnerCandidate| self.is_source(candidate.contact.id);
        let sources = candidates.iter().filter(is_source).cloned();
        let sources: Vec<_> = sources.filter(|_| self.standing.is_stalled).collect();
        let mut chosen = self.search.choose(now, sources, 1, 0, &mut self.rng);

        // Other members dial this one too, so it makes up only half of the difference.
        let serving = self.suppliers_count();
        let missing = self.sought().saturating_sub(serving + self.search.dials());
        let free = self
            .accepted()
            .saturating_sub(self.partners.len() + self.search.dials());
        let count = missing.div_ceil(2).min(free);
        chosen.extend(
            self.search
                .choose(now, candidates, count, serving, &mut self.rng),
        );

        self.outputs.extend(chosen.into_iter().map(Output::Hold));
        self.arm_upkeep(now);
    }

    /// Reports a usable link to `peer`, and greets it if it is wanted. `is_local`: the link avoids
    /// this node's line.
    pub fn on_connected(&mut self, now: Time, peer: NodeId, is_local: bool) {
        let is_wanted = self.search.on_connected(now, peer) || self.neighbours.contains(&peer);
        if is_wanted && !self.partners.contains_key(&peer) {
            self.add_partner(now, peer, is_local);
        }
    }

    /// Reports that the link to `peer` has closed, with all that was on its way.
    pub fn on_disconnected(&mut self, now: Time, peer: NodeId) {
        for flow in self.flows.values_mut() {
            flow.listing
                .withheld
                .retain(|_, (receiver, _)| *receiver != peer);
        }
        self.remove_partner(now, peer);
    }

    /// Sets the measured round trip to a partner.
    pub fn set_rtt(&mut self, peer: NodeId, rtt: Duration) {
        if let Some(partner) = self.partners.get_mut(&peer) {
            partner.set_rtt(rtt);
        }
    }

    /// Sets the time that a message to a partner waits behind pieces, if they share one stream.
    pub fn set_request_wait(&mut self, peer: NodeId, wait: Duration) {
        if let Some(partner) = self.partners.get_mut(&peer) {
            partner.request_wait = wait;
        }
    }

    /// Ends the partnership with a member that has misbehaved or lost its permit.
    pub fn expel(&mut self, now: Time, peer: NodeId) {
        self.part(now, peer, Avoidance::Failed);
    }

    /// Ends all partnerships and dials.
    pub fn disband(&mut self, now: Time) {
        self.search.is_seeking = false;
        self.set_neighbours(now, []);
        for peer in self.partners.keys().copied().collect::<Vec<_>>() {
            self.outputs.push_back(Output::Farewell(peer));
            self.remove_partner(now, peer);
        }
        self.outputs
            .extend(self.search.stop().into_iter().map(Output::Release));

        self.standing.feeding = Feeding::Fed;
        if std::mem::take(&mut self.shedding).is_shed() {
            self.outputs.push_back(Output::Shed(false));
        }
    }

    /// Decides on the greeting of a member that is no partner. Returns whether it has become one.
    pub(super) fn admit(
        &mut self,
        now: Time,
        peer: NodeId,
        standing: Standing,
        is_local: bool,
    ) -> bool {
        let is_wanted = self.search.on_connected(now, peer)
            || self.neighbours.contains(&peer)
            || self.is_source(peer);
        let is_full = self.partners.len() >= self.accepted() + self.neighbours.len();
        let makes_way =
            is_full && self.bulk.is_file() && standing.is_stalled && self.is_source(self.me);
        if !is_wanted && (self.search.refuses(now, peer) || (is_full && !makes_way)) {
            self.outputs.push_back(Output::Farewell(peer));
            return false;
        }

        let others = self
            .partners
            .iter()
            .filter(|&(&other, _)| !self.is_kept(other));
        let oldest = others.min_by_key(|(_, partner)| partner.since);
        if let Some((&oldest, _)) = oldest.filter(|_| is_full) {
            self.part(now, oldest, Avoidance::Parted);
        }

        self.outputs.push_back(Output::Hold(Contact::bare(peer)));
        self.add_partner(now, peer, is_local);
        true
    }

    /// Runs the periodic work on partnerships.
    pub(super) fn tend_partners(&mut self, now: Time) {
        for peer in self.search.expire(now) {
            if !self.neighbours.contains(&peer) {
                self.outputs.push_back(Output::Release(peer));
            }
        }

        let is_silent = |(&peer, partner): (&NodeId, &Partner)| {
            let is_overdue = partner.standing.is_none() && partner.since + GREETING_TIMEOUT <= now;
            (is_overdue && !self.neighbours.contains(&peer)).then_some(peer)
        };
        for peer in self
            .partners
            .iter()
            .filter_map(is_silent)
            .collect::<Vec<_>>()
        {
            self.part(now, peer, Avoidance::Silent);
        }

        for &peer in &self.neighbours {
            if !self.partners.contains_key(&peer) && self.search.may_dial(now, peer) {
                self.outputs.push_back(Output::Hold(Contact::bare(peer)));
            }
        }

        self.timers.settles_at.take_if(|at| *at <= now);
        self.review_company();
        self.review_stall(now);
        self.rotate(now);
        if self.search.sample_at <= now {
            self.sample(now);
        }

        let has_members = !self.partners.is_empty() || !self.neighbours.is_empty();
        if self.search.is_seeking || has_members || self.search.dials() > 0 {
            self.arm_upkeep(now);
        }
    }

    /// Ends a partnership, and tells the partner.
    pub(super) fn part(&mut self, now: Time, peer: NodeId, why: Avoidance) {
        if self.partners.contains_key(&peer) {
            self.outputs.push_back(Output::Farewell(peer));
            self.search.avoid(now, peer, why);
            self.remove_partner(now, peer);
        }
    }

    pub(super) fn remove_partner(&mut self, now: Time, peer: NodeId) {
        let Some(partner) = self.partners.remove(&peer) else {
            return;
        };

        for request in partner.supply.requests() {
            self.reopen(request);
        }
        for upload in partner.uploads.iter().filter(|_| !partner.is_local) {
            self.uplink.on_dequeued(upload.bytes);
        }
        for dealer in self
            .flows
            .values_mut()
            .filter_map(|flow| flow.dealer.as_mut())
        {
            dealer.on_partner_gone(now, peer);
        }

        if !self.neighbours.contains(&peer) {
            self.outputs.push_back(Output::Release(peer));
        }
        if partner.serves() {
            self.search.hasten(now);
        }
        self.review_company();
        set_earliest(&mut self.timers.requests, now + Duration::from_micros(1));
    }

    /// Tells the partners whether this node is alone, and whether it serves them.
    pub(super) fn review_company(&mut self) {
        self.set_standing(Standing {
            is_alone: self.timers.settles_at.is_none() && self.serving_partners().count() <= 1,
            serves: self.lends && !self.is_spared_sender(),
            ..self.standing
        });
    }

    /// A sender of a stream keeps its line for its own pieces, unless most partners are senders.
    fn is_spared_sender(&self) -> bool {
        if self.bulk.is_file() || !self.is_source(self.me) {
            return false;
        }

        let senders = self.partners.keys().filter(|&&peer| self.is_source(peer));
        let others = self.partners.iter();
        let others = others.filter(|&(&peer, partner)| partner.serves() && !self.is_source(peer));

        others.count() >= senders.count().max(1)
    }

    /// Whether `peer` stays a partner whatever it delivers.
    pub(super) fn is_kept(&self, peer: NodeId) -> bool {
        self.neighbours.contains(&peer) || self.is_source(peer)
    }

    /// Whether a failing partner may be banned. An overload, or a short fault of this node's own
    /// line, makes honest partners fail too, and must not leave it without them for minutes.
    pub(super) fn can_spare_partner(&self) -> bool {
        let reliable = self
            .serving_partners()
            .filter(|partner| partner.supply.is_reliable());
        reliable.count() > SOUGHT / 2 && self.standing.feeding == Feeding::Fed
    }

    pub(super) fn is_source(&self, peer: NodeId) -> bool {
        self.flows.values().any(|flow| flow.source == peer)
    }

    fn add_partner(&mut self, now: Time, peer: NodeId, is_local: bool) {
        self.partners.insert(peer, Partner::new(now, is_local));
        self.wake(peer);
        self.arm_upkeep(now);
    }

    fn sample(&mut self, now: Time) {
        let is_short = self.suppliers_count() + self.search.dials() < self.sought();
        if self.search.is_seeking && (is_short || self.standing.is_stalled) {
            self.search.on_sampled(now);
            self.outputs.push_back(Output::Sample);
        }
        set_earliest(&mut self.timers.upkeep, now + UPKEEP_INTERVAL);
    }

    /// Hastens the next piece of each file, and tells the partners if it does not come.
    fn review_stall(&mut self, now: Time) {
        let mut is_stalled = false;
        for (&tag, flow) in &mut self.flows {
            let (next, waited) = (flow.wanted.start, now.since(flow.advanced_at));
            if !self.bulk.is_file() || flow.is_listed() || !flow.lacks(next) {
                continue;
            }

            if waited >= URGENT_AFTER {
                flow.hasten(next);
            }
            let piece = PieceId {
                flow: tag,
                number: next,
            };
            let delivers =
                |partner: &Partner| partner.offers(piece) && partner.supply.is_reliable();
            let patience = if self.partners.values().any(delivers) {
                5
            } else {
                1
            };
            is_stalled |= waited >= patience * STALLED_AFTER;
        }

        if is_stalled && !self.standing.is_stalled {
            self.search.hasten(now);
        }
        self.set_standing(Standing {
            is_stalled,
            ..self.standing
        });
    }

    /// Lets the partner that gave least make way for a better one.
    fn rotate(&mut self, now: Time) {
        if now < self.timers.rotate_at {
            return;
        }
        self.timers.rotate_at = now + self.bulk.rotation();

        // A partner that takes pieces but has none to give may depend on this node.
        let is_dispensable = |(peer, partner): &(&NodeId, &Partner)| {
            let has_had_time = partner.since + PROBATION <= now;
            partner.serves() && has_had_time && !partner.is_needy() && !self.is_kept(**peer)
        };
        let worst = self.partners.iter().filter(is_dispensable);
        let worst = worst
            .min_by_key(|(_, partner)| partner.gave)
            .map(|(&peer, _)| peer);
        let has_choice = self.search.is_seeking && self.suppliers_count() >= self.sought();
        if let Some(worst) = worst.filter(|_| has_choice && !self.is_source(self.me)) {
            self.part(now, worst, Avoidance::Parted);
        }

        for partner in self.partners.values_mut() {
            partner.gave /= 2;
        }
    }

    fn serving_partners(&self) -> impl Iterator<Item = &Partner> {
        self.partners.iter().filter_map(|(&peer, partner)| {
            let is_source = partner.standing.is_some() && self.is_source(peer);
            (partner.serves() || is_source).then_some(partner)
        })
    }

    /// The serving partners that can be expected to have all pieces.
    fn suppliers_count(&self) -> usize {
        self.serving_partners()
            .filter(|partner| !partner.assists())
            .count()
    }

    fn sought(&self) -> usize {
        if self.is_source(self.me) {
            2 * SOUGHT
        } else {
            SOUGHT
        }
    }

    fn accepted(&self) -> usize {
        2 * self.sought()
    }
}
