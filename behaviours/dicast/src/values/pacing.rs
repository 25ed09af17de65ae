//! Rules for when a published record must be replaced.

use std::time::Duration;

use crate::aggregate::{KeySpec, PushedRecord, Record, budget};

/// Minimum interval between updates of a non-root cluster's record when nothing else is pushed.
pub(super) const INTERVAL_ALONE: Duration = Duration::from_secs(10);

/// Minimum interval between updates of a non-root cluster's record that ride on another push.
pub(super) const INTERVAL_PIGGYBACKED: Duration = Duration::from_secs(6);

/// Whether the published record still represents `record` within its downward filter.
pub(super) fn is_current(sent: &PushedRecord, record: &Record, spec: &KeySpec) -> bool {
    sent.deviation(record, spec) <= down_width(sent, spec)
}

/// Like [`is_current`], but ignores the node counts.
pub(super) fn is_value_current(sent: &PushedRecord, record: &Record, spec: &KeySpec) -> bool {
    sent.value_deviation(record, spec) <= down_width(sent, spec)
}

/// Returns the downward filter width of a published record, in the unit of the value. For the root
/// it is the reserved part of the key's tolerance; for other clusters it is a fraction of the
/// value.
pub(super) fn down_width(sent: &PushedRecord, spec: &KeySpec) -> f64 {
    if sent.origin().is_root() {
        return f64::from(budget::split(spec, sent.count() as f64, &[]).down);
    }
    let share = f64::from(spec.sibling);
    share * sent.number().unwrap_or(0.0).abs()
}
