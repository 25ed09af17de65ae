//! Consistency checks between two statements of one agent.
//!
//! Values change and messages are reordered, so even the statements of an honest agent differ.
//! These checks test whether two statements contradict each other after allowing for every
//! legitimate difference: the record's error bound, the half precision of snapshots, changes
//! between two snapshots, and members that appear in only one statement. They also tolerate one
//! full key range. Any member can shift the sum that far by misreporting its own value, so a
//! smaller error gains an agent nothing.

use std::time::Duration;

use opus_core::{Time, cache::prefetch, packed};

use super::{
    float::round32,
    key::{Function, KeyId, KeySpec},
    record::Record,
    report::KEYS_MAX,
    snapshot::SumBounds,
    summary::Summary,
};

/// Length of one history window. A node remembers its own values for one to two windows.
const WINDOW: Duration = Duration::from_secs(8);

/// Time for a changed key definition to reach all nodes.
const KEY_PROPAGATION: Duration = Duration::from_secs(15);

/// Tolerated difference between the member counts of a record and a roster, in addition to 25 %.
const COUNT_TOLERANCE: u64 = 2;

/// The reported value of one key for a cluster or a member.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct AuditRow {
    /// The key.
    pub key: KeyId,
    /// Sum over the nodes.
    pub value: f32,
    /// Error bound of the sum.
    pub error_bound: f32,
    /// Number of nodes covered.
    pub count: u32,
    /// Number of missing nodes.
    pub missing: u32,
    /// Maximum age of the contributing values.
    pub age: Duration,
}

packed!(AuditRow {
    key,
    value,
    error_bound,
    count,
    missing,
    age
});

impl AuditRow {
    /// Returns `None` unless the record is a sum.
    pub(crate) fn of_record(key: KeyId, record: &Record) -> Option<Self> {
        let value = match record.summary {
            Summary::Sum(sum) => sum,
            Summary::Count => record.count as f64,
            Summary::Nothing => 0.0,
            Summary::Weighted { .. }
            | Summary::Moments { .. }
            | Summary::Extreme(_)
            | Summary::Top(_)
            | Summary::Quantiles(_)
            | Summary::Distinct(_) => return None,
        };
        let whole = |nodes: u64| u32::try_from(nodes).unwrap_or(u32::MAX);
        Some(Self {
            key,
            value: round32(value),
            error_bound: round32(record.error_bound),
            count: whole(record.count),
            missing: whole(record.missing),
            age: record.age,
        })
    }

    /// Builds the row of one node whose value stayed within the given bounds.
    fn of_node(key: KeyId, (lower, upper): (f64, f64), age: Duration) -> Self {
        Self {
            key,
            value: round32(f64::midpoint(lower, upper)),
            error_bound: round32((upper - lower) / 2.0),
            count: 1,
            missing: 0,
            age,
        }
    }

    fn bounds(&self) -> (f64, f64) {
        let (value, error_bound) = (f64::from(self.value), f64::from(self.error_bound).max(0.0));
        // Both numbers were rounded for the wire.
        let rounded = (value.abs() + error_bound) * 1e-6;
        (value - error_bound - rounded, value + error_bound + rounded)
    }
}

/// Direction in which a statement deviates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Deviation {
    Less,
    More,
}

/// Whether audits can compare the sums of this key.
pub(crate) const fn is_sum(spec: &KeySpec) -> bool {
    matches!(spec.function, Function::Sum | Function::Mean)
}

/// Returns the direction in which the parent's record of a cluster contradicts the snapshots that
/// its members received.
///
/// `moved` is the recent change of this node's own value. Between two snapshots, all other members
/// may have changed by as much and changed back.
pub(crate) fn refutes(
    row: &AuditRow,
    observed: &SumBounds,
    moved: f64,
    spec: &KeySpec,
) -> Option<Deviation> {
    let count = u64::from(row.count);
    let known = observed.always + observed.sometimes;
    if let Some(off) = refutes_count(row, (observed.always, known)) {
        return Some(off);
    }
    let (lo, hi) = spec.range;
    let more = count.saturating_sub(known) as f64;
    let fewer = observed.always.saturating_sub(count) as f64;
    let free = observed.moved + moved * known as f64 + spec.span();
    let lower = observed.lower + more * lo.min(0.0) - fewer * hi.max(0.0) - free;
    let upper = observed.upper + more * hi.max(0.0) - fewer * lo.min(0.0) + free;
    let (below, above) = row.bounds();
    match () {
        () if above < lower => Some(Deviation::Less),
        () if below > upper => Some(Deviation::More),
        () => None,
    }
}

/// Like [`refutes`] for the member count, which stayed within the given bounds.
pub(crate) fn refutes_count(row: &AuditRow, (lower, upper): (u64, u64)) -> Option<Deviation> {
    let count = u64::from(row.count);
    let tolerance = COUNT_TOLERANCE + upper / 4;
    match () {
        () if count > upper + tolerance => Some(Deviation::More),
        () if count + u64::from(row.missing) + tolerance < lower => Some(Deviation::Less),
        () => None,
    }
}

/// Whether a member's reply contradicts the minimum and maximum that the snapshots listed for it.
pub(crate) fn refutes_entries(row: &AuditRow, observed: [(f64, f64); 2]) -> bool {
    let [(lower, below), (upper, above)] = observed;
    let (lo, hi) = row.bounds();
    lower + below < lo || upper - above > hi
}

/// Recent minimum and maximum of this node's own values, in two time windows.
#[derive(Clone, Debug, Default)]
pub(crate) struct ValueHistory {
    /// Start of the previous and of the current window.
    began: (Time, Time),
    /// At most [`KEYS_MAX`].
    rows: Vec<KeyHistory>,
}

#[derive(Clone, Copy, Debug)]
struct KeyHistory {
    key: KeyId,
    /// Earlier samples are ignored.
    since: Time,
    value: f32,
    /// Minimum and maximum in the previous and in the current window.
    before: (f32, f32),
    current: (f32, f32),
}

impl ValueHistory {
    /// Records a new value of `key`.
    pub(crate) fn note(&mut self, now: Time, key: KeyId, x: f64) {
        let value = round32(x.clamp(f64::from(f32::MIN), f64::from(f32::MAX)));
        if let Some(history) = self.rows.iter_mut().find(|history| history.key == key) {
            history.value = value;
            let (lower, upper) = history.current;
            history.current = (lower.min(value), upper.max(value));
        } else if self.rows.len() < KEYS_MAX {
            self.rows.reserve_exact(1);
            self.rows.push(KeyHistory {
                key,
                since: now,
                value,
                before: (value, value),
                current: (value, value),
            });
        }
    }

    /// Drops the history of a key that has no numeric value.
    pub(crate) fn forget(&mut self, key: KeyId) {
        self.rows.retain(|history| history.key != key);
    }

    /// Suspends checks of redefined keys until all nodes know the new definitions.
    pub(crate) fn change(&mut self, now: Time, keys: &[KeyId]) {
        for history in self.rows.iter_mut().filter(|it| keys.contains(&it.key)) {
            history.since = now + KEY_PROPAGATION;
        }
    }

    /// Starts a new window if the current one has ended.
    pub(crate) fn turn(&mut self, now: Time) {
        if now.since(self.began.1) >= WINDOW {
            self.began = (self.began.1, now);
            for history in &mut self.rows {
                history.before = history.current;
                history.current = (history.value, history.value);
            }
        }
    }

    /// Returns the clamped minimum and maximum since `from` or earlier, or `None` if the history is
    /// too short.
    fn between(&self, key: KeyId, from: Time, spec: &KeySpec) -> Option<(f64, f64)> {
        let history = self.rows.iter().find(|history| history.key == key)?;
        let known = history.since <= from && self.began.0 <= from;
        known.then(|| history.ends(spec)).flatten()
    }

    /// Returns the recent variation of this node's value.
    pub(crate) fn moved(&self, key: KeyId, spec: &KeySpec) -> f64 {
        let ours = self.rows.iter().find(|history| history.key == key);
        let ends = ours.and_then(|history| history.ends(spec));
        ends.map_or(0.0, |(lower, upper)| upper - lower)
    }

    /// Whether a value attributed to this node since `from` contradicts its history. Returns `None`
    /// if the history is too short.
    pub(crate) fn refutes(
        &self,
        key: KeyId,
        from: Time,
        (x, half): (f64, f64),
        spec: &KeySpec,
    ) -> Option<bool> {
        let ours = self.between(key, from, spec)?;
        let row = AuditRow::of_node(key, ours, Duration::ZERO);
        Some(refutes_entries(&row, [(x, half), (x, half)]))
    }

    /// Builds the reply to an audit request, covering at most the time since the node joined at
    /// `joined`.
    pub(crate) fn row(
        &self,
        now: Time,
        key: KeyId,
        joined: Time,
        spec: &KeySpec,
    ) -> Option<AuditRow> {
        let from = self.began.0.max(joined);
        let ours = self.between(key, from, spec)?;
        Some(AuditRow::of_node(key, ours, now.since(from)))
    }

    pub(crate) fn prefetch(&self) {
        prefetch(self.rows.as_slice());
    }
}

impl KeyHistory {
    /// Returns the minimum and maximum of both windows, clamped and rounded as peers see them.
    fn ends(&self, spec: &KeySpec) -> Option<(f64, f64)> {
        let lower = spec.admit(f64::from(self.before.0.min(self.current.0)))?;
        let upper = spec.admit(f64::from(self.before.1.max(self.current.1)))?;
        Some((f64::from(lower), f64::from(upper)))
    }
}

#[cfg(test)]
mod tests;
