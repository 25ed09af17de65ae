//! Distances to a few landmarks over the mesh, for pairs that are beyond each other's tables.
//!
//! The landmarks are the members with the lowest id hashes. Each increments a sequence number every
//! 30 s, and the distances to it spread again from neighbour to neighbour. Within one sequence
//! number a distance can only fall, so a lost edge cannot cause counting to infinity. The sum of
//! two members' distances to a landmark is the length of a path between them.

use std::{collections::BTreeMap, time::Duration};

use opus_core::Time;

use super::wire::{Distance, LandmarkDistance, MARKS_MAX, ShortId};

/// Interval at which a landmark increments its sequence number.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// A landmark expires if its sequence number does not change for this time.
const EXPIRED: Duration = Duration::from_secs(120);
/// Multiplier for Fibonacci hashing: 2^64 divided by the golden ratio.
const SPREAD: u64 = 0x9E37_79B9_7F4A_7C15;

/// This member's distances to the known landmarks.
#[derive(Debug)]
pub(crate) struct LandmarkTable {
    me: ShortId,
    /// At most [`MARKS_MAX`]. Overflow: the landmark with the highest hash is evicted.
    known: BTreeMap<ShortId, LandmarkEntry>,
}

#[derive(Clone, Copy, Debug)]
struct LandmarkEntry {
    us: u32,
    /// Distance under the previous sequence number. A new number arrives over the fastest path
    /// first, which need not be the shortest.
    previous_us: u32,
    seq: u32,
    /// Time of the last change of `seq`. `changed` also covers changes of `us`.
    incremented: Time,
    changed: Time,
}

impl LandmarkTable {
    /// Creates an empty table.
    pub(crate) const fn new(me: ShortId) -> Self {
        Self {
            me,
            known: BTreeMap::new(),
        }
    }

    /// Processes a distance reported by a neighbour that is `edge_us` away.
    pub(crate) fn learn(&mut self, now: Time, edge_us: u32, mark: LandmarkDistance) {
        let us = mark.us.saturating_add(edge_us);
        match self.known.get_mut(&mark.id) {
            // This member's own entry from before a restart: continue from that number.
            Some(own) if mark.id == self.me => {
                if newer(mark.seq, own.seq) {
                    own.seq = mark.seq;
                }
            }
            Some(known) if newer(mark.seq, known.seq) => {
                known.previous_us = known.us;
                known.us = us;
                known.seq = mark.seq;
                known.incremented = now;
                known.changed = now;
            }
            Some(known) if known.seq == mark.seq && us < known.us => {
                known.us = us;
                known.changed = now;
            }
            Some(_) => {}
            None => self.put(now, mark.id, us, mark.seq),
        }
    }

    /// Increments the own sequence number when it is due, and removes expired landmarks.
    pub(crate) fn tick(&mut self, now: Time) {
        let me = self.me;
        self.known
            .retain(|&id, known| id == me || known.incremented + EXPIRED > now);
        match self.known.get_mut(&me) {
            Some(own) if own.incremented + REFRESH_INTERVAL <= now => {
                own.seq = own.seq.wrapping_add(1);
                own.incremented = now;
                own.changed = now;
            }
            Some(_) => {}
            None => self.put(now, me, 0, 1),
        }
    }

    /// The distances that have changed after `since`.
    pub(crate) fn changes(&self, since: Time) -> Vec<LandmarkDistance> {
        let changed = self.known.iter().filter(|(_, known)| known.changed > since);
        let mark = |(&id, known): (&ShortId, &LandmarkEntry)| LandmarkDistance {
            id,
            us: known.us,
            seq: known.seq,
        };
        changed.map(mark).collect()
    }

    /// Distances to all landmarks.
    pub(crate) fn all(&self) -> Vec<Distance> {
        let far = |(&id, known): (&ShortId, &LandmarkEntry)| {
            Distance(id, known.us.min(known.previous_us))
        };
        self.known.iter().map(far).collect()
    }

    /// Length of the shortest path via a landmark to a member with the distances `theirs`.
    pub(crate) fn path_us(&self, theirs: &[Distance]) -> Option<u32> {
        let over = |&Distance(id, us): &Distance| {
            let known = self.known.get(&id)?;
            Some(known.us.min(known.previous_us).saturating_add(us))
        };
        theirs.iter().filter_map(over).min()
    }

    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.known.len()
    }

    fn put(&mut self, now: Time, id: ShortId, us: u32, seq: u32) {
        let known = LandmarkEntry {
            us,
            previous_us: us,
            seq,
            incremented: now,
            changed: now,
        };
        self.known.insert(id, known);
        if self.known.len() > MARKS_MAX {
            let highest = self.known.keys().copied().max_by_key(|&id| rank(id));
            self.known
                .remove(&highest.expect("the table is over its limit"));
        }
    }
}

fn rank(id: ShortId) -> u64 {
    id.wrapping_mul(SPREAD)
}

fn newer(seq: u32, known: u32) -> bool {
    seq.wrapping_sub(known).cast_signed() > 0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mark(id: ShortId, us: u32, seq: u32) -> LandmarkDistance {
        LandmarkDistance { id, us, seq }
    }

    #[test]
    fn keeps_the_sixteen_members_with_the_lowest_hashes() {
        let mut table = LandmarkTable::new(1_000);
        table.tick(Time::ZERO);
        assert_eq!(table.all(), [Distance(1_000, 0)]);
        for id in 0..100 {
            table.learn(Time::ZERO, 5, mark(id, 1, 1));
        }
        let mut ranked: Vec<ShortId> = (0..100).chain([1_000]).collect();
        ranked.sort_unstable_by_key(|&id| rank(id));
        let mut kept: Vec<ShortId> = table.all().iter().map(|far| far.0).collect();
        kept.sort_unstable_by_key(|&id| rank(id));
        assert_eq!(kept, ranked[..MARKS_MAX]);
    }

    #[test]
    fn distance_only_falls_within_one_sequence_number() {
        let mut table = LandmarkTable::new(1);
        table.learn(Time::ZERO, 10, mark(2, 20, 7));
        table.learn(Time::ZERO, 10, mark(2, 90, 7));
        table.learn(Time::ZERO, 10, mark(2, 1, 6));
        assert_eq!(table.path_us(&[Distance(2, 5)]), Some(35));
        let later = Time::from_secs(30);
        table.learn(later, 10, mark(2, 90, 8));
        assert_eq!(
            table.path_us(&[Distance(2, 5)]),
            Some(35),
            "the previous distance still counts for one sequence number"
        );
        table.learn(later, 10, mark(2, 80, 9));
        assert_eq!(table.path_us(&[Distance(2, 5)]), Some(95));
        table.tick(Time::from_secs(151));
        assert_eq!(table.path_us(&[Distance(2, 5)]), None);
    }
}
