//! Members that have forged frames, or starved this one or their own children.

use std::{collections::VecDeque, time::Duration};

use opus_core::{NodeId, Time};

use crate::{AvoidReason, Avoided};

/// Entries of each list. Overflow: the oldest is dropped.
const ENTRIES_MAX: usize = 16;
/// Time for which a member is avoided, and in which a second report of one member does not count.
const AVOIDED_FOR: Duration = Duration::from_secs(600);

/// The avoided members, and the reports against children.
#[derive(Debug, Default)]
pub(crate) struct AvoidList {
    avoided: VecDeque<(NodeId, AvoidReason, Time)>,
    reports: VecDeque<StarvationReport>,
}

#[derive(Clone, Copy, Debug)]
struct StarvationReport {
    from: NodeId,
    child: NodeId,
    until: Time,
}

impl AvoidList {
    pub(crate) fn add(&mut self, now: Time, peer: NodeId, why: AvoidReason) {
        self.avoided
            .retain(|&(id, _, until)| id != peer && until > now);
        if self.avoided.len() == ENTRIES_MAX {
            self.avoided.pop_front();
        }
        self.avoided.push_back((peer, why, now + AVOIDED_FOR));
    }

    /// Records that `from` reports `child`, which is demoted if two of its children do so, or the
    /// only one.
    pub(super) fn report(&mut self, now: Time, from: NodeId, child: NodeId, is_only: bool) {
        self.reports.retain(|it| it.until > now);
        if self.reports.iter().any(|it| it.from == from) {
            return;
        }
        if is_only || self.reports.iter().any(|it| it.child == child) {
            self.add(now, child, AvoidReason::Reported);
        }
        if self.reports.len() == ENTRIES_MAX {
            self.reports.pop_front();
        }
        let until = now + AVOIDED_FOR;
        self.reports
            .push_back(StarvationReport { from, child, until });
    }

    pub(crate) fn iter(&self, now: Time) -> impl Iterator<Item = Avoided> {
        let current = self.avoided.iter().filter(move |(.., until)| *until > now);
        current.map(move |&(peer, why, until)| Avoided {
            peer,
            why,
            left: until.since(now),
        })
    }
}
