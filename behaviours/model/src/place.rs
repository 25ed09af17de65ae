//! The optional position of a node or cluster, as stored in member entries.

use opus_core::{
    Malformed,
    pack::{Pack, Reader, Writer},
};

use crate::{Coordinate, Position, position::estimate_us};

/// An optional network coordinate, clamped when unpacked. Takes only 20 bytes, because each member
/// stores one for every other member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OptionalPosition {
    /// The fields of the position; zero if it is unknown.
    point: [i32; 3],
    height: u32,
    error: u16,
    known: bool,
}

impl OptionalPosition {
    /// A known position.
    pub const fn at(position: Position) -> Self {
        let Position(point, height, error) = position;
        Self {
            point,
            height,
            error,
            known: true,
        }
    }

    /// The position, if it is known.
    pub const fn position(self) -> Option<Position> {
        if self.known {
            Some(Position(self.point, self.height, self.error))
        } else {
            None
        }
    }

    /// Whether the position is known.
    pub const fn is_known(self) -> bool {
        self.known
    }

    /// Estimated round trip, microseconds; one second if either position is unknown.
    pub fn estimate_us(self, other: Self) -> u32 {
        match (self.position(), other.position()) {
            (Some(one), Some(other)) => one.estimate_us(other),
            _ => UNKNOWN_US,
        }
    }

    /// For each of `places`, the sum of [`Self::estimate_us`] to all of them, including itself.
    /// Each position is converted once, and each pair is estimated once.
    pub fn estimate_sums_us(places: impl Iterator<Item = Self>) -> Vec<u64> {
        let coordinates = places.map(|place| place.position().map(Coordinate::from));
        let coordinates: Vec<_> = coordinates.collect();
        let mut sums = vec![0; coordinates.len()];
        for (at, one) in coordinates.iter().enumerate() {
            for (other_at, other) in coordinates[..=at].iter().enumerate() {
                let pair = one.as_ref().zip(other.as_ref());
                let us = pair.map_or(UNKNOWN_US, |(one, other)| estimate_us(one, other));
                sums[at] += u64::from(us);
                if other_at != at {
                    sums[other_at] += u64::from(us);
                }
            }
        }
        sums
    }

    /// Whether `now` is known and differs enough to be reported.
    pub fn has_moved(self, now: Self) -> bool {
        match (self.position(), now.position()) {
            (_, None) => false,
            (None, Some(_)) => true,
            (Some(one), Some(other)) => {
                let along = one.0.iter().zip(other.0).map(|(a, b)| a.abs_diff(b));
                let heights = one.1.abs_diff(other.1);
                along.chain([heights]).any(|us| us > MOVED_US)
            }
        }
    }
}

/// Smaller moves, in microseconds, affect no decision and are not reported.
const MOVED_US: u32 = 2_000;

/// Assumed round trip to an unknown position: 1 s, more than any real one.
const UNKNOWN_US: u32 = 1_000_000;

impl Pack for OptionalPosition {
    fn pack(&self, to: &mut Writer) {
        self.known.pack(to);
        if let Some(Position(point, height, error)) = self.position() {
            point.pack(to);
            height.pack(to);
            error.pack(to);
        }
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        if !bool::unpack(from)? {
            return Ok(Self::default());
        }
        let point = Pack::unpack(from)?;
        let position = Position(point, Pack::unpack(from)?, Pack::unpack(from)?);
        Ok(Self::at(position.clamped()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sums_equal_the_single_estimates() {
        let at = |x_us, height| OptionalPosition::at(Position([x_us, 7, -x_us / 3], height, 10));
        let places = [
            at(0, 100),
            OptionalPosition::default(),
            at(-31_001, 900),
            at(4_567, 100),
        ];
        let plain = places.map(|one| {
            places
                .iter()
                .map(move |other| u64::from(one.estimate_us(*other)))
                .sum::<u64>()
        });
        assert_eq!(
            OptionalPosition::estimate_sums_us(places.into_iter()),
            plain
        );
    }

    #[test]
    fn reports_only_moves_larger_than_jitter() {
        let at = |x_us, height| OptionalPosition::at(Position([x_us, 0, 0], height, 10));
        assert!(OptionalPosition::default().has_moved(at(0, 100)));
        assert!(!at(0, 100).has_moved(OptionalPosition::default()));
        assert!(!at(0, 100).has_moved(at(1_500, 1_500)));
        assert!(at(0, 100).has_moved(at(0, 5_000)));
        assert!(at(-3_000, 100).has_moved(at(0, 100)));
    }
}
