//! Links, uses and revocations among gateways that exchange their records.

use opus_core::codec;
use serde_bytes::ByteBuf;

use super::*;
use crate::{NetworkKey, Statement, statement::Claim};

const EAST: NodeId = NodeId([1; 32]);
const WEST: NodeId = NodeId([2; 32]);
const NORTH: NodeId = NodeId([3; 32]);
const NOW: u64 = 100;
const EXPIRY: u64 = 200;

fn door_at(host: &str, signers: &[NodeId]) -> BelievedDoor {
    BelievedDoor {
        id: DoorId::new(&"wiki".parse().unwrap(), 80, host, ""),
        signers: signers.iter().copied().collect(),
    }
}

fn door() -> BelievedDoor {
    door_at("a.test", &[EAST, WEST, NORTH])
}

fn link(number: u8) -> TokenHash {
    LoginToken::new([number; 32]).as_link(door().id)
}

fn cookie(number: u8) -> TokenHash {
    LoginToken::new([number; 32]).as_cookie(door().id)
}

/// Gives `to` the records of `from`, as the roster would.
fn spread(from: &LoginBook, to: &mut LoginBook) {
    for record in from.own() {
        let bytes: ByteBuf = record.clone().into();
        let known = to
            .records
            .insert((from.me, record.slot), bytes.try_into().unwrap());
        assert!(known.is_none_or(|known| known == *record || known.at_s < record.at_s));
    }
}

/// Two gateways. The first has made link 1 for Ann.
fn invited() -> [LoginBook; 2] {
    let [mut east, mut west] = [EAST, WEST].map(|node| LoginBook::new(node, []));
    east.invite(NOW, &door(), "Ann", link(1), EXPIRY).unwrap();
    spread(&east, &mut west);
    [east, west]
}

fn logged_in() -> [LoginBook; 2] {
    let [mut east, mut west] = invited();
    east.redeem(NOW, &door(), link(1), cookie(1)).unwrap();
    spread(&east, &mut west);
    [east, west]
}

fn cookies(book: &LoginBook, door: &BelievedDoor) -> Vec<TokenHash> {
    let visitors = book.visitors(EXPIRY + 1, door).into_iter();
    visitors.filter_map(|(_, link)| link.cookie).collect()
}

#[test]
fn link_works_once_and_until_it_expires() {
    let [mut east, _] = invited();
    let mut redeem = |now_s, link| east.redeem(now_s, &door(), link, cookie(1));

    assert_eq!(redeem(NOW, link(2)), Err(LinkError::Unknown));
    assert_eq!(redeem(NOW, cookie(1)), Err(LinkError::Unknown));
    assert_eq!(redeem(EXPIRY + 1, link(1)), Err(LinkError::Expired));
    assert_eq!(redeem(EXPIRY, link(1)), Ok(()));
    assert_eq!(redeem(EXPIRY, link(1)), Err(LinkError::Used));
    assert_eq!(cookies(&east, &door()), [cookie(1)]);
}

#[test]
fn maker_grants_one_of_two_rival_requests() {
    let [mut east, mut west] = invited();
    let mut north = LoginBook::new(NORTH, []);
    spread(&east, &mut north);
    west.redeem(NOW, &door(), link(1), cookie(2)).unwrap();
    north.redeem(NOW, &door(), link(1), cookie(3)).unwrap();
    assert_eq!(
        west.redeem(NOW, &door(), link(1), cookie(4)),
        Err(LinkError::Busy)
    );
    assert_eq!(cookies(&west, &door()), []);

    spread(&west, &mut east);
    spread(&north, &mut east);
    east.maintain(NOW, &door(), None);
    spread(&east, &mut north);
    assert_eq!(cookies(&north, &door()), [cookie(2)]);
}

#[test]
fn withdrawn_or_old_request_leaves_the_link_open() {
    for is_withdrawn in [true, false] {
        let [mut east, mut west] = invited();
        west.redeem(NOW, &door(), link(1), cookie(2)).unwrap();
        if is_withdrawn {
            west.withdraw(NOW, cookie(2));
        } else {
            west.maintain(NOW + REQUEST_AGE_MAX_S + 1, &door(), None);
        }

        spread(&west, &mut east);
        east.maintain(NOW, &door(), None);
        assert_eq!(east.check_link(NOW, &door(), link(1)), Ok(()));
    }
}

#[test]
fn records_of_outsiders_and_other_doors_do_not_count() {
    let [mut east, mut west] = logged_in();
    assert_eq!(cookies(&west, &door()), [cookie(1)]);
    assert_eq!(cookies(&west, &door_at("a.test", &[WEST])), []);
    assert_eq!(cookies(&west, &door_at("b.test", &[EAST, WEST])), []);

    west.revoke(NOW, &door(), "Ann").unwrap();
    spread(&west, &mut east);
    let without_west = door_at("a.test", &[EAST]);
    east.maintain(NOW, &without_west, None);
    assert_eq!(cookies(&east, &without_west), [cookie(1)]);
}

#[test]
fn revocation_outlasts_its_signer_and_a_slow_clock() {
    let [mut east, mut west] = logged_in();
    let mut north = LoginBook::new(NORTH, []);
    spread(&east, &mut north);
    assert_eq!(west.revoke(0, &door(), "Bob"), Err(VisitorError::Unknown));
    west.revoke(0, &door(), " ann").unwrap();

    for book in [&mut east, &mut north] {
        spread(&west, book);
        book.maintain(NOW, &door(), None);
        assert_eq!(cookies(book, &door_at("a.test", &[EAST, NORTH])), []);

        book.take_written();
        book.maintain(NOW, &door(), None);
        assert_eq!(book.take_written(), []);
    }
}

#[test]
fn revoked_name_can_be_invited_again_at_once() {
    let [mut east, _] = logged_in();
    east.revoke(NOW, &door(), "Ann").unwrap();
    east.invite(NOW, &door(), "Ann", link(2), EXPIRY).unwrap();
    east.maintain(NOW, &door(), None);

    assert_eq!(
        east.check_link(NOW, &door(), link(1)),
        Err(LinkError::Unknown)
    );
    east.redeem(NOW, &door(), link(2), cookie(2)).unwrap();
    assert_eq!(cookies(&east, &door()), [cookie(2)]);
}

#[test]
fn full_gateway_still_revokes_and_reuses_spent_slots() {
    let [_, mut west] = logged_in();
    let fill = |book: &mut LoginBook, now_s, count| {
        for _ in 0..count {
            let name = "Guest".to_owned();
            let link = LoginLink {
                name,
                link: link(9),
                issued_s: now_s,
                expires_s: now_s,
                cookie: None,
            };
            let slot = u16::try_from(book.own().count()).unwrap();
            book.write(now_s, slot, door().id, LoginFact::Invited(link));
        }
    };
    fill(&mut west, NOW, LINKS_MAX);
    assert_eq!(
        west.invite(NOW, &door(), "Bob", link(2), EXPIRY),
        Err(VisitorError::Full)
    );
    west.revoke(0, &door(), "Ann").unwrap();

    fill(&mut west, NOW, usize::from(SLOTS_MAX) - LINKS_MAX - 1);
    west.invite(NOW + 1, &door(), "Bob", link(2), EXPIRY)
        .unwrap();
    assert_eq!(west.own().count(), usize::from(SLOTS_MAX));
    assert_eq!(
        cookies(&west, &door()),
        [],
        "the oldest record is still needed"
    );
}

#[test]
fn permit_is_shown_once() {
    let [mut east, mut west] = invited();
    let permit = NetworkKey::new("main", [0; 32]).permit(EAST);
    east.take_written();
    for _ in 0..2 {
        east.maintain(NOW, &door(), Some(permit.clone()));
    }

    assert_eq!(east.take_written().len(), 1);
    spread(&east, &mut west);
    assert_eq!(west.signers(door().id), [(EAST, Some(permit))].into());
}

#[test]
fn longest_records_fit_a_statement_and_bad_ones_fail() {
    let key = NetworkKey::new("main", [0; 32]);
    let decoded = |slot, fact| {
        let record = LoginRecord {
            slot,
            at_s: u64::MAX,
            door: door().id,
            fact,
        };
        let statement = Statement::sign(key.network(), &[1; 32], EAST, Claim::Login(record));
        Statement::decode(&statement.encode()) == Ok(statement)
    };
    let invited = |name: &str| {
        LoginFact::Invited(LoginLink {
            name: name.to_owned(),
            link: link(1),
            issued_s: u64::MAX,
            expires_s: u64::MAX,
            cookie: Some(cookie(1)),
        })
    };

    assert!(decoded(
        SLOTS_MAX - 1,
        invited(&"n".repeat(names::BYTES_MAX))
    ));
    assert!(decoded(0, LoginFact::Permitted(key.permit(EAST))));
    assert!(!decoded(SLOTS_MAX, invited("Ann")));
    assert!(!decoded(0, invited("Ann\r\nX: y")));
}

#[test]
fn stored_records_keep_their_bytes() {
    let [mut east, mut west] = invited();
    west.redeem(NOW, &door(), link(1), cookie(2)).unwrap();
    west.withdraw(NOW, cookie(2));
    east.redeem(NOW, &door(), link(1), cookie(1)).unwrap();
    east.revoke(NOW, &door(), "Ann").unwrap();
    east.maintain(
        NOW,
        &door(),
        Some(NetworkKey::new("main", [0; 32]).permit(EAST)),
    );

    let bytes = codec::encode(&[east.take_written(), west.take_written()].concat());
    assert_eq!(&blake3::hash(&bytes).to_hex()[..16], "e0bce67c2a7f589c");
}
