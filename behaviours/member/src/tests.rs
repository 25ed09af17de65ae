//! Each rule of admission, between two nodes.

mod golden;
mod roster;
mod view;

use opus_apps::owner_of;
use opus_core::NodeId;

use super::*;

/// The last valid second of all codes.
const EXPIRY: u64 = 100;

/// A node's secret is its number, repeated.
type TestNode = (u8, Admission);

fn key() -> NetworkKey {
    NetworkKey::new("main", [0; 32])
}

fn id(number: u8) -> NodeId {
    NodeId(owner_of(&[number; 32]))
}

fn node(number: u8, ticket: Option<Ticket>) -> TestNode {
    (
        number,
        Admission::new(key().network().clone(), [number; 32], ticket),
    )
}

fn inviter(number: u8) -> TestNode {
    let mut node = node(number, None);
    assert!(node.1.learn(&key().first_charter()));
    node.1.appoint(0, key().permit(id(number))).unwrap();
    node
}

fn invite(at: &mut TestNode, secret: u8, uses_left: u32) -> Result<Ticket, InviteError> {
    let ticket = Ticket {
        inviter: id(at.0),
        secret: [secret; 16],
    };
    let invitation = Invitation {
        digest: ticket.digest(),
        label: None,
        uses_left,
        expires_s: EXPIRY,
        is_cancelled: false,
        is_guest: false,
    };
    at.1.invite(0, invitation).map(|()| ticket)
}

/// Runs the exchange. Both ends must agree on its result.
fn connects(now_s: u64, (a, one): &mut TestNode, (b, other): &mut TestNode) -> bool {
    let hellos = [one.hello(id(*b)), other.hello(id(*a))];
    let replies = [
        one.answer(now_s, id(*b), &hellos[1]),
        other.answer(now_s, id(*a), &hellos[0]),
    ];
    let here = one.conclude(now_s, id(*b), &hellos[1], &replies[0], replies[1].clone());
    let there = other.conclude(now_s, id(*a), &hellos[0], &replies[1], replies[0].clone());
    assert_eq!(here.is_ok(), there.is_ok());
    here.is_ok()
}

/// Admits a node with a code that has another use.
fn member(number: u8, at: &mut TestNode) -> TestNode {
    let mut node = node(number, invite(at, number, 2).ok());
    assert!(connects(0, &mut node, at));
    node
}

/// The first record of a gateway: a link for the visitor Ann.
fn login(at_s: u64) -> LoginRecord {
    let door = BelievedDoor {
        id: DoorId::new(&"wiki".parse().unwrap(), 80, "a.test", ""),
        signers: [].into(),
    };
    let link = LoginToken::new([1; 32]).as_link(door.id);
    let mut book = LoginBook::new(id(1), []);
    book.invite(at_s, &door, "Ann", link, EXPIRY).unwrap();
    book.take_written().remove(0)
}

fn restarted(old: &TestNode, number: u8, ticket: Option<Ticket>) -> TestNode {
    let mut new = node(number, ticket);
    new.1.restore(&old.1.encode()).unwrap();
    new
}

fn expel(at: &mut TestNode, version: u64, number: u8) {
    assert!(at.1.learn(&key().charter(version, [id(number)].into()).unwrap()));
}

#[test]
fn code_admits_until_it_ends() {
    use Membership::{Member, Refused};
    let mut host = inviter(1);
    let [once, late, gone] = [1, 2, 3].map(|secret| invite(&mut host, secret, 1).unwrap());
    assert!(host.1.cancel(&gone.id()));
    let guessed = Ticket {
        secret: [9; 16],
        ..once
    };
    for (number, ticket, now_s, expected) in [
        (2, once, EXPIRY, Member),
        (3, once, 0, Refused(Refusal::UsedUp)),
        (2, once, EXPIRY + 1, Member),
        (3, late, EXPIRY + 1, Refused(Refusal::Expired)),
        (3, gone, 0, Refused(Refusal::Cancelled)),
        (3, guessed, 0, Refused(Refusal::Unknown)),
    ] {
        host = restarted(&host, 1, None);
        let mut guest = node(number, Some(ticket));
        assert_eq!(connects(now_s, &mut guest, &mut host), expected == Member);
        assert_eq!(guest.1.membership(), expected);
    }
}

#[test]
fn only_the_inviter_sees_or_refuses_a_ticket() {
    let mut guest = node(2, invite(&mut inviter(1), 1, 1).ok());
    assert_eq!(guest.1.hello(id(3)).ticket, None);
    assert!(!connects(0, &mut guest, &mut inviter(3)));
    assert_eq!(guest.1.membership(), Membership::Joining);
}

#[test]
fn rejects_copied_and_forged_certificates() {
    let mut host = inviter(1);
    let mut honest = member(2, &mut host);
    assert!(connects(
        u64::MAX,
        &mut honest,
        &mut member(4, &mut inviter(5))
    ));
    assert_eq!(invite(&mut honest, 1, 1), Err(InviteError::NotInviter));
    assert_eq!(
        restarted(&honest, 3, None).1.membership(),
        Membership::Uninvited
    );
    let other_key = NetworkKey::new("main", [7; 32]);
    assert!(!host.1.learn(&other_key.charter(2, [id(2)].into()).unwrap()));
    let copied = honest.1.hello(id(1));
    for certificate in [
        None,
        copied.certificate.clone(),
        Some(Certificate::sign(
            key().permit(id(1)),
            id(3),
            false,
            &[2; 32],
        )),
        Some(Certificate::sign(
            other_key.permit(id(3)),
            id(3),
            false,
            &[3; 32],
        )),
    ] {
        let hello = Hello {
            certificate,
            version: 0,
            ..copied.clone()
        };
        let sent = host.1.answer(0, id(3), &hello);
        assert_eq!(sent.charter, None);
        let result = host
            .1
            .conclude(0, id(3), &hello, &sent, HelloReply::default());
        assert_eq!(result, Err(Refusal::Stranger));
    }
}

#[test]
fn expulsion_spreads_and_ends_the_code() {
    let mut host = inviter(1);
    let [mut bad, mut absent] = [2, 3].map(|number| member(number, &mut host));
    expel(&mut host, 2, 2);
    assert_eq!(host.1.guests().open(0).count(), 1);
    assert!(connects(0, &mut absent, &mut host));
    assert!(!connects(0, &mut bad, &mut restarted(&absent, 3, None)));
    assert_eq!(bad.1.membership(), Membership::Expelled);
    let mut again = node(2, invite(&mut host, 9, 1).ok());
    assert!(!connects(0, &mut again, &mut host));
    assert_eq!(again.1.membership(), Membership::Refused(Refusal::Expelled));
}

#[test]
fn guests_of_an_expelled_inviter_need_new_codes() {
    let mut host = inviter(1);
    let mut guest = member(3, &mut inviter(2));
    expel(&mut host, 2, 2);
    assert_eq!(host.1.check(id(3), id(2)), Err(Refusal::Expelled));
    assert!(!connects(0, &mut guest, &mut host));
    assert_eq!(guest.1.membership(), Membership::InviterExpelled);
    let mut guest = restarted(&guest, 3, invite(&mut host, 1, 1).ok());
    assert!(connects(0, &mut guest, &mut host));
}

#[test]
fn conflicting_charter_readmits_no_node() {
    let mut host = inviter(1);
    let mut bad = member(2, &mut host);
    expel(&mut host, 2, 2);
    assert_eq!(host.1.unlisted(), None);
    expel(&mut host, 3, 7);
    assert!(!connects(0, &mut bad, &mut restarted(&host, 1, None)));
    assert_eq!(host.1.unlisted(), Some(id(2)));
}
