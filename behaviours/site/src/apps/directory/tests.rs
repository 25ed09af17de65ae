//! Tests of versions, names and eviction in the directory.

use opus_apps::{AppKind, Spec};
use opus_core::{Contact, NodeId};

use super::*;

fn signed(name: &str, version: u64, retired: bool) -> Vec<u8> {
    let mut spec = Spec::new(name, AppKind::Multicast, version).unwrap();
    spec.retired = retired;
    SignedApp::sign(&spec, "main", &[1; 32]).unwrap().encode()
}

#[track_caller]
fn accept(directory: &mut Directory, signed: &[u8], origin: Origin) {
    directory.offer(signed, origin).unwrap();
}

fn announcement(directory: &Directory, name: &str, epoch: u64, root: u32) -> RootAnnouncement {
    let app = name.parse().unwrap();
    RootAnnouncement::new(
        directory.find(&app).unwrap().app.overlay,
        Contact::bare(NodeId::from_index(root)),
        epoch,
    )
}

#[test]
fn only_higher_version_replaces_spec() {
    let mut directory = Directory::new("main", 4, None);
    assert!(matches!(
        directory.offer(&signed("a", 2, false), Origin::Idle),
        Ok(Offered::Fresh { replaced: None, .. })
    ));
    assert!(matches!(
        directory.offer(&signed("a", 2, false), Origin::Idle),
        Ok(Offered::Known(_))
    ));
    let other_bytes = directory.offer(&signed("a", 2, true), Origin::Local);
    assert_eq!(other_bytes, Err(Rejected::Stale { have: 2 }));
    let lower = directory.offer(&signed("a", 1, false), Origin::Idle);
    assert_eq!(lower, Err(Rejected::Stale { have: 2 }));
    assert!(matches!(
        directory.offer(&signed("a", 3, false), Origin::Idle),
        Ok(Offered::Fresh { replaced: Some(old), .. }) if old.spec.version == 2
    ));
}

#[test]
fn dry_run_changes_nothing() {
    let mut directory = Directory::new("main", 4, None);
    directory
        .offer(&signed("a", 1, false), Origin::DryRun)
        .unwrap();
    assert!(directory.is_empty());
}

#[test]
fn retired_app_gives_way_and_its_old_versions_stay_out() {
    let mut directory = Directory::new("main", 1, None);
    accept(&mut directory, &signed("a", 5, true), Origin::Idle);
    accept(&mut directory, &signed("b", 1, false), Origin::Idle);
    assert_eq!(directory.iter().count(), 1);
    assert_eq!(
        directory.offer(&signed("c", 1, false), Origin::Idle),
        Err(Rejected::Full)
    );
    accept(&mut directory, &signed("b", 2, true), Origin::Idle);
    let replayed = directory.offer(&signed("a", 4, false), Origin::Idle);
    assert_eq!(replayed, Err(Rejected::Stale { have: 5 }));
    let mut restarted = Directory::new("main", 1, None);
    restarted.restore(&directory.local());
    let replayed = restarted.offer(&signed("a", 4, false), Origin::Idle);
    assert_eq!(replayed, Err(Rejected::Stale { have: 5 }));
}

#[test]
fn higher_root_announcement_wins_in_any_order() {
    let learn = |order: [(u64, u32); 3]| {
        let mut directory = Directory::new("main", 1, None);
        accept(&mut directory, &signed("a", 1, false), Origin::Idle);
        for (epoch, root) in order {
            let announcement = announcement(&directory, "a", epoch, root);
            directory.learn_root(&announcement);
        }
        let overlay = directory.iter().next().unwrap().app.overlay;
        directory.root(overlay).unwrap().rank()
    };
    let up = learn([(1, 5), (2, 3), (2, 4)]);
    assert_eq!(up, learn([(2, 4), (2, 3), (1, 5)]));
    assert_eq!(up.1, NodeId::from_index(4));
}

#[test]
fn digest_pages_list_each_app_once() {
    let mut full = Directory::new("main", 100, None);
    for index in 0..40 {
        accept(
            &mut full,
            &signed(&format!("app{index}"), 1, false),
            Origin::Idle,
        );
    }
    let empty = Directory::new("main", 100, None);
    let (mut after, mut seen) = (None, 0);
    loop {
        let (entries, more) = full.page(after);
        assert_eq!(empty.outdated(&entries).len(), entries.len());
        assert!(full.outdated(&entries).is_empty());
        seen += entries.len();
        after = entries.last().map(|entry| entry.overlay);
        if !more {
            break;
        }
    }
    assert_eq!(seen, 40);
}

fn signed_by(owner: u8, name: &str) -> Vec<u8> {
    let spec = Spec::new(name, AppKind::Multicast, 1).unwrap();
    SignedApp::sign(&spec, "main", &[owner; 32])
        .unwrap()
        .encode()
}

fn full_name(owner: u8, name: &str) -> AppRef {
    let signed = SignedApp::decode(&signed_by(owner, name)).unwrap();
    AppRef::new(name, *signed.owner())
}

fn meaning(directory: &Directory, name: &str) -> Result<AppRef, Refusal> {
    let mut app = AppRef::new(name, [0; 32]);
    app.owner = None;
    let known = directory.find(&app)?;
    Ok(known.app.app.clone())
}

/// Offers twenty specs, each of another owner.
fn flood(directory: &mut Directory, origin: Origin) {
    for owner in 100..120 {
        drop(directory.offer(&signed_by(owner, "spam"), origin));
    }
}

#[test]
fn name_keeps_its_meaning_once_used() {
    let mut directory = Directory::new("main", 8, None);
    accept(&mut directory, &signed_by(1, "web"), Origin::Idle);
    directory.use_name(&"web".parse().unwrap());
    accept(&mut directory, &signed_by(2, "web"), Origin::Idle);
    accept(&mut directory, &signed_by(3, "web"), Origin::Local);
    accept(&mut directory, &signed("web", 2, true), Origin::Idle);
    assert_eq!(meaning(&directory, "web"), Ok(full_name(1, "web")));

    directory.forget(&"web".to_owned());
    directory.use_name(&"web".parse().unwrap());
    let Err(Refusal::Ambiguous(candidates)) = meaning(&directory, "web") else {
        panic!("three owners use the name");
    };
    assert_eq!(candidates.len(), 3);
    directory.pin(&full_name(2, "web"));
    assert_eq!(meaning(&directory, "web"), Ok(full_name(2, "web")));
}

#[test]
fn local_deployment_pins_a_name_that_others_use() {
    let mut directory = Directory::new("main", 8, None);
    accept(&mut directory, &signed_by(2, "web"), Origin::Idle);
    accept(&mut directory, &signed_by(1, "web"), Origin::Idle);
    accept(&mut directory, &signed_by(1, "web"), Origin::Local);
    assert_eq!(meaning(&directory, "web"), Ok(full_name(1, "web")));
}

#[test]
fn restored_pin_does_not_match_another_owner() {
    let mut directory = Directory::new("main", 8, None);
    directory.restore(&LocalDirectory {
        pins: vec![full_name(1, "web")],
        evicted: Vec::new(),
    });
    accept(&mut directory, &signed_by(2, "web"), Origin::Idle);
    directory.use_name(&"web".parse().unwrap());
    assert!(matches!(
        meaning(&directory, "web"),
        Err(Refusal::NotFound(_))
    ));
}

#[test]
fn local_applications_find_a_place_and_keep_it_in_a_flood() {
    let mut directory = Directory::new("main", 4, None);
    flood(&mut directory, Origin::Idle);
    accept(&mut directory, &signed_by(1, "mine"), Origin::Local);
    let wanted = signed_by(2, "wanted");
    assert_eq!(directory.offer(&wanted, Origin::Idle), Err(Rejected::Full));
    directory.use_name(&"wanted".parse().unwrap());
    accept(&mut directory, &wanted, Origin::Idle);
    flood(&mut directory, Origin::Running);
    assert!(meaning(&directory, "mine").is_ok() && meaning(&directory, "wanted").is_ok());
    assert_eq!(directory.iter().count(), 4);
}

#[test]
fn one_owner_cannot_keep_others_out() {
    let mut directory = Directory::new("main", 4, None);
    let spam = |directory: &mut Directory| {
        for index in 0..8 {
            drop(directory.offer(&signed_by(9, &format!("spam{index}")), Origin::Idle));
        }
    };
    spam(&mut directory);
    accept(&mut directory, &signed_by(1, "other"), Origin::Idle);
    spam(&mut directory);
    assert!(meaning(&directory, "other").is_ok());
}

#[test]
fn tie_has_one_winner_and_the_loser_learns_of_it() {
    let specs = [signed("a", 2, false), signed("a", 2, true)];
    let [mut loser, mut winner] = specs.each_ref().map(|spec| {
        let mut directory = Directory::new("main", 4, None);
        directory.offer(spec, Origin::Local).unwrap();
        directory
    });
    assert_eq!(loser.outdated(&winner.page(None).0).len(), 1);
    assert_eq!(winner.outdated(&loser.page(None).0), []);

    assert_eq!(
        winner.offer(&specs[0], Origin::Idle),
        Err(Rejected::Stale { have: 2 })
    );
    loser.offer(&specs[1], Origin::Idle).unwrap();
    assert_eq!(loser.page(None), winner.page(None));

    let is_told = |directory: &Directory| directory.iter().any(|known| known.has_overruled_own);
    assert!(is_told(&loser) && !is_told(&winner));
    loser.offer(&signed("a", 3, false), Origin::Idle).unwrap();
    assert!(!is_told(&loser));
}
