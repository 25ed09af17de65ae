//! The spanner's arithmetic: the stretch bound, and the length threshold for new edges.
//!
//! Source: Opus 3.1; Althöfer et al. 1993, "On sparse spanners of weighted graphs". The greedy
//! algorithm takes pairs in ascending order, and adds an edge only if the existing path is too
//! long.

use std::time::Duration;

/// Additive allowance on top of the factor k, in microseconds. A smaller gain is not worth an edge.
pub(crate) const DELTA_US: u32 = 5_000;
/// Initial threshold, in millionths of the diameter.
const THRESHOLD_PPM_MIN: u64 = 3_000;
/// Ticks until the threshold reaches the diameter.
const THRESHOLD_TICKS: u32 = 24;
/// Growth of the threshold per tick, in units of 1/65,536: (1 / 0.003)^(1/24).
const THRESHOLD_STEP: u64 = 83_481;

/// Largest group, and largest k in thousandths, in which every pair has an edge.
pub(crate) const SMALL_GROUP: (u32, u32) = (8, 2_000);

/// Whether every pair of `members` needs an edge. A count below two means that it is not known yet.
///
/// The spanner of a few nearby nodes is a tree, which each failure cuts until it is repaired. Spare
/// edges cost a small group little, because the relay prunes them. A k above the default asks for
/// few edges, and gets no spare ones.
pub(crate) const fn connects_all(members: u32, k_milli: u32) -> bool {
    members >= 2 && members <= SMALL_GROUP.0 && k_milli <= SMALL_GROUP.1
}

/// Maximum path length for a pair with RTT `rtt_us`.
pub(crate) fn allowed_us(k_milli: u32, rtt_us: u32) -> u32 {
    let allowed = u64::from(k_milli) * u64::from(rtt_us) / 1_000 + u64::from(DELTA_US);
    u32::try_from(allowed).unwrap_or(u32::MAX)
}

/// The smallest k, in thousandths, that allows a path of `path_us` for a pair with RTT `rtt_us`.
pub(crate) fn stretch_milli(path_us: u32, rtt_us: u32) -> u32 {
    let beyond_us = u64::from(path_us.saturating_sub(DELTA_US));
    let milli = (beyond_us * 1_000).div_ceil(u64::from(rtt_us.max(1)));
    u32::try_from(milli).unwrap_or(u32::MAX)
}

/// Maximum RTT of a new edge, at time `after` since the join or since k was lowered. `None` means
/// no limit.
///
/// Adding short edges first mimics the order of the central greedy algorithm. Otherwise members
/// would add long edges that their neighbours' short edges soon make redundant.
pub(crate) fn threshold_us(after: Duration, tick: Duration, diameter_us: u32) -> Option<u32> {
    let ticks = after.as_micros() / tick.as_micros().max(1);
    if ticks >= u128::from(THRESHOLD_TICKS) {
        return None;
    }
    let mut threshold = u64::from(diameter_us) * THRESHOLD_PPM_MIN / 1_000_000;
    for _ in 0..ticks {
        threshold = (threshold * THRESHOLD_STEP) >> 16;
    }
    Some(u32::try_from(threshold).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allows_k_times_the_rtt_plus_five_milliseconds() {
        assert_eq!(allowed_us(2_000, 10_000), 25_000);
        assert_eq!(allowed_us(u32::MAX, u32::MAX), u32::MAX);
    }

    #[test]
    fn longest_allowed_path_has_stretch_k() {
        assert_eq!(stretch_milli(allowed_us(2_000, 10_000), 10_000), 2_000);
        assert_eq!(stretch_milli(allowed_us(2_000, 10_000) + 1, 10_000), 2_001);
        assert_eq!(stretch_milli(DELTA_US, 1), 0);
        assert_eq!(stretch_milli(u32::MAX, 0), u32::MAX);
    }

    #[test]
    fn threshold_grows_to_the_diameter_in_24_ticks() {
        let tick = Duration::from_secs(5);
        let threshold = |ticks| threshold_us(tick * ticks, tick, 100_000);
        assert_eq!(threshold(0), Some(300));
        let last = threshold(23).unwrap();
        assert!((75_000..100_000).contains(&last), "{last}");
        assert_eq!(threshold(24), None);
        assert!((0..23).all(|ticks| threshold(ticks) < threshold(ticks + 1)));
    }
}
