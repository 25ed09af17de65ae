//! Drawn writes, checkpoints and crashes, beside a plain map.

use std::collections::BTreeMap;

use opus_core::{Rng, Seed};
use rand::RngExt as _;

use super::*;
use crate::raft::MembershipForm;

type Model = BTreeMap<String, Bytes>;

/// Short names from two letters, so that prefixes nest.
fn draw_name(rng: &mut Rng) -> String {
    let letters = (0..rng.random_range(1..6)).map(|_| if rng.random() { 'a' } else { 'b' });
    letters.collect()
}

fn draw_write(rng: &mut Rng, number: u64, model: &mut Model) -> Bytes {
    let name = draw_name(rng);
    let change = match rng.random_range(0..10) {
        0 => {
            model.retain(|key, _| !key.starts_with(&name));
            Change::DeletePrefix
        }
        1 | 2 => {
            model.remove(&name);
            Change::Delete
        }
        _ => {
            let value = Bytes::from(vec![rng.random(); rng.random_range(0..9_000)]);
            model.insert(name.clone(), value.clone());
            Change::Set(value)
        }
    };
    wire::encode(&Command::Write(Write {
        id: WriteId {
            number,
            ..WriteId::default()
        },
        conditions: Vec::new(),
        changes: vec![(EntryKey::in_bucket(None, name), change)],
    }))
}

fn assert_has(scan: &Scan, model: &Model) {
    let (mut found, mut next) = (Model::new(), Some(Bytes::new()));
    while let Some(after) = next {
        let page = scan.page(&after, 7).unwrap().unwrap();
        let entries = export_page(&page.rows).entries.into_iter();
        found.extend(entries.map(|entry| (entry.key, entry.value)));
        next = page.next;
    }
    assert!(found == *model, "{:?} for {:?}", found.keys(), model.keys());
    assert_eq!(scan.summary.totals.keys, model.len() as u64);
}

/// Without an environment, a checkpoint stays unfinished until the next one begins.
fn open_alone(path: &Path) -> Arc<Disk> {
    Disk::open_as(7, None, files_at(path), Purpose::Serve).unwrap()
}

fn append_and_apply(disk: &Arc<Disk>, index: u64, command: Bytes) {
    let entry = entry_at(index, command);
    lock(&disk.log).record(JournalRecord::Entries(vec![entry.clone().into()]));
    apply::apply(disk, vec![entry]).unwrap();
    disk.write().unwrap();
}

#[test]
fn reads_and_scans_agree_with_a_map_across_checkpoints_and_crashes() {
    for seed in 0..4 {
        let (dir, mut rng) = (tempfile::tempdir().unwrap(), Seed::new(seed).rng());
        let path = dir.path().join("store");
        let (mut disk, mut model) = (open_alone(&path), Model::new());
        append_and_apply(&disk, 0, configure());
        let mut earlier = (
            Scan::open(&disk, RowRange::entries()).unwrap(),
            model.clone(),
        );

        for index in 1..150 {
            append_and_apply(&disk, index, draw_write(&mut rng, index, &mut model));
            let name = draw_name(&mut rng);
            let key = EntryKey::in_bucket(None, name.clone());
            let read = ReadView::open(&disk).unwrap().values(&[key]).unwrap();
            let read = read.unwrap().values.remove(0).map(|stored| stored.value);
            assert!(read.as_ref() == model.get(&name), "{name} at {index}");

            match rng.random_range(0..30) {
                0 => disk.finish_checkpoint().unwrap(),
                4 => disk.settle_while_serving().unwrap(),
                1 => {
                    let last = entry_at(index / 2, Bytes::new()).log_id;
                    lock(&disk.log).record(JournalRecord::Purged(last.into()));
                }
                2 | 3 => {
                    assert_has(&earlier.0, &earlier.1);
                    let before = (disk.summary(), lock(&disk.log).last);
                    disk.close();
                    drop(earlier);

                    disk = open_alone(&path);
                    assert_eq!((disk.summary(), lock(&disk.log).last), before);
                    earlier = (
                        Scan::open(&disk, RowRange::entries()).unwrap(),
                        model.clone(),
                    );
                }
                _ => {}
            }
        }
        assert_has(&earlier.0, &earlier.1);
        assert_has(&Scan::open(&disk, RowRange::entries()).unwrap(), &model);
    }
}

#[test]
fn entries_that_replace_those_of_an_unfinished_checkpoint_stay() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("store");
    let disk = open_alone(&path);
    let append = |term, indices: std::ops::Range<u64>, bytes| {
        let entries = indices.map(|index| {
            let mut entry = entry_at(index, vec![0; bytes].into());
            entry.log_id.leader_id.term = term;
            entry.into()
        });
        lock(&disk.log).record(JournalRecord::Entries(entries.collect()));
        disk.sync().unwrap();
    };
    let terms = |disk: &Disk| {
        let entries = log::read(disk, &(0..9), u64::MAX).unwrap().into_iter();
        entries
            .map(|it| it.log_id.leader_id.term)
            .collect::<Vec<_>>()
    };

    append(1, 0..5, 9_000);
    assert!(lock(&disk.unfinished).is_some());
    let kept = entry_at(1, Bytes::new()).log_id;
    lock(&disk.log).record(JournalRecord::Truncated(Some(kept.into())));
    append(2, 2..4, 1);
    disk.finish_checkpoint().unwrap();

    assert_eq!(terms(&disk), [1, 1, 2, 2]);
    disk.close();
    assert_eq!(terms(&open_alone(&path)), [1, 1, 2, 2]);
}

#[test]
fn export_of_the_only_voter_has_a_write_that_was_synced_but_not_applied() {
    for (voter, keys) in [(7, 1), (8, 0)] {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("store");
        let disk = open_alone(&path);
        let first = entry_at(0, Bytes::new()).log_id.into();
        let members = MembershipForm::alone(voter, NodeId::from_index(0));
        disk.rows_mut().summary.membership = Some((first, members));
        append_and_apply(&disk, 0, configure());
        disk.settle().unwrap();

        let entry = entry_at(1, write(0, Change::Add(1)));
        lock(&disk.log).record(JournalRecord::Entries(vec![entry.into()]));
        disk.sync().unwrap();
        disk.close();

        let export = stopped::StoppedExport::open(files_at(&path)).unwrap();
        assert_eq!(export.page(None).unwrap().entries.len(), keys);
    }
}
