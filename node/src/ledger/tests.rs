//! The ledger on disk: damage, rotation, and what is read back.

mod processes;

use std::{fs, path::Path};

use opus_core::{OverlayId, pack::from_bytes};
use opus_market::{
    Cell, Money, Pair, Region,
    exchange::wire::Slots,
    ledger::{Books, Record},
};

use super::*;
use crate::state::Frames;

const SECRET: [u8; 32] = [7; 32];
const NET: &str = "main";

fn signer() -> Signer {
    Signer::new(&SECRET, NET)
}

/// One slot for a whole epoch at 0.1 a second: a credit.
fn used(lease: u64, epoch: u64) -> Used {
    Used {
        lease,
        pair: Pair {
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

/// In memory where the system has such a place: these tests sync thousands of times.
fn dir() -> (tempfile::TempDir, StateDir) {
    let temp = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
    let temp = temp.unwrap();
    let dir = StateDir::open(temp.path()).unwrap();
    (temp, dir)
}

/// A file of `epochs` records of one entry behind the one that opens it.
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

/// Millionths that the node earned, by the sums of all times.
fn earned(writer: &Writer) -> u64 {
    let rows = writer.usage(&Filter::default());
    rows.iter().map(|row| row.sums.paid()).sum()
}

/// All records of these files, and what they prove.
fn audited(files: &[&Path]) -> Books {
    let bytes: Vec<u8> = files
        .iter()
        .flat_map(|file| fs::read(file).unwrap())
        .collect();
    let records = Frames::new(KIND, &bytes).map(|frame| from_bytes::<Record>(frame).unwrap());
    let records: Vec<Record> = records.collect();
    Books::audit(&records, &signer().node(), NET).unwrap()
}

/// Opens a file of `whole` that was damaged to `bytes`, expects these epochs, and that it goes on.
fn mended(whole: &[u8], bytes: &[u8], expected: &[u64]) {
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
        None => assert!(is_cut_between, "damage is told"),
        Some(Report::Damaged { aside, .. }) => {
            assert_eq!(fs::read(aside.unwrap()).unwrap(), bytes);
        }
        Some(Report::Closed(why)) => panic!("{why}"),
    }
    writer.charge(&[used(1, 9)]);
    assert!(writer.flush());
    let (writer, report) = open::open(&dir, signer());
    assert_eq!(report, None, "a mended file is whole");
    assert_eq!(epochs(&writer), [expected, &[9]].concat());
    assert_eq!(audited(&[&file]).earned().paid(), earned(&writer));
}

/// Where each record of a file ends.
fn ends(bytes: &[u8]) -> Vec<usize> {
    let mut frames = Frames::new(KIND, bytes);
    let mut ends = Vec::new();
    while frames.next().is_some() {
        ends.push(frames.end());
    }
    ends
}

#[test]
fn wherever_a_file_is_cut_the_whole_records_before_stay_in_force() {
    let (_temp, dir) = dir();
    let whole = written(&dir, 2);
    let ends = ends(&whole);
    for cut in 0..whole.len() {
        let good = ends.iter().filter(|end| **end <= cut).count() as u64;
        let expected: Vec<u64> = (1..good).collect();
        mended(&whole, &whole[..cut], &expected);
    }
}

#[test]
fn whichever_byte_is_changed_only_its_own_record_is_lost() {
    let (_temp, dir) = dir();
    let whole = written(&dir, 2);
    let ends = ends(&whole);
    for at in 0..whole.len() {
        let mut bytes = whole.clone();
        bytes[at] ^= 1 << (at % 8);
        // The first record opens the books; the others have an epoch each.
        let lost = ends.iter().filter(|end| **end <= at).count() as u64;
        let expected: Vec<u64> = (1..=2).filter(|epoch| *epoch != lost).collect();
        mended(&whole, &bytes, &expected);
    }
}

#[test]
fn a_long_ledger_is_summed_up_and_its_sums_stay_exact() {
    let (_temp, dir) = dir();
    let (mut writer, _) = open::open(&dir, signer());
    let leases = 4_000;
    let mut epoch = 0;
    while !dir.path().join("ledger.previous").exists() {
        epoch += 1;
        let all: Vec<Used> = (0..leases).map(|lease| used(lease, epoch)).collect();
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
    // One chain over both files, and each proves its part alone.
    assert_eq!(audited(&[&old, &new]), audited(&[&new]));
    let (writer, report) = open::open(&dir, signer());
    assert_eq!((report, earned(&writer)), (None, paid));
    // The first record of the new file is damaged: the old one has its sums.
    let mut bytes = fs::read(&new).unwrap();
    bytes[100] ^= 1;
    fs::write(&new, bytes).unwrap();
    let (writer, report) = open::open(&dir, signer());
    assert!(
        matches!(report, Some(Report::Damaged { saved: 1, .. })),
        "{report:?}"
    );
    assert_eq!(earned(&writer), paid);
}

#[test]
fn a_file_that_somebody_removed_is_begun_anew_with_all_sums() {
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
fn a_ledger_of_a_newer_program_is_left_alone() {
    let (_temp, dir) = dir();
    let newer = Kind { version: 2, ..KIND };
    let file = dir.path().join("ledger");
    let bytes = [written(&dir, 1), newer.seal(b"something new")].concat();
    fs::write(&file, &bytes).unwrap();
    let (mut writer, report) = open::open(&dir, signer());
    let said = report.unwrap().to_string();
    assert!(
        said.contains("newer program") && said.contains("in memory only"),
        "{said}"
    );
    writer.charge(&[used(1, 1)]);
    assert!(!writer.flush());
    assert_eq!(earned(&writer), 1_000_000);
    assert_eq!(fs::read(&file).unwrap(), bytes);
}

#[test]
fn a_ledger_of_another_identity_is_put_aside_whole() {
    let (_temp, dir) = dir();
    let bytes = written(&dir, 2);
    let (writer, report) = open::open(&dir, Signer::new(&[8; 32], NET));
    let Some(Report::Damaged { aside, why, .. }) = report else {
        panic!("it is told");
    };
    assert!(why.contains("another node"), "{why}");
    assert_eq!(fs::read(aside.unwrap()).unwrap(), bytes);
    assert_eq!(earned(&writer), 0);
}

#[tokio::test]
async fn an_epoch_on_disk_is_told_sealed_and_found_by_application_region_and_epoch() {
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
    // The epoch is sealed: nothing of it is charged any more.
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
fn charges_go_on_after_a_clock_far_ahead_is_corrected() {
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
