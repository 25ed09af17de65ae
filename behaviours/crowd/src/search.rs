//! The search for partners: whom to dial, and whom to leave alone for a while.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{Backoff, Contact, NodeId, Rng, Time};
use rand::RngExt;

use crate::command::PartnerCandidate;

/// Interval between two samples. It doubles while they name no new member.
const SAMPLE_INTERVAL: Backoff = Backoff::from_millis(250, 8_000);
/// Time for a dial, which may include a hole punch.
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);
/// Hole punches at once. Each takes a circuit at a public node.
const PUNCHES_MAX: usize = 2;
/// A node with this many partners punches no holes for further ones.
const PUNCHED_PARTNERS_MAX: usize = 6;
/// Pause after a failed punch.
const PUNCH_PAUSE: Backoff = Backoff::from_secs(5, 320);
/// Maximum avoided members. Overflow: the one with the earliest end is forgotten.
const AVOIDED_MAX: usize = 256;

/// The reason to leave a member alone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Avoidance {
    /// It ended or refused the partnership, or made way. It may still greet this node.
    Parted,
    /// It could not be reached, or did not answer.
    Silent,
    /// It did not deliver. Its greetings are refused.
    Failed,
}

/// The dials in progress, and the members to avoid.
#[derive(Debug)]
pub(crate) struct PartnerSearch {
    /// Whether the node dials for further partners.
    pub(crate) is_seeking: bool,
    /// Bounded by the number of partners sought.
    dials: BTreeMap<NodeId, Dial>,
    avoided: BTreeMap<NodeId, (Avoidance, Time)>,
    pub(crate) sample_at: Time,
    sample_interval: Duration,
    punch_at: Time,
    failed_punches: u32,
}

#[derive(Clone, Copy, Debug)]
struct Dial {
    since: Time,
    is_punch: bool,
}

impl PartnerSearch {
    pub(crate) const fn new() -> Self {
        Self {
            is_seeking: false,
            dials: BTreeMap::new(),
            avoided: BTreeMap::new(),
            sample_at: Time::ZERO,
            sample_interval: SAMPLE_INTERVAL.min,
            punch_at: Time::ZERO,
            failed_punches: 0,
        }
    }

    pub(crate) fn dials(&self) -> usize {
        self.dials.len()
    }

    /// Records that a sample was requested.
    pub(crate) fn on_sampled(&mut self, now: Time) {
        self.sample_at = now + self.sample_interval;
        self.sample_interval = SAMPLE_INTERVAL.after(self.sample_interval);
    }

    /// Requests the next sample soon.
    pub(crate) fn hasten(&mut self, now: Time) {
        self.sample_interval = SAMPLE_INTERVAL.min;
        self.sample_at = self.sample_at.min(now + self.sample_interval);
    }

    /// Chooses up to `count` of `candidates`, in turn a random one and the nearest, and records
    /// their dials. `partners` is the present number.
    pub(crate) fn choose(
        &mut self,
        now: Time,
        mut candidates: Vec<PartnerCandidate>,
        count: usize,
        partners: usize,
        rng: &mut Rng,
    ) -> Vec<Contact> {
        candidates.retain(|candidate| self.may_dial(now, candidate.contact.id));

        let mut chosen = Vec::new();
        while chosen.len() < count && !candidates.is_empty() {
            let rtt_of = |&index: &usize| candidates[index].rtt.unwrap_or(Duration::MAX);
            let nearest = (0..candidates.len()).min_by_key(rtt_of);
            let index = match nearest.filter(|&index| candidates[index].rtt.is_some()) {
                Some(nearest) if rng.random() => nearest,
                Some(_) | None => rng.random_range(0..candidates.len()),
            };

            // A measured member has been reached before.
            let PartnerCandidate { contact, rtt } = candidates.swap_remove(index);
            let is_punch = contact.is_behind_router() && rtt.is_none();
            if !self.dials.contains_key(&contact.id) && (!is_punch || self.may_punch(now, partners))
            {
                self.dials.insert(
                    contact.id,
                    Dial {
                        since: now,
                        is_punch,
                    },
                );
                chosen.push(contact);
            }
        }

        if !chosen.is_empty() {
            self.hasten(now);
        }
        chosen
    }

    /// Ends the dial of `peer`. Returns whether there was one.
    pub(crate) fn on_connected(&mut self, now: Time, peer: NodeId) -> bool {
        let dial = self.dials.remove(&peer);
        if dial.is_some_and(|dial| dial.is_punch) {
            self.failed_punches = 0;
            self.hasten(now);
        }
        dial.is_some()
    }

    /// Gives up the dials that have timed out, and returns their peers.
    pub(crate) fn expire(&mut self, now: Time) -> Vec<NodeId> {
        self.avoided.retain(|_, (_, until)| now < *until);

        let overdue = self
            .dials
            .iter()
            .filter(|(_, dial)| dial.since + DIAL_TIMEOUT <= now);
        let peers: Vec<NodeId> = overdue.map(|(&peer, _)| peer).collect();
        for &peer in &peers {
            if self.dials.remove(&peer).is_some_and(|dial| dial.is_punch) {
                self.punch_at = now + PUNCH_PAUSE.nth(self.failed_punches);
                self.failed_punches = self.failed_punches.saturating_add(1);
            }
            self.avoid(now, peer, Avoidance::Silent);
        }
        peers
    }

    /// Gives up all dials, and returns their peers.
    pub(crate) fn stop(&mut self) -> Vec<NodeId> {
        std::mem::take(&mut self.dials).into_keys().collect()
    }

    pub(crate) fn avoid(&mut self, now: Time, peer: NodeId, why: Avoidance) {
        if self.avoided.len() >= AVOIDED_MAX
            && let Some((&first, _)) = self.avoided.iter().min_by_key(|(_, (_, until))| *until)
        {
            self.avoided.remove(&first);
        }

        let seconds = match why {
            Avoidance::Parted => 5,
            Avoidance::Silent | Avoidance::Failed => 120,
        };
        if !self.refuses(now, peer) {
            self.avoided
                .insert(peer, (why, now + Duration::from_secs(seconds)));
        }
    }

    /// Whether a greeting from `peer` is refused.
    pub(crate) fn refuses(&self, now: Time, peer: NodeId) -> bool {
        let avoided = self.avoided.get(&peer);
        avoided.is_some_and(|&(why, until)| why == Avoidance::Failed && now < until)
    }

    pub(crate) fn may_dial(&self, now: Time, peer: NodeId) -> bool {
        self.avoided
            .get(&peer)
            .is_none_or(|&(_, until)| until <= now)
    }

    fn may_punch(&self, now: Time, partners: usize) -> bool {
        let punches = self.dials.values().filter(|dial| dial.is_punch).count();
        self.punch_at <= now && punches < PUNCHES_MAX && partners + punches < PUNCHED_PARTNERS_MAX
    }
}

#[cfg(test)]
mod tests {
    use opus_core::{Hint, HomeRouter, Seed};

    use super::*;

    fn choose(search: &mut PartnerSearch, seconds: u64, partners: usize) -> Vec<Contact> {
        let home = |index| PartnerCandidate {
            contact: Contact {
                id: NodeId::from_index(index),
                hint: Hint::behind(HomeRouter::KeepsPorts),
            },
            rtt: None,
        };
        let (now, homes) = (Time::from_secs(seconds), (0..4).map(home).collect());
        search.choose(now, homes, 12, partners, &mut Seed::new(1).rng())
    }

    #[test]
    fn failed_punches_pause_and_spare_their_peers() {
        let mut search = PartnerSearch::new();
        let first = choose(&mut search, 0, 1);
        assert_eq!(first.len(), PUNCHES_MAX);
        assert_eq!(choose(&mut search, 1, 1), []);

        assert_eq!(search.expire(Time::from_secs(10)).len(), PUNCHES_MAX);
        assert_eq!(choose(&mut search, 11, 1), []);

        let second = choose(&mut search, 30, 1);
        assert_eq!(second.len(), PUNCHES_MAX);
        assert!(second.iter().all(|contact| !first.contains(contact)));
    }

    #[test]
    fn node_with_enough_partners_punches_no_hole() {
        let mut search = PartnerSearch::new();
        assert_eq!(choose(&mut search, 0, PUNCHED_PARTNERS_MAX), []);
    }
}
