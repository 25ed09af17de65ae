//! The account of disk space on real files.

use super::*;

const KIB: u64 = 1 << 10;

/// An account with a limit of 1 MiB, of which 128 KiB are the reserve, and these files in KiB.
fn space(files: &[(&str, u64)]) -> (tempfile::TempDir, Space) {
    let temp = tempfile::tempdir().unwrap();
    for (name, kib) in files {
        let path = temp.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, incompressible(0, kib * KIB)).unwrap();
    }
    let space = Space::new(temp.path());
    space.enforce(1_024 * KIB);
    assert_eq!(space.reserve_bytes(), 128 * KIB);
    (temp, space)
}

#[test]
fn request_deletes_least_valuable_files_and_spares_running_programs() {
    let names = [
        "corrupt/a",
        OLD_EPOCHS_FILE,
        "programs/idle",
        "programs/run",
    ];
    let (temp, space) = space(&names.map(|name| (name, 200)));
    space.claim(0, ["run".to_owned()].into());
    let left = || names.map(|name| temp.path().join(name).exists());
    drop(space.request(200 * KIB, Priority::Ordinary).unwrap());
    assert_eq!(left(), [false, true, true, true]);
    space.request(700 * KIB, Priority::Ordinary).unwrap_err();
    assert_eq!(left(), [false, true, true, true], "a refusal is free");
    drop(space.request(600 * KIB, Priority::Ordinary).unwrap());
    assert_eq!(left(), [false, false, false, true]);
    space.enforce(128 * KIB);
    assert_eq!(left(), [false; 4]);
    assert!(space.used_bytes() <= 128 * KIB);
}

#[test]
fn concurrent_requests_never_share_room() {
    let (_temp, space) = space(&[]);
    let first = space.request(500 * KIB, Priority::Ordinary).unwrap();
    space.request(500 * KIB, Priority::Ordinary).unwrap_err();
    drop(first);
    space.request(500 * KIB, Priority::Ordinary).unwrap();
}

#[test]
fn reserve_serves_by_priority_and_grows_back() {
    let (_temp, space) = space(&[("foreign", 880)]);
    space.request(64 * KIB, Priority::Ordinary).unwrap_err();
    let specs = space.request(64 * KIB, Priority::Reserved).unwrap();
    space.request(64 * KIB, Priority::Reserved).unwrap_err();
    let boots = space.request(64 * KIB, Priority::Vital).unwrap();
    assert_eq!(space.excess(&space.account(), 0), 0);
    drop((specs, boots));
    space.enforce(1_024 * KIB);
    assert_eq!(space.reserve_bytes(), 128 * KIB);
}

#[test]
fn space_promised_to_components_is_counted_once() {
    let (temp, space) = space(&[("apps/1/files/data", 300), ("foreign", 100)]);
    assert_eq!(space.claim(u64::MAX, BTreeSet::new()), 512 * KIB);
    drop(space.request(200 * KIB, Priority::Ordinary).unwrap());
    space.request(300 * KIB, Priority::Ordinary).unwrap_err();
    fs::write(temp.path().join("foreign"), incompressible(0, 500 * KIB)).unwrap();
    space.enforce(1_024 * KIB);
    let promised = space.claim(u64::MAX, BTreeSet::new());
    assert!((360 * KIB..=396 * KIB).contains(&promised), "{promised}");
}

#[test]
fn spools_count_as_used_but_keep_their_room() {
    let (_temp, space) = space(&[]);
    let (used, room) = (space.used_bytes(), space.room_for_spools(1_024 * KIB));

    space.set_spool_bytes(300 * KIB);
    space.enforce(1_024 * KIB);
    assert_eq!(space.used_bytes(), used + 300 * KIB);
    assert_eq!(space.room_for_spools(1_024 * KIB), room);

    space.set_spool_bytes(0);
    assert_eq!(space.used_bytes(), used);
}

#[test]
fn spools_leave_half_of_the_disk_to_their_copies() {
    let room = |spool_bytes, free_bytes: u64| {
        let account = Account {
            node_bytes: spool_bytes,
            spool_bytes,
            ..Account::default()
        };
        account.room_for_spools(u64::MAX, SPOOL_MARGIN_BYTES + free_bytes)
    };

    assert_eq!(room(0, 1_000), 500);
    assert_eq!(room(400, 200), 500);
    assert_eq!(room(0, 0), 0);
}
