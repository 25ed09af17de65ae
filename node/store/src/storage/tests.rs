//! The storage on real files: openraft's suite, duplicates, and damage.

use std::{fs::File, io::Write as _, path::Path, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use openraft::{
    EntryPayload, StorageError,
    impls::leader_id_adv::LeaderId,
    storage::RaftStateMachine,
    testing::log::{StoreBuilder, Suite},
};
use opus_core::{NodeId, OverlayId};
use tempfile::TempDir;

use super::*;
use crate::{
    LinkError, StoreId, StoreLane,
    command::{Change, Command, OUTCOME_WINDOW, Settings, Write, WriteId},
    key::EntryKey,
    raft::{Entry, LogId, Proposal, Runtime, Types},
    wire,
};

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
        let log = Log::open(&disk).await.unwrap();
        Ok((dir, log, Machine::open(&disk).await.unwrap()))
    }
}

async fn open(path: &Path) -> io::Result<Arc<Disk>> {
    let mut options = File::options();
    let file = options.read(true).write(true).create(true).open(path)?;
    blocking(&Alone, || Disk::open(Arc::new(Alone), StoreFile::of(file)?)).await
}

async fn apply(machine: &mut Machine, index: u64, command: Bytes) -> io::Result<()> {
    let leader = LeaderId {
        term: 1,
        node_id: 7,
    };
    let entry = Entry {
        log_id: LogId::new(leader, index),
        payload: EntryPayload::Normal(Proposal(command)),
    };
    machine
        .apply(futures::stream::iter([Ok((entry, None))]))
        .await
}

/// A store that has applied entry 1.
async fn configured(path: &Path) -> (Arc<Disk>, Machine) {
    let disk = open(path).await.unwrap();
    let mut machine = Machine::open(&disk).await.unwrap();
    let settings = Settings {
        bytes_max: 1 << 20,
        ..Settings::default()
    };

    apply(&mut machine, 1, wire::encode(&Command::Configure(settings)))
        .await
        .unwrap();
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

    let view = ReadView::open(&disk).unwrap();
    let values = view.values(&[key()]).unwrap().unwrap().values;
    assert_eq!(values[0].as_ref().unwrap().value, "1");
    assert_eq!(view.page(None).unwrap().len(), 2, "the summary and the key");
}

#[tokio::test]
async fn unknown_entry_stops_the_copy_without_condemning_its_file() {
    let dir = tempfile::tempdir().unwrap();
    let (disk, mut machine) = configured(&dir.path().join("store")).await;

    apply(&mut machine, 2, wire::encode(&"watch"))
        .await
        .unwrap_err();
    assert!(!is_damage(&disk.failure().unwrap()));
    assert_eq!(ReadView::open(&disk).unwrap().summary.index(), 1);
}

#[tokio::test]
async fn changed_cut_and_foreign_files_count_as_damaged() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("store");
    let (disk, mut machine) = configured(&path).await;
    let value = Change::Set("a value to find".into());
    apply(&mut machine, 2, write(1, value)).await.unwrap();
    disk.flush().await.unwrap();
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
    assert_eq!(
        ReadView::open(&open(&path).await.unwrap())
            .unwrap()
            .summary
            .index(),
        2
    );
}

#[test]
fn moved_file_is_no_copy_from_then_on() {
    let dir = tempfile::tempdir().unwrap();
    let is_copied = |birth, is_moved| {
        let mut options = File::options();
        options.read(true).write(true).create(true);
        let file = StoreFile {
            birth: Some(birth),
            is_moved,
            ..StoreFile::of(options.open(dir.path().join("store")).unwrap()).unwrap()
        };
        Disk::open(Arc::new(Alone), file).unwrap().is_copied()
    };

    assert!(!is_copied(1, false));
    assert!(!is_copied(2, true));
    assert!(!is_copied(2, false));
    assert!(is_copied(3, false));
}
