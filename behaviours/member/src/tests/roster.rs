//! What statements change about admission: names, renewals, expulsions and restored inviters.

use opus_apps::REVOKED_MAX;

use super::*;
use crate::{HelloReply, Statement};

/// Gives each node the statements of the other, as the gossip would.
pub(super) fn compare(one: &mut TestNode, other: &mut TestNode) {
    for _ in 0..2 {
        pass_on(one, other);
        pass_on(other, one);
    }
}

fn pass_on(from: &mut TestNode, to: &mut TestNode) {
    for entry in from.1.roster.after(0) {
        to.1.accept(0, entry.statement.clone(), None).unwrap();
    }
    to.1.record_certificate(id(from.0));
    to.1.on_compared(1, id(from.0));
    to.1.describe(SelfDescription {
        host: Some("host".to_owned()),
        ..SelfDescription::default()
    });
    to.1.announce_self(0);
}

pub(super) fn labelled(at: &mut TestNode, secret: u8, label: &str, uses_left: u32) -> Ticket {
    let ticket = Ticket {
        inviter: id(at.0),
        secret: [secret; 16],
    };
    let invitation = Invitation {
        digest: ticket.digest(),
        label: Some(label.to_owned()),
        uses_left,
        expires_s: EXPIRY,
        is_cancelled: false,
        is_guest: false,
    };
    at.1.invite(0, invitation).unwrap();
    ticket
}

pub(super) fn joined(number: u8, ticket: Ticket, at: &mut TestNode) -> TestNode {
    let mut guest = node(number, Some(ticket));
    assert!(connects(0, &mut guest, at));
    compare(&mut guest, at);
    guest
}

pub(super) fn named(number: u8, label: &str, at: &mut TestNode) -> TestNode {
    let ticket = labelled(at, number, label, 1);
    joined(number, ticket, at)
}

fn name(at: &TestNode, number: u8) -> Option<String> {
    at.1.machine(id(number)).name
}

pub(super) fn state_expulsion(at: &mut TestNode, number: u8) {
    at.1.accept(0, key().expulsion(id(number)), None).unwrap();
}

/// The inviter as it starts from a backup of this moment.
pub(super) fn backup(of: &TestNode) -> TestNode {
    let mut copy = restarted(of, of.0, None);
    copy.1.restore_roster(&of.1.encode_roster()).unwrap();
    copy.1.doubt(1);
    copy
}

#[test]
fn labels_become_unique_names_at_all_members() {
    let mut host = inviter(1);
    named(2, "laptop", &mut host);
    named(3, "Laptop", &mut host);
    let shared = labelled(&mut host, 9, "room", 2);
    joined(4, shared, &mut host);
    let last = joined(5, shared, &mut host);

    let names = [2, 3, 4, 5].map(|number| name(&last, number).unwrap());
    assert_eq!(names, ["laptop", "Laptop-2", "room-1", "room-2"]);
}

#[test]
fn returning_machine_gets_a_number_if_its_name_is_taken() {
    let mut host = inviter(1);
    let mut old = named(2, "laptop", &mut host);
    old.1.leave(5);
    pass_on(&mut old, &mut host);
    named(3, "laptop", &mut host);

    compare(&mut old, &mut host);
    let names = [2, 3].map(|number| name(&old, number).unwrap());
    assert_eq!(names, ["laptop-2", "laptop"]);
}

#[test]
fn host_name_is_stated_only_without_a_name() {
    let mut host = inviter(1);
    let laptop = named(2, "laptop", &mut host);

    let host_of = |number| laptop.1.machine(id(number)).description.unwrap().host;
    assert_eq!(
        (name(&laptop, 1), host_of(1)),
        (None, Some("host".to_owned()))
    );
    assert_eq!(host_of(2), None);
}

#[test]
fn name_from_two_inviters_is_marked_until_a_rename() {
    let (mut one, mut other) = (inviter(1), inviter(2));
    named(3, "nas", &mut one);
    named(4, "nas", &mut other);
    compare(&mut one, &mut other);

    let shared = |at: &TestNode| {
        at.1.machines()
            .iter()
            .filter(|machine| machine.is_name_shared)
            .count()
    };
    assert_eq!(shared(&one), 2);
    one.1
        .accept(0, key().rename(id(4), "attic".to_owned(), 1), None)
        .unwrap();
    assert_eq!(
        (shared(&one), name(&one, 4).unwrap().as_str()),
        (0, "attic")
    );
}

#[test]
fn only_the_key_renames_and_expels() {
    let mut host = inviter(1);
    named(2, "laptop", &mut host);

    let member_key = NetworkKey::new("main", [2; 32]);
    for forged in [
        member_key.expulsion(id(1)),
        member_key.rename(id(2), "nas".to_owned(), 9),
    ] {
        assert_eq!(host.1.accept(0, forged, None), Err(StatementError::Forged));
    }
}

#[test]
fn forgotten_machine_frees_its_name_but_cannot_hide() {
    let mut host = inviter(1);
    let mut old = named(2, "laptop", &mut host);
    host.1.accept(0, key().forget(id(2), 5), None).unwrap();
    assert!(host.1.machine(id(2)).is_forgotten);

    named(3, "laptop", &mut host);
    assert_eq!(name(&host, 3).unwrap(), "laptop");
    compare(&mut old, &mut host);
    assert!(!host.1.machine(id(2)).is_forgotten);
    assert_eq!(name(&host, 2), None);
}

#[test]
fn expulsions_merge_and_exceed_the_charter() {
    let (mut one, mut other) = (inviter(1), inviter(2));
    let mut bad = named(3, "stolen", &mut other);
    for index in 0..=u32::try_from(REVOKED_MAX).unwrap() {
        one.1
            .accept(0, key().expulsion(NodeId::from_index(index)), None)
            .unwrap();
    }
    state_expulsion(&mut other, 3);
    compare(&mut one, &mut other);

    assert_eq!(one.1.expelled().len(), REVOKED_MAX + 2);
    assert_eq!(one.1.expelled(), other.1.expelled());
    assert_eq!(one.1.unlisted(), None);
    assert!(!connects(0, &mut bad, &mut one));
    assert_eq!(bad.1.membership(), Membership::Expelled);
}

#[test]
fn member_without_a_profile_is_confirmed_like_any_other() {
    let (mut old, mut new) = (inviter(1), inviter(2));
    let mut laptop = member(3, &mut old);
    assert!(connects(0, &mut laptop, &mut new));
    new.1.record_certificate(id(3));

    new.1.confirm(0, &[id(3)]).unwrap();
    assert_eq!(new.1.machine(id(3)).inviters, [id(1), id(2)].into());
    state_expulsion(&mut new, 1);
    assert_eq!(new.1.unlisted(), None);
    assert!(connects(0, &mut laptop, &mut new));
}

#[test]
fn confirmed_members_outlast_their_inviter_even_if_absent() {
    let (mut dead, mut new) = (inviter(1), inviter(2));
    let [mut present, mut absent, mut omitted] =
        [3, 4, 5].map(|number| named(number, &format!("m{number}"), &mut dead));
    compare(&mut present, &mut dead);
    compare(&mut present, &mut new);

    new.1.confirm(1, &[id(3), id(4)]).unwrap();
    state_expulsion(&mut new, 1);
    pass_on(&mut new, &mut present);
    assert_eq!(present.1.inviter(), Some(id(2)));

    assert!(connects(0, &mut absent, &mut present));
    assert_eq!(absent.1.inviter(), Some(id(2)));
    assert_eq!(name(&new, 4).unwrap(), "m4");

    assert_eq!(new.1.machine(id(5)).state, MachineState::LockedOut);
    assert!(!connects(0, &mut omitted, &mut new));
    assert_eq!(omitted.1.membership(), Membership::InviterExpelled);
}

#[test]
fn new_code_renews_a_member_and_keeps_its_name() {
    let (mut dead, mut new) = (inviter(1), inviter(2));
    let mut laptop = named(3, "laptop", &mut dead);
    compare(&mut laptop, &mut new);

    let mut laptop = restarted(&laptop, 3, invite(&mut new, 7, 1).ok());
    assert!(laptop.1.is_renewing() && connects(0, &mut laptop, &mut new));
    assert!(!laptop.1.is_renewing());

    state_expulsion(&mut new, 1);
    assert!(connects(0, &mut laptop, &mut new));
    assert_eq!(name(&new, 3).unwrap(), "laptop");
}

#[test]
fn refused_renewal_leaves_the_member_a_member() {
    let (mut old, mut new) = (inviter(1), inviter(2));
    let ticket = invite(&mut new, 7, 1).unwrap();
    let mut laptop = restarted(&member(3, &mut old), 3, Some(ticket));

    assert!(!connects(EXPIRY + 1, &mut laptop, &mut new));
    assert_eq!(laptop.1.refusal(), Some(Refusal::Expired));
    assert!(connects(EXPIRY + 1, &mut laptop, &mut new));
}

#[test]
fn restored_inviter_opens_only_unused_codes() {
    let mut host = inviter(1);
    let [used, cancelled, unused] = [2, 3, 4].map(|secret| invite(&mut host, secret, 1).unwrap());
    let mut restored = backup(&host);
    host.1.cancel(&cancelled.id());
    let mut witness = joined(2, used, &mut host);

    let mut early = node(5, Some(used));
    assert!(!connects(2, &mut early, &mut restored));
    assert_eq!(early.1.membership(), Membership::Joining);

    compare(&mut witness, &mut restored);
    for (number, ticket, is_open) in [(5, used, false), (6, cancelled, false), (7, unused, true)] {
        let is_admitted = connects(20, &mut node(number, Some(ticket)), &mut restored);
        assert_eq!(is_admitted, is_open, "{number}");
    }
}

#[test]
fn unannounced_guest_ends_all_codes_of_a_restored_inviter() {
    let mut host = inviter(1);
    let used = invite(&mut host, 2, 1).unwrap();
    let mut restored = backup(&host);
    let mut guest = node(2, Some(used));
    assert!(connects(0, &mut guest, &mut host) && connects(2, &mut guest, &mut restored));

    restored.1.record_certificate(id(2));
    restored.1.on_compared(1, id(2));
    assert!(!restored.1.is_in_doubt(2));
    assert!(!connects(20, &mut node(3, Some(used)), &mut restored));
}

#[test]
fn new_guest_does_not_end_the_doubt() {
    let mut restored = backup(&inviter(1));
    let mut guest = node(2, invite(&mut restored, 2, 1).ok());
    assert!(connects(2, &mut guest, &mut restored));

    compare(&mut guest, &mut restored);
    assert!(restored.1.is_in_doubt(2));
    assert!(!restored.1.is_in_doubt(2 * 24 * 3_600));
}

#[test]
fn earlier_guest_ends_the_doubt_whatever_the_clocks_showed() {
    let mut host = inviter(1);
    let used = labelled(&mut host, 2, "witness", 1);
    let mut restored = backup(&host);
    let mut witness = node(2, Some(used));
    assert!(connects(5, &mut witness, &mut host));
    compare(&mut witness, &mut host);

    compare(&mut witness, &mut restored);
    assert!(!restored.1.is_in_doubt(2));
}

#[test]
fn expelled_node_that_returns_first_reopens_no_code() {
    let mut host = inviter(1);
    let mut thief = named(2, "stolen", &mut host);
    let used = labelled(&mut host, 3, "witness", 1);
    let mut restored = backup(&host);
    let mut witness = joined(3, used, &mut host);

    compare(&mut thief, &mut restored);
    let mut accomplice = node(4, Some(used));
    assert!(!connects(10, &mut accomplice, &mut restored));

    compare(&mut witness, &mut restored);
    assert!(!connects(20, &mut accomplice, &mut restored));
}

#[test]
fn handshake_carries_no_statement_but_an_expulsion() {
    let (mut host, mut rogue) = (inviter(1), inviter(2));
    compare(&mut host, &mut rogue);
    state_expulsion(&mut host, 2);
    named(3, "nas", &mut rogue);

    let about = rogue.1.roster.about(id(3));
    let statements: Vec<_> = about.map(Statement::encode).collect();
    let hello = rogue.1.hello(id(1));
    for statement in statements {
        let sent = host.1.answer(0, id(2), &hello);
        let reply = HelloReply {
            expulsion: Some(statement.into()),
            ..HelloReply::default()
        };
        assert!(host.1.conclude(0, id(2), &hello, &sent, reply).is_err());
    }
    assert!(rogue.1.roster.lists(id(3)) && !host.1.roster.lists(id(3)));
}

#[test]
fn member_cannot_state_a_time_that_no_rename_exceeds() {
    let mut host = inviter(1);
    let mut laptop = named(2, "laptop", &mut host);

    laptop.1.leave(u64::MAX);
    for entry in laptop.1.roster.after(0) {
        host.1
            .accept(0, entry.statement.clone(), None)
            .unwrap_or_default();
    }
    assert!(host.1.machine(id(2)).changed_s < 10);
}

#[test]
fn upgraded_inviter_names_its_earlier_guests() {
    let mut host = inviter(1);
    named(2, "laptop", &mut host);

    let mut upgraded = restarted(&host, 1, None);
    upgraded.1.describe(SelfDescription::default());
    assert_eq!(name(&upgraded, 2).unwrap(), "laptop");
}

#[test]
fn logins_reach_new_members_and_end_with_an_expulsion() {
    let mut host = inviter(1);
    let mut gateway = named(2, "gateway", &mut host);
    let record = login(1);
    gateway.1.state_login(1, record.clone()).unwrap();
    compare(&mut gateway, &mut host);

    // The statement on which the record rests is replaced.
    let claim = statement::Claim::Invited {
        inviter: id(1),
        name: None,
        code: Some("0123456789ab".to_owned()),
        at_s: 9,
        is_guest: false,
    };
    let later = Statement::sign(key().network(), &[1; 32], id(2), claim);
    host.1.accept(9, later, None).unwrap();
    let mut late = named(3, "late", &mut host);

    let signers = late.1.login_book().signers(record.door());
    assert_eq!(signers, [(id(2), None)].into());
    assert!(late.1.trusts_logins_of(id(2)));
    state_expulsion(&mut late, 2);
    assert!(!late.1.trusts_logins_of(id(2)));
}
