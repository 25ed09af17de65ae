//! Tests of the election. Node 0 is this node, and node 1 its rival.

use opus_core::{Contact, Hint, HomeRouter, testing::node};

use super::*;

const OVERLAY: OverlayId = OverlayId(7);
const CLAIMANT: RootCandidate = RootCandidate {
    stake: Stake::Idle,
    is_root: false,
    is_group: false,
    rival_boots: 1,
};
const STANDBY: RootCandidate = RootCandidate {
    stake: Stake::Standby,
    ..CLAIMANT
};
const ROOT: RootCandidate = RootCandidate {
    stake: Stake::Source,
    is_root: true,
    ..CLAIMANT
};
const GROUP_ROOT: RootCandidate = RootCandidate {
    is_group: true,
    ..ROOT
};
const SENDER: RootCandidate = RootCandidate {
    is_root: false,
    ..GROUP_ROOT
};

fn at(seconds: u64) -> Time {
    Time::from_secs(seconds)
}

fn announcement(root: u32, boots: u64) -> RootAnnouncement {
    RootAnnouncement {
        boots: Some(boots),
        ..RootAnnouncement::new(OVERLAY, Contact::bare(node(root)), 9)
    }
}

fn claim_in_vain(election: &mut Election, seconds: u64, candidate: RootCandidate) -> Verdict {
    assert!(election.start_claim(node(1)));
    election
        .on_claim_unanswered(at(seconds), candidate)
        .unwrap()
}

/// A single source overrides its rival, which returns, and so concedes at 10 s.
fn concede(election: &mut Election) {
    assert_eq!(claim_in_vain(election, 0, CLAIMANT), Verdict::TakeOver);
    let verdict = election.on_announcement(at(5), node(0), ROOT, &announcement(1, 1));
    assert_eq!(verdict, Verdict::Claim);
    assert_eq!(claim_in_vain(election, 10, ROOT), Verdict::Resign);
}

#[test]
fn answer_of_the_rival_decides_a_claim() {
    for (candidate, if_it_stays, if_it_leaves) in [
        (CLAIMANT, Verdict::Defer, Verdict::TakeOver),
        (SENDER, Verdict::Defer, Verdict::TakeOver),
        (ROOT, Verdict::Resign, Verdict::Reassert),
        (GROUP_ROOT, Verdict::Yield, Verdict::Reassert),
    ] {
        for (stays, verdict) in [(true, if_it_stays), (false, if_it_leaves)] {
            let mut election = Election::default();
            assert!(election.start_claim(node(1)) && !election.start_claim(node(2)));
            assert_eq!(election.on_answer(at(1), candidate, node(2), stays), None);
            assert_eq!(
                election.on_answer(at(1), candidate, node(1), stays),
                Some(verdict)
            );
            assert_eq!(election.on_claim_unanswered(at(5), candidate), None);
        }
    }
}

#[test]
fn only_a_confirmed_source_contests_a_rival() {
    let gone = RootAnnouncement {
        gone: true,
        ..announcement(1, 1)
    };
    for (stake, announcement, verdict) in [
        (Stake::Source, announcement(1, 1), Verdict::Claim),
        (Stake::Tentative, announcement(1, 1), Verdict::StepDown),
        (Stake::Idle, announcement(1, 1), Verdict::StepDown),
        (Stake::Idle, announcement(0, 1), Verdict::Reassert),
        (Stake::Idle, gone.clone(), Verdict::StepDown),
        (Stake::Tentative, gone, Verdict::Reassert),
    ] {
        let root = RootCandidate { stake, ..ROOT };
        let actual = Election::default().on_announcement(at(0), node(0), root, &announcement);
        assert_eq!(actual, verdict, "{stake:?}, {announcement:?}");
    }
}

#[test]
fn pending_claim_turns_to_a_newer_root() {
    let mut election = Election::default();
    assert!(election.start_claim(node(1)));
    for (root, verdict) in [(1, Verdict::Defer), (2, Verdict::Claim)] {
        let newer = announcement(root, 1);
        assert_eq!(
            election.on_announcement(at(1), node(0), CLAIMANT, &newer),
            verdict
        );
    }
}

#[test]
fn concession_outlasts_the_membership_and_blocks_standbys_longer() {
    let mut elections = Elections::default();
    concede(elections.of(OVERLAY));
    elections.leave(OVERLAY);

    let conceded = || elections.get(OVERLAY);
    assert_eq!(claim_in_vain(&mut conceded(), 39, CLAIMANT), Verdict::Defer);
    assert_eq!(
        claim_in_vain(&mut conceded(), 40, CLAIMANT),
        Verdict::TakeOver
    );
    assert_eq!(
        conceded().on_silence(at(609), STANDBY, node(1)),
        Verdict::Defer
    );
    assert_eq!(
        conceded().on_silence(at(610), STANDBY, node(1)),
        Verdict::TakeOver
    );

    elections.on_reached(node(1));
    assert!(elections.0.is_empty());
}

#[test]
fn leaving_forgets_overrides_and_old_concessions() {
    let mut elections = Elections::default();
    concede(elections.of(OVERLAY));
    elections.leave(OVERLAY);

    let [overridden, conceded] = [OverlayId(8), OverlayId(9)];
    for overlay in [overridden, conceded] {
        assert_eq!(
            claim_in_vain(elections.of(overlay), 700, CLAIMANT),
            Verdict::TakeOver
        );
    }
    assert_eq!(
        claim_in_vain(elections.of(conceded), 710, ROOT),
        Verdict::Resign
    );
    elections.leave(overridden);
    elections.leave(conceded);

    assert!(elections.0.keys().eq([&conceded]));
}

#[test]
fn sender_yields_to_a_returning_rival_unless_it_restarted() {
    for (boots, verdict) in [(1, Verdict::Yield), (2, Verdict::Claim)] {
        let mut election = Election::default();
        assert_eq!(
            election.on_silence(at(0), SENDER, node(1)),
            Verdict::TakeOver
        );

        let returned = announcement(1, boots);
        assert_eq!(
            election.on_announcement(at(60), node(0), GROUP_ROOT, &returned),
            verdict
        );
    }
}

#[test]
fn silent_rival_is_overridden_again_only_after_an_answer() {
    let mut election = Election::default();
    assert_eq!(
        election.on_silence(at(0), CLAIMANT, node(1)),
        Verdict::Defer
    );
    assert_eq!(
        election.on_silence(at(0), SENDER, node(1)),
        Verdict::TakeOver
    );
    assert_eq!(election.on_silence(at(9), SENDER, node(1)), Verdict::Defer);

    assert_eq!(election.on_answer(at(10), SENDER, node(1), true), None);
    assert_eq!(
        election.on_silence(at(20), SENDER, node(1)),
        Verdict::TakeOver
    );
}

#[test]
fn new_root_at_home_gets_a_grace_period() {
    let mut at_home = announcement(1, 1);
    at_home.root.hint = Hint::behind(HomeRouter::KeepsPorts);
    let mut election = Election::default();
    assert_eq!(
        election.on_announcement(at(0), node(0), SENDER, &at_home),
        Verdict::Defer
    );

    assert_eq!(claim_in_vain(&mut election, 14, SENDER), Verdict::Defer);
    assert_eq!(claim_in_vain(&mut election, 15, SENDER), Verdict::TakeOver);
}

#[test]
fn holder_pauses_longer_until_another_root_accepts_it() {
    let mut election = Election::default();
    let takes_over = |&seconds: &u64| {
        let may = election.may_holder_take_over(at(seconds));
        if may {
            election.on_holder_took_over(at(seconds));
        }
        may
    };
    assert!((0..20).filter(takes_over).eq([0, 2, 6, 14]));

    election.on_holder_accepted();
    assert!(election.may_holder_take_over(at(20)) && !election.has_holder_taken_over());
}
