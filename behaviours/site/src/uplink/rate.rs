//! The rate that a root announces to its members.
//!
//! A spec declares no bytes per second, and a tree that adapts after the first frames loses them.
//! So the root *presumes* the highest rate at which the reported limits still leave a slot for
//! every member. The tree then carries any stream that these members can carry at all. Once timed
//! frames flow, the root announces their measured rate.
//!
//! A complete stream is as fast as its tree allows. The root announces twice its rate, but never
//! more than the presumed one: weak relays lose their children, and all members keep a parent.
//!
//! The presumption fails where members cannot reach each other. The root then takes members without
//! a parent as its own children, and lowers the presumed rate when it is full.

use std::time::Duration;

use opus_core::Time;
use opus_overlay::Rate;

use super::{divide, gauge::Reading};
use crate::{
    root::{Roster, RosterEntry},
    wire::Uplink,
};

/// Lowest announced rate, bytes per second. Changes below it are not worth a message.
const RATE_MIN: u64 = 1_000;
/// Highest presumed rate, bytes per second: 100 Mbit/s.
const PRESUMED_MAX: u64 = 12_500_000;
/// Members may lack a parent for this long before the presumption counts as wrong. While a tree
/// forms, the next search finds a slot; extra children would overload the root at the first frames.
const EXTRA_AFTER: Duration = Duration::from_secs(5);
/// While members lack a parent, the presumed rate falls to a quarter in this time.
const LOWER_EVERY: Duration = Duration::from_secs(2);
/// While none does, one such step is undone in this time.
const RAISE_EVERY: Duration = Duration::from_secs(300);
/// A member without a parent is presumed gone after this much silence.
const SILENT: Duration = Duration::from_secs(20);
/// Steps from [`PRESUMED_MAX`] to [`RATE_MIN`].
const STEPS_MAX: u32 = 7;

/// Maximum numbers of children, whatever the uplinks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Caps {
    pub(super) root: u8,
    pub(super) member: u8,
}

/// The state behind a root's announced rate.
#[derive(Debug, Default)]
pub(super) struct Presumption {
    /// The measured rate, without small changes.
    steady: u64,
    /// Children that the root accepts at any presumed rate, because they found no other parent.
    cap_min: u8,
    /// Start of the current period in which some member has lacked a parent.
    short_since: Option<Time>,
    /// Number of times that the presumed rate was quartered, and the time of the last change.
    steps: u32,
    stepped: Time,
}

impl Presumption {
    pub(super) const fn cap_min(&self) -> u8 {
        self.cap_min
    }

    /// Corrects a presumption that leaves members without a parent.
    ///
    /// `is_full`: the root has no further child slot to offer. `is_firm`: the rate is measured.
    pub(super) fn correct(
        &mut self,
        now: Time,
        roster: &Roster,
        children: usize,
        is_full: bool,
        is_firm: bool,
    ) {
        let waits =
            |member: &RosterEntry| member.lacks_parent(now) && now.since(member.last_seen) < SILENT;
        let orphans = roster.iter().filter(|(_, member)| waits(member)).count();
        let needed = divide::narrow((children + orphans) as u64);
        let waited = now.since(self.stepped);
        self.short_since = (orphans > 0).then(|| self.short_since.unwrap_or(now));
        let is_lasting = self
            .short_since
            .is_some_and(|at| now.since(at) >= EXTRA_AFTER);
        if orphans == 0 || is_firm {
            self.cap_min = self.cap_min.min(needed);
            if self.steps > 0 && waited >= RAISE_EVERY {
                (self.steps, self.stepped) = (self.steps - 1, now);
            }
        } else if is_lasting && !is_full {
            self.cap_min = needed;
        } else if is_lasting && waited >= LOWER_EVERY {
            (self.steps, self.stepped) = (STEPS_MAX.min(self.steps + 1), now);
        }
    }

    /// Returns the rate to announce, given the restrictions of the root and of the other members.
    pub(super) fn rate(
        &mut self,
        reading: Reading,
        is_timed: bool,
        own: Option<Uplink>,
        members: &[Option<Uplink>],
        caps: Caps,
    ) -> Rate {
        let (peak, measured) = (reading.bytes_per_s, reading.is_settled);
        if peak > self.steady + self.steady / 20 || peak < self.steady - self.steady / 8 {
            self.steady = peak;
        }
        let presumed = || {
            let applies = |uplink: Option<Uplink>| uplink.filter(|it| measured || !it.is_default);
            let members: Vec<Option<Uplink>> = members.iter().copied().map(applies).collect();
            presume(applies(own), &members, caps)
        };
        let rate = match (is_timed, measured) {
            (true, true) => self.steady,
            (true, false) => (presumed() >> (2 * self.steps)).max(self.steady),
            (false, true) => presumed().min(2 * self.steady) >> (2 * self.steps),
            (false, false) => presumed() >> (2 * self.steps),
        };
        Rate {
            bytes_per_s: u32::try_from(rate.max(RATE_MIN)).unwrap_or(u32::MAX),
            measured,
        }
    }
}

/// Returns the number of children that a node can feed at `rate`, at most `cap`.
pub(super) fn slots(uplink: Option<Uplink>, rate: u64, is_root: bool, cap: u8) -> u64 {
    let fed = |uplink: Uplink| divide::fed(divide::budget(uplink.usable(rate)), rate, is_root);
    uplink.map_or(u64::MAX, fed).min(cap.into())
}

/// Returns the highest rate, in bytes per second, at which `members` fit into a tree.
///
/// A tree without spare slots is a chain where limits are equal. So the rate leaves a quarter more
/// slots than members, unless that costs more than half of it.
fn presume(root: Option<Uplink>, members: &[Option<Uplink>], caps: Caps) -> u64 {
    let limits = members.iter().chain([&root]).flatten();
    let highest = limits.map(|uplink| uplink.bytes_per_s).max().unwrap_or(0);
    // Far enough above all limits that half of it still makes every limited member a leaf.
    let ceiling = highest.saturating_mul(2).min(2 * PRESUMED_MAX);
    let highest_with = |needed: usize| {
        let (mut low, mut high) = (0, ceiling);
        while low < high {
            let rate = high - (high - low) / 2;
            let below = members
                .iter()
                .map(|&it| slots(it, rate, false, caps.member));
            if slots(root, rate, true, caps.root) + below.sum::<u64>() >= needed as u64 {
                low = rate;
            } else {
                high = rate - 1;
            }
        }
        low
    };
    let count = members.len();
    let rate = highest_with(count + count / 4).max(highest_with(count) / 2);
    rate.min(PRESUMED_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAP: u8 = 12;
    const CAPS: Caps = Caps {
        root: CAP,
        member: CAP,
    };

    fn limited(count: usize, bytes_per_s: u64) -> Vec<Option<Uplink>> {
        vec![Some(Uplink::limit(bytes_per_s, false)); count]
    }

    #[test]
    fn weak_members_are_leaves_while_the_others_suffice() {
        let mut members = limited(22, 20_000);
        members.push(None);
        let rate = presume(None, &members, CAPS);
        assert_eq!(slots(members[0], rate, false, CAP), 0);
    }

    #[test]
    fn weak_members_get_children_when_they_are_needed() {
        let members = limited(13, 20_000);
        let rate = presume(None, &members, CAPS);
        assert_eq!(slots(members[0], rate, false, CAP), 1);
    }

    #[test]
    fn members_get_children_when_the_root_sends_one_copy() {
        let members = limited(8, 20_000);
        let rate = presume(None, &members, Caps { root: 1, ..CAPS });
        assert_eq!(slots(members[0], rate, false, CAP), 2);
    }

    #[test]
    fn equal_limits_give_a_binary_tree() {
        let members = limited(40, 500_000);
        let rate = presume(members[0], &members, CAPS);
        assert_eq!(slots(members[0], rate, false, CAP), 2);
    }

    #[test]
    fn root_feeds_all_members_that_carry_nothing() {
        let root = limited(1, 1_000_000)[0];
        let rate = presume(root, &limited(3, 0), CAPS);
        assert_eq!(slots(root, rate, true, CAP), 3);
    }
}
