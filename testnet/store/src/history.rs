//! The calls of all clients, and the model by which `porcupine-rs` judges them.

use std::{
    collections::BTreeMap,
    sync::{
        Mutex,
        atomic::{AtomicI64, Ordering},
    },
};

use porcupine_rs::{Model, Operation, check_operations};

use crate::world::lock;

/// A call on one number, which starts at 0. A result is `None` if it is unknown.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RecordedCall {
    Get {
        seen: i64,
    },
    Add {
        amount: i64,
        sum: Option<i64>,
    },
    /// A write on the condition that the key still has the revision at which it was `old`.
    Swap {
        old: i64,
        new: i64,
        has_won: Option<bool>,
    },
}

#[derive(Default)]
pub(crate) struct History {
    /// A paused clock gives many events the same time, so they are counted instead.
    events: AtomicI64,
    /// By the group of a generation, and the key.
    keys: Mutex<BTreeMap<(u64, String), Operations>>,
}

type Operations = Vec<Operation<Number>>;

/// Its values only rise, so a value stands for its revision.
#[derive(Clone, Debug)]
struct Number;

impl History {
    /// The time of an event.
    pub(crate) fn now(&self) -> i64 {
        self.events.fetch_add(1, Ordering::Relaxed)
    }

    /// Begins the history of a key in a restored group.
    pub(crate) fn restore(&self, group: u64, key: &str, amount: i64) {
        let sum = Some(amount);
        self.record((group, key), self.now(), RecordedCall::Add { amount, sum });
    }

    /// Records a call that ends now. One with an unknown result may take effect at any later time.
    pub(crate) fn record(&self, (group, key): (u64, &str), begun_at: i64, call: RecordedCall) {
        let is_open = matches!(
            call,
            RecordedCall::Add { sum: None, .. } | RecordedCall::Swap { has_won: None, .. }
        );
        let operation = Operation {
            client_id: None,
            call_time: begun_at,
            return_time: if is_open { i64::MAX } else { self.now() },
            op: call,
            metadata: None,
        };
        lock(&self.keys)
            .entry((group, key.to_owned()))
            .or_default()
            .push(operation);
    }

    /// Leaves a generation out of the verdict.
    pub(crate) fn excuse(&self, group: u64) {
        lock(&self.keys).retain(|(own, _), _| *own != group);
    }

    pub(crate) fn len(&self) -> usize {
        lock(&self.keys).values().map(Vec::len).sum()
    }

    pub(crate) fn is_linearizable(&self) -> bool {
        lock(&self.keys)
            .values()
            .all(|operations| check_operations(operations))
    }
}

impl Model for Number {
    type State = i64;
    type Op = RecordedCall;
    type Metadata = ();

    fn init() -> i64 {
        0
    }

    fn step(&value: &i64, call: &RecordedCall) -> (bool, i64) {
        match *call {
            RecordedCall::Get { seen } => (seen == value, value),
            RecordedCall::Add { amount, sum } => {
                (sum.is_none_or(|sum| sum == value + amount), value + amount)
            }
            RecordedCall::Swap { old, new, has_won } => {
                let wins = old == value;
                (
                    has_won.is_none_or(|has_won| has_won == wins),
                    if wins { new } else { value },
                )
            }
        }
    }
}
