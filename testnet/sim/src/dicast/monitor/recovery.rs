//! Measures how soon after a rolling restart every node counts all members again.

use opus_dicast::{Scope, aggregate::KeyId};
use opus_stack::DicastNode;

use super::Monitor;
use crate::driver::Driver;

/// Seconds for which every node has to count all members.
const STABLE_S: u64 = 15;

/// Recovery state since the most recent restart.
#[derive(Default)]
pub(super) struct Recovery {
    /// Second at which the last public node restarted.
    restarted: Option<u64>,
    /// Start of the current period in which every node counts all members.
    whole_since: Option<u64>,
    pub(super) recovered_s: Option<u64>,
}

impl Monitor {
    /// Records the restart of a public node.
    pub(in crate::dicast) fn restarted(&mut self, second: u64) {
        self.recovery = Recovery {
            restarted: Some(second),
            ..Recovery::default()
        };
    }

    pub(super) fn measure_recovery(&mut self, driver: &Driver<DicastNode>, second: u64) {
        let recovery = &mut self.recovery;
        let (Some(restarted), None) = (recovery.restarted, recovery.recovered_s) else {
            return;
        };
        let all = driver.hosts().count() as u64;
        let counts_all = driver.hosts().all(|(node, host)| {
            let now = driver.local_time(node);
            let answer = host.dicast().view(now, KeyId::MEMBERS, Scope::Root);
            answer.is_some_and(|answer| answer.count == all)
        });
        if !counts_all {
            recovery.whole_since = None;
            return;
        }
        let since = *recovery.whole_since.get_or_insert(second);
        if second - since >= STABLE_S {
            recovery.recovered_s = Some(since.saturating_sub(restarted));
        }
    }
}
