//! The journal of specs under crashes, corruption and limits.

use std::fs;

use opus_apps::{AppKind, Spec, owner_of};

use super::*;

fn app(name: &str, version: u64, key: u8) -> App {
    let spec = Spec::new(name, AppKind::Multicast, version).unwrap();
    let signed = SignedApp::sign(&spec, "main", &[key; 32]).unwrap();
    signed.verify("main").unwrap()
}

fn open() -> (tempfile::TempDir, StateDir, SpecFile) {
    let temp = tempfile::tempdir().unwrap();
    let dir = StateDir::open(temp.path()).unwrap();
    let (file, _) = SpecFile::open(&dir, "main").unwrap();
    (temp, dir, file)
}

/// One round of the node, whose only local owner has the key 1.
fn store(file: &mut SpecFile, apps: &[App]) -> Option<StorageProblem> {
    let known = apps.iter().map(SpecSummary::of).collect();
    let plan = file.plan(known, [owner_of(&[1; 32])].into());
    let needed = plan.overlays();
    let signed = apps.iter().filter(|app| needed.contains(&app.overlay));
    let signed = signed.map(|app| (app.overlay, (app.precedence(), app.signed.encode())));
    file.write(&plan, signed.collect()).unwrap();
    plan.problem()
}

fn names(contents: &Contents) -> BTreeSet<String> {
    let name = |signed: &Vec<u8>| {
        let app = SignedApp::decode(signed).unwrap().verify("main").unwrap();
        format!("{}{}", app.spec.name, app.spec.version)
    };
    contents.specs.iter().map(name).collect()
}

#[test]
fn updates_keep_the_file_small_and_the_newest_version() {
    let (_temp, dir, mut file) = open();
    for version in 1..=100 {
        store(&mut file, &[app("a", version, 1), app("b", 1, 2)]);
        assert!(file.journal.len() < 2 * SLACK_BYTES);
    }
    let (file, contents) = SpecFile::open(&dir, "main").unwrap();
    assert_eq!(names(&contents), ["a100", "b1"].map(String::from).into());
    assert_eq!(file.owners, [owner_of(&[1; 32])].into());
}

#[test]
fn torn_tail_is_overwritten_without_a_report() {
    let (_temp, dir, mut file) = open();
    let apps = [app("a", 1, 1), app("b", 1, 1)];
    store(&mut file, &apps[..1]);
    let first = file.journal.len();
    store(&mut file, &apps);
    let path = dir.path().join(KIND.name);
    let whole = fs::read(&path).unwrap();
    assert!(whole.len() - first <= SpecSummary::of(&apps[1]).bytes);
    for end in (first..whole.len()).step_by(13) {
        fs::write(&path, &whole[..end]).unwrap();
        let (mut file, contents) = SpecFile::open(&dir, "main").unwrap();
        assert_eq!((contents.specs.len(), contents.reports.len()), (1, 0));
        store(&mut file, &apps);
        assert_eq!(fs::read(&path).unwrap(), whole);
    }
}

#[test]
fn skips_only_corrupt_and_forged_records() {
    let (_temp, dir, _) = open();
    let [a, mut forged, c] = ["a", "b", "c"].map(|name| app(name, 1, 1).signed.encode());
    *forged.last_mut().unwrap() ^= 1;
    let mut bytes = records([].iter(), [a, forged, c.clone()].iter());
    bytes[40] ^= 1;
    fs::write(dir.path().join(KIND.name), &bytes).unwrap();
    let (mut file, contents) = SpecFile::open(&dir, "main").unwrap();
    assert_eq!(contents.specs, [c]);
    assert!(contents.reports[0].contains("1 corrupt") && contents.reports[1].contains("1 stored"));
    store(&mut file, &[app("c", 1, 1)]);
    assert_eq!(fs::read(dir.path().join("corrupt/specs.1")).unwrap(), bytes);
    assert_eq!(SpecFile::open(&dir, "main").unwrap().1.reports.len(), 1);
}

#[test]
fn lowered_limit_keeps_specs_of_local_owners_first() {
    let (_temp, dir, mut file) = open();
    let mut apps: Vec<_> = (0..150).map(|n| app(&format!("x{n}"), 1, 2)).collect();
    assert_eq!(store(&mut file, &apps), None);
    dir.enforce(64 << 10);
    apps.push(app("own", 1, 1));
    assert!(store(&mut file, &apps).is_some());
    assert!(file.journal.len() < (64 << 10) / 6);
    assert!(names(&SpecFile::open(&dir, "main").unwrap().1).contains("own1"));
}

#[test]
fn compaction_keeps_specs_that_this_run_cannot_load() {
    let (_temp, dir, mut file) = open();
    store(&mut file, &[app("a", 1, 1), app("b", 1, 1)]);
    for network in ["main", "mian"] {
        let (mut file, _) = SpecFile::open(&dir, network).unwrap();
        for version in 1..=60 {
            let problem = store(&mut file, &[app(network, version, 1)]);
            assert_eq!(
                problem.is_some_and(|it| it.cause.contains("limits.apps")),
                network == "main"
            );
        }
    }
    let names = names(&SpecFile::open(&dir, "main").unwrap().1);
    assert_eq!(
        names,
        ["a1", "b1", "main60", "mian60"].map(String::from).into()
    );
}

#[test]
fn old_versions_never_return_under_a_tight_limit() {
    let (_temp, dir, mut file) = open();
    let mut apps: Vec<_> = (0..40).map(|n| app(&format!("x{n}"), 1, 1)).collect();
    store(&mut file, &apps);
    fs::write(dir.path().join("other"), vec![1; 40 << 10]).unwrap();
    for n in 0..apps.len() {
        dir.enforce(64 << 10);
        apps[n] = app(&format!("x{n}"), 2, 1);
        store(&mut file, &apps);
    }
    let stored = names(&SpecFile::open(&dir, "main").unwrap().1);
    assert!(
        stored.len() > 10 && stored.iter().all(|name| name.ends_with('2')),
        "{stored:?}"
    );
}

#[test]
fn file_of_a_newer_release_is_refused() {
    let (_temp, dir, _) = open();
    dir.save(&FileKind { version: 2, ..KIND }, b"x").unwrap();
    let refused = SpecFile::open(&dir, "main").unwrap_err();
    assert!(refused.cause.contains("newer version 2"));
}
