//! Landmarks: a few members that all others measure, so that any two can tell how far they are
//! apart before they have met.
//!
//! The root chooses them once the number of members has come to rest, by the hash of their names:
//! overlays of the same nodes choose mostly the same, and a pair is measured once for all of them.
//! The choice travels down with the beats, as the path does, until it is confirmed. Each member
//! carries its round trips to them, its *bearings*, in all it says of itself; the root is one more.
//! A landmark keeps a longer list of strangers than others do: it is the directory of those near
//! it.
//!
//! Who is chosen stays until the root finds it gone. Bearings of old and new choices agree on what
//! they share.

use std::time::Duration;

use opus_core::{Contact, NodeId, Time};
use opus_model::Bearings;

use crate::{local::Local, member::Member, view::Place};

/// Fewer members know each other soon anyway.
const MEMBERS_MIN: u32 = 24;
/// Landmarks of an overlay, and of one of more members than `MEMBERS_MANY`.
const FEW: usize = 12;
const MANY: usize = 24;
pub(crate) const MEMBERS_MANY: u32 = 2_000;
/// The root chooses when the members have grown by less than a tenth for so long, or after the
/// longest wait.
const RESTED: Duration = Duration::from_secs(1);
const RESTED_MAX: Duration = Duration::from_secs(5);
/// Strangers that a landmark remembers, and the root, so that the roots of several overlays of the
/// same nodes choose the same.
pub(crate) const DIRECTORY: usize = 512;
/// Visits to the nearest landmark, and how long after the one before each is due.
const VISITS: [Duration; 4] = [
    Duration::ZERO,
    Duration::from_secs(2),
    Duration::from_secs(5),
    Duration::from_secs(20),
];
/// Which of them is asked, the nearest being 0: who stands between two is known to one only.
const VISITED: [usize; VISITS.len()] = [0, 0, 1, 2];
/// The first visitors find an empty directory: the second visit tells who is near.
const VISITS_MIN: usize = 2;

/// The landmarks as one member knows them.
#[derive(Debug, Default)]
pub(crate) struct Landmarks {
    contacts: Vec<Contact>,
    serial: u32,
    /// At the root, before the first choice.
    growth: Option<Growth>,
    /// Visits to the nearest one so far, and when the next is due.
    visits: usize,
    visit_at: Time,
}

/// How many members there were when the root last looked closely.
#[derive(Clone, Copy, Debug)]
struct Growth {
    began: Time,
    since: Time,
    members: u32,
}

impl Landmarks {
    /// Names the choice: equal choices have equal names, and 0 is none.
    pub(crate) fn serial(&self) -> u32 {
        self.serial
    }

    /// The choice, for who has confirmed another one.
    pub(crate) fn told_unless(&self, confirmed: Option<u32>) -> Option<Vec<Contact>> {
        (self.serial != 0 && confirmed != Some(self.serial)).then(|| self.contacts.clone())
    }

    fn take(&mut self, now: Time, contacts: Vec<Contact>) {
        let names = contacts.iter().map(|contact| contact.id.folded());
        let name = names.fold(0, |name, id| name ^ id);
        if self.serial == 0 {
            self.visit_at = now;
        }
        self.contacts = contacts;
        self.serial = u32::try_from(name % u64::from(u32::MAX)).unwrap_or(0) + 1;
    }

    fn contains(&self, id: NodeId) -> bool {
        self.contacts.iter().any(|contact| contact.id == id)
    }

    pub(crate) fn len(&self) -> usize {
        self.contacts.len()
    }
}

/// The name of a landmark in bearings.
#[expect(
    clippy::cast_possible_truncation,
    reason = "16 bits of a hash: two of a few dozen rarely share them, and then one is left out"
)]
fn name(id: NodeId) -> u16 {
    let folded = id.folded();
    (folded ^ folded >> 16 ^ folded >> 32 ^ folded >> 48) as u16
}

impl Member {
    /// At the root: chooses landmarks when it is time, and others for those that are gone.
    pub(crate) fn choose_landmarks(&mut self, local: &mut Local) {
        let wanted = if self.members > MEMBERS_MANY {
            MANY
        } else {
            FEW
        };
        let lacking = wanted.saturating_sub(self.landmarks.len());
        if self.members < MEMBERS_MIN || lacking == 0 || !self.at_rest(local.now) {
            return;
        }
        let others = self.pool.iter().map(|stranger| &stranger.contact);
        let fit = |contact: &&Contact| {
            contact.id != local.id
                && !self.landmarks.contains(contact.id)
                && !local.rtts.unreachable(local.now, contact.id)
        };
        let mut others: Vec<Contact> = others.filter(fit).cloned().collect();
        others.sort_unstable_by_key(|contact| (contact.id.folded(), contact.id));
        others.truncate(lacking);
        if others.is_empty() {
            return;
        }
        let mut contacts = self.landmarks.contacts.clone();
        contacts.append(&mut others);
        self.adopt_landmarks(local, contacts);
        self.beat_children(local);
    }

    /// Whether the number of members has come to rest, or was waited for long enough.
    fn at_rest(&mut self, now: Time) -> bool {
        if self.landmarks.serial != 0 {
            return true;
        }
        let fresh = Growth {
            began: now,
            since: now,
            members: self.members,
        };
        let growth = self.landmarks.growth.get_or_insert(fresh);
        if self.members > growth.members + growth.members / 10 {
            growth.since = now;
            growth.members = self.members;
        }
        growth.since + RESTED <= now || growth.began + RESTED_MAX <= now
    }

    /// What the parent says of landmarks.
    pub(crate) fn on_landmarks(
        &mut self,
        local: &mut Local,
        serial: u32,
        told: Option<&[Contact]>,
    ) {
        if let Some(told) = told.filter(|_| serial != self.landmarks.serial) {
            self.adopt_landmarks(local, told.to_vec());
            self.beat_children(local);
        }
    }

    fn adopt_landmarks(&mut self, local: &mut Local, contacts: Vec<Contact>) {
        let first = self.landmarks.serial == 0;
        self.landmarks.take(local.now, contacts);
        let room = if self.is_root(local) || self.landmarks.contains(local.id) {
            DIRECTORY
        } else {
            local.config.pool_max
        };
        self.pool.resize(room);
        self.measure_landmarks(local);
        // What was learnt before the first choice was guesswork: from here on it is worth asking
        // around. One that replaces a dead one tells little that is new. A mesh begins at rest.
        if first && self.mesh.is_none() {
            self.hurry(local, local.config.ticks_early);
        }
    }

    /// Has those measured whose delay is not known, or old.
    pub(crate) fn measure_landmarks(&self, local: &mut Local) {
        if self.limits.exploration == crate::Exploration::Off {
            return;
        }
        for landmark in &self.landmarks.contacts {
            if local.rtt(landmark.id).is_none() {
                local.measure(self.overlay, landmark);
            }
        }
    }

    /// At the root: this node cannot be reached.
    pub(crate) fn lose_landmark(&mut self, local: &Local, id: NodeId) {
        if self.is_root(local) && self.landmarks.contains(id) {
            let others = self.landmarks.contacts.iter().filter(|it| it.id != id);
            let others = others.cloned().collect();
            self.landmarks.take(local.now, others);
        }
    }

    /// Whether this member has heard from a landmark who is near it.
    pub(crate) fn oriented(&self) -> bool {
        self.landmarks.len() > 0 && self.landmarks.visits >= VISITS_MIN
    }

    /// Whether it is about to hear that.
    pub(crate) fn orients(&self) -> bool {
        self.landmarks.len() > 0 && self.landmarks.visits < VISITS_MIN
    }

    /// Reckons anew where this member stands.
    pub(crate) fn settle_place(&mut self, local: &Local) {
        let root = self
            .direct_us
            .map(|direct_us| (name(self.root.id), direct_us));
        let landmarks = self.landmarks.contacts.iter().filter_map(|landmark| {
            let rtt_us = if landmark.id == local.id {
                Some(0)
            } else {
                local.rtts.get(landmark.id)
            };
            Some((name(landmark.id), rtt_us?))
        });
        self.place = Place {
            direct_us: self.direct_us,
            alpha_milli: self.alpha_milli,
            bearings: Bearings::new(root.into_iter().chain(landmarks)),
        };
    }

    /// The own bearings as others are told them.
    pub(crate) fn bearings_told(&self) -> Option<Bearings> {
        (self.landmarks.len() > 0).then(|| self.place.bearings.clone())
    }

    /// The nearest landmark, if it is time to ask it who else is near.
    pub(crate) fn visit(&mut self, local: &Local) -> Option<NodeId> {
        let landmarks = &mut self.landmarks;
        if landmarks.visits >= VISITS.len() || landmarks.visit_at > local.now {
            return None;
        }
        let known = |id| local.rtts.get(id).is_some() || local.rtts.unreachable(local.now, id);
        let all = || landmarks.contacts.iter().map(|contact| contact.id);
        let mut others = all().filter(|&id| id != local.id);
        if !others.clone().all(known) && landmarks.visit_at + RESTED_MAX > local.now {
            return None;
        }
        let mut near: Vec<(u32, NodeId)> = others
            .by_ref()
            .filter_map(|id| Some((local.rtts.get(id)?, id)))
            .collect();
        near.sort_unstable();
        let nearest = near
            .get(VISITED[landmarks.visits])
            .or(near.first())
            .copied();
        landmarks.visits += 1;
        let pause = VISITS.get(landmarks.visits).copied().unwrap_or_default();
        landmarks.visit_at = local.now + pause;
        nearest.map(|(_, id)| id)
    }
}
