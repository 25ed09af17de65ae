//! Link state reports: their wire format, and when to send them.
//!
//! The planner collects the link states of all nodes. A node reports when a value changes by 10 %,
//! but at most once per second. It also reports at least every 6 s, so that its 64-slot words leave
//! no gap in the history. Distributing the reports is up to the caller.

use std::time::Duration;

use opus_core::{
    Limits, Malformed, NodeId, Time, Wire,
    pack::{Few, Pack, Reader, Writer},
    packed, serde_packed,
};

use crate::{
    delay::Quantiles,
    hint::{HINTS_MAX, Hint},
    loss::LossRates,
    outage::{Prior, probability},
    ring::SlotWord,
};

/// Maximum monitored links per node. Overflow: the command is refused.
pub const LINKS_MAX: usize = 64;

/// Minimum interval between reports.
const REPORT_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Maximum interval between reports: 60 of the 64 slots of a word.
const REPORT_INTERVAL_MAX: Duration = Duration::from_secs(6);

/// Relative change that triggers a report.
const CHANGE_MIN: f64 = 0.1;

/// Delay changes below this many microseconds are ignored; no plan depends on them.
const DELAY_CHANGE_US_MIN: u32 = 200;

/// Probability changes below this are ignored: a tenth of the misses that a 0.999 target allows.
const PROBABILITY_CHANGE_MIN: f64 = 1e-4;

/// A probability in billionths. It is an integer on the wire, and clamped to 1 when decoded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Probability(u32);

impl Probability {
    const ONE: u32 = 1_000_000_000;

    /// Rounds up, so that no link appears better than it is. NaN becomes 0.
    pub fn new(likelihood: f64) -> Self {
        let billionths = (probability(likelihood) * f64::from(Self::ONE)).ceil();
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "the value is an integer between 0 and a billion"
        )]
        Self(billionths as u32)
    }

    /// The wire value.
    pub const fn billionths(self) -> u32 {
        self.0
    }

    /// Converts from the wire value, clamping to 1.
    pub fn from_billionths(billionths: u32) -> Self {
        Self(billionths.min(Self::ONE))
    }

    /// The probability, in 0..=1.
    pub fn get(self) -> f64 {
        f64::from(self.0) / f64::from(Self::ONE)
    }
}

impl Pack for Probability {
    fn pack(&self, to: &mut Writer) {
        self.0.pack(to);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        Ok(Self(u32::unpack(from)?.min(Self::ONE)))
    }
}

/// Loss and outage in wire format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReportedLoss {
    /// As [`LossRates::loss`].
    pub loss: Probability,
    /// As [`LossRates::outage`].
    pub outage: Probability,
}

/// A node's report on one of its links.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkState {
    /// The far end.
    pub to: NodeId,
    /// One-way delay, taken as half the round-trip time. Plans use the 95th percentile.
    pub delay: Quantiles,
    /// Values for planning: upper 90 % bounds.
    pub planned: ReportedLoss,
    /// Expected values, whose median is the prior for new links. A median of upper bounds would
    /// grow with every round of feedback.
    pub expected: ReportedLoss,
    /// Recent outcomes, up to and including [`LinkStates::slot`].
    pub slots: SlotWord,
}

/// A node's report on all its links.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LinkStates {
    /// Newest slot in the report.
    pub slot: u64,
    /// The node's topology hints.
    pub hints: Few<Hint, HINTS_MAX>,
    /// The links.
    pub links: Few<LinkState, LINKS_MAX>,
}

impl From<LossRates> for ReportedLoss {
    fn from(LossRates { loss, outage }: LossRates) -> Self {
        Self {
            loss: Probability::new(loss),
            outage: Probability::new(outage),
        }
    }
}

impl LinkState {
    fn differs_from(&self, reported: &Self) -> bool {
        let (now, then) = (self.planned, reported.planned);
        let delays = [
            (self.delay.mean_us, reported.delay.mean_us),
            (self.delay.p95_us, reported.delay.p95_us),
        ];
        let values = [(now.loss, then.loss), (now.outage, then.outage)];
        let mut values = values.iter().map(|(now, then)| (now.get(), then.get()));
        let moved =
            |now: f64, then: f64, same: f64| (now - then).abs() > same.max(then * CHANGE_MIN);
        delays
            .iter()
            .any(|&(now, then)| moved(now.into(), then.into(), DELAY_CHANGE_US_MIN.into()))
            || values.any(|(now, then)| moved(now, then, PROBABILITY_CHANGE_MIN))
    }
}

impl From<&LinkState> for Prior {
    fn from(state: &LinkState) -> Self {
        Self {
            loss: state.expected.loss.get(),
            outage: state.expected.outage.get(),
        }
    }
}

/// Encodes differences, so that all values but the first take at most three bytes on a stable link.
impl Pack for Quantiles {
    fn pack(&self, to: &mut Writer) {
        let Self {
            min_us: least_us,
            mean_us,
            p95_us,
            p99_us,
        } = self.clamped();
        for us in [
            least_us,
            mean_us - least_us,
            p95_us - least_us,
            p99_us - p95_us,
        ] {
            us.pack(to);
        }
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let least_us = u32::unpack(from)?;
        let mean_us = least_us.saturating_add(u32::unpack(from)?);
        let p95_us = least_us.saturating_add(u32::unpack(from)?);
        let p99_us = p95_us.saturating_add(u32::unpack(from)?);
        let quantiles = Self {
            min_us: least_us,
            mean_us,
            p95_us,
            p99_us,
        };
        Ok(quantiles.clamped())
    }
}

/// Encodes the lost slots, which are rare and so give a short varint.
impl Pack for SlotWord {
    fn pack(&self, to: &mut Writer) {
        let Self { known, up } = self.clamped();
        known.to_le_bytes().pack(to);
        (known & !up).pack(to);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let known = u64::from_le_bytes(Pack::unpack(from)?);
        let lost = u64::unpack(from)?;
        Ok(Self {
            known,
            up: known & !lost,
        })
    }
}

packed!(ReportedLoss { loss, outage });
packed!(LinkState {
    to,
    delay,
    planned,
    expected,
    slots,
});
packed!(LinkStates { slot, hints, links });

serde_packed!(LinkStates);

impl Wire for LinkStates {
    /// 64 links of 90 bytes, eight hints of 17, and the slot.
    const LIMITS: Limits = Limits {
        bytes: 6 << 10,
        depth: 1,
        items: 1,
        text_keys: false,
    };

    /// Unpacking has already clamped every value.
    fn check(&mut self) -> Result<(), Malformed> {
        Ok(())
    }
}

/// Decides when to report the link states.
#[derive(Clone, Debug, Default)]
pub struct ReportSchedule {
    reported: Vec<LinkState>,
    reported_at: Option<Time>,
}

impl ReportSchedule {
    /// Whether to report `links` now; if so, records them as reported. `links` must keep its order
    /// between calls.
    pub fn is_due(&mut self, now: Time, links: &[LinkState]) -> bool {
        let passed = self.reported_at.map(|at| now.since(at));
        let due = match passed {
            None => !links.is_empty(),
            Some(passed) if passed < REPORT_INTERVAL_MIN => false,
            Some(passed) => passed >= REPORT_INTERVAL_MAX || has_changed(&self.reported, links),
        };
        if due {
            self.reported = links.to_vec();
            self.reported_at = Some(now);
        }
        due
    }
}

/// Whether a link was added, was removed, or changed by 10 %.
fn has_changed(reported: &[LinkState], links: &[LinkState]) -> bool {
    let differs =
        |(then, now): (&LinkState, &LinkState)| then.to != now.to || now.differs_from(then);
    reported.len() != links.len() || reported.iter().zip(links).any(differs)
}

#[cfg(test)]
pub(crate) mod tests {
    use opus_core::codec::{decode_wire, encode};
    use proptest::prelude::*;

    use super::*;

    fn state(mean_us: u32, loss: f64) -> LinkState {
        LinkState {
            to: NodeId::from_index(1),
            delay: Quantiles {
                min_us: mean_us / 2,
                mean_us,
                p95_us: 2 * mean_us,
                p99_us: 2 * mean_us,
            },
            planned: ReportedLoss {
                loss: Probability::new(loss),
                outage: Probability::default(),
            },
            expected: ReportedLoss::default(),
            slots: SlotWord::default(),
        }
    }

    #[test]
    fn reports_ten_percent_changes_at_most_once_per_second() {
        let mut schedule = ReportSchedule::default();
        let mut reported = |ms, links: &[LinkState]| schedule.is_due(Time::from_millis(ms), links);
        assert!(!reported(0, &[]), "no links to report");
        assert!(reported(100, &[state(10_000, 0.01)]));
        assert!(!reported(1_000, &[state(20_000, 0.5)]), "within a second");
        assert!(reported(1_100, &[state(20_000, 0.5)]));
        assert!(
            !reported(2_900, &[state(21_000, 0.52)]),
            "less than a tenth"
        );
        assert!(reported(3_000, &[state(21_000, 0.56)]));
        assert!(!reported(8_999, &[state(21_000, 0.56)]));
        assert!(reported(9_000, &[state(21_000, 0.56)]), "every six seconds");
        assert!(reported(10_000, &[]), "a link is gone");
    }

    #[test]
    fn report_interval_leaves_no_gap_between_words() {
        let words = REPORT_INTERVAL_MAX.as_millis() / crate::ring::SLOT.as_millis();
        assert!(words < u128::from(crate::ring::WORD));
    }

    #[test]
    fn stable_link_encodes_in_64_bytes() {
        let stable = LinkState {
            slots: SlotWord {
                known: u64::MAX,
                up: u64::MAX,
            },
            ..state(30_000, 0.002)
        };
        let reported = LinkStates {
            slot: 17_000_000_000,
            hints: Few::default(),
            links: Few(vec![stable; 16]),
        };
        let bytes = encode(&reported).len();
        assert!(bytes <= 16 * 64, "{bytes}");
    }

    fn states() -> impl Strategy<Value = LinkStates> {
        let delay = any::<[u32; 4]>().prop_map(|[least_us, mean_us, p95_us, p99_us]| Quantiles {
            min_us: least_us,
            mean_us,
            p95_us,
            p99_us,
        });
        let word = any::<(u64, u64)>().prop_map(|(known, up)| SlotWord { known, up });
        let reported = |loss, outage| ReportedLoss {
            loss: Probability(loss),
            outage: Probability(outage),
        };
        let link = (any::<u32>(), delay, any::<[u32; 4]>(), word).prop_map(
            move |(to, delay, [loss, outage, loss_mean, outage_mean], slots)| LinkState {
                to: NodeId::from_index(to),
                delay,
                planned: reported(loss, outage),
                expected: reported(loss_mean, outage_mean),
                slots,
            },
        );
        let hints = proptest::collection::vec(1..u32::MAX, 0..=HINTS_MAX);
        let links = proptest::collection::vec(link, 0..=LINKS_MAX);
        (any::<u64>(), hints, links).prop_map(|(slot, hints, links)| LinkStates {
            slot,
            hints: Few(hints.into_iter().map(Hint::System).collect()),
            links: Few(links),
        })
    }

    /// Link states as they are after decoding.
    pub(crate) fn valid_states() -> impl Strategy<Value = LinkStates> {
        states().prop_map(|states| decode_wire(&encode(&states)).unwrap())
    }

    fn assert_valid(states: &LinkStates) {
        for link in &states.links.0 {
            assert_eq!(link.delay, link.delay.clamped());
            assert_eq!(link.slots, link.slots.clamped());
            for ReportedLoss { loss, outage } in [link.planned, link.expected] {
                assert!(
                    loss <= Probability(Probability::ONE)
                        && outage <= Probability(Probability::ONE)
                );
            }
        }
    }

    proptest! {
        #[test]
        fn decoding_clamps_and_is_idempotent(sent in states()) {
            let arrived: LinkStates = decode_wire(&encode(&sent)).unwrap();
            assert_valid(&arrived);
            prop_assert_eq!(arrived.links.0.len(), sent.links.0.len());
            prop_assert_eq!(decode_wire::<LinkStates>(&encode(&arrived)), Ok(arrived));
        }

        #[test]
        fn no_bytes_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            if let Ok(states) = opus_core::pack::from_bytes::<LinkStates>(&bytes) {
                assert_valid(&states);
            }
        }

        #[test]
        fn probability_stays_in_range_and_rounds_up(likelihood: f64) {
            let reported = Probability::new(likelihood).get();
            prop_assert!((0.0..=1.0).contains(&reported));
            prop_assert!(!(0.0..=1.0).contains(&likelihood) || reported >= likelihood);
        }
    }
}
