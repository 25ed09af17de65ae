//! To whom the source deals its pieces, and what follows from echoes and their absence.

use super::*;
use crate::{
    kind::PIECE_BYTES,
    parity::ParityGroup,
    wire::{Announcement, Standing},
};

const FLOW: u64 = 7;
const STREAM: Bulk = Bulk::Stream {
    deadline: Duration::from_secs(8),
};

/// A dealer whose partners all serve, and want every piece.
struct Table {
    now: Time,
    bulk: Bulk,
    dealer: Dealer,
    group: Option<ParityGroup>,
    partners: BTreeMap<NodeId, Partner>,
}

impl Table {
    fn new(bulk: Bulk, partners: u32) -> Self {
        let now = Time::from_secs(1);
        let partner = |index| {
            let mut partner = Partner::new(now, false);
            partner.standing = Some(Standing {
                serves: true,
                ..Standing::default()
            });
            (NodeId::from_index(index), partner)
        };

        let mut table = Self {
            now,
            bulk,
            dealer: Dealer::new(),
            group: None,
            partners: (1..=partners).map(partner).collect(),
        };
        table.announce(&table.peers(), 0..0);
        table
    }

    fn peers(&self) -> Vec<NodeId> {
        self.partners.keys().copied().collect()
    }

    fn others(&self, peer: NodeId) -> Vec<NodeId> {
        let mut others = self.peers();
        others.retain(|&other| other != peer);
        others
    }

    fn announce(&mut self, peers: &[NodeId], numbers: Range<u64>) {
        for &peer in peers {
            let announcement = Announcement {
                offers: PieceSet::of_run(numbers.clone()),
                wanted: 0..1_000,
                groups: Vec::new(),
            };
            let partner = self.partners.get_mut(&peer).unwrap();
            partner.announcements.insert(FLOW, (0, announcement));
            if self.bulk.is_file() {
                self.dealer.confirm(self.now, FLOW, peer, partner);
            }
        }
    }

    /// Publishes one copy of piece `number`, and returns its receiver.
    fn publish(&mut self, number: u64) -> Option<NodeId> {
        self.dealer.publish(self.now, self.bulk, number, 1);
        self.deal(number)
    }

    fn deal(&mut self, number: u64) -> Option<NodeId> {
        let (now, dealer, piece) = (self.now, &mut self.dealer, PieceId { flow: FLOW, number });
        let peer = if self.bulk.is_file() {
            dealer.hand_for_file(now, piece, PIECE_BYTES, &self.partners)?
        } else {
            dealer.hand_for_stream(now, number, &self.partners)?
        };

        dealer.on_dealt(now, self.bulk, number, peer, PIECE_BYTES);
        Some(peer)
    }

    /// Lets `ms` pass, and returns the pieces that are revealed.
    fn review_after(&mut self, ms: u64) -> Vec<u64> {
        self.now = self.now + Duration::from_millis(ms);
        let (dealer, partners) = (&mut self.dealer, &self.partners);
        let has = |partner: &Partner, number| {
            Holding::of(number, self.group, |number| {
                partner.offers(PieceId { flow: FLOW, number })
            })
        };
        dealer.review(self.now, self.bulk, partners, has, |_| PIECE_BYTES)
    }

    fn offers(&self, number: u64, is_needy: bool) -> bool {
        let mut offers = PieceSet::from_iter([number]);
        self.dealer.hide(self.now, self.bulk, is_needy, &mut offers);
        offers.contains(number)
    }
}

#[test]
fn deals_to_all_partners_in_turn() {
    for bulk in [Bulk::File, STREAM] {
        let mut table = Table::new(bulk, 5);
        let hands: Vec<_> = (0..10).filter_map(|number| table.publish(number)).collect();

        assert_eq!(BTreeSet::from_iter(&hands[..5]).len(), 5);
        assert_eq!(hands[..5], hands[5..]);
    }
}

#[test]
fn copies_of_a_piece_go_to_different_partners() {
    let mut table = Table::new(STREAM, 5);
    table.dealer.publish(table.now, STREAM, 0, 3);
    let hands: Vec<_> = std::iter::from_fn(|| table.deal(0)).take(9).collect();

    assert_eq!((hands.len(), BTreeSet::from_iter(&hands).len()), (3, 3));
}

#[test]
fn skips_a_partner_that_does_not_serve() {
    for bulk in [Bulk::File, STREAM] {
        let (mut table, leaf) = (Table::new(bulk, 4), NodeId::from_index(2));
        table.partners.get_mut(&leaf).unwrap().standing = Some(Standing::default());

        assert!((0..8).all(|number| table.publish(number).unwrap() != leaf));
    }
}

#[test]
fn stream_skips_slow_lines_but_favours_no_boaster() {
    let mut table = Table::new(STREAM, 5);
    for (partner, grade) in table.partners.values_mut().zip([30, 35, 35, 35, 255]) {
        partner.standing.as_mut().unwrap().grade = grade;
    }

    let hands: BTreeSet<_> = (0..8).filter_map(|number| table.publish(number)).collect();
    assert_eq!(Vec::from_iter(hands), table.peers()[1..]);
}

#[test]
fn segments_stay_spread_out_while_all_echoes_are_missing() {
    let mut table = Table::new(STREAM, 20);
    for first in (0..280).step_by(14) {
        let hands: BTreeSet<_> = (first..first + 14)
            .filter_map(|number| table.publish(number))
            .collect();
        assert!(hands.len() >= 5, "{} hands from piece {first}", hands.len());
        table.review_after(3_000);
    }
}

#[test]
fn new_greetings_neither_avoid_nor_clear_a_bad_record() {
    let mut table = Table::new(STREAM, 5);
    let silent = table.publish(0).unwrap();
    table.dealer.on_partner_gone(table.now, silent);
    table.review_after(2_000);
    table.dealer.on_partner_gone(table.now, silent);

    assert!((1..9).all(|number| table.publish(number).unwrap() != silent));
}

#[test]
fn parity_does_not_hide_a_withholder() {
    let mut table = Table::new(STREAM, 8);
    table.group = Some(ParityGroup {
        parity: 3,
        count: 3,
    });
    let hands = [0, 1, 2, 3].map(|number| table.publish(number).unwrap());

    let peers = table.peers();
    table.announce(&peers[..4], 1..3);
    table.announce(&peers[4..], 2..4);
    table.review_after(600);
    table.announce(&peers, 0..4);
    table.review_after(200);

    assert_eq!(table.deal(0), None);
    assert!((4..11).all(|number| table.publish(number).unwrap() != hands[0]));
}

#[test]
fn several_copies_load_all_partners_alike() {
    let (mut table, mut hands) = (Table::new(STREAM, 6), BTreeSet::new());
    for number in 0..3 {
        table.dealer.publish(table.now, STREAM, number, 2);
        hands.extend(std::iter::from_fn(|| table.deal(number)));
    }
    assert_eq!(hands.len(), 6);
}

#[test]
fn slow_lines_take_over_from_boasters_that_withhold() {
    let mut table = Table::new(STREAM, 5);
    for partner in table.partners.values_mut().take(2) {
        partner.standing.as_mut().unwrap().grade = u8::MAX;
    }

    let honest = &table.peers()[2..];
    let hands = deal_stream(&mut table, 0..30, honest);
    let delivered = hands.iter().filter(|hand| honest.contains(hand)).count();
    assert!(delivered >= 15, "{hands:?}");
}

#[test]
fn stream_goes_to_one_member_if_none_serves() {
    let mut table = Table::new(STREAM, 4);
    for partner in table.partners.values_mut() {
        partner.standing = Some(Standing::default());
    }

    let first = table.publish(0).unwrap();
    assert!((1..8).all(|number| table.publish(number) == Some(first)));
}

#[test]
fn piece_with_an_echo_is_dealt_once() {
    for bulk in [Bulk::File, STREAM] {
        let mut table = Table::new(bulk, 8);
        table.publish(0);
        table.announce(&table.peers(), 0..1);
        table.review_after(100);
        table.review_after(10_000);

        assert_eq!(table.deal(0), None);
        assert!(!table.dealer.is_busy());
    }
}

#[test]
fn receiver_and_one_accomplice_cannot_fake_an_echo() {
    for (bulk, ms) in [(Bulk::File, 6_000), (STREAM, 2_000)] {
        let mut table = Table::new(bulk, 8);
        let first = table.publish(0).unwrap();
        table.announce(&[first, table.others(first)[0]], 0..1);
        table.review_after(100);
        assert_eq!(table.deal(0), None);

        table.review_after(ms);
        assert!(table.deal(0).is_some_and(|second| second != first));
    }
}

#[test]
fn partner_without_an_echo_gets_no_further_piece() {
    for (bulk, ms) in [(Bulk::File, 6_000), (STREAM, 2_000)] {
        let mut table = Table::new(bulk, 5);
        let silent = table.publish(0).unwrap();
        table.review_after(ms);

        assert!((1..9).all(|number| table.publish(number).unwrap() != silent));
    }
}

/// Deals a piece every other second, and returns the hands. Only `good` hands cause echoes.
fn deal_stream(table: &mut Table, numbers: Range<u64>, good: &[NodeId]) -> Vec<NodeId> {
    let deal = |number| {
        let hand = table.publish(number).unwrap();
        if good.contains(&hand) {
            table.announce(&table.peers(), number..number + 1);
        }
        table.review_after(300);
        table.review_after(1_700);
        hand
    };
    numbers.map(deal).collect()
}

#[test]
fn slow_partner_gets_few_pieces_after_an_outage_of_the_source() {
    let (mut table, slow) = (Table::new(STREAM, 5), NodeId::from_index(3));
    let good = table.others(slow);
    deal_stream(&mut table, 0..10, &good);
    deal_stream(&mut table, 10..25, &[]);

    let hands = deal_stream(&mut table, 25..65, &good);
    let lost = hands.iter().filter(|&&hand| hand == slow).count();
    assert!(lost <= 2, "{hands:?}");
}

#[test]
fn last_hand_loses_its_pieces_to_partners_that_once_failed() {
    let (mut table, last) = (Table::new(STREAM, 5), NodeId::from_index(3));
    deal_stream(&mut table, 0..10, &[last]);

    let good = table.others(last);
    let hands = deal_stream(&mut table, 10..30, &good);
    let misdealt = hands.iter().filter(|&&hand| hand == last).count();
    assert!(misdealt <= 3, "{hands:?}");
}

#[test]
fn piece_is_dealt_again_when_its_receiver_leaves() {
    for bulk in [Bulk::File, STREAM] {
        let mut table = Table::new(bulk, 5);
        let gone = table.publish(0).unwrap();
        table.partners.remove(&gone);
        table.dealer.on_partner_gone(Time::ZERO, gone);
        table.review_after(1);

        assert!(table.deal(0).is_some());
    }
}

/// A stream whose ration is spent, and whose piece 0 has had no echo although piece 1 has.
fn table_with_an_owed_piece() -> Table {
    let mut table = Table::new(STREAM, 5);
    while table.dealer.ration.spend(PIECE_BYTES, 0) {}
    table.publish(0);
    table.publish(1);
    table.announce(&table.peers(), 1..2);
    table.review_after(300);
    table.review_after(1_000);

    assert_eq!(table.deal(0), None);
    table
}

#[test]
fn piece_without_an_echo_is_repeated_once_the_ration_allows_it() {
    let mut table = table_with_an_owed_piece();
    table.review_after(2_000);
    table.dealer.ration.earn(table.now, PIECE_BYTES, 11);
    table.review_after(50);

    assert!(table.deal(0).is_some());
}

#[test]
fn owed_piece_counts_once_against_its_receiver() {
    let mut table = table_with_an_owed_piece();
    let (receiver, usual) = (table.dealer.watched[&0].latest, table.dealer.usual_echo);
    let echo = table.dealer.hands[&receiver].echo;
    table.review_after(1_000);

    assert_eq!(table.dealer.hands[&receiver].echo, echo);
    assert_eq!(table.dealer.usual_echo, usual);
}

#[test]
fn late_echo_or_age_ends_the_wait_for_the_ration() {
    for (announced, ms) in [(0..2, 50), (1..2, 5_000)] {
        let mut table = table_with_an_owed_piece();
        table.announce(&table.peers(), announced);
        table.dealer.ration.earn(table.now, PIECE_BYTES, 11);
        table.review_after(ms);

        assert_eq!(table.deal(0), None);
        assert!(table.dealer.watched.is_empty());
    }
}

#[test]
fn pieces_of_an_outage_leave_the_ration_to_later_ones() {
    let mut table = Table::new(STREAM, 5);
    while table.dealer.ration.spend(PIECE_BYTES, 0) {}
    table.publish(0);
    table.review_after(2_000);

    assert!(table.dealer.watched.is_empty());
}

#[test]
fn stream_avoids_a_partner_with_late_echoes() {
    let (mut table, slow) = (Table::new(STREAM, 6), NodeId::from_index(3));
    let mut hands = Vec::new();
    for number in 0..120 {
        let hand = table.publish(number).unwrap();
        table.now = table.now + Duration::from_millis(if hand == slow { 900 } else { 100 });
        table.announce(&table.peers(), 0..number + 1);
        table.review_after(0);
        hands.push(hand);
    }

    assert!(!hands[60..].contains(&slow));
}

#[test]
fn piece_of_a_stream_is_hidden_for_a_while() {
    let mut table = Table::new(STREAM, 5);
    table.publish(0);
    table.announce(&table.peers(), 0..1);

    assert_eq!(table.review_after(500), []);
    assert!(!table.offers(0, false) && !table.offers(0, true));
    assert_eq!(table.review_after(4_000), [0]);
    assert!(table.offers(0, false));
}

#[test]
fn only_needy_partners_see_a_file_piece_before_its_echo() {
    let mut table = Table::new(Bulk::File, 5);
    table.publish(0);
    assert!(!table.offers(0, false) && table.offers(0, true));

    table.announce(&table.peers(), 0..1);
    assert_eq!(table.review_after(100), [0]);
    assert!(table.offers(0, false));
}

#[test]
fn file_waits_until_the_partner_announces_earlier_pieces() {
    let mut table = Table::new(Bulk::File, 1);
    let refused = (0..1_000).find(|&number| table.publish(number).is_none());
    let refused = refused.expect("the window is limited");

    table.announce(&table.peers(), 0..refused);
    assert!(table.deal(refused).is_some());
}

#[test]
fn forgotten_pieces_free_the_window_and_leave_no_work() {
    let mut table = Table::new(Bulk::File, 1);
    let dealt = (0..100).filter_map(|number| table.publish(number)).count();
    table.dealer.forget(&(0..100));
    assert!(table.dealer.undealt.is_empty() && !table.dealer.is_busy());

    let again = (100..200).filter_map(|number| table.publish(number));
    assert_eq!(again.count(), dealt);
}
