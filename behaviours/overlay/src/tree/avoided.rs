//! Members that have starved this one, or their own children.

use std::{collections::VecDeque, time::Duration};

use opus_core::{NodeId, Time};

use super::TreeState;
use crate::{AvoidReason, Avoided, wire::ParentOffer};

/// Entries of each list. Overflow: the oldest is dropped.
const ENTRIES_MAX: usize = 16;
/// Time for which a member is avoided, and in which a second report of one member does not count.
const AVOIDED_FOR: Duration = Duration::from_secs(600);

/// The avoided members, and the reports against children.
#[derive(Debug, Default)]
pub(super) struct AvoidList {
    avoided: VecDeque<(NodeId, AvoidReason, Time)>,
    reports: VecDeque<StarvationReport>,
}

#[derive(Clone, Copy, Debug)]
struct StarvationReport {
    from: NodeId,
    child: NodeId,
    until: Time,
}

impl TreeState {
    pub(crate) fn avoid(&mut self, now: Time, peer: NodeId, why: AvoidReason) {
        let avoided = &mut self.delivery.avoided.avoided;
        avoided.retain(|&(id, _, until)| id != peer && until > now);
        if avoided.len() == ENTRIES_MAX {
            avoided.pop_front();
        }
        avoided.push_back((peer, why, now + AVOIDED_FOR));
    }

    /// Whether `peer` is a parent of last resort.
    pub(crate) fn avoids(&self, now: Time, peer: NodeId) -> bool {
        self.avoided(now).any(|it| it.peer == peer)
    }

    pub(crate) fn avoided(&self, now: Time) -> impl Iterator<Item = Avoided> {
        let current = self
            .delivery
            .avoided
            .avoided
            .iter()
            .filter(move |(.., until)| *until > now);
        current.map(move |&(peer, why, until)| Avoided {
            peer,
            why,
            left: until.since(now),
        })
    }

    /// Records the report in the `offer` of a starved grandchild. A child is demoted if two of its
    /// children report it, or the only one.
    pub(crate) fn on_starved_offer(&mut self, now: Time, from: NodeId, offer: &ParentOffer) {
        let (Some(child), Some(members)) = (offer.failed, offer.starved) else {
            return;
        };
        let Some(covered) = self.live_child(child).map(|it| it.sums.covered) else {
            return;
        };
        let reports = &mut self.delivery.avoided.reports;
        reports.retain(|it| it.until > now);
        if reports.iter().any(|it| it.from == from) {
            return;
        }
        let is_confirmed = reports.iter().any(|it| it.child == child);
        if reports.len() == ENTRIES_MAX {
            reports.pop_front();
        }
        let until = now + AVOIDED_FOR;
        reports.push_back(StarvationReport { from, child, until });
        if is_confirmed || members.saturating_add(1) >= covered {
            self.avoid(now, child, AvoidReason::Reported);
            self.apply_demotion(now, child);
        }
    }

    /// Overrides the claims of child `id` if it is demoted, so that any other member can replace it.
    pub(super) fn apply_demotion(&mut self, now: Time, id: NodeId) {
        let is_demoted = self
            .avoided(now)
            .any(|it| it.peer == id && it.why == AvoidReason::Reported);
        let Some(child) = self.children.get_mut(&id).filter(|_| is_demoted) else {
            return;
        };
        child.slots.cap = Some(0);
        child.slots.free = 0;
        if let Some(shape) = &mut child.slots.shape {
            shape.strength = 0;
            shape.vacancy = None;
            shape.climbers.iter_mut().take(1).for_each(|own| *own = 0);
        }
    }
}
