//! The rules of a write, on a map in memory.

use super::*;

struct Store {
    totals: StoreTotals,
    values: BTreeMap<EntryKey, StateValue>,
}

impl Store {
    fn new(bytes_max: u64) -> Self {
        let mut totals = StoreTotals::default();
        totals.configure(settings(1, bytes_max));
        let values = BTreeMap::new();
        Self { totals, values }
    }

    fn apply(
        &mut self,
        conditions: &[(&str, u64)],
        changes: Vec<(EntryKey, Change)>,
    ) -> Result<Vec<i64>, Code> {
        let conditions = conditions.iter().map(|&(name, rev)| (key(name), rev));
        let write = Write {
            conditions: conditions.collect(),
            changes,
            ..Write::default()
        };
        write.check().map_err(|fault| fault.code)?;

        let stored = |key: &EntryKey| Ok(self.values.get(key).cloned());
        let effect = decide(&write, &self.totals, stored).map_err(|_| Code::Internal)?;
        let effect = effect.map_err(|fault| fault.code)?;

        self.totals = effect.totals;
        for (key, value) in effect.values {
            self.values.remove(&key);
            let value = value.map(|value| StateValue::new(value, self.totals.rev));
            self.values.extend(value.map(|value| (key, value)));
        }
        Ok(effect.sums)
    }
}

fn settings(version: u64, bytes_max: u64) -> Settings {
    Settings {
        version,
        generation: 1,
        hosts: Vec::new(),
        bytes_max,
    }
}

fn key(name: &str) -> EntryKey {
    EntryKey::in_bucket(None, name.to_owned())
}

fn set(name: &str, bytes: usize) -> (EntryKey, Change) {
    (key(name), Change::Set(vec![b'x'; bytes].into()))
}

#[test]
fn failed_condition_or_sum_changes_nothing() {
    let mut store = Store::new(1 << 20);
    store.apply(&[("a", 0)], vec![set("a", 1)]).unwrap();
    let before = store.totals.clone();
    let add = |name, amount| (key(name), Change::Add(amount));

    let changes = vec![set("b", 1)];
    assert_eq!(store.apply(&[("a", 0)], changes), Err(Code::Exists));
    let changes = vec![set("b", 1), add("a", 1)];
    assert_eq!(store.apply(&[], changes), Err(Code::BadRequest));
    let changes = vec![add("n", i64::MAX), add("n", 1)];
    assert_eq!(store.apply(&[], changes), Err(Code::BadRequest));
    assert_eq!(store.totals, before);

    let changes = vec![add("n", 5), add("n", -7)];
    assert_eq!(store.apply(&[("a", 1)], changes), Ok(vec![5, -2]));
    assert_eq!(store.values[&key("n")], StateValue::new("-2".into(), 2));
}

#[test]
fn store_beyond_its_quota_may_only_shrink() {
    let mut store = Store::new(200);
    store.apply(&[], vec![set("a", 35), set("b", 35)]).unwrap();
    assert_eq!((store.totals.keys, store.totals.bytes), (2, 200));
    assert_eq!(store.apply(&[], vec![set("a", 36)]), Err(Code::Quota));

    store.totals.configure(settings(2, 10));
    store.totals.configure(settings(1, 1_000));
    assert_eq!(store.apply(&[], vec![set("c", 0)]), Err(Code::Quota));
    store.apply(&[], vec![(key("a"), Change::Delete)]).unwrap();
    assert_eq!((store.totals.keys, store.totals.bytes), (1, 100));
}

#[test]
fn limits_of_calls_and_secrets_are_exact() {
    let mut store = Store::new(1 << 30);
    let long = "k".repeat(513);
    let too_large = [
        vec![set("a", VALUE_BYTES_MAX + 1)],
        vec![set(&long, 0)],
        vec![set("a", 0); CALL_KEYS_MAX + 1],
        vec![set("a", VALUE_BYTES_MAX); 2],
    ];
    for changes in too_large {
        assert_eq!(store.apply(&[], changes), Err(Code::TooLarge));
    }
    let largest = vec![set(&long[1..], VALUE_BYTES_MAX)];
    store.apply(&[], largest).unwrap();

    let secret = |number: usize| {
        (
            EntryKey::secret(number.to_string()),
            Change::Set(Bytes::new()),
        )
    };
    let secrets = (0..CALL_KEYS_MAX).map(secret).collect();
    store.apply(&[], secrets).unwrap();
    assert_eq!(store.apply(&[], vec![secret(999)]), Err(Code::Quota));
    assert_eq!(store.totals.keys, 1);
}

#[test]
fn revisions_rise_across_generations() {
    let mut totals = StoreTotals::default();
    totals.configure(Settings {
        generation: 2,
        ..settings(0, 1)
    });
    assert_eq!(totals.rev, 1 << 40);
}

#[test]
fn write_expires_outside_the_window_of_outcomes() {
    let id = WriteId {
        floor: 10,
        ..WriteId::default()
    };
    let indexes = [9, 10, 10 + OUTCOME_WINDOW, 11 + OUTCOME_WINDOW];
    let expired = indexes.map(|index| id.is_expired_at(index));
    assert_eq!(expired, [true, false, false, true]);
}
