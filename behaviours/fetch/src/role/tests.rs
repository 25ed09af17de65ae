//! Tests of the role, each from a willing node that keeps a copy.

use super::*;

fn role(change: impl FnOnce(&mut HostingRole)) -> HostingRole {
    let mut role = HostingRole {
        facts: HostingFacts {
            consent: Consent::Willing,
            clearance: Clearance::Cleared,
            headroom: Headroom::Ample,
            is_origin: false,
            has_lease: false,
            is_root: false,
        },
        assigned: HolderDuty::Copy,
        is_relieved: true,
        is_in_service: true,
        is_complete: true,
    };
    change(&mut role);
    role
}

#[test]
fn origin_precedes_lease_and_lease_precedes_spare() {
    for (is_origin, has_lease, duty) in [
        (true, true, HolderDuty::Origin),
        (false, true, HolderDuty::Lease),
        (false, false, HolderDuty::Spare),
    ] {
        let role =
            role(|role| (role.facts.is_origin, role.facts.has_lease) = (is_origin, has_lease));
        assert_eq!(role.own_duty(), duty);
        assert!(role.is_followed() && role.must_attach());
    }
    assert!(HostingFacts::may_lease(
        Consent::Willing,
        Clearance::Cleared
    ));
}

#[test]
fn ban_revocation_and_retirement_end_every_duty() {
    for (consent, clearance) in [
        (Consent::Banned, Clearance::Cleared),
        (Consent::Willing, Clearance::Revoked),
        (Consent::Willing, Clearance::Retired),
    ] {
        let role = role(|role| {
            (role.facts.consent, role.facts.clearance) = (consent, clearance);
            (role.facts.is_origin, role.facts.has_lease) = (true, true);
        });
        assert_eq!(role.duty(), None, "{role:?}");
        assert!(role.own_duty() >= HolderDuty::Spare, "{role:?}");
        assert!(!role.must_attach() && !role.may_keep_upload());
        assert!(!HostingFacts::may_lease(consent, clearance));
    }
}

#[test]
fn node_without_a_permit_keeps_only_its_upload() {
    let role = role(|role| role.facts.clearance = Clearance::Unlisted);
    assert_eq!(role.duty(), None);
    assert!(role.may_keep_upload() && !role.must_attach());
}

#[test]
fn copy_stays_unserved_until_the_settings_arrive() {
    let mut role = role(|role| role.facts.consent = Consent::Unknown);
    assert_eq!(role.duty(), Some(HolderDuty::Copy));
    assert!(!role.must_attach());

    role.facts.consent = Consent::Unwilling;
    assert_eq!(role.duty(), None);
}

#[test]
fn unwilling_origin_serves_only_until_it_is_relieved() {
    let mut role = role(|role| {
        (role.facts.consent, role.facts.is_origin) = (Consent::Unwilling, true);
        role.assigned = HolderDuty::Origin;
    });
    assert_eq!(role.own_duty(), HolderDuty::Origin);
    assert!(!role.must_attach());

    role.is_relieved = false;
    assert!(role.must_attach());
}

#[test]
fn node_near_its_limits_takes_no_new_copy() {
    for (headroom, assigned, duty) in [
        (Headroom::Used, HolderDuty::Copy, HolderDuty::Spare),
        (Headroom::Used, HolderDuty::Spare, HolderDuty::Watcher),
        (Headroom::Exceeded, HolderDuty::Copy, HolderDuty::Watcher),
    ] {
        let role = role(|role| (role.facts.headroom, role.assigned) = (headroom, assigned));
        assert_eq!(role.own_duty(), duty);
    }
}

#[test]
fn banned_root_keeps_the_roster_until_retirement() {
    let mut role = role(|role| role.facts.consent = Consent::Banned);
    assert!(!role.is_followed());

    role.facts.is_root = true;
    assert!(role.is_followed());

    role.facts.clearance = Clearance::Retired;
    assert!(!role.is_followed());
}

#[test]
fn only_a_leased_site_in_service_serves_a_part() {
    assert!(!role(|_| {}).is_urgent(true));

    let mut role = role(|role| role.facts.has_lease = true);
    assert!(role.is_urgent(true) && !role.is_urgent(false));

    role.is_in_service = false;
    assert!(!role.is_urgent(true));
}
