//! The storage on real files: openraft's suite, duplicates, and damage.

use std::{fs::File, io::Write as _, path::Path, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use openraft::{
    EntryPayload, StorageError,
    impls::leader_id_adv::LeaderId,
    storage::{RaftLogStorageExt, RaftStateMachine},
    testing::log::{StoreBuilder, Suite},
};
use opus_core::{NodeId, OverlayId};
use tempfile::TempDir;

use super::*;
use crate::{
    LinkError, StoreFile, StoreId, StoreLane,
    command::{Change, Command, OUTCOME_WINDOW, Settings, Write, WriteId},
    key::{EntryKey, RowRange},
    raft::{Entry, LogId, Proposal, Runtime, Types},
    wire,
};

mod model;

/// A node without a network, whose tests open the files themselves.
struct Alone;

impl Environment for Alone {
    fn me(&self) -> NodeId {
        NodeId::from_index(0)
    }

    fn network(&self) -> &'static str {
        "main"
    }

    fn now(&self) -> Duration {
        Duration::ZERO
    }

    fn unix_s(&self) -> u64 {
        0
    }

    fn random(&self) -> u64 {
        7
    }

    fn send(
        &self,
        _: NodeId,
        _: StoreLane,
        _: Bytes,
        _: Duration,
    ) -> BoxFuture<'static, Result<Bytes, LinkError>> {
        Box::pin(async { Err(LinkError::NotSent) })
    }

    fn run_blocking(&self, job: Box<dyn FnOnce() + Send>) {
        job();
    }

    fn consent(&self, _: OverlayId, _: [u8; 32], _: u64) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }

    fn check_size(&self, _: StoreId) -> io::Result<()> {
        Ok(())
    }

    fn has_file(&self, _: StoreId) -> bool {
        false
    }

    fn open_file(&self, _: StoreId) -> io::Result<StoreFile> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn set_aside(&self, _: StoreId) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn delete_file(&self, _: StoreId) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn open_spares(&self, _: OverlayId) -> Vec<(StoreId, StoreFile)> {
        Vec::new()
    }

    fn warn(&self, _: String) {}
}

impl StoreBuilder<Types, Log, Machine, TempDir> for Alone {
    async fn build(&self) -> Result<(TempDir, Log, Machine), StorageError<Types>> {
        let dir = tempfile::tempdir().unwrap();
        let disk = open(&dir.path().join("store")).await.unwrap();
        let log = Log::new(&disk);
        Ok((dir, log, Machine::open(&disk).await.unwrap()))
    }
}

async fn open(path: &Path) -> io::Result<Arc<Disk>> {
    let file = files_at(path);
    blocking(&Alone, || Disk::open(Arc::new(Alone), file)).await
}

fn files_at(path: &Path) -> StoreFile {
    let mut options = File::options();
    options.read(true).write(true).create(true);
    let [file, journal] =
        [path, &path.with_extension("journal")].map(|at| options.open(at).unwrap());
    StoreFile::of(file, journal).unwrap()
}

fn entry_at(index: u64, command: Bytes) -> Entry {
    let leader = LeaderId {
        term: 1,
        node_id: 7,
    };
    Entry {
        log_id: LogId::new(leader, index),
        payload: EntryPayload::Normal(Proposal(command)),
    }
}

fn configure() -> Bytes {
    wire::encode(&Command::Configure(Settings {
        bytes_max: 1 << 20,
        ..Settings::default()
    }))
}

async fn apply(machine: &mut Machine, index: u64, command: Bytes) -> io::Result<()> {
    let entry = entry_at(index, command);
    let mut log = Log::new(&machine.disk);
    log.blocking_append([entry.clone()]).await.unwrap();
    machine
        .apply(futures::stream::iter([Ok((entry, None))]))
        .await
}

/// A store that has applied entry 1.
async fn configured(path: &Path) -> (Arc<Disk>, Machine) {
    let disk = open(path).await.unwrap();
    let mut machine = Machine::open(&disk).await.unwrap();
    for index in [0, 1] {
        apply(&mut machine, index, configure()).await.unwrap();
    }
    (disk, machine)
}

fn key() -> EntryKey {
    EntryKey::in_bucket(None, "n".to_owned())
}

fn write(floor: u64, change: Change) -> Bytes {
    wire::encode(&Command::Write(Write {
        id: WriteId {
            floor,
            ..WriteId::default()
        },
        conditions: Vec::new(),
        changes: vec![(key(), change)],
    }))
}

#[tokio::test(start_paused = true)]
async fn passes_the_storage_suite_of_openraft() {
    Runtime::scope(1, Box::pin(Suite::test_all(Alone)))
        .await
        .unwrap();
}

#[tokio::test]
async fn duplicate_counts_once_however_late_and_old_outcomes_go() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, mut machine) = configured(&dir.path().join("store")).await;

    for index in [
        2,
        3,
        1 + OUTCOME_WINDOW,
        2 + OUTCOME_WINDOW,
        3 + OUTCOME_WINDOW,
    ] {
        apply(&mut machine, index, write(1, Change::Add(1)))
            .await
            .unwrap();
    }

    disk.settle().unwrap();
    let values = ReadView::open(&disk).unwrap().values(&[key()]);
    let values = values.unwrap().unwrap().values;
    assert_eq!(values[0].as_ref().unwrap().value, "1");
    let page = Scan::open(&disk, RowRange::replicated())
        .unwrap()
        .page(&[], 9);
    assert_eq!(page.unwrap().unwrap().rows.len(), 1, "only the key");
}

#[tokio::test]
async fn snapshot_keeps_the_outcomes_that_expire_while_it_is_sent() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, mut machine) = configured(&dir.path().join("store")).await;
    let command = write(1, Change::Add(1));
    apply(&mut machine, 2, command.clone()).await.unwrap();

    let scan = Scan::open(&disk, RowRange::replicated()).unwrap();
    apply(&mut machine, 9 + OUTCOME_WINDOW, command)
        .await
        .unwrap();
    disk.settle().unwrap();
    assert_eq!(scan.page(&[], 9).unwrap().unwrap().rows.len(), 2);
}

#[tokio::test]
async fn unknown_entry_stops_the_copy_without_condemning_its_file() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, mut machine) = configured(&dir.path().join("store")).await;

    apply(&mut machine, 2, wire::encode(&"watch"))
        .await
        .unwrap_err();
    assert!(!is_damage(&disk.failure().unwrap()));
    disk.close();
    let disk = open(&dir.path().join("store")).await.unwrap();
    assert_eq!(disk.summary().index(), 1);
}

#[tokio::test]
async fn changed_cut_and_foreign_files_count_as_damaged() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("store");
    let (disk, mut machine) = configured(&path).await;
    let value = Change::Set("a value to find".into());
    apply(&mut machine, 2, write(1, value)).await.unwrap();
    disk.settle().unwrap();
    disk.close();

    let whole = std::fs::read(&path).unwrap();
    let mut changed = whole.clone();
    for at in 0..whole.len() {
        changed[at] ^= u8::from(whole[at..].starts_with(b"value to find"));
    }
    for bytes in [
        &changed,
        &whole[..whole.len() / 2],
        &whole[..100],
        &[b'x'; 9_000],
    ] {
        File::create(&path).unwrap().write_all(bytes).unwrap();
        let error = open(&path).await.unwrap_err();
        assert!(is_damage(&error), "{} bytes: {error:?}", bytes.len());
    }

    std::fs::write(&path, whole).unwrap();
    assert_eq!(open(&path).await.unwrap().summary().index(), 2);
}

#[test]
fn moved_file_is_no_copy_from_then_on() {
    let dir = tempfile::tempdir().unwrap();
    let is_copied = |birth, is_moved| {
        let file = StoreFile {
            birth: Some(birth),
            is_moved,
            ..files_at(&dir.path().join("store"))
        };
        Disk::open(Arc::new(Alone), file).unwrap().doubt().is_some()
    };

    assert!(!is_copied(1, false));
    assert!(!is_copied(2, true));
    assert!(!is_copied(2, false));
    assert!(is_copied(3, false));
}

fn set(number: u64, name: u64, value: Option<Vec<u8>>) -> Bytes {
    let change = value.map_or(Change::Delete, |value| Change::Set(value.into()));
    wire::encode(&Command::Write(Write {
        id: WriteId {
            number,
            ..WriteId::default()
        },
        conditions: Vec::new(),
        changes: vec![(EntryKey::in_bucket(None, format!("{name:02}")), change)],
    }))
}

#[tokio::test]
async fn files_of_a_crash_have_all_writes_before_a_torn_record() {
    let dir = tempfile::tempdir().unwrap();
    let (live, crashed) = (dir.path().join("live"), dir.path().join("crashed"));
    let (_disk, mut machine) = configured(&live).await;
    for index in 2..=5 {
        let value = format!("value {index}").into_bytes();
        apply(&mut machine, index, set(index, index, Some(value)))
            .await
            .unwrap();
    }

    let mut journal = std::fs::read(live.with_extension("journal")).unwrap();
    for expected in [4, 2] {
        std::fs::copy(&live, &crashed).unwrap();
        std::fs::write(crashed.with_extension("journal"), &journal).unwrap();
        // An opening loses nothing.
        for _ in 0..2 {
            let summary = open(&crashed).await.unwrap().summary();
            assert_eq!(
                (summary.totals.keys, summary.totals.rev),
                (expected, expected)
            );
            assert!(!machine.differs(summary.index(), summary.digest));
        }

        let at = journal.windows(7).position(|bytes| bytes == b"value 4");
        if let Some(at) = at {
            journal[at..].fill(0);
        }
    }
}

#[tokio::test]
async fn journal_that_has_lost_durable_records_counts_as_damaged() {
    let dir = tempfile::tempdir().unwrap();
    let (live, crashed) = (dir.path().join("live"), dir.path().join("crashed"));
    let (disk, mut machine) = configured(&live).await;
    for index in 2..=4 {
        let value = format!("value {index}").into_bytes();
        apply(&mut machine, index, set(index, index, Some(value)))
            .await
            .unwrap();
        disk.flush().await.unwrap();
    }

    let whole = std::fs::read(live.with_extension("journal")).unwrap();
    let mut changed = whole.clone();
    changed[whole
        .windows(7)
        .position(|bytes| bytes == b"value 3")
        .unwrap()] ^= 1;
    for journal in [&changed, &whole[..whole.len() / 2], &[]] {
        std::fs::copy(&live, &crashed).unwrap();
        std::fs::write(crashed.with_extension("journal"), journal).unwrap();
        assert!(is_damage(&open(&crashed).await.unwrap_err()));

        let before = std::fs::read(&crashed).unwrap();
        let salvaged = Disk::open_as(0, None, files_at(&crashed), Purpose::Salvage);
        assert!(salvaged.unwrap().is_partial);
        assert!(std::fs::read(&crashed).unwrap() == before);
    }
}

#[tokio::test]
async fn scan_keeps_its_revision_while_all_rows_change() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, mut machine) = configured(&dir.path().join("store")).await;
    let mut index = 1;
    let mut change = async |name, value: Option<u8>| {
        index += 1;
        let command = set(index, name, value.map(|byte| vec![byte; 40_000]));
        apply(&mut machine, index, command).await.unwrap();
    };
    for name in (0..40).step_by(2) {
        change(name, Some(0)).await;
    }

    let (scan, mut expected) = (
        Scan::open(&disk, RowRange::replicated()).unwrap(),
        Vec::new(),
    );
    let (quiet, mut next) = (
        Scan::open(&disk, RowRange::replicated()).unwrap(),
        Some(Bytes::new()),
    );
    while let Some(after) = next {
        let page = quiet.page(&after, 9).unwrap().unwrap();
        expected.extend(page.rows);
        next = page.next;
    }

    let (mut rows, mut next, mut round) = (Vec::new(), Some(Bytes::new()), 0);
    while let Some(after) = next {
        round += 1;
        for name in 0..42 {
            change(name, ((name + u64::from(round)) % 3 == 0).then_some(round)).await;
        }
        let page = scan.page(&after, 9).unwrap().unwrap();
        scan.release(after);
        rows.extend(page.rows);
        next = page.next;
    }
    assert!(round > 2 && rows == expected);
    assert!(scan.page(&[], 9).unwrap().is_err());
}
