//! Landmarks: a few members that all others measure, so that any two can estimate their RTT.
//!
//! A member's RTTs to the landmarks and the root are its *bearings*, which travel with its tree
//! position and in gossip. Close members have similar bearings. On networks of 200 and 1,000 nodes,
//! 84 % of a node's ten nearest peers are among the forty with the best estimates.
//!
//! The root chooses the landmarks by id hash, once the overlay has stopped growing. Overlays on the
//! same nodes therefore choose mostly the same landmarks, and share the measurements. A landmark
//! stays until the root finds it unreachable. Bearings from different sets remain comparable on the
//! landmarks that they have in common.
//!
//! A member behind a router is no landmark, because all others would need a circuit to it.
//!
//! Each member visits its nearest landmarks, whose pools serve as directories of their areas.

use std::time::Duration;

use opus_core::{Contact, NodeId, Time};

use super::pool::Pool;
use crate::ctx::Ctx;

/// Smaller overlays have no landmarks, because gossip soon reaches all members.
const MEMBERS_MIN: u32 = 24;

/// An overlay with more members counts as large.
pub(super) const MEMBERS_MANY: u32 = 2_000;

/// Number of landmarks in a small and in a large overlay.
const FEW: usize = 12;
const MANY: usize = 24;

/// The root chooses once the overlay has grown by at most a tenth for this time.
const STABLE_FOR: Duration = Duration::from_secs(1);

/// Maximum wait for a stable size, and for the measurements of all landmarks.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// Pause before each visit.
const VISIT_PAUSES: [Duration; 4] = [
    Duration::ZERO,
    Duration::from_secs(2),
    Duration::from_secs(5),
    Duration::from_secs(20),
];

/// The landmark of each visit, by rank of its RTT. Later visits go farther, because a neighbour
/// between two landmarks may be listed at only one of them.
const VISIT_RANKS: [usize; VISIT_PAUSES.len()] = [0, 0, 1, 2];

/// The first visitors find an empty directory, so only the second visit yields neighbours.
const VISITS_MIN: usize = 2;

/// The root's choice of landmarks.
#[derive(Debug, Default)]
pub(super) struct LandmarkChooser {
    /// Tracked until the first choice.
    growth: Option<Growth>,
}

#[derive(Clone, Copy, Debug)]
struct Growth {
    /// Start of the observation.
    started: Time,
    /// The time at which the overlay reached the size `members`.
    since: Time,
    members: u32,
}

/// A member's progress through its visits to the nearest landmarks.
#[derive(Debug, Default)]
pub(super) struct LandmarkVisits {
    done: usize,
    next_at: Time,
}

impl LandmarkChooser {
    /// The current landmarks plus new ones from `pool`, if some are missing and available.
    pub(super) fn choose(&mut self, cx: &Ctx<'_>, pool: &Pool) -> Option<Vec<Contact>> {
        let (local, current, members) = (&*cx.local, cx.tree.landmarks(), cx.tree.members());
        let wanted = if members > MEMBERS_MANY { MANY } else { FEW };
        let missing = wanted.saturating_sub(current.contacts().len());
        if members < MEMBERS_MIN || missing == 0 {
            return None;
        }
        if !current.is_chosen() && !self.is_stable(local.now, members) {
            return None;
        }
        let is_eligible = |contact: &&Contact| {
            contact.id != local.id
                && !contact.is_behind_router()
                && !current.contains(contact.id)
                && !local.rtts.unreachable(local.now, contact.id)
        };
        let known = pool.iter().map(|entry| &entry.contact);
        let mut added: Vec<Contact> = known.filter(is_eligible).cloned().collect();
        added.sort_unstable_by_key(|contact| (contact.id.folded(), contact.id));
        added.truncate(missing);
        (!added.is_empty()).then(|| [current.contacts(), &added].concat())
    }

    /// Whether the overlay has stopped growing, or the wait for that has timed out.
    fn is_stable(&mut self, now: Time, members: u32) -> bool {
        let growth = self.growth.get_or_insert(Growth {
            started: now,
            since: now,
            members,
        });
        if members > growth.members + growth.members / 10 {
            growth.since = now;
            growth.members = members;
        }
        growth.since + STABLE_FOR <= now || growth.started + WAIT_MAX <= now
    }
}

impl LandmarkVisits {
    pub(super) const fn start(&mut self, now: Time) {
        self.next_at = now;
    }

    /// The landmark to gossip with, if a visit is due.
    pub(super) fn take_due(&mut self, cx: &Ctx<'_>) -> Option<NodeId> {
        let local = &*cx.local;
        if self.done >= VISIT_PAUSES.len() || self.next_at > local.now {
            return None;
        }
        let is_probed = |id| local.rtts.get(id).is_some() || local.rtts.unreachable(local.now, id);
        let all = cx
            .tree
            .landmarks()
            .contacts()
            .iter()
            .map(|contact| contact.id);
        let others = all.filter(|&id| id != local.id);
        if !others.clone().all(is_probed) && self.next_at + WAIT_MAX > local.now {
            return None;
        }
        let mut by_rtt: Vec<(u32, NodeId)> = others
            .filter_map(|id| Some((local.rtts.get(id)?, id)))
            .collect();
        by_rtt.sort_unstable();
        let chosen = by_rtt.get(VISIT_RANKS[self.done]).or(by_rtt.first());
        self.done += 1;
        self.next_at = local.now + VISIT_PAUSES.get(self.done).copied().unwrap_or_default();
        chosen.map(|&(_, id)| id)
    }

    /// Whether a landmark has had the chance to name this member's neighbours.
    pub(super) const fn knows_neighbours(&self) -> bool {
        self.done >= VISITS_MIN
    }
}

/// Measures the landmarks whose RTTs are missing or old.
pub(super) fn measure(cx: &mut Ctx<'_>) {
    if !cx.tree.explores() {
        return;
    }
    for landmark in cx.tree.landmarks().contacts() {
        if cx.local.rtt(landmark.id).is_none() {
            cx.local.measure(cx.tree.overlay(), landmark);
        }
    }
}
