//! Message tampering for misreporting nodes.
//!
//! A misreporting leaf puts implausible values and inflated counts into its heartbeats. A
//! misreporting agent overstates the load of its cluster to its parent.

use opus_core::{Rng, pack::Few};
use opus_dicast::{
    Message,
    aggregate::{KeyId, KeySpec, Record, Summary, ValueChange},
};
use opus_stack::DicastEnvelope;
use rand::RngExt;

use super::{
    LOAD,
    workload::{RANGE, load_spec},
};

/// One forged value in this many is malformed, so the codec rejects the whole heartbeat.
const MALFORMED_ONE_IN: u32 = 50;

/// Forges the heartbeats that a node sends as a leaf. Its messages as an agent are unchanged.
pub(super) fn misreport_as_leaf(message: &mut DicastEnvelope, rng: &mut Rng) {
    let DicastEnvelope::Dicast(message) = message else {
        return;
    };
    let Message::Heartbeat(heartbeat) = message.as_mut() else {
        return;
    };
    if heartbeat.child.is_some() {
        return;
    }
    heartbeat.size = rng.random_range(0..=u32::MAX);
    let sets = heartbeat
        .report
        .iter_mut()
        .flat_map(|report| &mut report.sets.0);
    for change in sets.flat_map(|Few(changes)| changes) {
        *change = forged_change(change.key(), rng);
    }
}

/// Maximum size of a level-1 cluster.
const CLUSTER_MAX: u64 = 64;

/// Forges a level-1 agent's report to its parent: the mean load rises by a tenth of the range. All
/// other messages are unchanged.
pub(super) fn misreport_as_agent(message: &mut DicastEnvelope, _: &mut Rng) {
    let DicastEnvelope::Dicast(message) = message else {
        return;
    };
    let Message::Heartbeat(heartbeat) = message.as_mut() else {
        return;
    };
    let spec: KeySpec = load_spec(0.01);
    let sets = heartbeat
        .report
        .iter_mut()
        .flat_map(|report| &mut report.sets.0);
    for change in sets.flat_map(|Few(changes)| changes) {
        if !matches!(change, ValueChange::Record(LOAD, _)) {
            continue;
        }
        let Some(mut record) = change.record(0, &spec) else {
            continue;
        };
        if let Summary::Sum(sum) = &mut record.summary
            && record.count <= CLUSTER_MAX
        {
            *sum += record.count as f64 * (RANGE.1 - RANGE.0) / 10.0;
            *change = ValueChange::of_record(LOAD, &record);
        }
    }
}

fn forged_change(key: KeyId, rng: &mut Rng) -> ValueChange {
    if rng.random_ratio(1, MALFORMED_ONE_IN) {
        return ValueChange::Value(key, f32::NAN);
    }
    match rng.random_range(0..6) {
        0 => ValueChange::Value(key, f32::MAX),
        1 => ValueChange::Value(key, -f32::MAX),
        2 => ValueChange::Value(key, rng.random_range(0.0..200.0)),
        3 => ValueChange::Weighted(key, 1e9, 1e9),
        4 => ValueChange::Withdrawn(key),
        _ => {
            let many = Record {
                summary: Summary::Sum(1e9),
                count: 1_000_000,
                missing: 1_000_000,
                ..Record::NOTHING
            };
            ValueChange::of_record(key, &many)
        }
    }
}
