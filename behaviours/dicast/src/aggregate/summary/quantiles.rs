//! The distribution of values, in buckets of equal relative width: a small DDSketch.
//!
//! A value's bucket is the exponent and the first four mantissa bits of its `f32`. This needs no
//! logarithm, so all platforms agree. A bucket's width is at most 1/16 of its lower edge. Below the
//! maximum magnitude of the key's range there are 254 buckets of one sign (16 octaves) or 127 of
//! each sign (8 octaves). Smaller values share bucket zero. The range fixes the buckets, so merging
//! adds integers in any order.
//!
//! The established crate does not fit: it uses the platform's logarithm, hides its buckets and does
//! not validate decoded input.
//!
//! Source: Masson, Rim, Lee 2019, "DDSketch: a fast and fully-mergeable quantile sketch".

use opus_core::{
    Malformed,
    pack::{Pack, Reader, Writer},
};

use crate::aggregate::key::{KeySpec, NODES_MAX};

/// Number of buckets if the range has only one sign.
const PLACES_MAX: i16 = 254;
/// Bits of an `f32` below those that name the bucket.
const SHIFT: u32 = 19;
/// Maximum number of buckets in use, including bucket zero.
const BUCKETS_MAX: usize = 255;

/// Node counts of the non-empty buckets, in ascending order of value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Quantiles {
    buckets: Vec<(i16, u64)>,
}

/// How a key's range is laid out in buckets.
#[derive(Clone, Copy, Debug)]
struct Layout {
    /// Buckets per sign.
    places: i16,
    /// Upper bits of the maximum magnitude.
    top: u32,
}

impl Layout {
    fn of(spec: &KeySpec) -> Self {
        let both = spec.range.0 < 0.0 && spec.range.1 > 0.0;
        Self {
            places: if both { PLACES_MAX / 2 } else { PLACES_MAX },
            top: crate::aggregate::float::ceil32(spec.reach()).to_bits() >> SHIFT,
        }
    }

    fn bucket(self, value: f32) -> i16 {
        let below = self.top.saturating_sub(value.abs().to_bits() >> SHIFT);
        let below = i16::try_from(below).unwrap_or(i16::MAX);
        let place = self.places.saturating_sub(below).max(0);
        if value < 0.0 { -place } else { place }
    }

    /// Returns the lower edge of a positive bucket, which is also the upper edge of the bucket
    /// below.
    fn edge(self, place: i16) -> f64 {
        let below = u32::from((self.places - place + 1).unsigned_abs());
        f64::from(f32::from_bits((self.top + 1 - below) << SHIFT))
    }

    /// Returns the lower and upper edge of a bucket.
    fn edges(self, bucket: i16) -> (f64, f64) {
        let place = bucket.abs();
        let far = self.edge(place + 1);
        match bucket {
            0 => (-far, far),
            1.. => (self.edge(place), far),
            _ => (-far, -self.edge(place)),
        }
    }
}

impl Quantiles {
    /// The distribution of one node.
    pub fn of(value: f32, spec: &KeySpec) -> Self {
        Self {
            buckets: vec![(Layout::of(spec).bucket(value), 1)],
        }
    }

    /// Total number of nodes.
    pub fn count(&self) -> u64 {
        self.buckets.iter().map(|(_, nodes)| nodes).sum()
    }

    /// Adds the other's nodes.
    pub fn merge(&mut self, other: &Self) {
        let mut merged = Vec::with_capacity(self.buckets.len().max(other.buckets.len()));
        let mut mine = self.buckets.iter().copied().peekable();
        for &(bucket, nodes) in &other.buckets {
            while let Some(before) = mine.next_if(|it| it.0 < bucket) {
                merged.push(before);
            }
            let same = mine.next_if(|it| it.0 == bucket).map_or(0, |it| it.1);
            merged.push((bucket, nodes + same));
        }
        merged.extend(mine);
        self.buckets = merged;
    }

    /// Returns the maximum rank difference at any value.
    pub fn distance(&self, other: &Self) -> f64 {
        let (mut mine, mut theirs) = (&self.buckets[..], &other.buckets[..]);
        let (mut rank, mut rank_other, mut upper) = (0_u64, 0_u64, 0_u64);
        while let Some(next) = [mine.first(), theirs.first()]
            .iter()
            .flatten()
            .map(|it| it.0)
            .min()
        {
            for (rest, rank) in [(&mut mine, &mut rank), (&mut theirs, &mut rank_other)] {
                if let Some((&(bucket, nodes), later)) = rest.split_first()
                    && bucket == next
                {
                    *rank += nodes;
                    *rest = later;
                }
            }
            upper = upper.max(rank.abs_diff(rank_other));
        }
        upper as f64
    }

    /// Whether this is a valid distribution of `count` nodes for the key.
    pub fn fits(&self, spec: &KeySpec, count: u64) -> bool {
        let places = Layout::of(spec).places;
        let within = self.buckets.iter().all(|it| it.0.abs() <= places);
        let signs = if places == PLACES_MAX {
            self.buckets.iter().all(|it| it.0 >= 0) || self.buckets.iter().all(|it| it.0 <= 0)
        } else {
            true
        };
        within && signs && self.count() == count
    }

    /// Returns the `share`-quantile and its bounds, given a rank error of `error_bound` nodes.
    ///
    /// The quantile is the smallest value that the fraction `share` (0 to 1) of the nodes does not
    /// exceed. The result is (value, lower bound, upper bound) in the key's unit, or `None` without
    /// nodes.
    pub fn quantile(
        &self,
        share: f64,
        error_bound: f64,
        spec: &KeySpec,
    ) -> Option<(f64, f64, f64)> {
        let count = self.count();
        if count == 0 {
            return None;
        }
        let rank = libm::ceil(share.clamp(0.0, 1.0) * count as f64).max(1.0);
        let (mut below, mut lo, mut at) = (0.0, None, None);
        let (layout, (lower, upper)) = (Layout::of(spec), spec.range);
        let edges = |bucket: i16| {
            let (lo, hi) = layout.edges(bucket);
            (lo.max(lower), hi.min(upper))
        };
        for &(bucket, nodes) in &self.buckets {
            below += nodes as f64;
            let (from, to) = edges(bucket);
            // The rank error may place nodes below the lowest reported bucket.
            if lo.is_none() && below + error_bound >= rank {
                lo = Some(if error_bound >= rank { lower } else { from });
            }
            if at.is_none() && below >= rank {
                at = Some(f64::midpoint(from, to));
            }
            if below - error_bound >= rank {
                return Some((at?, lo?, to));
            }
        }
        Some((at?, lo?, upper))
    }
}

/// Layout, all varints: the number of buckets, then for each the gap from its predecessor (or from
/// the lowest bucket) and its node count. At most 1 KiB with fewer than two million nodes per
/// bucket.
impl Pack for Quantiles {
    fn pack(&self, to: &mut Writer) {
        to.varint(self.buckets.len() as u64);
        let mut after = -PLACES_MAX;
        for &(bucket, nodes) in &self.buckets {
            to.varint(u64::from((bucket - after).unsigned_abs()));
            to.varint(nodes);
            after = bucket + 1;
        }
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let count = from.varint(BUCKETS_MAX as u64)?;
        let mut sketch = Self::default();
        let (mut after, mut total) = (-PLACES_MAX, 0);
        for _ in 0..count {
            let gap = from.varint(2 * u64::from(PLACES_MAX.unsigned_abs()))?;
            let bucket = after + i16::try_from(gap).unwrap_or(i16::MAX / 2);
            let nodes = from.varint(NODES_MAX)?;
            total += nodes;
            if bucket > PLACES_MAX || nodes == 0 || total > NODES_MAX {
                return Err(Malformed::Invalid("invalid bucket"));
            }
            sketch.buckets.push((bucket, nodes));
            after = bucket + 1;
        }
        Ok(sketch)
    }
}

#[cfg(test)]
mod tests {
    use opus_core::pack::{from_bytes, to_bytes};
    use proptest::prelude::*;

    use super::*;
    use crate::aggregate::key::Function;

    fn spec(range: (f64, f64)) -> KeySpec {
        let spec = KeySpec::new(Function::Quantiles, range, 0.0);
        spec.checked().unwrap()
    }

    fn range() -> impl Strategy<Value = (f64, f64)> {
        prop_oneof![Just((0.0, 100.0)), Just((-7.0, 3.0)), Just((-9.0, -1.0))]
    }

    fn sketch(values: &[f32], spec: &KeySpec) -> Quantiles {
        let mut sketch = Quantiles::default();
        for value in values {
            sketch.merge(&Quantiles::of(*value, spec));
        }
        sketch
    }

    fn values(range: (f64, f64), shares: &[f64]) -> Vec<f32> {
        let spec = spec(range);
        let value = |share| range.0 + share * spec.span();
        let all = shares.iter().map(|share| spec.admit(value(share)).unwrap());
        all.collect()
    }

    proptest! {
        #[test]
        fn quantiles_lie_within_bounds_and_near_true_value(
            range in range(),
            shares in proptest::collection::vec(0.0..=1.0_f64, 1..80),
            at in 0.0..=1.0_f64,
        ) {
            let (spec, mut values) = (spec(range), values(range, &shares));
            let sketch = sketch(&values, &spec);
            values.sort_by(f32::total_cmp);
            let rank = libm::ceil(at * values.len() as f64).max(1.0);
            let truth = f64::from(values.iter().copied().zip(1..)
                .find(|(_, place)| f64::from(*place) >= rank).unwrap().0);
            let (value, lo, hi) = sketch.quantile(at, 0.0, &spec).unwrap();
            prop_assert!(lo <= truth && truth <= hi, "{lo} {truth} {hi}");
            let zero = spec.reach() / 128.0;
            prop_assert!((value - truth).abs() <= truth.abs() / 16.0 + zero);
        }

        #[test]
        fn quantile_bounds_hold_under_rank_error(
            range in range(),
            shares in proptest::collection::vec((0.0..=1.0_f64, 0.0..=1.0_f64), 1..40),
            moved in 0..10_usize,
            at in 0.0..=1.0_f64,
        ) {
            let spec = spec(range);
            let reported = values(range, &shares.iter().map(|it| it.0).collect::<Vec<_>>());
            let other = values(range, &shares.iter().map(|it| it.1).collect::<Vec<_>>());
            let mut truth = reported.clone();
            let moved = moved.min(reported.len());
            truth[..moved].copy_from_slice(&other[..moved]);
            let (reported, real) = (sketch(&reported, &spec), sketch(&truth, &spec));
            let error_bound = reported.distance(&real);
            prop_assert!(error_bound <= moved as f64);
            truth.sort_by(f32::total_cmp);
            let rank = libm::ceil(at * truth.len() as f64).max(1.0);
            let exact = f64::from(truth.iter().copied().zip(1..)
                .find(|(_, place)| f64::from(*place) >= rank).unwrap().0);
            let (_, lo, hi) = reported.quantile(at, error_bound, &spec).unwrap();
            prop_assert!(lo <= exact && exact <= hi, "{lo} {exact} {hi}");
        }

        #[test]
        fn distribution_round_trips_and_fits_its_key(
            range in range(), shares in proptest::collection::vec(0.0..=1.0_f64, 1..300),
        ) {
            let spec = spec(range);
            let sketch = sketch(&values(range, &shares), &spec);
            prop_assert!(sketch.fits(&spec, shares.len() as u64));
            let bytes = to_bytes(&sketch);
            prop_assert!(bytes.len() <= 1_024);
            prop_assert_eq!(from_bytes(&bytes), Ok(sketch));
        }

        #[test]
        fn arbitrary_bytes_decode_to_bounded_sketch_or_fail(
            bytes in proptest::collection::vec(any::<u8>(), 0..80),
        ) {
            if let Ok(sketch) = from_bytes::<Quantiles>(&bytes) {
                prop_assert!(sketch.count() <= NODES_MAX);
                prop_assert!(sketch.quantile(0.5, 1.0, &spec((-7.0, 3.0))).is_none()
                    || sketch.count() > 0);
                prop_assert_eq!(to_bytes(&sketch), bytes);
            }
        }
    }

    #[test]
    fn full_sketch_fits_one_kibibyte() {
        let buckets = (0..=254).map(|bucket| (bucket, (1 << 21) - 1)).collect();
        let bytes = to_bytes(&Quantiles { buckets });
        assert!(bytes.len() <= 1_024, "{}", bytes.len());
    }
}
