//! All that this node sends: the pieces that it deals as a source, the requests that it serves, and
//! the queue of each link.

use std::time::Duration;

use opus_core::{NodeId, Time};

use super::{Crowd, listed, set_earliest};
use crate::{
    command::{Output, PieceId, StoredPiece},
    dealer::Dealer,
    kind::Bulk,
    parity::{Holding, ParityGroup},
    partner::{Partner, Upload, push_number},
    rank::Rank,
    set::PieceSet,
    uplink::Demand,
    wire::NUMBERS_MAX,
};

/// Interval at which a source looks for echoes and for room on its line.
const DEAL_INTERVAL: Duration = Duration::from_millis(50);
/// The source of a stream answers a request only while its ration keeps this many more pieces for
/// parity and for pieces without an echo, which all members need. A first receiver that crashes
/// takes up to this many with it, in a small crowd.
const RATION_SPARE: usize = 3;

impl Crowd {
    /// Deals a new piece of a local flow to `copies` partners.
    pub fn publish(&mut self, now: Time, piece: StoredPiece, copies: usize) {
        let Some(flow) = self.flows.get_mut(&piece.id.flow) else {
            return;
        };

        flow.store(self.bulk, piece);
        let dealer = flow.dealer.get_or_insert_with(|| Box::new(Dealer::new()));
        dealer.publish(now, self.bulk, piece.id.number, copies);
        if self.bulk.is_file() {
            flow.news.push(piece.id.number);
        } else {
            dealer.ration.earn(now, piece.bytes, copies);
        }

        self.deal(now);
        self.on_news(now, piece.id.flow);
    }

    /// Deals the parity of the last `count` pieces of a local stream, if the ration allows it and
    /// enough partners pass pieces on. Returns whether it does.
    pub fn publish_parity(&mut self, now: Time, piece: StoredPiece, count: u8) -> bool {
        let serving = self.partners.values().filter(|partner| partner.serves());
        let Some(flow) = self
            .flows
            .get_mut(&piece.id.flow)
            .filter(|_| serving.count() > 2)
        else {
            return false;
        };
        let Some(dealer) = flow.dealer.as_mut() else {
            return false;
        };
        if !dealer.ration.spend(piece.bytes, 0) {
            return false;
        }

        let parity = piece.id.number;
        dealer.publish(now, self.bulk, parity, 1);
        flow.parities
            .held
            .insert(parity, ParityGroup { parity, count });
        flow.store(self.bulk, piece);
        self.deal(now);
        true
    }

    /// The number of pieces of a local `flow` that wait for their first partner.
    pub fn undealt(&self, flow: u64) -> usize {
        let dealer = self.flows.get(&flow).and_then(|flow| flow.dealer.as_ref());
        dealer.map_or(0, |dealer| dealer.undealt.len())
    }

    /// Records that all members have the pieces of a local `flow` before `number`.
    pub fn on_stable(&mut self, flow: u64, number: u64) {
        if let Some(dealer) = self
            .flows
            .get_mut(&flow)
            .and_then(|flow| flow.dealer.as_mut())
        {
            dealer.forget(&(0..number));
        }
    }

    /// Decides on any member's request for a piece of a listed flow. Returns whether to send it.
    /// `is_alone`: the member has no other supplier.
    pub fn grant(&mut self, now: Time, to: NodeId, is_alone: bool, piece: PieceId) -> bool {
        let Some(flow) = self.flows.get_mut(&piece.flow) else {
            return false;
        };
        if flow.source != self.me {
            return flow.can_serve(piece.number);
        }
        listed::grant(now, to, is_alone, flow, piece.number)
    }

    /// The pieces of a listed `flow` that [`Crowd::grant`] would grant.
    pub fn grantable(&mut self, now: Time, flow: u64, is_alone: bool) -> PieceSet {
        match self.flows.get_mut(&flow) {
            Some(flow) if is_alone => flow.held.clone(),
            Some(flow) => listed::grantable(now, flow),
            None => PieceSet::default(),
        }
    }

    /// The pieces that wait for the link to `peer`, in order.
    pub fn uploads(&self, peer: NodeId) -> impl Iterator<Item = PieceId> {
        let queue = self.partners.get(&peer).map(|partner| &partner.uploads);
        queue.into_iter().flatten().map(|upload| upload.piece)
    }

    /// Removes a piece from [`Crowd::uploads`]. `bytes` is its size, or `None` if it was not sent.
    pub fn on_uploaded(&mut self, peer: NodeId, piece: PieceId, bytes: Option<usize>) {
        self.dequeue(peer, piece);
        match (self.partners.get_mut(&peer), bytes) {
            (Some(partner), Some(bytes)) => {
                partner.sent += bytes as u64;
                self.shedding.on_upload();
            }
            (Some(_), None) => self.refuse(peer, piece),
            (None, _) => {}
        }
    }

    /// Gives undealt pieces to the partners that are ready for them.
    pub(super) fn deal(&mut self, now: Time) {
        let dealing = self.flows.iter().filter(|(_, flow)| flow.dealer.is_some());
        for flow in dealing.map(|(&tag, _)| tag).collect::<Vec<_>>() {
            let dealer = self.flows[&flow].dealer.as_ref().expect("listed above");
            for number in dealer.undealt.keys().copied().collect::<Vec<_>>() {
                let is_first = |crowd: &Self| {
                    let dealer = crowd.flows[&flow].dealer.as_ref();
                    let undealt = dealer.and_then(|dealer| dealer.undealt.get(&number));
                    undealt.is_some_and(|undealt| undealt.given.is_empty())
                };
                while self.deal_copy(now, PieceId { flow, number }) {}

                // No partner is ready, and later pieces would fare no better.
                if is_first(self) {
                    break;
                }
            }

            if self.flows[&flow]
                .dealer
                .as_ref()
                .is_some_and(|dealer| dealer.is_busy())
            {
                set_earliest(&mut self.timers.deals, now + DEAL_INTERVAL);
            }
        }
    }

    /// Looks for echoes, and announces the pieces that are no longer hidden.
    pub(super) fn review_deals(&mut self, now: Time) {
        let mut changed = Vec::new();
        for (&tag, flow) in &mut self.flows {
            let Some(mut dealer) = flow.dealer.take() else {
                continue;
            };

            let bytes_of = |number| flow.bytes_of(number);
            let has = |partner: &Partner, number| {
                let offers = |number| partner.offers(PieceId { flow: tag, number });
                Holding::of(number, flow.parities.group_of(number), offers)
            };
            let revealed = dealer.review(now, self.bulk, &self.partners, has, bytes_of);
            flow.news.extend(revealed);

            let is_dealing = self.bulk.is_file() && dealer.is_dealing(now);
            let was_dealing = std::mem::replace(&mut dealer.was_dealing, is_dealing);
            changed.push((tag, was_dealing != is_dealing));
            flow.dealer = Some(dealer);
        }

        self.deal(now);
        for (tag, has_switched) in changed {
            if has_switched {
                self.announce_to_all(tag);
            }
            self.on_news(now, tag);
        }
    }

    pub(super) fn on_request(&mut self, now: Time, from: NodeId, piece: PieceId) {
        let flow = self.flows.get(&piece.flow);
        let Some(flow) =
            flow.filter(|flow| self.may_serve(flow, from) && flow.can_serve(piece.number))
        else {
            if self.flows.contains_key(&piece.flow) {
                self.announce_to(from, piece.flow);
                self.refuse(from, piece);
            }
            return;
        };

        let dealer = flow.dealer.as_ref();
        let is_dealt = dealer.is_some_and(|dealer| dealer.has_given(piece.number, from));
        if is_dealt || self.uploads(from).any(|queued| queued == piece) {
            return;
        }

        let is_old = match (self.bulk, flow.live.get(&piece.number)) {
            (Bulk::Stream { deadline }, Some(live)) => now.since(live.published) > deadline / 3,
            (Bulk::File | Bulk::Stream { .. }, _) => false,
        };
        let standing = self
            .partners
            .get(&from)
            .and_then(|partner| partner.standing)
            .unwrap_or_default();
        let demand = Demand {
            bytes: flow.bytes_of(piece.number),
            feeding: standing.feeding,
            rank: Rank::among(from, standing, self.rivals()),
            is_alone: standing.is_alone,
            is_old,
        };
        if self.admits(now, from, piece, demand) {
            self.enqueue(now, from, piece, demand.bytes);
        } else {
            self.refuse(from, piece);
        }
    }

    pub(super) fn on_cancellation(&mut self, from: NodeId, piece: PieceId) {
        if let Some(bytes) = self.dequeue(from, piece) {
            self.uplink.refund(bytes);
        }
    }

    /// Removes a waiting piece. Returns its size if it was due to cross the line.
    fn dequeue(&mut self, peer: NodeId, piece: PieceId) -> Option<usize> {
        let partner = self.partners.get_mut(&peer)?;
        let index = partner
            .uploads
            .iter()
            .position(|upload| upload.piece == piece);
        let upload = partner.uploads.remove(index?)?;
        if partner.is_local {
            return None;
        }

        self.uplink.on_dequeued(upload.bytes);
        Some(upload.bytes)
    }

    /// Drops the pieces that a link has not taken in time, so that they do not block the line.
    pub(super) fn expire_uploads(&mut self, now: Time) {
        let mut expired = Vec::new();
        for (&peer, partner) in &self.partners {
            let old = partner
                .uploads
                .iter()
                .filter(|upload| upload.expires <= now);
            expired.extend(old.map(|upload| (peer, upload.piece)));
        }

        for (peer, piece) in expired {
            self.on_uploaded(peer, piece, None);
        }
    }

    /// Refuses the waiting pieces that are `is_gone`.
    pub(super) fn drop_uploads(&mut self, is_gone: impl Fn(PieceId) -> bool) {
        let mut gone = Vec::new();
        for &peer in self.partners.keys() {
            let pieces = self.uploads(peer).filter(|&piece| is_gone(piece));
            gone.extend(pieces.map(|piece| (peer, piece)));
        }

        for (peer, piece) in gone {
            self.on_uploaded(peer, piece, None);
        }
    }

    /// Deals one copy of an undealt piece. Returns whether a partner was ready for it.
    fn deal_copy(&mut self, now: Time, piece: PieceId) -> bool {
        let is_line_free = self.uplink.backlog(now) < self.bulk.queue_max() / 2;
        let Some(flow) = self.flows.get_mut(&piece.flow) else {
            return false;
        };
        let bytes = flow.bytes_of(piece.number);
        let Some(dealer) = &mut flow.dealer else {
            return false;
        };

        let hand = if self.bulk.is_file() {
            dealer.hand_for_file(now, piece, bytes, &self.partners)
        } else {
            dealer.hand_for_stream(now, piece.number, &self.partners)
        };
        let Some(peer) = hand else {
            return false;
        };

        if self.bulk.is_file() && !is_line_free && !self.partners[&peer].is_local {
            dealer.on_line_busy(now);
            return false;
        }

        dealer.on_dealt(now, self.bulk, piece.number, peer, bytes);
        self.enqueue(now, peer, piece, bytes);
        true
    }

    fn enqueue(&mut self, now: Time, peer: NodeId, piece: PieceId, bytes: usize) {
        let Some(partner) = self.partners.get_mut(&peer) else {
            return;
        };

        let expires = now + self.bulk.request_lifetime();
        partner.uploads.push_back(Upload {
            piece,
            bytes,
            expires,
        });
        if !partner.is_local {
            self.uplink.on_queued(now, bytes);
        }
        self.outputs.push_back(Output::Upload(peer));
    }

    fn admits(&mut self, now: Time, from: NodeId, piece: PieceId, demand: Demand) -> bool {
        let Some(partner) = self.partners.get(&from) else {
            return false;
        };

        // A partner that takes nothing may block only a part of the queue.
        let waiting = partner.uploads.front().map(|upload| upload.expires);
        let is_blocked = waiting.is_some_and(|expires| {
            expires + self.bulk.queue_max() < now + self.bulk.request_lifetime()
        });
        if partner.uploads.len() >= NUMBERS_MAX
            || (!partner.is_local && (is_blocked || !self.uplink.admits(now, self.bulk, demand)))
        {
            return false;
        }

        let flow = self.flows.get_mut(&piece.flow);
        let Some(dealer) = flow.and_then(|flow| flow.dealer.as_mut()) else {
            return true;
        };
        if self.bulk.is_file() {
            if !dealer.is_dealing(now) {
                dealer.undealt.remove(&piece.number);
                return true;
            }

            // Anybody can claim to be needy, so that neither displaces nor replaces a deal.
            let is_line_free = self.uplink.backlog(now) < self.bulk.queue_max() / 2;
            return partner.is_needy() && (is_line_free || partner.is_local);
        }
        dealer.ration.spend(demand.bytes, RATION_SPARE)
    }

    fn refuse(&mut self, peer: NodeId, piece: PieceId) {
        if let Some(partner) = self.partners.get_mut(&peer) {
            push_number(&mut partner.outbox.note(piece.flow).refusals, piece.number);
            self.wake(peer);
        }
    }
}
