//! This node's requests: to whom they go, and what follows from answers, refusals and silence.

use std::{cmp::Reverse, time::Duration};

use opus_core::{NodeId, Time};

use super::{Crowd, listed::spared_offers, set_earliest};
use crate::{
    command::{PieceId, StoredPiece},
    kind::Bulk,
    partner::{Partner, Request, push_number},
    picker::Choice,
    rank::Stripe,
    search::Avoidance,
    set::PieceSet,
    wire::{Announcement, Feeding},
};

/// A node without another supplier loses nothing by a long queue, and may need one on a lossy path.
const ALONE_PATIENCE: u32 = 3;
/// The time that a piece takes on a line of 0.5 Mbit/s.
const SLACK_MAX: Duration = Duration::from_millis(1_200);

impl Crowd {
    /// Records a verified piece, and offers it to the partners. `from` is `None` unless a member
    /// has sent it.
    pub fn on_piece(&mut self, now: Time, from: Option<NodeId>, piece: StoredPiece) {
        if let Some(from) = from {
            self.on_answer(now, from, piece.id, piece.bytes);
        }

        let Some(flow) = self.flows.get_mut(&piece.id.flow) else {
            return;
        };
        // False parity has kept this node from requesting another piece.
        let number = piece.id.number;
        if let Some(partner) = from.and_then(|from| self.partners.get_mut(&from))
            && let Some(latest) = partner.announcement(piece.id.flow)
            && let Some(stated) = latest.groups.iter().find(|group| group.parity == number)
            && flow.parities.held.get(&number) != Some(stated)
        {
            partner.supply.on_failure(now);
        }

        flow.store(self.bulk, piece);
        flow.news.push(piece.id.number);
        if let Bulk::Stream { deadline } = self.bulk {
            let is_late = now.since(piece.published) > deadline * 3 / 5;
            self.shedding.on_piece(is_late);
        }

        self.withdraw_requests(piece.id.flow, |number| number == piece.id.number);
        self.on_news(now, piece.id.flow);
        self.request(now);
    }

    /// Records that `from` has sent a piece of `bytes` that this node does not need.
    pub fn on_duplicate(&mut self, now: Time, from: NodeId, piece: PieceId, bytes: usize) {
        self.on_answer(now, from, piece, bytes);
        self.request(now);
    }

    /// Records that `from` has sent a piece that was late or could not be stored.
    pub fn on_useless(&mut self, now: Time, from: NodeId, piece: PieceId) {
        let Some(partner) = self.partners.get_mut(&from) else {
            return;
        };

        if let Some(request) = partner.supply.withdraw(piece) {
            partner.supply.on_failure(now);
            self.reopen(&request);
            self.review_requests(now);
        }
    }

    /// Records that the node has `piece` in a form that it cannot serve. It then offers only
    /// later pieces.
    pub fn on_unservable(&mut self, piece: PieceId) {
        if let Some(flow) = self.flows.get_mut(&piece.flow) {
            flow.held.insert(piece.number);
            flow.urgent.remove(&piece.number);
            flow.served_from = flow.served_from.max(piece.number + 1);
            self.withdraw_requests(piece.flow, |number| number == piece.number);
        }
    }

    pub(super) fn on_refusal(&mut self, now: Time, from: NodeId, piece: PieceId) {
        if self.on_withheld(from, piece) {
            return;
        }

        let partner = self.partners.get_mut(&from);
        let refused = partner.and_then(|partner| partner.supply.on_refusal(now, self.bulk, piece));
        if let Some(request) = refused {
            self.reopen(&request);
            self.shedding.on_refusal();
        }
    }

    /// Fills the partners' windows, always that of the fastest one next.
    pub(super) fn request(&mut self, now: Time) {
        for flow in self.fetched_flows() {
            let mut open = self.suppliers(now, flow);
            while let Some((index, &(_, peer))) = open.iter().enumerate().min_by_key(|(_, at)| at.0)
            {
                match self.request_from(now, peer, flow) {
                    Some(cost) => open[index].0 = cost,
                    None => drop(open.swap_remove(index)),
                }
            }
        }
        self.arm_requests(now);
    }

    /// Fills the window of `peer`, after an event that concerns no other partner.
    pub(super) fn request_only(&mut self, now: Time, peer: NodeId) {
        for flow in self.fetched_flows() {
            let partner = self.partners.get(&peer);
            if partner.is_some_and(|partner| self.can_supply(now, partner, flow)) {
                while self.request_from(now, peer, flow).is_some() {}
                self.arm_requests(now);
            }
        }
    }

    /// Gives overdue requests to other partners, and drops the partners that keep failing.
    pub(super) fn review_requests(&mut self, now: Time) {
        let (slack, mut failed) = (self.slack(), Vec::new());
        for (&peer, partner) in &mut self.partners {
            let timeout = self
                .bulk
                .overdue(usual(self.bulk.is_file(), self.latency, partner))
                + slack;
            let lifetime = self.bulk.request_lifetime().max(timeout);
            for piece in partner.supply.mark_overdue(now, timeout) {
                if let Some(flow) = self.flows.get_mut(&piece.flow) {
                    flow.requested.remove(&piece.number);
                }
            }
            for piece in partner.supply.expired(now, lifetime) {
                partner.supply.withdraw(piece);
            }
            failed.extend(partner.supply.has_failed().then_some(peer));
        }

        for peer in failed {
            if !self.is_kept(peer) && self.can_spare_partner() {
                self.part(now, peer, Avoidance::Failed);
            }
        }
        self.timers.requests = None;
        if self.bulk.is_file() {
            self.hand_over_last_requests(now);
        }
        self.request(now);
    }

    /// At the end of a file, lets idle partners take pieces that wait at much slower ones.
    fn hand_over_last_requests(&mut self, now: Time) {
        let is_idle = |(_, partner): &(&NodeId, &Partner)| {
            partner.supply.requests().is_empty() && partner.supply.is_open(now, 0)
        };
        let idle = self.partners.iter().filter(is_idle);
        let idle: Vec<NodeId> = idle.map(|(&peer, _)| peer).collect();

        for (&tag, flow) in &mut self.flows {
            if !flow.has_requested_all() {
                continue;
            }
            for peer in &idle {
                let helper = &self.partners[peer];
                let Some(offers) = helper.announcement(tag).map(|latest| latest.offers.clone())
                else {
                    continue;
                };

                let busy = self.partners.values_mut();
                let mut slow: Vec<_> = busy.filter(|partner| partner.supply.is_slow(now)).collect();
                slow.sort_by_key(|partner| Reverse(partner.supply.cost()));

                let is_offered =
                    |piece: PieceId| piece.flow == tag && offers.contains(piece.number);
                let mut slow = slow.into_iter();
                if let Some(piece) = slow.find_map(|partner| partner.supply.hand_over(is_offered)) {
                    flow.requested.remove(&piece.number);
                }
            }
        }
    }

    /// Cancels the requests for the pieces of `flow` that are `is_needless`.
    pub(super) fn withdraw_requests(&mut self, flow: u64, is_needless: impl Fn(u64) -> bool) {
        let mut needless = Vec::new();
        for (&peer, partner) in &self.partners {
            let pieces = partner
                .supply
                .requests()
                .iter()
                .map(|request| request.piece);
            let pieces = pieces.filter(|piece| piece.flow == flow && is_needless(piece.number));
            needless.extend(pieces.map(|piece| (peer, piece)));
        }

        for (peer, piece) in needless {
            let partner = self.partners.get_mut(&peer).expect("listed above");
            push_number(&mut partner.outbox.note(flow).cancellations, piece.number);
            if let Some(request) = partner.supply.withdraw(piece) {
                self.reopen(&request);
            }
            self.wake(peer);
        }
    }

    /// Lets the piece of an ended request be requested again.
    pub(super) fn reopen(&mut self, request: &Request) {
        // The piece of an overdue one may have been requested elsewhere since.
        if let Some(flow) = self
            .flows
            .get_mut(&request.piece.flow)
            .filter(|_| !request.is_overdue)
        {
            flow.requested.remove(&request.piece.number);
        }
    }

    /// Handles a refusal by the source of a listed flow, and returns whether it is one. Another
    /// member was first to request the piece, so the source needs no pause.
    fn on_withheld(&mut self, from: NodeId, piece: PieceId) -> bool {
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

    fn on_answer(&mut self, now: Time, from: NodeId, piece: PieceId, bytes: usize) {
        let Some(partner) = self.partners.get_mut(&from) else {
            return;
        };
        partner.received += bytes as u64;

        let patience = if self.standing.is_alone {
            ALONE_PATIENCE
        } else {
            1
        };
        let prompt = patience * self.bulk.prompt(partner.rtt) + partner.request_wait;
        if let Some(took) = partner.supply.on_answer(now, self.bulk, piece, prompt) {
            if took > 2 * prompt {
                self.shedding.on_slow_answer();
            }
            partner.gave += bytes as u64;
            self.latency = (7 * self.latency + took) / 8;
        }
    }

    /// The partners that may be asked for a piece of `flow`, each with its cost.
    fn suppliers(&self, now: Time, flow: u64) -> Vec<(Duration, NodeId)> {
        let partners = self.partners.iter();
        let open = partners.filter(|(_, partner)| self.can_supply(now, partner, flow));
        open.map(|(&peer, partner)| (partner.supply.cost(), peer))
            .collect()
    }

    /// Whether `partner` offers a missing piece of `flow`, and has room for a request.
    fn can_supply(&self, now: Time, partner: &Partner, flow: u64) -> bool {
        let state = &self.flows[&flow];
        let offers = partner.announcement(flow).map(|latest| &latest.offers);

        self.shedding.may_request()
            && offers.is_some_and(|offers| state.lacks_any(self.bulk, offers))
            && partner.supply.is_open(now, state.usual_bytes())
    }

    /// The flows of other nodes, and the listed ones, whose source may have to repair its copy.
    fn fetched_flows(&self) -> Vec<u64> {
        let flows = self.flows.iter();
        let fetched = flows.filter(|(_, flow)| flow.source != self.me || flow.is_listed());
        fetched.map(|(&tag, _)| tag).collect()
    }

    /// Requests one piece from `peer`. Returns its new cost, or `None` if it gets no request.
    fn request_from(&mut self, now: Time, peer: NodeId, tag: u64) -> Option<Duration> {
        let stripe = self
            .shedding
            .is_assisting()
            .then(|| Stripe::among(self.me, self.rivals()));
        let (flow, partner) = (self.flows.get_mut(&tag)?, self.partners.get(&peer)?);
        if !self.shedding.may_request() || !partner.supply.is_open(now, flow.usual_bytes()) {
            return None;
        }

        let Announcement { offers, groups, .. } = partner.announcement(tag)?;
        let others = self.partners.iter().filter(|&(&other, partner)| {
            other != peer && other != flow.source && partner.supply.is_reliable()
        });
        let others = others.filter_map(|(_, partner)| Some(&partner.announcement(tag)?.offers));
        let overdue = partner.supply.requests().iter();
        let overdue = overdue.filter(|request| request.is_overdue && request.piece.flow == tag);
        let choice = Choice {
            flow,
            range: flow.searched(self.bulk, offers),
            offers,
            groups,
            stripe,
            others: &others.collect::<Vec<&PieceSet>>(),
            spared: &spared_offers(&self.partners, tag, flow, peer),
            overdue: &overdue
                .map(|request| request.piece.number)
                .collect::<Vec<_>>(),
        };
        let number = choice.pick(!flow.listing.is_unordered, &mut self.rng)?;
        flow.on_requested(number, groups);

        let partner = self.partners.get_mut(&peer)?;
        partner
            .supply
            .request(now, PieceId { flow: tag, number }, flow.bytes_of(number));
        push_number(&mut partner.outbox.note(tag).requests, number);
        self.shedding.on_request();

        let cost = partner.supply.cost();
        self.wake(peer);
        Some(cost)
    }

    /// The further time for an answer during an overload, when queues are long and a second request
    /// would waste upload. A few partners cannot feign one.
    fn slack(&self) -> Duration {
        let Bulk::Stream { deadline } = self.bulk else {
            return Duration::ZERO;
        };

        let shed = self.partners.values().filter(|partner| partner.is_shed());
        if self.standing.feeding == Feeding::Fed && shed.count() <= self.partners.len() / 5 {
            return Duration::ZERO;
        }
        SLACK_MAX.min(deadline / 6)
    }

    fn arm_requests(&mut self, now: Time) {
        let slack = self.slack();
        for partner in self.partners.values() {
            let timeout = self
                .bulk
                .overdue(usual(self.bulk.is_file(), self.latency, partner))
                + slack;
            let deadlines = [
                partner.supply.overdue_at(timeout),
                partner.supply.resumes_at(now),
            ];
            for at in deadlines.into_iter().flatten() {
                set_earliest(
                    &mut self.timers.requests,
                    at.max(now + Duration::from_micros(1)),
                );
            }
        }
    }
}

/// The time that an answer of `partner` usually takes. All pieces of a file share this node's
/// downlink, so the `overall` time counts for them too.
fn usual(is_file: bool, overall: Duration, partner: &Partner) -> Duration {
    if is_file {
        partner.supply.latency.max(overall)
    } else {
        partner.supply.latency
    }
}
