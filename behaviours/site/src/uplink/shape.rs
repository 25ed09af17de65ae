//! Rates and slots in a tree that is shaped by uplinks (`delivery.sender_copies`).
//!
//! Such a stream arrives in bursts, so its rate is a mean over many seconds. A member that spends
//! 80 % of its uplink on children needs 1.6 s to pass on a burst of 2 s. The root therefore
//! announces a *load*: the part of each uplink that regular slots use. It is 35 %, unless the
//! members are so weak that the tree would be deeper than a binary tree.

use std::time::Duration;

use opus_core::Time;
use opus_overlay::{Rate, Shape};

use super::{divide, gauge::Gauge};

/// The loads from which the root chooses, in percent.
const LOADS: [u8; 5] = [35, 50, 60, 70, LOAD_MAX];
const LOAD_MAX: u8 = 80;
/// The load while none is announced. At 70 %, a home's default limit feeds two streams of 3 Mbit/s.
const LOAD_UNKNOWN: u8 = 70;
/// The current load stays while its tree is deeper than a binary tree by at most this fraction.
const DEPTH_TOLERANCE_DIVISOR: u64 = 7;
/// Another load must be better for this long. A new root needs some seconds to list all members.
const LOAD_DELAY: Duration = Duration::from_secs(5);

/// The rate that is presumed until frames flow, in bytes per second: 4 Mbit/s. Regular slots that
/// are filled by it can carry twice as much.
const PRESUMED: u64 = 500_000;
/// Lowest announced rate, bytes per second.
const RATE_MIN: u64 = 1_000;
/// The rate must stay lower for this long before the root announces it. A paused stream has left
/// the gauge by then, so the tree stays ready for its return.
const FALL_DELAY: Duration = Duration::from_secs(40);

/// Bytes per second in one unit of strength, and the strength of an unlimited uplink: 1 Gbit/s.
const STRENGTH_UNIT: u64 = 12_500;
const STRENGTH_MAX: u16 = 10_000;

/// The state behind the rate and the load that the root of a shaped tree announces.
#[derive(Debug, Default)]
pub(super) struct Pace {
    lower_since: Option<Time>,
    /// Start of the period in which another load has been better.
    outdated_since: Option<Time>,
}

/// The members of a shaped tree, as its root knows them.
#[derive(Debug)]
pub(super) struct Audience {
    /// Upload limits in bytes per second, in descending order; `u64::MAX` for none.
    limits: Vec<u64>,
    sender_copies: u8,
    cap: u8,
}

/// A member's limits in a shaped tree. Rates are bytes per second.
#[derive(Clone, Copy, Debug)]
pub(super) struct Means {
    pub(super) limit: Option<u64>,
    /// The stream's rate; 0 if it is unknown or does not count against the limit.
    pub(super) rate: u64,
    pub(super) load_percent: Option<u8>,
    /// Children that do not count against the limit.
    pub(super) exempt: u8,
    /// The current maximum number of children, and the maximum without any limits.
    pub(super) cap: u8,
    pub(super) cap_max: u8,
}

impl Pace {
    /// Returns the rate to announce. `before` was announced last, possibly by the previous root.
    pub(super) fn review(
        &mut self,
        now: Time,
        before: Option<Rate>,
        gauge: Option<&Gauge>,
        audience: &Audience,
    ) -> Rate {
        let mean = gauge.map_or(0, Gauge::mean);
        let is_known = gauge.is_some_and(Gauge::has_mean);
        let known = before
            .filter(|it| it.measured)
            .map(|it| u64::from(it.bytes_per_s));
        let is_lower = is_known && known.is_some_and(|known| mean < known - known / 8);
        let has_fallen = has_lasted(&mut self.lower_since, now, is_lower, FALL_DELAY);
        // The mean of the first few bursts is too high if the last one has just arrived.
        let margin = if is_known { 8 } else { 2 };
        let rate = match known {
            Some(known) if mean <= known + known / margin && !has_fallen => known,
            Some(_) => mean,
            None if is_known => mean,
            None => audience.presume().max(mean),
        };
        let rate = rate.max(RATE_MIN);
        Rate {
            bytes_per_s: u32::try_from(rate).unwrap_or(u32::MAX),
            measured: is_known || known.is_some(),
            load_percent: Some(self.review_load(now, before, rate, audience)),
            is_backlog: false,
            wants_estimates: audience.limits.len() > audience.cap.into(),
        }
    }

    fn review_load(
        &mut self,
        now: Time,
        before: Option<Rate>,
        rate: u64,
        audience: &Audience,
    ) -> u8 {
        let same_rate = before.filter(|it| u64::from(it.bytes_per_s) == rate);
        let current = same_rate.and_then(|it| it.load_percent);
        let best = audience.load(rate, current);
        let Some(load) = current else {
            return best;
        };
        let is_outdated = best != load;
        if has_lasted(&mut self.outdated_since, now, is_outdated, LOAD_DELAY) {
            best
        } else {
            load
        }
    }
}

impl Audience {
    /// `limits`: of all members but the root, in bytes per second; 0 if a member has no children.
    pub(super) fn new(
        limits: impl Iterator<Item = Option<u64>>,
        sender_copies: u8,
        cap: u8,
    ) -> Self {
        let mut limits: Vec<u64> = limits.map(|it| it.unwrap_or(u64::MAX)).collect();
        limits.sort_unstable_by(|a, b| b.cmp(a));
        Self {
            limits,
            sender_copies,
            cap,
        }
    }

    /// Returns [`PRESUMED`], or less if the members could not carry that.
    fn presume(&self) -> u64 {
        let rates = std::iter::successors(Some(PRESUMED), |rate| Some(rate * 3 / 4));
        let fits = |rate: &u64| {
            self.depths(|limit| regular_slots(limit, *rate, LOAD_MAX, self.cap))
                .is_some()
        };
        rates
            .take_while(|&rate| rate >= RATE_MIN)
            .find(fits)
            .unwrap_or(PRESUMED)
    }

    /// Returns the lowest load at which the tree is no deeper than a binary tree, or the highest.
    fn load(&self, rate: u64, current: Option<u8>) -> u8 {
        let binary = self.depths(|_| 2).unwrap_or(0);
        let is_shallow = |&load: &u8| {
            let tolerance = if current == Some(load) {
                binary / DEPTH_TOLERANCE_DIVISOR
            } else {
                0
            };
            let depths = self.depths(|limit| regular_slots(limit, rate, load, self.cap));
            depths.is_some_and(|depths| depths <= binary + tolerance)
        };
        LOADS.into_iter().find(is_shallow).unwrap_or(LOAD_MAX)
    }

    /// Returns the sum of all depths in the best tree, given the `slots` for each limit. Returns
    /// `None` if some member gets no slot.
    fn depths(&self, slots: impl Fn(u64) -> u8) -> Option<u64> {
        let (mut rest, mut free) = (&self.limits[..], usize::from(self.sender_copies));
        let mut depths = 0;
        while !rest.is_empty() {
            if free == 0 {
                return None;
            }
            depths += rest.len() as u64;
            let (level, deeper) = rest.split_at(free.min(rest.len()));
            (rest, free) = (deeper, level.iter().map(|&it| usize::from(slots(it))).sum());
        }
        Some(depths)
    }
}

impl Means {
    /// Returns the member's regular slots and strength.
    pub(super) fn shape(&self, sender_copies: u8, sends: bool) -> Shape {
        let limit = self.limit.unwrap_or(u64::MAX);
        let load = self.load_percent.unwrap_or(LOAD_UNKNOWN);
        let slots = regular_slots(limit, self.rate, load, self.cap_max);
        // The strength follows the limit, which is steady, unless other work takes most of that.
        let left = self.rate.saturating_mul(u64::from(self.cap) + 1);
        let is_taken = self.rate > 0 && self.cap < self.cap_max && left < divide::budget(limit) / 2;
        let units = if is_taken { left } else { limit } / STRENGTH_UNIT;
        let strength = u16::try_from(units).unwrap_or(u16::MAX);
        Shape {
            sender_copies,
            sends,
            slots: slots
                .saturating_add(self.exempt)
                .min(slots_max(self.cap_max)),
            strength: strength.clamp(Shape::STRENGTH_MIN, STRENGTH_MAX),
        }
    }
}

/// Returns the rate by which a member counts its children. The announced rate is steadier, so the
/// member's own `mean` counts only if it is much higher.
pub(super) fn member_rate(announced: Option<Rate>, mean: u64) -> u64 {
    let announced = announced.map_or(0, |it| u64::from(it.bytes_per_s));
    if mean > announced + announced / 3 {
        mean
    } else {
        announced
    }
}

fn regular_slots(limit: u64, rate: u64, load_percent: u8, cap_max: u8) -> u8 {
    let usable = (limit / 100).saturating_mul(load_percent.into());
    let slots = if limit == 0 {
        0
    } else {
        divide::fed(usable, rate, false)
    };
    divide::narrow(slots).min(slots_max(cap_max))
}

/// Even an unlimited member keeps a third of its slots as a reserve.
const fn slots_max(cap_max: u8) -> u8 {
    cap_max - cap_max / 3
}

/// Returns whether a condition that `holds` now has held for `time`, and then starts a new period.
fn has_lasted(since: &mut Option<Time>, now: Time, holds: bool, time: Duration) -> bool {
    *since = holds.then(|| since.unwrap_or(now));
    since.take_if(|since| now.since(*since) >= time).is_some()
}

#[cfg(test)]
mod tests;
