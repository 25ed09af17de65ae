//! The partners' requests: which are served, and the pieces that wait for each link.

use opus_core::{NodeId, Time};

use super::Crowd;
use crate::{
    command::{Output, PieceId},
    kind::Bulk,
    partner::{Upload, push_number},
    uplink::{Demand, Rank},
    wire::NUMBERS_MAX,
};

/// The source of a stream answers a request only while its ration keeps this many more pieces for
/// parity and for pieces without an echo, which all members need.
const RATION_SPARE: usize = 2;

impl Crowd {
    /// The pieces that wait for the link to `peer`, in order.
    pub fn uploads(&self, peer: NodeId) -> impl Iterator<Item = PieceId> {
        let queue = self.partners.get(&peer).map(|partner| &partner.uploads);
        queue.into_iter().flatten().map(|upload| upload.piece)
    }

    /// Removes a piece from [`Crowd::uploads`]. `bytes` is its size, or `None` if it was not sent.
    pub fn on_uploaded(&mut self, peer: NodeId, piece: PieceId, bytes: Option<usize>) {
        self.on_cancellation(peer, piece);
        match (self.partners.get_mut(&peer), bytes) {
            (Some(partner), Some(bytes)) => {
                partner.sent += bytes as u64;
                self.shedding.on_upload();
            }
            (Some(_), None) => self.refuse(peer, piece),
            (None, _) => {}
        }
    }

    pub(super) fn on_request(&mut self, now: Time, from: NodeId, piece: PieceId) {
        let flow = self.flows.get(&piece.flow);
        let Some(flow) = flow.filter(|flow| self.may_serve(flow) && flow.can_serve(piece.number))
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
        let demand = Demand {
            bytes: flow.bytes_of(piece.number),
            rank: self.rank(from),
            is_old,
        };
        if self.admits(now, from, piece, demand) {
            self.enqueue(now, from, piece, demand.bytes);
        } else {
            self.refuse(from, piece);
        }
    }

    pub(super) fn on_cancellation(&mut self, from: NodeId, piece: PieceId) {
        let Some(partner) = self.partners.get_mut(&from) else {
            return;
        };

        let index = partner
            .uploads
            .iter()
            .position(|upload| upload.piece == piece);
        let upload = index.and_then(|index| partner.uploads.remove(index));
        if let Some(upload) = upload.filter(|_| !partner.is_local) {
            self.uplink.on_dequeued(upload.bytes);
        }
    }

    pub(super) fn enqueue(&mut self, now: Time, peer: NodeId, piece: PieceId, bytes: usize) {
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
            let is_admitted = partner.is_needy() || !dealer.is_dealing(now);
            if is_admitted {
                dealer.undealt.remove(&piece.number);
            }
            return is_admitted;
        }
        dealer.ration.spend(demand.bytes, RATION_SPARE)
    }

    fn refuse(&mut self, peer: NodeId, piece: PieceId) {
        if let Some(partner) = self.partners.get_mut(&peer) {
            push_number(&mut partner.outbox.note(piece.flow).refusals, piece.number);
            self.wake(peer);
        }
    }

    /// A partner counts as a feeder if it has given twice the mean.
    fn rank(&self, peer: NodeId) -> Rank {
        let total: u64 = self.partners.values().map(|partner| partner.gave).sum();
        let tier = match self.partners.get(&peer) {
            Some(partner) if partner.standing.is_some_and(|is| is.yields) => Rank::YIELDING,
            Some(partner) if partner.gave * self.partners.len() as u64 > 2 * total => 0,
            Some(partner) if partner.serves() => 1,
            Some(_) | None => 2,
        };
        Rank {
            tier,
            lot: peer.folded(),
        }
    }
}
