//! Shared-risk groups: sets of links whose random outages coincide.
//!
//! A group alternates between up and down periods. Both are exponentially distributed, so the age
//! of an outage does not predict its end. The periods depend only on the seed, not on traffic. A
//! link may belong to several groups, and a group of one link models an independent outage.
//!
//! Datagrams sent during an outage are lost. Stream data arrives after the outage plus one timeout.
//!
//! Real outages have heavier tails than this model.
//!
//! Source: Opus 3.4, "failure correlation"; Gilbert 1960, whose chain this is in continuous time.

use std::time::Duration;

use opus_core::{Seed, Time};
use rustc_hash::FxHashMap;
use thiserror::Error;

use crate::{draws::Draws, link};

/// Maximum number of groups. It exceeds the link count of any simulated overlay.
pub const RISKS_MAX: usize = 1 << 16;

/// Maximum length of an up or down period: about a year.
const PERIOD_US_MAX: f64 = 3.2e13;

/// The outage statistics of a group.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Risk {
    /// Fraction of time spent in outages, strictly between 0 and 1.
    pub outage: f64,
    /// Mean length of an outage, 1 ms to a day.
    pub lasts: Duration,
}

/// A shared-risk group could not be created. State is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Error)]
pub enum RiskError {
    /// The outage fraction is not strictly between 0 and 1.
    #[error("outage fraction {0} must be above 0 and below 1")]
    Outage(f64),
    /// The mean outage duration is out of range.
    #[error("mean outage duration {0:?} must be between 1 ms and one day")]
    Lasts(Duration),
    /// A node index is outside the network.
    #[error("node {node} is outside the network of {nodes} nodes")]
    NoSuchNode {
        /// The invalid index.
        node: usize,
        /// Number of nodes in the network.
        nodes: usize,
    },
    /// There are [`RISKS_MAX`] groups.
    #[error("the limit of {RISKS_MAX} shared-risk groups is reached")]
    TooMany,
}

/// The groups of a network and their links.
#[derive(Clone, Debug, Default)]
pub(crate) struct Risks {
    /// At most [`RISKS_MAX`]; more are refused.
    groups: Vec<Group>,
    /// Group indices of each link. The map is never iterated, so its order does not matter.
    groups_of_link: FxHashMap<u64, Vec<usize>>,
}

/// The outage process of one group. It can also be used without a [`crate::Network`].
#[derive(Clone, Debug)]
pub struct Group {
    risk: Risk,
    key: u64,
    /// Number of up and down periods so far.
    periods: u64,
    is_out: bool,
    until: Time,
}

impl Risk {
    fn check(self) -> Result<(), RiskError> {
        // Written so that NaN fails.
        if !(self.outage > 0.0 && self.outage < 1.0) {
            return Err(RiskError::Outage(self.outage));
        }
        if !(Duration::from_millis(1)..=Duration::from_secs(86_400)).contains(&self.lasts) {
            return Err(RiskError::Lasts(self.lasts));
        }
        Ok(())
    }
}

impl Risks {
    /// Adds a group of the given links. `key` is the network's random key.
    pub(crate) fn insert(
        &mut self,
        key: u64,
        links: impl Iterator<Item = u64>,
        risk: Risk,
    ) -> Result<(), RiskError> {
        risk.check()?;
        let position = self.groups.len();
        if position >= RISKS_MAX {
            return Err(RiskError::TooMany);
        }
        self.groups.push(Group::new(risk, key, position as u64));
        for link in links {
            let groups = self.groups_of_link.entry(link).or_default();
            if groups.last() != Some(&position) {
                groups.push(position);
            }
        }
        Ok(())
    }

    /// Returns the end of the link's current outage, if any. `now` must not decrease.
    pub(crate) fn out_until(&mut self, now: Time, link: u64) -> Option<Time> {
        if self.groups.is_empty() {
            return None;
        }
        let groups = self.groups_of_link.get(&link)?;
        let out = groups.iter().map(|&at| self.groups[at].out_until(now));
        out.max().flatten()
    }
}

impl Group {
    /// Creates a standalone group. Errors: the outage fraction or duration is out of range.
    pub fn seeded(risk: Risk, seed: Seed) -> Result<Self, RiskError> {
        risk.check()?;
        Ok(Self::new(risk, link::key(seed), 0))
    }

    fn new(risk: Risk, network: u64, position: u64) -> Self {
        let mut draws = Draws::new(!network, position);
        let mut group = Self {
            risk,
            key: draws.word(),
            periods: 0,
            is_out: draws.happens(risk.outage),
            until: Time::ZERO,
        };
        group.until = Time::ZERO + group.sample_period();
        group
    }

    /// Returns the end of the current outage, if any. `now` must not decrease.
    pub fn out_until(&mut self, now: Time) -> Option<Time> {
        self.advance(now);
        self.is_out.then_some(self.until)
    }

    /// Returns the start of the next outage, or `None` during an outage. `now` must not decrease.
    pub fn works_until(&mut self, now: Time) -> Option<Time> {
        self.advance(now);
        (!self.is_out).then_some(self.until)
    }

    fn advance(&mut self, now: Time) {
        while self.until <= now {
            self.is_out = !self.is_out;
            self.until = self.until + self.sample_period();
        }
    }

    /// Samples the length of the current period.
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "it is between a microsecond and a year"
    )]
    fn sample_period(&mut self) -> Duration {
        let Risk { outage, lasts } = self.risk;
        let lasts_us = lasts.as_micros() as f64;
        let mean_us = if self.is_out {
            lasts_us
        } else {
            lasts_us * (1.0 - outage) / outage
        };
        let unit = Draws::new(self.key, self.periods).unit();
        self.periods += 1;
        let us = -libm::log1p(-unit) * mean_us;
        Duration::from_micros(us.clamp(1.0, PERIOD_US_MAX) as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn risks(risk: Risk, groups: &[&[u64]]) -> Risks {
        let mut risks = Risks::default();
        for links in groups {
            risks.insert(7, links.iter().copied(), risk).unwrap();
        }
        risks
    }

    #[test]
    fn outage_fraction_and_duration_match_the_risk() {
        // Each case covers 2,000 outages, with ten samples per mean outage.
        for (outage, lasts_ms, samples) in [
            (0.01, 100, 2_000_000),
            (0.2, 5_000, 100_000),
            (0.7, 40, 28_000),
        ] {
            let lasts = Duration::from_millis(lasts_ms);
            let mut risks = risks(Risk { outage, lasts }, &[&[1]]);
            let (mut out, mut begun, mut before) = (0.0, 0.0, false);
            for sample in 0..samples {
                let now = Time::ZERO + lasts.mul_f64(f64::from(sample) / 10.0);
                let is_out = risks.out_until(now, 1).is_some();
                out += f64::from(u8::from(is_out));
                begun += f64::from(u8::from(is_out && !before));
                before = is_out;
            }
            let share = out / f64::from(samples);
            assert!((share / outage - 1.0).abs() < 0.12, "{share} of {outage}");
            // Sampling misses very short outages and gaps, so the measured length is slightly high.
            let length = out / begun / 10.0;
            assert!((1.0..1.25).contains(&length), "{length} times {lasts:?}");
        }
    }

    #[test]
    fn outages_coincide_only_within_a_group() {
        let risk = Risk {
            outage: 0.3,
            lasts: Duration::from_millis(50),
        };
        let mut risks = risks(risk, &[&[1, 2, 2], &[3], &[2]]);
        let mut both = [0; 3];
        for ms in 0..100_000 {
            let now = Time::from_millis(ms);
            let [one, two, three, none] =
                [1, 2, 3, 4].map(|link| risks.out_until(now, link).is_some());
            assert!(two || !one, "link 2 shares a group with link 1");
            assert!(!none);
            let counted = [one, two, one && three];
            for (count, is) in both.iter_mut().zip(counted) {
                *count += u32::from(is);
            }
        }
        let shares = both.map(|count| f64::from(count) / 1e5);
        for (share, right) in shares.into_iter().zip([0.3, 0.51, 0.09]) {
            assert!((share - right).abs() < 0.03, "{shares:?}");
        }
    }

    #[test]
    fn rejects_out_of_range_risks() {
        let lasts = Duration::from_secs(1);
        for outage in [0.0, 1.0, -0.1, f64::NAN] {
            let refused = Risk { outage, lasts }.check();
            assert!(matches!(refused, Err(RiskError::Outage(_))), "{outage}");
        }
        let short = Risk {
            outage: 0.1,
            lasts: Duration::from_micros(999),
        };
        assert_eq!(short.check(), Err(RiskError::Lasts(short.lasts)));
    }
}
