//! Bearings: a node's round-trip times to a few landmarks, which bound its distance to other nodes.
//!
//! By the triangle inequality, the RTT between two nodes lies between the largest difference and
//! the smallest sum of their RTTs to a landmark. Nearby nodes measure similar RTTs. The lower bound
//! identifies them much better than coordinates do, because it has no embedding error. On
//! transit-stub networks of 200 and 1,000 nodes, the forty best candidates by twelve landmarks
//! contain 84 % of a node's ten nearest neighbours.
//!
//! Weaknesses: the bounds can be wrong if delays violate the triangle inequality. Two landmarks
//! with the same 16-bit name are confused.
//!
//! Source: Opus 3.1; Ratnasamy et al. 2002, "Topologically-aware overlay construction and server
//! selection"; Ng, Zhang 2002, "Predicting Internet network distance with coordinates-based
//! approaches".

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// Maximum number of landmarks per node.
pub const LANDMARKS_MAX: usize = 24;

/// Resolution of an RTT, microseconds. 16 bits then cover one second.
const UNIT_US: u32 = 16;

/// Bytes of one landmark.
const MARK_BYTES: usize = 4;

/// RTTs to at most [`LANDMARKS_MAX`] landmarks, sorted by name. Each takes 4 bytes on the wire.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Bearings(Vec<Mark>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Mark {
    name: u16,
    units: u16,
}

impl Bearings {
    /// Builds bearings from pairs of name and RTT in microseconds. Skips RTTs over a second,
    /// repeated names, and landmarks beyond [`LANDMARKS_MAX`].
    pub fn new(measured: impl IntoIterator<Item = (u16, u32)>) -> Self {
        let mut marks: Vec<Mark> = Vec::new();
        for (name, rtt_us) in measured {
            if marks.len() >= LANDMARKS_MAX {
                break;
            }
            let Ok(units) = u16::try_from(rtt_us / UNIT_US) else {
                continue;
            };
            if let Err(at) = marks.binary_search_by_key(&name, |mark| mark.name) {
                marks.insert(at, Mark { name, units });
            }
        }
        Self(marks)
    }

    /// Number of landmarks.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there are no landmarks.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Lower and upper bound of the RTT to a node with bearings `other`, microseconds; `None`
    /// without a common landmark. The bounds can cross if delays violate the triangle inequality.
    pub fn between_us(&self, other: &Self) -> Option<(u32, u32)> {
        let mut theirs = other.0.iter().peekable();
        let mut between: Option<(u32, u32)> = None;
        for mine in &self.0 {
            while theirs.next_if(|mark| mark.name < mine.name).is_some() {}
            let Some(mark) = theirs.next_if(|mark| mark.name == mine.name) else {
                continue;
            };
            let low = u32::from(mine.units.abs_diff(mark.units)) * UNIT_US;
            let high = (u32::from(mine.units) + u32::from(mark.units)) * UNIT_US;
            let (lowest, highest) = between.unwrap_or((low, high));
            between = Some((lowest.max(low), highest.min(high)));
        }
        between
    }
}

impl Serialize for Bearings {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut bytes = Vec::with_capacity(self.0.len() * MARK_BYTES);
        for mark in &self.0 {
            bytes.extend_from_slice(&mark.name.to_be_bytes());
            bytes.extend_from_slice(&mark.units.to_be_bytes());
        }
        serializer.serialize_bytes(&bytes)
    }
}

impl<'de> Deserialize<'de> for Bearings {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct BearingsVisitor;
        impl de::Visitor<'_> for BearingsVisitor {
            type Value = Bearings;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "at most {LANDMARKS_MAX} landmarks of {MARK_BYTES} bytes")
            }

            fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<Bearings, E> {
                let (marks, rest) = bytes.as_chunks::<MARK_BYTES>();
                if !rest.is_empty() || marks.len() > LANDMARKS_MAX {
                    return Err(E::invalid_length(bytes.len(), &self));
                }
                let marks = marks.iter().map(|&[a, b, c, d]| Mark {
                    name: u16::from_be_bytes([a, b]),
                    units: u16::from_be_bytes([c, d]),
                });
                let marks: Vec<Mark> = marks.collect();
                if !marks.is_sorted_by(|one, next| one.name < next.name) {
                    return Err(E::custom("landmarks out of order"));
                }
                Ok(Bearings(marks))
            }
        }
        deserializer.deserialize_bytes(BearingsVisitor)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn intersects_bounds_of_common_landmarks() {
        let here = Bearings::new([(1, 16_000), (2, 80_000), (9, 1_600)]);
        let there = Bearings::new([(2, 64_000), (1, 48_000), (5, 1_600)]);
        assert_eq!(here.between_us(&there), Some((32_000, 64_000)));
        assert_eq!(there.between_us(&here), Some((32_000, 64_000)));
        assert_eq!(here.between_us(&Bearings::new([(3, 5)])), None);
    }

    #[test]
    fn skips_excess_slow_and_repeated_landmarks() {
        let many = (0..100).map(|name| (name, 1_000));
        assert_eq!(Bearings::new(many).len(), LANDMARKS_MAX);
        assert!(Bearings::new([(1, 2_000_000)]).is_empty());
        assert_eq!(Bearings::new([(1, 100), (1, 200)]).len(), 1);
    }

    proptest! {
        #[test]
        fn bounds_contain_the_true_rtt_in_a_metric(
            here: [u16; 3],
            there: [u16; 3],
            marks in prop::collection::vec(any::<[u16; 3]>(), 1..20),
        ) {
            let apart = |a: &[u16; 3], b: &[u16; 3]| -> u32 {
                let far = a.iter().zip(b).map(|(a, b)| u32::from(a.abs_diff(*b)));
                far.sum()
            };
            let of = |from: &[u16; 3]| {
                let marks = (0..).zip(&marks);
                Bearings::new(marks.map(|(name, mark)| (name, apart(from, mark))))
            };
            let (low, high) = of(&here).between_us(&of(&there)).unwrap();
            let true_us = apart(&here, &there);
            prop_assert!(low <= true_us + UNIT_US && true_us <= high + 2 * UNIT_US);
        }
    }
}
