//! The delay bound, and the test whether a peer could be a parent within it.

use opus_model::Bearings;

/// The feasibility test allows 2 % over the bound, because estimates and delays vary.
const FEASIBLE_MILLI: u64 = 1_020;

/// Maximum tree delay of a member whose direct RTT to the root is `direct_us`.
pub(crate) fn bound_us(alpha_milli: u32, direct_us: u32) -> u32 {
    let bound = u64::from(alpha_milli) * u64::from(direct_us) / 1_000;
    u32::try_from(bound).unwrap_or(u32::MAX)
}

/// Like [`bound_us`], but at least `jitter_us` above the direct RTT.
pub(crate) fn tolerant_bound_us(alpha_milli: u32, direct_us: u32, jitter_us: u32) -> u32 {
    bound_us(alpha_milli, direct_us).max(direct_us.saturating_add(jitter_us))
}

/// The values of this member against which view entries are ranked.
#[derive(Clone, Debug)]
pub(crate) struct Vantage {
    pub(crate) direct_us: Option<u32>,
    pub(crate) alpha_milli: u32,
    pub(crate) bearings: Bearings,
    /// Differences in delay that count as noise.
    pub(crate) jitter_us: u32,
}

impl Vantage {
    /// Whether a member with direct delay `theirs_us`, at RTT `rtt_us`, could be a parent within
    /// the bound.
    pub(crate) fn is_feasible(&self, theirs_us: Option<u32>, rtt_us: u32) -> bool {
        let (Some(theirs_us), Some(direct_us)) = (theirs_us, self.direct_us) else {
            return false;
        };
        let bound_us = u64::from(bound_us(self.alpha_milli, direct_us));
        u64::from(theirs_us) + u64::from(rtt_us) <= bound_us * FEASIBLE_MILLI / 1_000
    }
}
