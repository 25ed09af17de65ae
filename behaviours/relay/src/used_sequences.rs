//! Sequence numbers that local sources have used since the node started.
//!
//! Sequence numbers must never repeat (`docs/ipc.md`), even after an overlay is closed and
//! reopened. A member that missed the close would otherwise drop the new frames as duplicates.

use std::collections::BTreeMap;

use opus_core::OverlayId;

/// Maximum overlays remembered, equal to the application limit. Overflow: the lowest id is
/// forgotten.
const OVERLAYS_MAX: usize = 1_024;

/// Next unused sequence number for each closed overlay that had a local source.
#[derive(Debug, Default)]
pub(crate) struct UsedSequences(BTreeMap<OverlayId, u64>);

impl UsedSequences {
    /// Records that all sequence numbers below `next` are used.
    pub(crate) fn note(&mut self, overlay: OverlayId, next: u64) {
        let known = self.0.entry(overlay).or_default();
        *known = next.max(*known);
        if self.0.len() > OVERLAYS_MAX {
            self.0.pop_first();
        }
    }

    /// The first unused sequence number at or after `seq_first`.
    pub(crate) fn first(&self, overlay: OverlayId, seq_first: u64) -> u64 {
        self.0.get(&overlay).copied().unwrap_or(0).max(seq_first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequences_never_repeat_and_memory_is_bounded() {
        let mut used = UsedSequences::default();
        used.note(OverlayId(5), 40);
        used.note(OverlayId(5), 30);
        assert_eq!(used.first(OverlayId(5), 1), 40);
        assert_eq!(used.first(OverlayId(5), 50), 50);
        assert_eq!(used.first(OverlayId(6), 1), 1);
        for overlay in 10..5_000 {
            used.note(OverlayId(overlay), 2);
        }
        assert_eq!(used.0.len(), OVERLAYS_MAX);
    }
}
