//! Tests of contradictions and of legitimate differences.

use super::*;
use crate::aggregate::{MemberValues, ObservedRanges, ReceivedValues, SnapshotLog};

const LOAD: KeyId = KeyId(1);

fn spec() -> KeySpec {
    KeySpec::new(Function::Mean, (0.0, 100.0), 0.5)
        .checked()
        .unwrap()
}

fn at(seconds: u64) -> Time {
    Time::from_secs(seconds)
}

/// Builds two snapshots from each slot's value in the first and the second; `None` omits the slot.
fn observe(members: &[(Option<f64>, Option<f64>)]) -> SumBounds {
    let (mut snapshots, mut received) = (SnapshotLog::default(), ReceivedValues::default());
    let mut seen = ObservedRanges::new(LOAD);
    let columns = [
        members.iter().map(|it| it.0).collect::<Vec<_>>(),
        members.iter().map(|it| it.1).collect(),
    ];
    for column in columns {
        let mut values = MemberValues::default();
        for (slot, x) in (0..).zip(column) {
            if let Some(x) = x {
                values.put(LOAD, slot, x, &spec());
            }
        }
        snapshots.take(at(1), values, 7, Duration::ZERO);
        assert!(received.take(
            at(1),
            &snapshots.since(at(1), received.number()),
            Duration::ZERO
        ));
        seen.take(&received);
    }
    seen.between(&spec())
}

fn row(value: f32, count: u32) -> AuditRow {
    AuditRow {
        key: LOAD,
        value,
        error_bound: 1.0,
        count,
        missing: 0,
        age: Duration::ZERO,
    }
}

fn still(x: f64, members: usize) -> SumBounds {
    observe(&vec![(Some(x), Some(x)); members])
}

#[test]
fn refutes_record_that_deviates_by_over_one_range() {
    let ten = still(20.0, 10);
    for (value, off) in [
        (200.0, None),
        (299.0, None),
        (303.0, Some(Deviation::More)),
        (101.0, None),
        (97.0, Some(Deviation::Less)),
    ] {
        assert_eq!(refutes(&row(value, 10), &ten, 0.0, &spec()), off, "{value}");
    }
}

#[test]
fn tolerates_error_bounds_value_changes_and_roster_differences() {
    let forged = row(330.0, 10);
    assert_eq!(
        refutes(&forged, &still(20.0, 10), 0.0, &spec()),
        Some(Deviation::More)
    );
    let loose = AuditRow {
        error_bound: 40.0,
        ..forged
    };
    assert_eq!(refutes(&loose, &still(20.0, 10), 0.0, &spec()), None);
    // Three members were 20 higher in one snapshot, and possibly in between.
    let mut members = vec![(Some(20.0), Some(20.0)); 10];
    members[..3].fill((Some(20.0), Some(40.0)));
    assert_eq!(refutes(&forged, &observe(&members), 0.0, &spec()), None);
    // The auditor's own value changed by 4, so all others may have too.
    let ten = still(20.0, 10);
    assert_eq!(refutes(&forged, &ten, 4.0, &spec()), None);
    // The record covers one more member than the snapshots.
    assert_eq!(refutes(&forged, &still(20.0, 9), 0.0, &spec()), None);
    // A member that appears in only one snapshot may or may not be in the record.
    members.fill((Some(20.0), Some(20.0)));
    members[0] = (None, Some(90.0));
    assert_eq!(refutes(&forged, &observe(&members), 0.0, &spec()), None);
    assert_eq!(
        refutes(&row(81.0, 9), &observe(&members), 0.0, &spec()),
        None
    );
    assert_eq!(
        refutes(&row(75.0, 9), &observe(&members), 0.0, &spec()),
        Some(Deviation::Less)
    );
}

#[test]
fn refutes_member_count_beyond_tolerance() {
    let of = |count: u32, missing: u32| {
        let row = AuditRow {
            missing,
            ..row(0.0, count)
        };
        refutes_count(&row, (20, 20))
    };
    assert_eq!((of(27, 0), of(28, 0)), (None, Some(Deviation::More)));
    assert_eq!((of(13, 0), of(12, 0)), (None, Some(Deviation::Less)));
    assert_eq!(of(2, 12), None, "they are reported as missing");
}

#[test]
fn history_refutes_values_outside_its_range() {
    let mut past = ValueHistory::default();
    past.turn(at(10));
    past.note(at(10), LOAD, 20.0);
    past.note(at(12), LOAD, 30.0);
    past.turn(at(19));
    past.note(at(20), LOAD, 25.0);
    let refutes = |from: u64, x: f64| past.refutes(LOAD, at(from), (x, 0.1), &spec());
    // The value stayed between 20 and 30 since the previous window began.
    for x in [19.95, 22.0, 30.05] {
        assert_eq!(refutes(12, x), Some(false), "{x}");
    }
    for x in [19.8, 30.2, 70.0] {
        assert_eq!(refutes(12, x), Some(true), "{x}");
    }
    assert_eq!(refutes(9, 70.0), None, "precedes the first sample");
    past.turn(at(27));
    let refutes = |from: u64, x: f64| past.refutes(LOAD, at(from), (x, 0.1), &spec());
    assert_eq!(refutes(18, 70.0), None, "precedes both windows");
    assert_eq!(
        refutes(20, 20.0),
        Some(true),
        "the value belongs to an expired window"
    );
    past.change(at(28), &[LOAD]);
    assert_eq!(past.refutes(LOAD, at(29), (70.0, 0.1), &spec()), None);
    assert_eq!(past.refutes(LOAD, at(43), (70.0, 0.1), &spec()), Some(true));
    past.forget(LOAD);
    assert_eq!(past.refutes(LOAD, at(43), (70.0, 0.1), &spec()), None);
}

#[test]
fn audit_reply_covers_all_recent_values() {
    let mut past = ValueHistory::default();
    past.note(at(0), LOAD, 20.0);
    past.turn(at(8));
    past.note(at(9), LOAD, 40.0);
    let row = past.row(at(12), LOAD, at(0), &spec()).unwrap();
    assert_eq!((row.value, row.error_bound, row.count), (30.0, 10.0, 1));
    assert_eq!(row.age, Duration::from_secs(12));
    let reported = |x: f64| refutes_entries(&row, [(x, 0.1), (x, 0.1)]);
    assert!(!reported(20.0) && !reported(40.0));
    assert!(reported(19.0) && reported(41.0));
    let later = past.row(at(12), LOAD, at(10), &spec()).unwrap();
    assert_eq!(
        later.age,
        Duration::from_secs(2),
        "limited to the time since the join"
    );
}

#[test]
fn history_is_bounded_by_the_key_limit() {
    let mut past = ValueHistory::default();
    for key in 1..200 {
        past.note(at(1), KeyId(key), f64::MAX);
    }
    assert_eq!(past.rows.len(), KEYS_MAX);
}
