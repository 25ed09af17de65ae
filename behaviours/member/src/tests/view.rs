//! Guests, groups and claims, as every member reads them from the roster.

use opus_apps::{NameRecord, NameTaken};

use super::{
    roster::{backup, compare, joined, labelled, named, state_expulsion},
    *,
};
use crate::{CLAIMS_MAX, Statement, StatementError};

fn guest(number: u8, at: &mut TestNode) -> TestNode {
    let ticket = Ticket {
        inviter: id(at.0),
        secret: [number; 16],
    };
    let invitation = Invitation {
        digest: ticket.digest(),
        label: None,
        uses_left: 1,
        expires_s: EXPIRY,
        is_cancelled: false,
        is_guest: true,
    };
    at.1.invite(0, invitation).unwrap();
    joined(number, ticket, at)
}

fn accept(at: &mut TestNode, statement: &Statement) {
    let decoded = Statement::decode(&statement.encode()).unwrap();
    at.1.accept(0, decoded, None).unwrap();
}

fn claim(at: &mut TestNode, now_s: u64, name: &str) {
    at.1.claim(now_s, name, [at.0; 32], NameRecord::default());
}

/// The number of the node whose key `name` means.
fn meaning(at: &TestNode, name: &str) -> Option<u8> {
    at.1.view().owner_of(name).map(|owner| owner[0])
}

#[test]
fn certificate_alone_shows_a_guest() {
    let mut host = inviter(1);
    let mut uninformed = member(2, &mut host);
    let mut visitor = guest(3, &mut host);

    assert!(connects(0, &mut visitor, &mut uninformed));
    assert_eq!(uninformed.1.view().guests, [id(3)].into());
    assert!(restarted(&visitor, 3, None).1.is_guest(id(3)));

    // Without its mark, the signature does not fit.
    let mut hello = visitor.1.hello(id(2));
    let Some(Certificate::Guest { guest }) = hello.certificate else {
        panic!("the certificate has no mark");
    };
    hello.certificate = Some(Certificate::Member(guest));
    assert_eq!(
        uninformed.1.answer(0, id(3), &hello).refusal,
        Some(Refusal::Stranger)
    );
}

#[test]
fn guest_stays_one_until_it_uses_a_members_code() {
    let (mut host, mut other) = (inviter(1), inviter(2));
    let visitor = guest(3, &mut host);
    compare(&mut host, &mut other);
    other.1.confirm(1, &[id(3)]).unwrap();
    compare(&mut host, &mut other);
    assert!(host.1.is_guest(id(3)) && backup(&host).1.is_guest(id(3)));

    let mut visitor = restarted(&visitor, 3, Some(labelled(&mut host, 9, "desk", 1)));
    assert!(connects(0, &mut visitor, &mut host));
    compare(&mut host, &mut other);
    compare(&mut visitor, &mut host);
    assert!(!other.1.is_guest(id(3)) && !visitor.1.is_guest(id(3)));
}

#[test]
fn code_gives_its_groups_to_its_uses_while_its_inviter_stays() {
    let mut host = inviter(1);
    let ticket = labelled(&mut host, 9, "home", 3);
    accept(&mut host, &key().code_group(&ticket, "staff", 2));
    let mut homes = [2, 3, 4].map(|number| joined(number, ticket, &mut host));
    assert_eq!(host.1.view().groups["staff"].len(), 2);

    accept(&mut host, &key().set_group(id(2), "staff", true, 1));
    accept(&mut host, &key().set_group(id(3), "staff", true, 1));
    accept(&mut host, &key().set_group(id(3), "staff", false, 2));
    compare(&mut homes[0], &mut host);
    state_expulsion(&mut homes[0], 1);
    assert_eq!(homes[0].1.view().groups["staff"], [id(2)].into());
}

#[test]
fn only_the_network_key_changes_groups_and_moves_names() {
    let mut host = inviter(1);
    let stranger = NetworkKey::new("main", [5; 32]);
    for statement in [
        stranger.set_group(id(1), "staff", true, 1),
        stranger.code_group(&labelled(&mut host, 9, "home", 1), "staff", 1),
        stranger.assign("db", Some([5; 32]), 1),
        stranger.retirement(opus_core::OverlayId(1)),
    ] {
        assert_eq!(
            host.1.accept(0, statement, None),
            Err(StatementError::Forged)
        );
    }
}

#[test]
fn earliest_claim_wins_everywhere_until_the_key_frees_it() {
    let mut host = inviter(1);
    let [mut early, mut late] = [named(2, "a", &mut host), named(3, "b", &mut host)];
    let mut visitor = guest(4, &mut host);
    claim(&mut late, 20, "db");
    claim(&mut early, 10, "db");
    claim(&mut visitor, 5, "db");
    assert_eq!(meaning(&late, "db"), Some(3));

    for other in [&mut visitor, &mut early, &mut late] {
        compare(other, &mut host);
    }
    assert_eq!([meaning(&host, "db"), meaning(&late, "db")], [Some(2); 2]);
    let taken = late.1.view().check_claim("db", &[3; 32], id(3), true);
    assert_eq!(taken, Err(NameTaken::Claimed("a".to_owned())));

    accept(&mut late, &key().assign("db", None, 21));
    let view = late.1.view();
    assert_eq!(view.check_claim("db", &[3; 32], id(3), true), Ok(()));
    late.1.claim(0, "db", [3; 32], view.names["db"]);
    compare(&mut late, &mut host);
    assert_eq!(meaning(&host, "db"), Some(3));
}

#[test]
fn only_its_bearer_claims_the_name_of_a_machine() {
    let mut host = inviter(1);
    let mut old = named(2, "Laptop", &mut host);
    claim(&mut host, 1, "laptop");
    assert_eq!(meaning(&host, "laptop"), None);
    claim(&mut old, 2, "laptop");
    compare(&mut old, &mut host);
    assert_eq!(meaning(&host, "laptop"), Some(2));

    state_expulsion(&mut host, 2);
    let mut new = named(3, "laptop", &mut host);
    claim(&mut new, 3, "laptop");
    compare(&mut new, &mut host);
    assert_eq!(meaning(&host, "laptop"), Some(3));
    assert_eq!(host.1.view().expelled_owners, [[2; 32]].into());
}

#[test]
fn later_label_leaves_a_claim_in_force() {
    let mut host = inviter(1);
    let ticket = labelled(&mut host, 9, "wiki", 1);
    claim(&mut host, 1, "wiki");

    assert!(connects(5, &mut node(2, Some(ticket)), &mut host));
    assert_eq!(host.1.view().name_of(id(2)), "wiki");
    assert_eq!(meaning(&host, "wiki"), Some(1));
}

#[test]
fn machine_claims_a_limited_number_of_names() {
    let mut host = inviter(1);
    for number in 0..=CLAIMS_MAX {
        claim(&mut host, 1, &format!("app-{number}"));
    }
    assert_eq!(host.1.own_claims().count(), CLAIMS_MAX);
}
