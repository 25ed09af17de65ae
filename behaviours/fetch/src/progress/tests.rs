//! Tables of the commands that a poll issues.

use super::{
    CopyStage::{FetchingFiles, FetchingManifest, ManifestArrived, Unlisted, Whole},
    DiskCommand::{ClaimUpload, List, Offer, Secure, Withdraw},
    *,
};

const NOW: Time = Time::from_secs(100);
const HOLDER: CopyFacts = CopyFacts {
    now: NOW,
    is_new_spec: false,
    duty: Some(HolderDuty::Copy),
    is_origin: false,
    upload_until: NOW,
};
const SPARE: CopyFacts = CopyFacts {
    duty: Some(HolderDuty::Spare),
    ..HOLDER
};
const BARRED: CopyFacts = CopyFacts {
    duty: None,
    ..HOLDER
};
const UPDATED: CopyFacts = CopyFacts {
    is_new_spec: true,
    ..HOLDER
};
const UPLOADING: CopyFacts = CopyFacts {
    upload_until: Time::from_secs(101),
    ..HOLDER
};
const DEPLOYED: CopyFacts = CopyFacts {
    is_new_spec: true,
    ..UPLOADING
};
const NEW_ORIGIN: CopyFacts = CopyFacts {
    duty: None,
    is_origin: true,
    ..DEPLOYED
};

#[test]
fn commands_follow_from_stage_and_facts() {
    for (stage, facts, expected) in [
        (Unlisted, HOLDER, vec![List, Secure, Offer]),
        (Unlisted, SPARE, vec![]),
        (Unlisted, DEPLOYED, vec![List, Secure, Offer]),
        (Unlisted, NEW_ORIGIN, vec![ClaimUpload]),
        (FetchingManifest, HOLDER, vec![]),
        (FetchingManifest, UPLOADING, vec![List, Secure, Offer]),
        (ManifestArrived, HOLDER, vec![List, Secure, Offer]),
        (FetchingFiles, HOLDER, vec![Offer]),
        (FetchingFiles, UPLOADING, vec![List, Secure, Offer]),
        (FetchingFiles, BARRED, vec![Withdraw]),
        (Whole, UPLOADING, vec![Secure, Offer]),
        (Whole, SPARE, vec![Withdraw]),
        (Whole, UPDATED, vec![Withdraw, List, Secure, Offer]),
        (
            Whole,
            DEPLOYED,
            vec![ClaimUpload, Withdraw, List, Secure, Offer],
        ),
    ] {
        let commands = poll(&mut copy_at(stage), &facts, None);
        assert_eq!(commands, expected, "{stage:?}, {facts:?}");
    }
}

#[test]
fn inventory_and_transfer_determine_the_stage() {
    for (has_manifest, lacking, complete) in [
        (false, FetchingManifest, ManifestArrived),
        (true, FetchingFiles, Whole),
    ] {
        let pieces = [(Piece::of(b"a"), true), (Piece::of(b"b"), false)];
        let mut copy = CopyProgress::default();
        copy.on_listed(&pieces, has_manifest);
        assert_eq!(copy.stage, lacking);

        copy.begin_poll(&HOLDER, true);
        assert_eq!(copy.stage, complete);

        let mut corrupt = copy_at(complete);
        corrupt.begin_poll(&HOLDER, false);
        assert_eq!(corrupt.stage, lacking);
    }
}

#[test]
fn failure_ends_the_poll_and_the_next_one_withdraws() {
    for (failing, expected) in [(List, vec![List]), (Secure, vec![List, Secure])] {
        let mut copy = copy_at(FetchingFiles);
        assert_eq!(poll(&mut copy, &UPLOADING, Some(failing)), expected);
        assert!(!copy.is_whole());

        assert_eq!(poll(&mut copy, &UPLOADING, None), [Withdraw]);
    }
}

#[test]
fn retries_after_a_delay_or_with_a_new_spec() {
    for (now_s, mut facts, retries) in [
        (114, HOLDER, false),
        (115, HOLDER, true),
        (101, UPDATED, true),
    ] {
        let mut copy = CopyProgress::default();
        poll(&mut copy, &HOLDER, Some(List));

        facts.now = Time::from_secs(now_s);
        assert_eq!(poll(&mut copy, &facts, None).contains(&List), retries);
        assert_eq!(copy.problem().is_none(), retries);
    }
}

#[test]
fn only_a_copy_with_a_purpose_is_renewed() {
    for (facts, is_fallback, before_s, after_s) in [
        (HOLDER, false, 150, 400),
        (NEW_ORIGIN, false, 150, 400),
        (BARRED, true, 150, 400),
        (SPARE, false, 150, 150),
        (SPARE, false, 900, 400),
        (BARRED, false, 150, 101),
        (BARRED, false, 100, 100),
    ] {
        let expiry = facts.expiry(Time::from_secs(before_s), is_fallback);
        assert_eq!(expiry, Time::from_secs(after_s), "{facts:?}");
    }
}

fn copy_at(stage: CopyStage) -> CopyProgress {
    CopyProgress {
        stage,
        ..CopyProgress::default()
    }
}

/// Runs one poll against a disk that has the whole release.
fn poll(
    copy: &mut CopyProgress,
    facts: &CopyFacts,
    failing: Option<DiskCommand>,
) -> Vec<DiskCommand> {
    copy.begin_poll(facts, matches!(copy.stage, ManifestArrived | Whole));

    let mut commands = Vec::new();
    while let Some(command) = copy.poll_command(facts) {
        if Some(command) == failing {
            copy.fail(facts.now, "disk error".to_owned());
        } else if command == List {
            copy.on_listed(&[(Piece::of(b"a"), true)], true);
        }
        commands.push(command);
    }
    commands
}
