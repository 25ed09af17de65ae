//! Bounds on an unmeasured RTT, from the triangle inequality.
//!
//! Network coordinates alone often place distant nodes next to each other. If q has measured both v
//! and u, the RTT between v and u lies between the difference and the sum of q's measurements. The
//! two nodes are rarely on opposite sides of q, so the estimate is clipped to the lower half of
//! that interval.

/// Lower and upper bound on the RTT of a pair, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Interval {
    low_us: u32,
    high_us: u32,
}

impl Interval {
    /// No bounds.
    pub(crate) const UNKNOWN: Self = Self {
        low_us: 0,
        high_us: u32::MAX,
    };

    /// An RTT that the peer has measured.
    pub(crate) const fn exactly(rtt_us: u32) -> Self {
        Self {
            low_us: rtt_us,
            high_us: rtt_us,
        }
    }

    /// The bounds from landmarks. `None` if they contradict each other, which happens when delays
    /// violate the triangle inequality.
    pub(crate) fn of_landmarks((low_us, high_us): (u32, u32)) -> Option<Self> {
        (low_us <= high_us).then_some(Self { low_us, high_us })
    }

    /// The bounds from a third node that is `near_us` from one end and `far_us` from the other.
    pub(crate) fn triangle(near_us: u32, far_us: u32) -> Self {
        Self {
            low_us: near_us.abs_diff(far_us),
            high_us: near_us.saturating_add(far_us),
        }
    }

    /// Intersects two intervals. If they are disjoint, the newer one wins.
    pub(crate) fn and(self, newer: Self) -> Self {
        let both = Self {
            low_us: self.low_us.max(newer.low_us),
            high_us: self.high_us.min(newer.high_us),
        };
        if both.low_us > both.high_us {
            newer
        } else {
            both
        }
    }

    /// The point a quarter above the lower bound. It is the best single value for ranking peers
    /// once landmarks have narrowed the interval.
    pub(crate) fn quarter(self) -> u32 {
        self.low_us + (self.high_us - self.low_us) / 4
    }

    /// Clips the estimate to the lower half of the interval, or returns the midpoint if there is no
    /// estimate.
    ///
    /// A peer without bounds and estimate counts as infinitely far. Otherwise such peers would push
    /// the known neighbours out of the view, and the tree would cost about 1.5 times as much.
    pub(crate) fn clip(self, estimate_us: Option<u32>) -> u32 {
        if self == Self::UNKNOWN {
            return estimate_us.unwrap_or(u32::MAX);
        }
        let middle = self.low_us + (self.high_us - self.low_us) / 2;
        estimate_us.unwrap_or(middle).clamp(self.low_us, middle)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn clips_estimate_to_lower_half_of_the_interval() {
        let interval = Interval::triangle(30, 50);
        assert_eq!(interval.clip(Some(5)), 20);
        assert_eq!(interval.clip(Some(40)), 40);
        assert_eq!(interval.clip(Some(70)), 50);
        assert_eq!(interval.clip(None), 50);
        assert_eq!(Interval::UNKNOWN.clip(Some(7)), 7);
    }

    #[test]
    fn newer_interval_wins_when_two_are_disjoint() {
        let older = Interval::triangle(10, 10);
        let newer = Interval::triangle(10, 90);
        assert_eq!(older.and(newer), newer);
    }

    proptest! {
        #[test]
        fn a_clipped_estimate_lies_within_the_interval(a: u32, b: u32, c: u32, d: u32, e: u32) {
            let interval = Interval::triangle(a, b).and(Interval::triangle(c, d));
            let clipped = interval.clip(Some(e));
            prop_assert!((interval.low_us..=interval.high_us).contains(&clipped));
        }
    }
}
