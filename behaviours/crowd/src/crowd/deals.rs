//! At the source: passes new pieces to the [`Dealer`], and its choices to the links.

use opus_core::Time;

use super::{Crowd, DEAL_INTERVAL, set_earliest};
use crate::{
    command::{PieceId, StoredPiece},
    dealer::Dealer,
};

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
            dealer.ration.earn(now, copies * piece.bytes);
        }

        self.deal(now);
        self.on_news(now, piece.id.flow);
    }

    /// Deals a piece of parity for a local stream, if the ration allows it and enough partners pass
    /// pieces on. Returns whether it does.
    pub fn publish_parity(&mut self, now: Time, piece: StoredPiece) -> bool {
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

        dealer.publish(now, self.bulk, piece.id.number, 1);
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
            let revealed = dealer.review(now, self.bulk, tag, &self.partners, bytes_of);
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
}
