//! Computes the valid range of an aggregate from the true values of all nodes.
//!
//! For an aggregate of age `a`, let A be the nodes that were members throughout the last `a`
//! seconds. Let B be the nodes that were alive at any time in that window. Each node may contribute
//! any value between its minimum and maximum in the window. A valid set contains A except for up to
//! `missing` nodes, is contained in B, and has up to `double` repeats. An aggregate is a violation
//! if no valid set gives a result within its bounds.
//!
//! During a partition, A contains only the nodes of one side. A misreporting node counts as a
//! member with any value in the key's range. It may also be omitted, because its reports may have
//! been rejected.

use std::collections::{BTreeMap, VecDeque};

use super::workload::RANGE;

/// The membership of one node at a given second.
#[derive(Clone, Copy, Debug)]
pub(super) struct Participation {
    /// Whole seconds of continuous membership, or `None` if the node is down.
    pub(super) member_s: Option<u64>,
    /// Seconds since the node was last alive.
    pub(super) gone_s: u64,
    /// Whether the node is on the side of the partition being checked. True without a partition.
    pub(super) here: bool,
    /// Whether the node misreports its values.
    pub(super) misreports: bool,
}

/// The values that aggregates of one age may contain.
#[derive(Default)]
struct Window {
    /// The nodes' maxima, which give the maximum mean. The next field holds their negated minima,
    /// which give the minimum mean.
    maxima: Extremes,
    negated_minima: Extremes,
    /// Misreporting nodes in A. They are not included in `always`.
    misreporters: usize,
}

/// One extreme value per node. Running sums make a query logarithmic in the number of nodes.
#[derive(Default)]
struct Extremes {
    /// Values of the nodes in A. The smallest come first in ascending order, as far as
    /// `always_sums` reaches. Aggregates omit few nodes, so the rest stays unsorted.
    always: Vec<f64>,
    /// Entry `i` is the sum of the `i` smallest values of `always`.
    always_sums: Vec<f64>,
    /// Sum of all values of `always`.
    sum: f64,
    /// Values of the nodes in B but not in A, descending.
    sometimes: Vec<f64>,
    /// Entry `i` is the sum of the `i` largest values of `sometimes`.
    sometimes_sums: Vec<f64>,
    /// The largest value of both lists.
    largest: Option<f64>,
}

/// Valid ranges for one second of the run, cached by age.
pub(super) struct Oracle<'a> {
    /// Loads by second and node, newest last.
    past: &'a VecDeque<Vec<f32>>,
    parts: Vec<Participation>,
    windows: BTreeMap<u64, Window>,
    means: BTreeMap<(u64, u64, u64), (f64, f64)>,
}

impl<'a> Oracle<'a> {
    pub(super) fn new(past: &'a VecDeque<Vec<f32>>, parts: Vec<Participation>) -> Self {
        Self {
            past,
            parts,
            windows: BTreeMap::new(),
            means: BTreeMap::new(),
        }
    }

    fn window(&mut self, seconds: u64) -> &mut Window {
        let (past, parts) = (self.past, &self.parts);
        self.windows.entry(seconds).or_insert_with(|| {
            let mut window = Window::default();
            let mut lows = vec![f32::MAX; parts.len()];
            let mut highs = vec![f32::MIN; parts.len()];
            let rows = past.iter().rev();
            for row in rows.take(usize::try_from(seconds).unwrap_or(usize::MAX)) {
                for ((low, high), &x) in lows.iter_mut().zip(&mut highs).zip(row) {
                    (*low, *high) = (low.min(x), high.max(x));
                }
            }
            for ((low, high), part) in lows.into_iter().zip(highs).zip(parts) {
                let range = if part.misreports {
                    RANGE
                } else {
                    (f64::from(low), f64::from(high))
                };
                match part.member_s {
                    Some(member_for) if member_for >= seconds && part.here => {
                        if part.misreports {
                            window.misreporters += 1;
                            window.put(range, false);
                        } else {
                            window.put(range, true);
                        }
                    }
                    Some(_) => window.put(range, false),
                    None if part.gone_s < seconds => window.put(range, false),
                    None => {}
                }
            }
            window.maxima.prepare();
            window.negated_minima.prepare();
            window
        })
    }

    /// Returns the range of valid member counts.
    pub(super) fn count(&mut self, seconds: u64, missing: u64, double: u64) -> (f64, f64) {
        let window = self.window(seconds);
        let side = &window.maxima;
        let always = (side.always.len() + window.misreporters) as f64;
        let ever = (side.always.len() + side.sometimes.len()) as f64;
        (always - missing as f64, ever + double as f64)
    }

    /// Returns the range of valid means.
    pub(super) fn mean(&mut self, seconds: u64, missing: u64, double: u64) -> (f64, f64) {
        let key = (seconds, missing, double);
        if let Some(known) = self.means.get(&key) {
            return *known;
        }
        let window = self.window(seconds);
        let range = (
            -window.negated_minima.max_mean(missing, double),
            window.maxima.max_mean(missing, double),
        );
        self.means.insert(key, range);
        range
    }
}

impl Window {
    fn put(&mut self, (min, most): (f64, f64), always: bool) {
        for (side, x) in [(&mut self.maxima, most), (&mut self.negated_minima, -min)] {
            if always {
                side.always.push(x);
            } else {
                side.sometimes.push(x);
            }
        }
    }
}

impl Extremes {
    fn prepare(&mut self) {
        self.sometimes.sort_unstable_by(|a, b| b.total_cmp(a));
        self.sometimes_sums = running_sums(&self.sometimes);
        self.always_sums = running_sums(&[]);
        self.sum = self.always.iter().sum();
        let candidates = self.always.iter().chain(self.sometimes.first());
        self.largest = candidates.copied().reduce(f64::max);
    }

    /// Sorts at least the `count` smallest values of `always`, of which there must be enough.
    fn sort_smallest(&mut self, count: usize) {
        if count < self.always_sums.len() {
            return;
        }
        // Each call passes over all values, so it sorts well beyond the need.
        let count = (4 * count).max(self.always.len() / 64);
        let count = count.min(self.always.len());
        self.always
            .select_nth_unstable_by(count - 1, f64::total_cmp);
        self.always[..count].sort_unstable_by(f64::total_cmp);
        self.always_sums = running_sums(&self.always[..count]);
    }

    /// Returns the maximum mean over all valid sets. A valid set omits up to `missing` values of
    /// `always`, includes any of `sometimes`, and repeats the largest value `double` times.
    fn max_mean(&mut self, missing: u64, double: u64) -> f64 {
        let missing = usize::try_from(missing).unwrap_or(usize::MAX);
        let missing = missing.min(self.always.len());
        self.sort_smallest(missing);
        let mut mean = f64::NEG_INFINITY;
        // Iterate to a fixed point: the best set for one threshold raises the mean until it is
        // maximal.
        loop {
            let next = self.mean_beyond(mean, missing, double);
            if next.is_infinite() || next <= mean {
                return next.max(mean);
            }
            mean = next;
        }
    }

    /// Returns the mean of the best set for the threshold `mean`. That set omits the smallest
    /// values of `always` below the threshold and includes the values of `sometimes` above it.
    /// Returns infinity if there are no values.
    fn mean_beyond(&self, mean: f64, missing: usize, double: u64) -> f64 {
        let (mut sum, mut count) = (self.sum, self.always.len() as f64);
        if let Some(largest) = self.largest {
            sum += largest * double as f64;
            count += double as f64;
        }
        let included = self.sometimes.partition_point(|x| *x > mean);
        let omitted = self.always[..missing].partition_point(|x| *x < mean);
        sum += self.sometimes_sums[included] - self.always_sums[omitted];
        count += included as f64 - omitted as f64;
        match self.largest {
            None => f64::INFINITY,
            Some(largest) if count == 0.0 => largest,
            Some(_) => sum / count,
        }
    }
}

/// Returns the sums of all prefixes, starting with the empty one.
fn running_sums(values: &[f64]) -> Vec<f64> {
    let sums = values.iter().scan(0.0, |sum, x| {
        *sum += x;
        Some(*sum)
    });
    std::iter::once(0.0).chain(sums).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn max_mean_omits_small_values_and_includes_large_ones() {
        let mut side = Extremes {
            always: vec![3.0, 1.0, 2.0],
            sometimes: vec![0.0, 4.0],
            ..Extremes::default()
        };
        side.prepare();
        let mut mean = |missing, double| side.max_mean(missing, double);
        assert!((mean(0, 0) - 2.5).abs() < 1e-12, "1 2 3 4");
        assert!((mean(1, 0) - 3.0).abs() < 1e-12, "2 3 4");
        assert!((mean(0, 1) - 2.8).abs() < 1e-12, "1 2 3 4 4");
        // Values that raise the mean at first lower it once the smallest values are omitted.
        let mut side = Extremes {
            always: vec![0.0, 0.0, 0.0, 5.0],
            sometimes: vec![2.0, 2.0, 2.0],
            ..Extremes::default()
        };
        side.prepare();
        assert!((side.max_mean(3, 0) - 5.0).abs() < 1e-12, "5");
    }

    #[test]
    fn max_mean_sorts_as_many_values_as_it_omits() {
        let mut side = Extremes {
            always: (0..1_000).map(|x| f64::from(x * 387 % 1_000)).collect(),
            ..Extremes::default()
        };
        side.prepare();
        for missing in [0_u32, 1, 15, 16, 3, 200, 999, 5_000] {
            let expected = f64::from(missing.min(999) + 999) / 2.0;
            let mean = side.max_mean(u64::from(missing), 0);
            assert!((mean - expected).abs() < 1e-9, "{missing}: {mean}");
        }
    }

    #[test]
    fn recent_member_is_optional_and_stable_member_is_required() {
        let past = VecDeque::from([vec![1.0, 3.0, 9.0], vec![5.0, 3.0, 9.0]]);
        let of = |seated_s, gone_s| Participation {
            member_s: seated_s,
            gone_s,
            here: true,
            misreports: false,
        };
        let parts = vec![of(Some(9), 0), of(Some(1), 0), of(None, 7)];
        let mut oracle = Oracle::new(&past, parts);
        assert_eq!(oracle.count(1, 0, 0), (2.0, 2.0));
        assert_eq!(oracle.count(2, 0, 0), (1.0, 2.0));
        assert_eq!(oracle.count(2, 1, 3), (0.0, 5.0));
        assert_eq!(oracle.mean(1, 0, 0), (4.0, 4.0));
        assert_eq!(oracle.mean(2, 0, 0), (1.0, 5.0));
    }

    #[test]
    fn allows_partitioned_nodes_missing_and_misreports_within_range() {
        let past = VecDeque::from([vec![2.0; 3]]);
        let of = |here, is_misreporter| Participation {
            member_s: Some(9),
            gone_s: 0,
            here,
            misreports: is_misreporter,
        };
        let sides = vec![of(true, false), of(true, false), of(false, false)];
        assert_eq!(Oracle::new(&past, sides).count(1, 0, 0), (2.0, 3.0));
        let lying = vec![of(true, false), of(true, false), of(true, true)];
        let mut oracle = Oracle::new(&past, lying);
        assert_eq!(oracle.count(1, 0, 0), (3.0, 3.0));
        let (min, most) = oracle.mean(1, 0, 0);
        assert!((min - 4.0 / 3.0).abs() < 1e-9, "{min}");
        assert!((most - 104.0 / 3.0).abs() < 1e-9, "{most}");
    }
}
