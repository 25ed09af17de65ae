//! Counts violations that outlast a grace period: clusters of a wrong size, and scattered sites.

use std::collections::{BTreeMap, BTreeSet};

/// Second from which violations are timed.
const FROM_S: u64 = 30;
/// Seconds for which a violation may last.
const GRACE_S: u64 = 20;

/// The start of each current violation, by the cluster or site that it concerns.
pub(super) struct Overdue<K>(BTreeMap<K, u64>);

impl<K: Ord> Overdue<K> {
    pub(super) const fn new() -> Self {
        Self(BTreeMap::new())
    }

    /// Records the violations of one second. Returns how many have just outlasted the grace period.
    pub(super) fn observe(&mut self, second: u64, current: BTreeSet<K>) -> u64 {
        self.0.retain(|key, _| current.contains(key));
        let mut overdue = 0;
        for key in current {
            let since = *self.0.entry(key).or_insert(second);
            overdue += u64::from(second == since.max(FROM_S) + GRACE_S + 1);
        }
        overdue
    }
}
