//! Reservations, records and expiry in the directory of stores.

use opus_apps::{AppKind, PeerName, Spec, StateTable};
use opus_core::NodeId;

use super::*;

fn app() -> Arc<StoreApp> {
    let node = PeerName(NodeId::from_index(1));
    let mut spec = Spec::new("api", AppKind::Service, 1).unwrap();
    spec.state = Some(Box::new(StateTable {
        generation: 1,
        group: 5,
        hosts: vec![node],
        former: Vec::new(),
        node,
        staleness_ms: Some(0),
        bytes_max: 10 << 20,
    }));
    Arc::new(StoreApp::after(None, [1; 32], spec).unwrap())
}

#[test]
fn running_copy_reserves_space_and_its_spec_survives_a_restart() {
    let temp = tempfile::tempdir().unwrap();
    let state = StateDir::open(temp.path()).unwrap();
    state.enforce(50 << 20);
    let (files, app) = (StoreFiles::new(state.clone()), app());
    let (store, other) = (app.id(), OverlayId(1));
    assert_eq!(files.check_room(&BTreeMap::new(), other, 10 << 20), Ok(()));

    files.open(store).unwrap();
    let apps = BTreeMap::from([(store.overlay, app)]);
    files.sweep(&apps, &[(store, true)].into(), &BTreeSet::new());
    assert!(files.check_room(&BTreeMap::new(), other, 10 << 20).is_err());
    assert_eq!(
        files.check_room(&BTreeMap::new(), store.overlay, 12 << 20),
        Ok(())
    );

    assert_eq!(StoreFiles::new(state).load(), apps);
}

/// A directory with a limit of 50 MiB, whose copy of [`app`] has `mib`.
fn with_file(dir: &Path, mib: usize) -> StoreFiles {
    let files = StoreFiles::new(StateDir::open(dir).unwrap());
    files.open(app().id()).unwrap();
    fs::write(files.path(app().id(), STORE_EXTENSION), vec![1; mib << 20]).unwrap();
    files.state.enforce(50 << 20);
    files
}

fn sweep(files: &StoreFiles, running: &[StoreId]) {
    let apps = BTreeMap::from([(app().id().overlay, app())]);
    let running = running.iter().map(|&store| (store, true)).collect();
    files.sweep(&apps, &running, &BTreeSet::new());
}

#[test]
fn replaced_file_leaves_room_for_its_successor_only() {
    let temp = tempfile::tempdir().unwrap();
    let files = with_file(temp.path(), 25);
    sweep(&files, &[]);

    assert_eq!(
        files.check_room(&BTreeMap::new(), app().id().overlay, 10 << 20),
        Ok(())
    );
    assert!(
        files
            .check_room(&BTreeMap::new(), OverlayId(1), 10 << 20)
            .is_err()
    );
}

#[test]
fn copy_stops_only_beyond_both_its_reservation_and_the_limit() {
    let (temp, store) = (tempfile::tempdir().unwrap(), app().id());
    let files = with_file(temp.path(), 60);
    sweep(&files, &[store]);
    assert!(files.is_overfull(store));

    files.state.enforce(100 << 20);
    assert!(!files.is_overfull(store));

    fs::write(files.path(store, STORE_EXTENSION), vec![1; 30 << 20]).unwrap();
    files.state.enforce(10 << 20);
    sweep(&files, &[store]);
    assert!(!files.is_overfull(store));
}

#[test]
fn restore_may_fill_the_room_that_it_was_promised() {
    let temp = tempfile::tempdir().unwrap();
    let files = with_file(temp.path(), 25);
    let restored = StoreId::from((app().id().overlay.0, 6));
    let running = [app().id(), restored];
    files.open(restored).unwrap();
    sweep(&files, &running);

    for (bytes_max, is_admitted) in [(100 << 20, false), (10 << 20, true)] {
        files.admit_founded(restored, bytes_max);
        fs::write(files.path(restored, STORE_EXTENSION), vec![1; 30 << 20]).unwrap();
        files.state.enforce(50 << 20);
        sweep(&files, &running);

        assert_eq!(files.is_overfull(restored), !is_admitted);
    }
}

#[test]
fn unwritten_end_of_a_file_takes_no_room() {
    let (temp, store) = (tempfile::tempdir().unwrap(), app().id());
    let files = with_file(temp.path(), 20);
    let path = files.path(store, STORE_EXTENSION);
    let file = File::options().write(true).open(path).unwrap();
    file.set_len(80 << 20).unwrap();

    files.state.enforce(50 << 20);
    sweep(&files, &[store]);
    assert!(!files.is_overfull(store));
    assert_eq!(
        files.check_room(&BTreeMap::new(), OverlayId(1), 2 << 20),
        Ok(())
    );
}

#[test]
fn mark_of_a_move_counts_once() {
    let (temp, store) = (tempfile::tempdir().unwrap(), app().id());
    let files = with_file(temp.path(), 0);
    fs::write(files.path(store, STORE_MOVED_EXTENSION), []).unwrap();

    assert!(files.open(store).unwrap().is_moved);
    assert!(!files.open(store).unwrap().is_moved);
}

#[test]
fn only_a_known_unused_copy_expires_and_a_banned_one_goes_at_once() {
    let temp = tempfile::tempdir().unwrap();
    let (files, app) = (StoreFiles::new(StateDir::open(temp.path()).unwrap()), app());
    let store = app.id();
    let known = BTreeMap::from([(store.overlay, app)]);

    let stays = |days: u64, apps: &BTreeMap<_, _>, running: &[StoreId], banned: &[OverlayId]| {
        files.open(store).unwrap();
        let used_at = wall_clock::since_1970().saturating_sub(Duration::from_secs(days * 86_400));
        let file = File::open(files.path(store, STORE_EXTENSION)).unwrap();
        file.set_modified(SystemTime::UNIX_EPOCH + used_at).unwrap();

        let running = running.iter().map(|&store| (store, true)).collect();
        files.sweep(apps, &running, &banned.iter().copied().collect());
        files.exists(store)
    };

    assert!(stays(8, &known, &[store], &[]));
    assert!(stays(8, &BTreeMap::new(), &[], &[]));
    assert!(stays(6, &known, &[], &[]));
    assert!(!stays(8, &known, &[], &[]));
    assert!(!stays(0, &known, &[], &[store.overlay]));
}

#[test]
fn damaged_file_stays_until_its_successor_has_the_data() {
    let (temp, store) = (tempfile::tempdir().unwrap(), app().id());
    let files = with_file(temp.path(), 0);
    files.set_aside(store).unwrap();
    let spare = files.path(store, SPARE_EXTENSION);
    File::open(&spare)
        .unwrap()
        .set_modified(SystemTime::UNIX_EPOCH)
        .unwrap();

    let apps = BTreeMap::from([(store.overlay, app())]);
    for is_whole in [false, true] {
        files.sweep(&apps, &[(store, is_whole)].into(), &BTreeSet::new());
        assert_eq!(
            [spare.exists(), journal_of(&spare).exists()],
            [!is_whole; 2]
        );
    }
}

#[test]
fn simultaneous_stores_are_promised_the_room_once() {
    let temp = tempfile::tempdir().unwrap();
    let files = with_file(temp.path(), 0);
    let promised = [1, 2, 1].map(|overlay| files.promise_room(OverlayId(overlay), 10 << 20));
    assert_eq!(promised.map(|result| result.is_ok()), [true, false, true]);
}

#[test]
fn restored_directory_changes_the_birth_of_unchanged_files() {
    let (temp, store) = (tempfile::tempdir().unwrap(), app().id());
    let files = with_file(temp.path(), 0);
    let before = files.open(store).unwrap().birth;
    state::doubt_stores(&files.state, 7).unwrap();

    let after = files.open(store).unwrap().birth;
    assert!(after.is_some() && after != before);
    assert_eq!(files.open(store).unwrap().birth, after);
}
