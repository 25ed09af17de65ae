//! The values that the local node has set.

use opus_core::{FlatMap, Time};

use crate::aggregate::{KEYS_MAX, KeyId, Sample, ValueHistory};

/// This node's current values, and their recent history for audits.
#[derive(Clone, Debug, Default)]
pub(crate) struct OwnValues {
    /// At most [`KEYS_MAX`]. Overflow: the command is refused.
    samples: FlatMap<KeyId, Sample>,
    history: ValueHistory,
}

impl OwnValues {
    pub(crate) fn set(&mut self, now: Time, key: KeyId, sample: Sample) {
        match sample {
            Sample::Number(x) => self.history.note(now, key, x),
            Sample::Weighted(..) | Sample::Items(_) => self.history.forget(key),
        }
        self.samples.insert(key, sample);
    }

    /// Removes a value. Returns whether there was one.
    pub(crate) fn unset(&mut self, key: KeyId) -> bool {
        let was_set = self.samples.remove(&key).is_some();
        if was_set {
            self.history.forget(key);
        }
        was_set
    }

    /// Suspends audits of redefined keys.
    pub(crate) fn on_keys_changed(&mut self, now: Time, keys: &[KeyId]) {
        self.history.change(now, keys);
    }

    /// Starts a new history window if one is due.
    pub(crate) fn advance_history(&mut self, now: Time) {
        self.history.turn(now);
    }

    pub(crate) fn get(&self, key: KeyId) -> Option<&Sample> {
        self.samples.get(&key)
    }

    pub(crate) fn has_capacity_for(&self, key: KeyId) -> bool {
        self.samples.len() < KEYS_MAX || self.samples.contains_key(&key)
    }

    pub(crate) const fn history(&self) -> &ValueHistory {
        &self.history
    }

    pub(crate) fn prefetch(&self) {
        self.samples.prefetch();
        self.history.prefetch();
    }
}
