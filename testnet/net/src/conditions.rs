//! Link conditions: jitter, loss, duplication, reordering and capacity.

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// Maximum jitter, as a multiple of the delay. A larger value would amount to a different topology.
pub const JITTER_MAX: f64 = 10.0;

/// Conditions of a link, as written in a scenario file. The default is a perfect link.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Conditions {
    /// Maximum extra delay as a fraction of the topology's delay, sampled uniformly. 0 to
    /// [`JITTER_MAX`].
    pub jitter: f64,
    /// The loss model.
    pub loss: Loss,
    /// Probability that a frame arrives twice. Each copy has its own jitter.
    pub duplicate: f64,
    /// Probability that a frame gets up to one extra delay, so that later frames overtake it.
    pub reorder: f64,
    /// Capacity in bytes per second, or `None` for unlimited.
    pub bytes_per_s: Option<u64>,
    /// Queue size in bytes. Overflow: a datagram is dropped unless the queue is empty, and a
    /// stream's writer waits.
    pub queue_bytes: u64,
}

/// A model of loss.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
pub enum Loss {
    /// Nothing is lost.
    #[default]
    None,
    /// Each frame is lost independently with probability `rate`.
    Bernoulli {
        /// 0 to 1.
        rate: f64,
    },
    /// Bursty loss from a two-state Markov chain whose bad state loses every frame. Source: Gilbert
    /// 1960, "Capacity of a burst-noise channel".
    Gilbert {
        /// Long-run loss rate, at least 0 and below 1.
        rate: f64,
        /// Mean burst length in frames. It must be at least 1 and at least `rate / (1 - rate)`,
        /// because the good state lasts at least one frame.
        burst_frames: f64,
    },
}

/// A link condition is out of range.
#[derive(Clone, Copy, Debug, PartialEq, Error)]
pub enum BadConditions {
    /// A probability is outside the range 0 to 1.
    #[error("{name} {value} is not a probability between 0 and 1")]
    Probability {
        /// The field.
        name: &'static str,
        /// Its value.
        value: f64,
    },
    /// The jitter is outside the range 0 to [`JITTER_MAX`].
    #[error("jitter {0} is not between 0 and {JITTER_MAX}")]
    Jitter(f64),
    /// Bursts are shorter than one frame, or too short for the rate.
    #[error("bursts of {burst_frames} frames cannot lose {rate} of all")]
    Burst {
        /// The requested loss rate.
        rate: f64,
        /// The requested mean burst length.
        burst_frames: f64,
    },
    /// The capacity is zero.
    #[error("bytes_per_s must be positive")]
    NoCapacity,
}

impl Default for Conditions {
    fn default() -> Self {
        Self {
            jitter: 0.0,
            loss: Loss::None,
            duplicate: 0.0,
            reorder: 0.0,
            bytes_per_s: None,
            // A fifth of a second at 10 Mbit/s, which is typical of home routers.
            queue_bytes: 256 * 1024,
        }
    }
}

impl Conditions {
    /// A link that loses frames independently at `rate`, and is otherwise perfect.
    pub fn lossy(rate: f64) -> Self {
        Self {
            loss: Loss::Bernoulli { rate },
            ..Self::default()
        }
    }

    /// Returns the conditions if all values are in range.
    pub fn checked(self) -> Result<Self, BadConditions> {
        let rate = match self.loss {
            Loss::None => 0.0,
            Loss::Bernoulli { rate } => rate,
            Loss::Gilbert { rate, burst_frames } => {
                // Written so that NaN fails.
                if !(burst_frames >= 1.0 && rate < 1.0 && burst_frames * (1.0 - rate) >= rate) {
                    return Err(BadConditions::Burst { rate, burst_frames });
                }
                rate
            }
        };
        for (name, value) in [
            ("loss", rate),
            ("duplicate", self.duplicate),
            ("reorder", self.reorder),
        ] {
            if !(0.0..=1.0).contains(&value) {
                return Err(BadConditions::Probability { name, value });
            }
        }
        if !(0.0..=JITTER_MAX).contains(&self.jitter) {
            return Err(BadConditions::Jitter(self.jitter));
        }
        if self.bytes_per_s == Some(0) {
            return Err(BadConditions::NoCapacity);
        }
        Ok(self)
    }

    /// Whether every frame arrives exactly once after the base delay, so that the link needs no
    /// state.
    pub(crate) fn is_perfect(&self) -> bool {
        let sum = self.jitter + self.duplicate + self.reorder;
        sum <= 0.0 && self.loss == Loss::None && self.bytes_per_s.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions_out_of_range_are_refused() {
        let perfect = Conditions::default();
        assert_eq!(perfect.checked(), Ok(perfect));
        let bad = [
            Conditions {
                jitter: -0.1,
                ..perfect
            },
            Conditions {
                jitter: f64::NAN,
                ..perfect
            },
            Conditions {
                duplicate: 1.1,
                ..perfect
            },
            Conditions {
                reorder: f64::NAN,
                ..perfect
            },
            Conditions {
                bytes_per_s: Some(0),
                ..perfect
            },
            Conditions {
                loss: Loss::Bernoulli { rate: 2.0 },
                ..perfect
            },
            Conditions {
                loss: Loss::Gilbert {
                    rate: 0.1,
                    burst_frames: 0.5,
                },
                ..perfect
            },
            Conditions {
                loss: Loss::Gilbert {
                    rate: 0.9,
                    burst_frames: 5.0,
                },
                ..perfect
            },
            Conditions {
                loss: Loss::Gilbert {
                    rate: 0.1,
                    burst_frames: f64::NAN,
                },
                ..perfect
            },
            Conditions {
                loss: Loss::Gilbert {
                    rate: -0.1,
                    burst_frames: 2.0,
                },
                ..perfect
            },
        ];
        for conditions in bad {
            assert!(conditions.checked().is_err(), "{conditions:?}");
        }
    }

    #[test]
    fn only_the_default_needs_no_state() {
        let perfect = Conditions::default();
        assert!(perfect.is_perfect());
        assert!(
            !Conditions {
                jitter: 0.1,
                ..perfect
            }
            .is_perfect()
        );
        assert!(
            !Conditions {
                bytes_per_s: Some(1),
                ..perfect
            }
            .is_perfect()
        );
        assert!(
            !Conditions {
                loss: Loss::Bernoulli { rate: 0.0 },
                ..perfect
            }
            .is_perfect()
        );
    }
}
