//! Watched peers, whose round-trip time is tracked continuously.

use std::collections::BTreeMap;

use opus_core::NodeId;

use crate::measure::Flight;

/// Change of the smoothed round-trip time that triggers an event, in per cent.
const CHANGE_PERCENT: u64 = 5;

/// State of one watched peer.
#[derive(Clone, Debug, Default)]
pub(crate) struct WatchedPeer {
    /// The outstanding ping.
    pub(crate) flight: Option<Flight>,
    /// Consecutive intervals without a reply, capped at the configured limit.
    pub(crate) silent: u8,
    /// Smoothed round-trip time last reported, in microseconds; `None` at first and after silence.
    pub(crate) reported_us: Option<u32>,
}

impl WatchedPeer {
    /// Counts an interval without a reply, and returns whether it reached the limit. The next reply
    /// is then reported again.
    pub(crate) fn count_silence(&mut self, silent_max: u8) -> bool {
        let before = self.silent;
        self.silent = before.saturating_add(1).min(silent_max);
        let reached = before < silent_max && self.silent == silent_max;
        if reached {
            self.reported_us = None;
        }
        reached
    }

    /// Whether `smoothed_us` differs enough to be reported. If so, records it as reported.
    pub(crate) fn should_report(&mut self, smoothed_us: u32) -> bool {
        let changed = self.reported_us.is_none_or(|reported| {
            u64::from(reported.abs_diff(smoothed_us)) * 100 > u64::from(reported) * CHANGE_PERCENT
        });
        if changed {
            self.reported_us = Some(smoothed_us);
        }
        changed
    }
}

/// All watched peers, at most `Config::watched_max`. Overflow: the command is refused.
pub(crate) type Watched = BTreeMap<NodeId, WatchedPeer>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_only_changes_above_five_percent() {
        let mut watch = WatchedPeer::default();
        assert!(watch.should_report(1_000));
        assert!(!watch.should_report(1_050));
        assert!(!watch.should_report(950));
        assert!(watch.should_report(1_051));
        assert_eq!(watch.reported_us, Some(1_051));
    }
}
