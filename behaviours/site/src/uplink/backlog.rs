//! The rate for which a complete flow shapes its tree while its source has a backlog.
//!
//! A tree is as fast as its slowest edge. A rate is feasible if the members' child slots at that
//! rate add up to the number of receivers. With equal lines, the highest such rate gives a chain.
//! The source's window must cover the tree's depth, so a large audience gets a lower rate.

use std::time::Duration;

use opus_core::Time;

use super::divide;
use crate::wire::Uplink;

/// The tree keeps its shape for this long after a backlog, while the last window drains.
const HOLD: Duration = Duration::from_secs(10);
/// The part of the source's window that the levels of the tree may hold.
const WINDOW_BYTES: u64 = 5 << 20;
/// A level holds two frames, and the bytes of a round trip of 30 ms.
const LEVEL_BYTES: u64 = 128 << 10;
const LEVEL_MS: u64 = 30;
/// Members do not sort themselves perfectly, so the real tree is deeper than the best one.
const DEPTH_MAX: u64 = 12;
/// The announced rate stays this far below the highest one, in percent. Otherwise the noise of the
/// estimates would evict children all the time.
const MARGIN_PERCENT: u64 = 15;

/// The state behind the rate of a backlog.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    until: Time,
    rate: u64,
    is_held_by_members: bool,
}

impl Backlog {
    /// Records the relay's report of a backlog. Returns whether it is a new one.
    pub(super) fn note(&mut self, now: Time) -> bool {
        std::mem::replace(&mut self.until, now + HOLD) <= now
    }

    /// Whether the last rate was below two thirds of the source's budget.
    pub(super) const fn is_held_by_members(&self) -> bool {
        self.is_held_by_members
    }

    /// The rate to announce, bytes per second; `None` without a backlog.
    pub(super) fn rate(
        &mut self,
        now: Time,
        root: Uplink,
        members: &[Option<Uplink>],
        cap: u8,
    ) -> Option<u64> {
        if self.until <= now {
            self.rate = 0;
            return None;
        }
        let ceiling = divide::budget(root.usable(0, true)).min(u32::MAX.into());
        let (mut low, mut high) = (1, ceiling);
        while low < high {
            let rate = high - (high - low) / 2;
            if is_feasible(rate, root, members, cap) {
                low = rate;
            } else {
                high = rate - 1;
            }
        }
        self.is_held_by_members = low < ceiling / 3 * 2;
        let less_margin = |rate: u64| rate - rate * MARGIN_PERCENT / 100;
        if self.rate > low || self.rate < less_margin(less_margin(low)) {
            self.rate = less_margin(low);
        }
        Some(self.rate)
    }
}

/// Whether all `members` fit into a tree at `rate`, within the depth that the window covers.
fn is_feasible(rate: u64, root: Uplink, members: &[Option<Uplink>], cap: u8) -> bool {
    let slots_of = |uplink: Uplink| divide::budget(uplink.usable(rate, true)) / rate;
    let slots = members
        .iter()
        .map(|it| it.map_or(u64::MAX, slots_of).min(cap.into()));
    let mut slots: Vec<u64> = slots.collect();
    slots.sort_unstable();
    let mut free = slots_of(root).min(cap.into());
    let depth_max = WINDOW_BYTES / (LEVEL_BYTES + rate * LEVEL_MS / 1_000);
    for _ in 0..depth_max.clamp(3, DEPTH_MAX) {
        let rest = slots
            .len()
            .saturating_sub(usize::try_from(free).unwrap_or(usize::MAX));
        free = slots.drain(rest..).sum();
    }
    slots.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MBIT: u64 = 125_000;

    /// The child slots of a root and of its strongest member at the announced rate.
    fn slots(root_mbit: u64, members_mbit: &[u64]) -> (u64, u64) {
        let line = |mbit: u64| Uplink::limit(mbit * MBIT, true);
        let members: Vec<_> = members_mbit.iter().map(|&mbit| Some(line(mbit))).collect();
        let mut backlog = Backlog::default();
        assert!(backlog.note(Time::ZERO));
        let rate = backlog
            .rate(Time::ZERO, line(root_mbit), &members, 12)
            .unwrap();
        assert_eq!(
            backlog.rate(Time::ZERO + HOLD, line(root_mbit), &members, 12),
            None
        );
        let fed = |mbit: u64| divide::budget(mbit * MBIT) / rate;
        (fed(root_mbit), fed(*members_mbit.iter().max().unwrap()))
    }

    #[test]
    fn equal_lines_give_a_chain_and_weak_members_a_star() {
        assert_eq!(slots(20, &[20; 8]), (1, 1));
        assert_eq!(slots(100, &[1; 4]), (4, 0));
    }

    #[test]
    fn large_audience_gets_a_tree_that_the_window_covers() {
        assert_eq!(slots(20, &[20; 200]), (2, 2));
    }
}
