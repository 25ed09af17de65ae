//! Tests of corruption, rotation and queries.

mod processes;

use std::{fs, path::Path};

use opus_config::state::{FileKind, Frames};
use opus_core::{OverlayId, pack::from_bytes};
use opus_market::{
    Bidder, Cell, Money, Region,
    exchange::wire::Slots,
    ledger::{Books, Record},
};

use super::{format::KIND, *};

const SECRET: [u8; 32] = [7; 32];
const NET: &str = "main";

fn signer() -> Signer {
    Signer::new(&SECRET, NET)
}

/// One slot for a whole epoch at 0.1 per second, which costs one credit.
fn used(lease: u64, epoch: u64) -> LeaseUsage {
    LeaseUsage {
        lease,
        bidder: Bidder {
            region: Region {
                cell: Cell(lease % 3),
                part: 0,
            },
            app: OverlayId(lease % 2),
        },
        epoch,
        ended: false,
        slots: Slots(1),
        slot_ms: 10_000,
        price: Money(100_000),
        promised: 0,
        served: 5,
        in_time: 4,
        bytes: 100,
    }
}

/// Uses a RAM disk if available, because these tests sync thousands of times.
fn dir() -> (tempfile::TempDir, StateDir) {
    let temp = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
    let temp = temp.unwrap();
    let dir = StateDir::open(temp.path()).unwrap();
    (temp, dir)
}

/// Writes an opening record and `epochs` records of one entry each. Returns the file's bytes.
fn written(dir: &StateDir, epochs: u64) -> Vec<u8> {
    let (mut writer, report) = open::open(dir, signer());
    assert_eq!(report, None);
    for epoch in 1..=epochs {
        writer.charge(&[used(1, epoch)]);
        assert!(writer.flush());
    }
    fs::read(dir.path().join("ledger")).unwrap()
}

fn epochs(writer: &Writer) -> Vec<u64> {
    let filter = Filter {
        by: By::Epoch,
        ..Filter::default()
    };
    let rows = writer.usage(&filter);
    rows.iter().filter_map(|row| row.epoch).collect()
}

/// Total earnings, in millionths of a credit.
fn earned(writer: &Writer) -> u64 {
    let rows = writer.usage(&Filter::default());
    rows.iter().map(|row| row.sums.paid()).sum()
}

/// Audits all records of these files.
fn audited(files: &[&Path]) -> Books {
    let bytes: Vec<u8> = files
        .iter()
        .flat_map(|file| fs::read(file).unwrap())
        .collect();
    let records = Frames::new(KIND, &bytes).map(|frame| from_bytes::<Record>(frame).unwrap());
    let records: Vec<Record> = records.collect();
    Books::audit(&records, &signer().node(), NET).unwrap()
}

/// Opens `bytes`, a corrupted copy of `whole`. Checks the recovered epochs and that appends work.
fn assert_recovers(whole: &[u8], bytes: &[u8], expected: &[u64]) {
    let (_temp, dir) = dir();
    let file = dir.path().join("ledger");
    fs::write(&file, bytes).unwrap();
    let (mut writer, report) = open::open(&dir, signer());
    assert_eq!(epochs(&writer), expected);
    assert_eq!(earned(&writer), 1_000_000 * expected.len() as u64);
    let is_cut_between = whole.starts_with(bytes) && {
        let mut frames = Frames::new(KIND, bytes);
        frames.by_ref().count() > 0 && frames.end() == bytes.len()
    };
    match report {
        None => assert!(is_cut_between, "corruption must be reported"),
        Some(OpenReport::Corrupt { aside, .. }) => {
            assert_eq!(fs::read(aside.unwrap()).unwrap(), bytes);
        }
        Some(OpenReport::Closed(why)) => panic!("{why}"),
    }
    writer.charge(&[used(1, 9)]);
    assert!(writer.flush());
    let (writer, report) = open::open(&dir, signer());
    assert_eq!(report, None, "the repaired file must be valid");
    assert_eq!(epochs(&writer), [expected, &[9]].concat());
    assert_eq!(audited(&[&file]).earned().paid(), earned(&writer));
}

/// The end offset of each record.
fn ends(bytes: &[u8]) -> Vec<usize> {
    let mut frames = Frames::new(KIND, bytes);
    let mut ends = Vec::new();
    while frames.next().is_some() {
        ends.push(frames.end());
    }
    ends
}

#[test]
fn truncation_keeps_all_complete_records() {
    let (_temp, dir) = dir();
    let whole = written(&dir, 2);
    let ends = ends(&whole);
    for cut in 0..whole.len() {
        let good = ends.iter().filter(|end| **end <= cut).count() as u64;
        let expected: Vec<u64> = (1..good).collect();
        assert_recovers(&whole, &whole[..cut], &expected);
    }
}

#[test]
fn corrupt_byte_loses_only_its_record() {
    let (_temp, dir) = dir();
    let whole = written(&dir, 2);
    let ends = ends(&whole);
    for at in 0..whole.len() {
        let mut bytes = whole.clone();
        bytes[at] ^= 1 << (at % 8);
        // The first record opens the books; the others have an epoch each.
        let lost = ends.iter().filter(|end| **end <= at).count() as u64;
        let expected: Vec<u64> = (1..=2).filter(|epoch| *epoch != lost).collect();
        assert_recovers(&whole, &bytes, &expected);
    }
}

#[test]
#[ignore = "slow"]
fn rotation_keeps_totals_exact() {
    let (_temp, dir) = dir();
    let (mut writer, _) = open::open(&dir, signer());
    let leases = 4_000;
    let mut epoch = 0;
    while !dir.path().join("ledger.previous").exists() {
        epoch += 1;
        let all: Vec<LeaseUsage> = (0..leases).map(|lease| used(lease, epoch)).collect();
        writer.charge(&all);
        assert!(writer.flush());
    }
    writer.charge(&[used(0, epoch + 1)]);
    assert!(writer.flush());
    let paid = 1_000_000 * (leases * epoch + 1);
    assert_eq!(earned(&writer), paid);
    let [new, old] = ["ledger", "ledger.previous"].map(|name| dir.path().join(name));
    let bytes = fs::metadata(&old).unwrap().len();
    assert!(
        bytes < (writer::FILE_BYTES_MAX + (1 << 20)) as u64,
        "{bytes}"
    );
    assert!(fs::metadata(&new).unwrap().len() < 1 << 18);
    // One chain spans both files, and the new file can also be audited alone.
    assert_eq!(audited(&[&old, &new]), audited(&[&new]));
    let (writer, report) = open::open(&dir, signer());
    assert_eq!((report, earned(&writer)), (None, paid));
    // If the first record of the new file is corrupt, the old file provides the totals.
    let mut bytes = fs::read(&new).unwrap();
    bytes[100] ^= 1;
    fs::write(&new, bytes).unwrap();
    let (writer, report) = open::open(&dir, signer());
    assert!(
        matches!(report, Some(OpenReport::Corrupt { saved: 1, .. })),
        "{report:?}"
    );
    assert_eq!(earned(&writer), paid);
}

#[test]
fn recreates_deleted_file_with_all_totals() {
    let (_temp, dir) = dir();
    let (mut writer, _) = open::open(&dir, signer());
    writer.charge(&[used(1, 1)]);
    assert!(writer.flush());
    fs::remove_file(dir.path().join("ledger")).unwrap();
    writer.charge(&[used(1, 2)]);
    assert!(writer.flush());
    let (writer, report) = open::open(&dir, signer());
    assert_eq!((report, earned(&writer)), (None, 2_000_000));
}

#[test]
fn leaves_ledger_of_newer_release_untouched() {
    let (_temp, dir) = dir();
    let newer = FileKind { version: 2, ..KIND };
    let file = dir.path().join("ledger");
    let bytes = [written(&dir, 1), newer.seal(b"something new")].concat();
    fs::write(&file, &bytes).unwrap();
    let (mut writer, report) = open::open(&dir, signer());
    let read_failure = report.unwrap().to_string();
    assert!(
        read_failure.contains("newer program") && read_failure.contains("in memory only"),
        "{read_failure}"
    );
    writer.charge(&[used(1, 1)]);
    assert!(!writer.flush());
    assert_eq!(earned(&writer), 1_000_000);
    assert_eq!(fs::read(&file).unwrap(), bytes);
}

#[test]
fn moves_ledger_of_another_identity_aside() {
    let (_temp, dir) = dir();
    let bytes = written(&dir, 2);
    let (writer, report) = open::open(&dir, Signer::new(&[8; 32], NET));
    let Some(OpenReport::Corrupt { aside, why, .. }) = report else {
        panic!("the foreign ledger must be reported");
    };
    assert!(why.contains("another node"), "{why}");
    assert_eq!(fs::read(aside.unwrap()).unwrap(), bytes);
    assert_eq!(earned(&writer), 0);
}

#[tokio::test]
async fn seals_written_epochs_and_answers_queries() {
    let (_temp, dir) = dir();
    let (ledger, report) = Ledger::open(&dir, &SECRET, NET);
    assert_eq!(report, None);
    let mut ended = ledger.ended();
    let agent = Signer::new(&[9; 32], NET);
    for epoch in 1..=3 {
        let all = (1..=4).map(|lease| used(lease, epoch)).collect();
        ledger.append(epoch, all).unwrap();
        ended.changed().await.unwrap();
        let on_disk = (*ended.borrow_and_update()).unwrap();
        assert_eq!(on_disk.epoch, epoch);
        let seal = agent.seal(&signer().node(), epoch, on_disk.head);
        ledger.seal(seal).unwrap();
    }
    // The epoch is sealed, so this entry is not charged.
    ledger.append(3, vec![used(9, 3)]).unwrap();
    assert_eq!(ledger.flush().await, None);
    let count = async |filter| {
        let rows = ledger.usage(filter).await.unwrap();
        let paid: u64 = rows.iter().map(|row| row.sums.paid()).sum();
        (rows.len(), paid / 1_000_000)
    };
    let by = |by| Filter {
        by,
        ..Filter::default()
    };
    assert_eq!(count(by(By::App)).await, (2, 12));
    // Leases 1 and 4 are in region 1, for different applications.
    assert_eq!(count(by(By::Region)).await, (4, 12));
    assert_eq!(count(by(By::Epoch)).await, (6, 12));
    let some = Filter {
        app: Some(OverlayId(0)),
        since: Some(2),
        by: By::App,
    };
    assert_eq!(count(some).await, (1, 4));
    assert_eq!(audited(&[&dir.path().join("ledger")]).earned().bytes, 1_200);
}

#[test]
fn keeps_charging_after_the_clock_is_set_back() {
    let (_temp, dir) = dir();
    let (mut writer, _) = open::open(&dir, signer());
    for epoch in [1_000, 1_001, 10, 11] {
        writer.charge(&[used(1, epoch)]);
        assert!(writer.flush());
    }
    let (writer, report) = open::open(&dir, signer());
    assert_eq!((report, earned(&writer)), (None, 4_000_000));
    let books = audited(&[&dir.path().join("ledger")]);
    assert_eq!(books.earned().epoch, 11);
}
