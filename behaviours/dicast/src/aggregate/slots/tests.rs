//! Tests of how slots apply, ignore and request reports.

use opus_core::pack::Few;
use proptest::prelude::*;

use super::{
    super::{
        change::ValueChange,
        key::Function,
        report::{Item, ItemSource, Reporter},
        summary::Sample,
    },
    ReportResult::{Fresh, Gap, Ignored, Partial},
    *,
};

const KEY: KeyId = KeyId(1);
const MS: Duration = Duration::from_millis(1);

fn spec() -> KeySpec {
    KeySpec::new(Function::Sum, (0.0, 100.0), 1.0)
}

/// A table with one leaf in slot 0.
fn table() -> Slots {
    let mut slots = Slots::new();
    assert!(slots.learn(KEY));
    assert!(slots.occupy(0, Time::ZERO, 7, Occupant::Leaf, Term::default()));
    slots
}

fn report(number: u32, seq: u32, sets: &[&[f32]]) -> ValueReport {
    let set = |values: &&[f32]| Few(values.iter().map(|x| ValueChange::Value(KEY, *x)).collect());
    ValueReport {
        number,
        seq,
        sets: Few(sets.iter().map(set).collect()),
        ..ValueReport::default()
    }
}

fn full(number: u32, seq: u32, values: &[f32]) -> ValueReport {
    ValueReport {
        full: true,
        ..report(number, seq, &[values])
    }
}

fn apply(slots: &mut Slots, ms: u64, report: &ValueReport) -> Outcome {
    let spec = spec();
    let now = Time::from_millis(ms);
    slots.apply(0, now, Term::default(), report, MS, |_| Some(&spec))
}

fn result(slots: &mut Slots, ms: u64, report: &ValueReport) -> ReportResult {
    apply(slots, ms, report).result
}

fn sum(slots: &Slots, ms: u64) -> Record {
    let now = Time::from_millis(ms);
    slots.record(KEY, now, &spec(), []).unwrap()
}

#[test]
fn first_report_must_be_full() {
    let mut slots = table();
    assert_eq!(result(&mut slots, 5, &report(1, 1, &[&[3.0]])), Gap);
    let before = sum(&slots, 5);
    assert_eq!((before.count, before.missing), (0, 1));
    let outcome = apply(&mut slots, 6, &full(2, 1, &[3.0]));
    assert_eq!((outcome.result, outcome.changed), (Fresh, vec![KEY]));
    let after = sum(&slots, 16);
    assert_eq!(
        (after.summary, after.count, after.missing),
        (Summary::Sum(3.0), 1, 0)
    );
    assert_eq!(after.age, 11 * MS);
}

#[test]
fn repeated_set_replaces_lost_one() {
    let mut slots = table();
    apply(&mut slots, 1, &full(1, 1, &[3.0]));
    let outcome = apply(&mut slots, 3, &report(4, 4, &[&[6.0], &[5.0], &[4.0]]));
    assert_eq!(outcome.result, Fresh);
    assert_eq!(sum(&slots, 3).summary, Summary::Sum(6.0));
}

#[test]
fn gap_applies_values_without_refreshing_age() {
    let mut slots = table();
    apply(&mut slots, 1, &full(1, 1, &[3.0]));
    let outcome = apply(&mut slots, 100, &report(9, 5, &[&[6.0], &[], &[]]));
    assert_eq!(outcome.result, Gap);
    let record = sum(&slots, 100);
    assert_eq!((record.summary, record.age), (Summary::Sum(6.0), 100 * MS));
    // The gap persists across empty reports until a full report arrives.
    assert_eq!(result(&mut slots, 101, &report(10, 5, &[])), Gap);
    assert_eq!(result(&mut slots, 102, &full(11, 6, &[6.0])), Fresh);
    assert_eq!(sum(&slots, 102).age, MS);
}

#[test]
fn report_after_gap_can_increase_age() {
    let mut slots = table();
    apply(&mut slots, 1, &full(1, 1, &[3.0]));
    let old = ValueReport {
        age: 900 * MS,
        ..report(9, 5, &[&[6.0]])
    };
    assert_eq!(result(&mut slots, 2, &old), Gap);
    assert_eq!(sum(&slots, 2).age, 901 * MS);
}

#[test]
fn ignores_old_and_duplicate_reports() {
    let mut slots = table();
    apply(&mut slots, 1, &full(1, 1, &[3.0]));
    apply(&mut slots, 2, &report(3, 2, &[&[4.0]]));
    for old in [
        report(3, 2, &[&[9.0]]),
        report(2, 2, &[&[9.0]]),
        full(1, 1, &[9.0]),
    ] {
        assert_eq!(result(&mut slots, 9, &old), Ignored);
    }
    assert_eq!(sum(&slots, 2).summary, Summary::Sum(4.0));
}

#[test]
fn partial_report_does_not_refresh_age() {
    let mut slots = table();
    apply(&mut slots, 1, &full(1, 1, &[3.0]));
    let partial = ValueReport {
        partial: true,
        ..report(2, 2, &[&[4.0]])
    };
    assert_eq!(result(&mut slots, 50, &partial), Partial);
    assert_eq!(sum(&slots, 50).age, 50 * MS);
}

#[test]
fn ignores_report_of_earlier_term() {
    let (mut slots, spec) = (table(), spec());
    let term = |epoch| Term {
        incarnation: 0,
        epoch,
    };
    slots.occupy(0, Time::ZERO, 7, Occupant::Leaf, term(2));
    let first = full(1, 1, &[3.0]);
    let old = slots.apply(0, Time::ZERO, term(1), &first, MS, |_| Some(&spec));
    assert_eq!(old.result, Ignored);
    let new = slots.apply(0, Time::ZERO, term(3), &first, MS, |_| Some(&spec));
    assert_eq!((new.result, new.new_term), (Fresh, true));
}

#[test]
fn only_lost_members_are_missing_for_ten_minutes() {
    let mut slots = table();
    apply(&mut slots, 0, &full(1, 1, &[3.0]));
    slots.vacate(0, Time::ZERO, Departure::Lost);
    assert_eq!(sum(&slots, 599_999).missing, 1);
    assert_eq!(sum(&slots, 600_000).missing, 0);
    let mut slots = table();
    slots.vacate(0, Time::ZERO, Departure::Left);
    assert_eq!(sum(&slots, 1).missing, 0);
}

#[test]
fn overflowing_departures_are_merged() {
    let mut slots = table();
    for second in 0..100 {
        let now = Time::from_secs(second);
        slots.occupy(0, now, 7, Occupant::Cluster(3), Term::default());
        slots.vacate(0, now, Departure::Lost);
    }
    assert_eq!(sum(&slots, 100_000).missing, 300);
}

#[test]
fn members_are_missing_from_a_new_key_until_they_answer() {
    let mut slots = table();
    apply(&mut slots, 1, &full(1, 1, &[3.0]));
    assert!(slots.learn(KeyId(2)));
    let of_new = |slots: &Slots| slots.record(KeyId(2), Time::ZERO, &spec(), []).unwrap();
    assert_eq!(of_new(&slots).missing, 1);
    apply(&mut slots, 2, &report(2, 1, &[]));
    assert_eq!(
        of_new(&slots).missing,
        1,
        "only a full report covers a new key"
    );
    apply(&mut slots, 3, &full(3, 2, &[3.0]));
    assert_eq!(of_new(&slots).missing, 0);
}

#[test]
fn members_are_counted_from_the_roster() {
    let mut slots = table();
    slots.occupy(1, Time::ZERO, 8, Occupant::Leaf, Term::default());
    slots.suspect_double(1, 1);
    let members = |slots: &Slots| {
        let spec = KeySpec::MEMBERS;
        slots.record(KeyId::MEMBERS, Time::ZERO, &spec, []).unwrap()
    };
    assert_eq!((members(&slots).count, members(&slots).double), (2, 1));
    slots.vacate(0, Time::ZERO, Departure::Left);
    assert_eq!(members(&slots).count, 1);
    assert!(!slots.occupy(64, Time::ZERO, 9, Occupant::Leaf, Term::default()));
}

#[test]
fn step_equals_change_per_heartbeat() {
    let mut slots = table();
    apply(&mut slots, 1, &full(1, 1, &[0.0]));
    for number in 2..=5 {
        let value = [if number % 2 == 0 { 10.0 } else { 0.0 }];
        apply(&mut slots, 1, &report(number, number, &[&value]));
    }
    assert_eq!(slots.steps(KEY, 4), [(0, 10.0)]);
    assert_eq!(slots.steps(KEY, 4), [(0, 0.0)]);
}

#[test]
fn keys_and_departures_have_limits() {
    let mut slots = Slots::new();
    let learnt = (0..200).filter(|key| slots.learn(KeyId(*key))).count();
    assert_eq!(learnt, KEYS_MAX);
    slots.forget(KeyId(1));
    slots.forget(KeyId::MEMBERS);
    assert!(slots.learn(KeyId(500)) && !slots.learn(KeyId(501)));
}

proptest! {
    #[test]
    fn equal_tables_give_bit_identical_records(
        values in proptest::collection::vec(0.0..100.0_f64, 1..47),
        order in any::<u64>(),
    ) {
        let spec = spec();
        let fill = |turned: bool| {
            let mut slots = Slots::new();
            slots.learn(KEY);
            let mut all: Vec<_> = (0_u8..).zip(&values).collect();
            if turned {
                all.sort_by_key(|it| (u64::from(it.0) + 1).wrapping_mul(order | 1));
            }
            for (slot, value) in all {
                slots.occupy(slot, Time::ZERO, 1, Occupant::Leaf, Term::default());
                let sample = Sample::Number(*value);
                let source = ItemSource::Own(&sample);
                let item = Item { key: KEY, spec: &spec, source, wait: MS };
                let report = Reporter::new(1).compose(Time::ZERO, &[item]);
                slots.apply(slot, Time::ZERO, Term::default(), &report, MS, |_| Some(&spec));
            }
            slots.record(KEY, Time::ZERO, &spec, [0.1; 47])
        };
        prop_assert_eq!(fill(false), fill(true));
    }
}
