//! What clients did with a store's counters, and whether a single copy could have answered so.

use std::{collections::BTreeMap, time::Duration};

use anyhow::bail;
use opus_harness::scaled;
use porcupine_rs::{CheckResult, Model, Operation, check_operations_timeout};

/// The search takes well under a second, unless very many outcomes are unknown.
const SEARCH_MAX: Duration = Duration::from_secs(30);

/// A call that had an effect or a result, or may have had one. Times count from the first call.
#[derive(Clone, Debug)]
pub(super) struct TimedCall {
    pub(super) key: &'static str,
    pub(super) begun: Duration,
    pub(super) ended: Duration,
    pub(super) action: CounterAction,
}

/// A call's parameters and result. `None`: the outcome is unknown.
#[derive(Clone, Copy, Debug)]
pub(super) enum CounterAction {
    Get {
        value: i64,
    },
    Add {
        amount: i64,
        sum: Option<i64>,
    },
    /// Sets `to` on the condition of the revision of `from`. Values only rise, so each has one.
    Swap {
        from: i64,
        to: i64,
        is_applied: Option<bool>,
    },
}

impl CounterAction {
    pub(super) fn is_unknown(self) -> bool {
        match self {
            Self::Get { .. } => false,
            Self::Add { sum, .. } => sum.is_none(),
            Self::Swap { is_applied, .. } => is_applied.is_none(),
        }
    }

    pub(super) fn is_acknowledged_write(self) -> bool {
        match self {
            Self::Get { .. } => false,
            Self::Add { sum, .. } => sum.is_some(),
            Self::Swap { is_applied, .. } => is_applied == Some(true),
        }
    }
}

/// Fails unless the calls are linearizable.
pub(super) fn check(calls: &[TimedCall]) -> anyhow::Result<()> {
    let nanos = |time: Duration| i64::try_from(time.as_nanos()).unwrap_or(i64::MAX);

    let mut by_key: BTreeMap<_, Vec<Operation<Counter>>> = BTreeMap::new();
    for call in calls {
        // Such a write may take effect at any later time. After all others is as good as never.
        let ended = if call.action.is_unknown() {
            Duration::MAX
        } else {
            call.ended
        };
        by_key.entry(call.key).or_default().push(Operation {
            client_id: None,
            call_time: nanos(call.begun),
            return_time: nanos(ended),
            op: call.action,
            metadata: None,
        });
    }

    for (key, operations) in by_key {
        let count = operations.len();
        match check_operations_timeout(&operations, scaled(SEARCH_MAX)) {
            CheckResult::Ok => {}
            CheckResult::Illegal => bail!("the {count} calls for {key} are not linearizable"),
            CheckResult::Unknown => bail!("the {count} calls for {key} take too long to check"),
        }
    }
    Ok(())
}

/// Returns the longest time without an acknowledged write, from the start until `end`.
pub(super) fn longest_pause(calls: &[TimedCall], end: Duration) -> Duration {
    let writes = calls
        .iter()
        .filter(|call| call.action.is_acknowledged_write());
    let mut times: Vec<_> = writes.map(|call| call.ended).collect();
    times.extend([Duration::ZERO, end]);
    times.sort_unstable();

    let pauses = times.windows(2).map(|pair| pair[1].saturating_sub(pair[0]));
    pauses.max().unwrap_or_default()
}

/// One key. An absent one counts as 0.
#[derive(Clone, Debug)]
struct Counter;

impl Model for Counter {
    type State = i64;
    type Op = CounterAction;
    type Metadata = ();

    fn init() -> i64 {
        0
    }

    fn step(&held: &i64, action: &CounterAction) -> (bool, i64) {
        match *action {
            CounterAction::Get { value } => (value == held, held),
            CounterAction::Add { amount, sum } => {
                let next = held + amount;
                (sum.is_none_or(|sum| sum == next), next)
            }
            CounterAction::Swap {
                from,
                to,
                is_applied,
            } => {
                let applies = from == held;
                let is_valid = is_applied.is_none_or(|is_applied| is_applied == applies);
                (is_valid, if applies { to } else { held })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One call after the other, in a second each.
    fn in_turn(actions: &[CounterAction]) -> Vec<TimedCall> {
        let call = |(&action, second): (&CounterAction, u64)| TimedCall {
            key: "n",
            begun: Duration::from_millis(1_000 * second + 1),
            ended: Duration::from_secs(second + 1),
            action,
        };
        actions.iter().zip(0..).map(call).collect()
    }

    fn get(value: i64) -> CounterAction {
        CounterAction::Get { value }
    }

    fn add(amount: i64, sum: Option<i64>) -> CounterAction {
        CounterAction::Add { amount, sum }
    }

    fn swap(from: i64, to: i64, is_applied: Option<bool>) -> CounterAction {
        CounterAction::Swap {
            from,
            to,
            is_applied,
        }
    }

    #[test]
    fn unknown_write_may_take_effect_late_or_never() {
        for last in [0, 5] {
            for write in [add(5, None), swap(0, 5, None)] {
                check(&in_turn(&[write, get(0), get(last)])).unwrap();
            }
        }
    }

    #[test]
    fn finds_stale_lost_repeated_and_refused_writes() {
        for actions in [
            [add(1, Some(1)), add(2, Some(3)), get(1)],
            [add(1, Some(1)), get(1), add(2, Some(2))],
            [add(5, None), get(5), get(10)],
            [add(5, None), get(5), get(0)],
            // A write that failed with `unavailable` is not in the history.
            [get(0), add(1, Some(1)), get(8)],
            [get(0), swap(0, 1, Some(true)), swap(0, 2, Some(true))],
            [get(0), swap(0, 1, Some(false)), get(0)],
        ] {
            let error = check(&in_turn(&actions)).unwrap_err().to_string();
            assert!(error.contains("not linearizable"), "{actions:?}: {error}");
        }
    }

    #[test]
    fn only_acknowledged_writes_end_a_pause() {
        let calls = in_turn(&[add(1, Some(1)), get(1), add(2, None), add(4, Some(5))]);
        let pause = |end| longest_pause(&calls, Duration::from_secs(end)).as_secs();

        assert_eq!((pause(5), pause(9)), (3, 5));
    }
}
