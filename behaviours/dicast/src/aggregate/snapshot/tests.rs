//! Tests of value codes, deltas and their decoding.

use opus_core::pack;
use proptest::prelude::*;

use super::*;

fn spec() -> KeySpec {
    KeySpec::new(Function::Mean, (-20.0, 100.0), 1.0)
}

const KEY: KeyId = KeyId(1);

fn values(of: &[(u8, f64)]) -> MemberValues {
    let mut values = MemberValues::default();
    for (slot, x) in of {
        values.put(KEY, *slot, *x, &spec());
    }
    values
}

fn take(snapshots: &mut SnapshotLog, values: MemberValues) {
    snapshots.take(Time::ZERO, values, 7, Duration::ZERO);
}

/// Returns whether the member accepts the snapshot.
fn receive(member: &mut ReceivedValues, snapshot: &Snapshot) -> bool {
    member.take(Time::ZERO, snapshot, Duration::ZERO)
}

/// Encodes and decodes a snapshot.
fn round_trip(snapshot: &Snapshot) -> Snapshot {
    pack::from_bytes(&pack::to_bytes(snapshot)).unwrap()
}

#[test]
fn codes_preserve_order_and_stay_within_error_bound() {
    let spec = spec();
    let mut last = None;
    for step in 0..=1_200_000 {
        let x = f64::from(step) / 1e4 - 20.0;
        let code = Code::of(x, &spec);
        let (near, half) = code.value(&spec);
        assert!((near - x).abs() <= half, "{x} is {near} to within {half}");
        assert!(half <= x.abs() / 2_000.0 + 1e-7, "{x}: {half}");
        assert!(last.is_none_or(|last| last <= code), "{x}");
        last = Some(code);
    }
    assert_eq!(
        Code::of(0.0, &spec).value(&spec),
        (0.0, Code(0).value(&spec).1)
    );
    let (upper, half) = Code::of(1e9, &spec).value(&spec);
    assert!((upper - 100.0).abs() <= half);
    assert_eq!(Code::of(-1e9, &spec), Code::of(-20.0, &spec));
}

#[test]
fn member_with_previous_snapshot_receives_delta() {
    let before: Vec<(u8, f64)> = (0..24)
        .map(|slot| (slot, 1.0 + f64::from(slot) / 50.0))
        .collect();
    let after: Vec<_> = before.iter().map(|(slot, x)| (*slot, x + 0.004)).collect();
    let mut snapshots = SnapshotLog::default();
    take(&mut snapshots, values(&before));
    take(&mut snapshots, values(&after));
    let (all, changes) = (
        snapshots.since(Time::ZERO, 0),
        snapshots.since(Time::ZERO, 1),
    );
    assert_eq!((all.base, changes.base), (0, 1));
    let bytes = |snapshot: &Snapshot| pack::to_bytes(snapshot).len();
    assert!(bytes(&all) >= 24 * 2, "{}", bytes(&all));
    assert!(bytes(&changes) <= 24, "{}", bytes(&changes));
    // An unchanged snapshot has no columns.
    take(&mut snapshots, values(&after));
    assert!(snapshots.since(Time::ZERO, 2).columns.0.is_empty());
}

#[test]
fn rejects_delta_without_its_base() {
    let mut snapshots = SnapshotLog::default();
    let mut member = ReceivedValues::default();
    for snapshot in 1..=3_u8 {
        take(&mut snapshots, values(&[(0, f64::from(snapshot))]));
        if snapshot != 2 {
            let has = if snapshot == 1 { 0 } else { 2 };
            let taken = receive(&mut member, &round_trip(&snapshots.since(Time::ZERO, has)));
            assert_eq!(taken, snapshot == 1);
        }
    }
    assert_eq!(member.number(), 0);
    // The stored values remain and age.
    let later = Time::ZERO + Duration::from_secs(7);
    let answer = member.answer(later, KEY, 0, &spec()).unwrap();
    assert!(answer.lo <= 1.0 && answer.hi >= 1.0 && answer.age == Duration::from_secs(7));
    assert!(member.take(
        later,
        &round_trip(&snapshots.since(later, 0)),
        Duration::ZERO
    ));
    let answer = member.answer(later, KEY, 0, &spec()).unwrap();
    assert!(answer.lo <= 3.0 && answer.hi >= 3.0, "{answer:?}");
}

#[test]
fn restart_forces_complete_snapshots() {
    let mut snapshots = SnapshotLog::default();
    let mut member = ReceivedValues::default();
    take(&mut snapshots, values(&[(0, 1.0), (1, 2.0)]));
    assert!(receive(&mut member, &snapshots.since(Time::ZERO, 0)));
    let has = snapshots.number();
    snapshots.restart();
    assert!(snapshots.is_empty());
    take(&mut snapshots, values(&[(0, 5.0)]));
    let snapshot = snapshots.since(Time::ZERO, has);
    assert_eq!(
        snapshot.base, 0,
        "must not be a delta of a snapshot from before the restart"
    );
    // The next one is complete too, for a member that missed the first.
    take(&mut snapshots, values(&[(0, 5.5)]));
    assert_eq!(snapshots.since(Time::ZERO, has).base, 0);
    let next = snapshots.since(Time::ZERO, snapshot.number);
    assert!(!receive(&mut member, &next), "{next:?}");
    assert!(receive(&mut member, &snapshots.since(Time::ZERO, 0)));
    assert!(member.answer(Time::ZERO, KEY, 1, &spec()).is_none());
}

#[test]
fn key_change_drops_column_and_requires_complete_snapshot() {
    let mut snapshots = SnapshotLog::default();
    let mut member = ReceivedValues::default();
    take(&mut snapshots, values(&[(0, 1.0)]));
    assert!(receive(&mut member, &snapshots.since(Time::ZERO, 0)));
    member.forget(&[KeyId(9)]);
    assert_eq!(member.number(), 0);
    assert!(member.answer(Time::ZERO, KEY, 0, &spec()).is_some());
    member.forget(&[KEY]);
    assert!(member.answer(Time::ZERO, KEY, 0, &spec()).is_none());
}

#[test]
fn new_occupant_has_no_value_until_second_snapshot() {
    let mut snapshots = SnapshotLog::default();
    let mut member = ReceivedValues::default();
    let mut answers = Vec::new();
    for round in 0..4_u8 {
        take(&mut snapshots, values(&[(0, 1.0), (1, 2.0)]));
        let snapshot = snapshots.since(Time::ZERO, round);
        assert!(receive(&mut member, &snapshot));
        if round == 1 {
            member.on_changed(1);
        }
        // A repeated snapshot does not count.
        assert!(receive(&mut member, &snapshots.since(Time::ZERO, 0)));
        answers.push(member.answer(Time::ZERO, KEY, 1, &spec()).is_some());
        assert!(member.answer(Time::ZERO, KEY, 0, &spec()).is_some());
    }
    assert_eq!(answers, [true, false, false, true]);
}

#[test]
fn rejects_malformed_columns() {
    let mut member = ReceivedValues::default();
    let snapshot = |bytes: &[u8]| Snapshot {
        number: 1,
        keys: 7,
        base: 0,
        age: Duration::ZERO,
        columns: Few(vec![(KEY, Few(bytes.to_vec()))]),
    };
    // The valid column has no slots and a parameter: five bits in one byte. The invalid ones are
    // too short, have trailing bits, have a trailing byte, exceed the largest code, or exceed the
    // slot limit.
    assert!(receive(&mut member, &snapshot(&[0b1])));
    for bytes in [
        &[][..],
        &[0b1110_0001],
        &[0b1, 0],
        &[0b10, 0b11, 0xff, 0xff, 0xff],
        &[0xfe, 0],
    ] {
        assert!(!receive(&mut member, &snapshot(bytes)), "{bytes:?}");
    }
}

fn present() -> impl Strategy<Value = Vec<Option<f64>>> {
    prop::collection::vec(prop::option::weighted(0.8, -30.0..110.0_f64), 0..64)
}

proptest! {
    /// Under churn and loss, a member holds the values that were current when its snapshot was
    /// taken.
    #[test]
    fn decoded_snapshot_matches_the_sampled_values(
        rounds in prop::collection::vec(
            (present(), any::<bool>(), -0.1..0.1_f64, prop::bool::weighted(0.2)),
            1..12,
        ),
    ) {
        let mut snapshots = SnapshotLog::default();
        let mut member = ReceivedValues::default();
        let (mut sent, mut lacks) = (0, true);
        for (fresh, lost, step, restart) in rounds {
            if restart {
                snapshots.restart();
            }
            let fresh: Vec<_> = fresh.iter().map(|x| x.map(|x| x + step)).collect();
            let numbered = (0_u8..).zip(&fresh);
            let now = numbered.filter_map(|(slot, x)| Some((slot, (*x)?)));
            let now: Vec<(u8, f64)> = now.collect();
            take(&mut snapshots, values(&now));
            let snapshot = snapshots.since(Time::ZERO, if lacks { 0 } else { sent });
            sent = snapshots.number();
            if lost {
                continue;
            }
            let taken = receive(&mut member, &round_trip(&snapshot));
            lacks = member.number() == 0;
            prop_assert_eq!(taken, !lacks);
            if !taken {
                continue;
            }
            prop_assert_eq!(member.slots(KEY).count(), now.len());
            for (slot, x) in now {
                let answer = member.answer(Time::ZERO, KEY, slot, &spec()).unwrap();
                let x = x.clamp(-20.0, 100.0);
                prop_assert!(answer.lo <= x && x <= answer.hi, "{} {:?}", x, answer);
            }
        }
    }

    #[test]
    fn bits_never_panic(
        bytes in prop::collection::vec(any::<u8>(), 0..64),
        before in present(),
    ) {
        let numbered = (0_u8..).zip(&before);
        let before: Vec<(u8, f64)> = numbered.filter_map(|(slot, x)| Some((slot, (*x)?))).collect();
        let base = values(&before).columns.remove(&KEY).unwrap_or_default();
        if let Some(column) = Column::unpack(&bytes, &base) {
            prop_assert_eq!(Column::unpack(&column.pack(&base), &base), Some(column));
        }
    }
}

proptest! {
    #[test]
    fn packs_the_shortest_of_all_encodings(
        slots in prop::collection::vec((0..8_u8, -20.0..100.0_f64, -1.0..1.0_f64), 0..64),
        scale in 0..12,
    ) {
        let (mut before, mut after) = (MemberValues::default(), MemberValues::default());
        for (slot, (presence, x, step)) in (0..).zip(slots) {
            if presence != 0 {
                before.put(KEY, slot, x, &spec());
            }
            if presence != 1 {
                after.put(KEY, slot, x + step * f64::from(1 << scale) / 50.0, &spec());
            }
        }
        let column = |values: &MemberValues| values.columns.get(&KEY).cloned().unwrap_or_default();
        let (base, column) = (column(&before), column(&after));
        let all = (0..=RICE_MAX).map(|rice| column.pack_with(&base, rice));
        prop_assert_eq!(Some(column.pack(&base)), all.min_by_key(Vec::len));
    }
}
