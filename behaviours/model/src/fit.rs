//! Fits a coordinate to several round-trip times at once.
//!
//! Vivaldi's single steps need many more samples than a joining node measures. Here, a few
//! Gauss-Newton steps minimise the sum of squared relative errors. Samples are weighted by the
//! peer's confidence, and outliers count less (Huber). The fit starts from both the current
//! position and the nearest peer, because either may lead to a local minimum.
//!
//! The height is regularised towards the peers' heights. A node that measured in only one direction
//! cannot distinguish distance from height. It would otherwise end up high above those peers and
//! far from its true neighbours.
//!
//! Co-located peers are ignored, because they carry no information about the location.
//!
//! Weaknesses: if the peers are collinear, the node's side is a guess. Peers report their own
//! error, so a nearby dishonest peer outweighs many distant ones, especially along an axis on which
//! those do not differ.
//!
//! Source: Ng and Zhang 2002, "GNP", which fits to landmarks; Huber 1964, "Robust estimation of a
//! location parameter". The height regularisation is specific to Opus.

use crate::coordinate::{Coordinate, DIMENSIONS, ERROR_MAX, STEP_MS_MAX, narrowed, unit};

/// Steps from the current position. 3 suffice, because the next sample continues from the result.
const STEPS: usize = 3;

/// Steps from the nearest peer, which is a cold start.
const RESTART_STEPS: usize = 5;

/// The restart wins only if it reduces the error by this factor, which prevents oscillation.
const BETTER: f64 = 0.9;

/// Step lengths tried in the backtracking line search, each half the previous one. Full steps
/// overshoot far from the optimum.
const LENGTHS: usize = 4;

/// Added to a peer's reported error, to account for jitter.
const JITTER: f64 = 0.05;

/// Huber threshold, in multiples of the peer's own error.
const OUTLIER: f64 = 2.0;

/// Peers nearer than this, milliseconds, are ignored if enough other samples exist. Two nodes
/// behind one access link are nearer to each other than their heights allow.
const NEAR_MS: f64 = 2.0;

/// Minimum RTT used to normalise errors, milliseconds. Shorter samples would otherwise dominate.
const FLOOR_MS: f64 = 5.0;

/// Damping of a node with error 1: a tenth of the weight of a 20 ms sample.
const DAMPING: f64 = 0.1 / (20.0 * 20.0);

/// Fraction of the mean diagonal added to each diagonal entry, which keeps the system regular.
const RIDGE: f64 = 1e-3;

/// Pseudo-samples with error 1 added to the error estimate, because few samples always fit.
const PRIOR_SAMPLES: f64 = 2.0;

/// Unknowns: the point and the height.
const UNKNOWNS: usize = DIMENSIONS + 1;

/// The normal equations, the right side last.
type Equations = [[f64; UNKNOWNS + 1]; UNKNOWNS];

/// The input of a fit: peer coordinates with RTTs in milliseconds.
struct Samples<'a> {
    all: &'a [(Coordinate, f64)],
    /// Direction in which to move away from a peer at the same point.
    direction: [f32; DIMENSIONS],
    /// Prior mean and spread of the height, milliseconds.
    height: (f64, f64),
}

impl Coordinate {
    /// Fits the coordinate to `samples`, each a peer's coordinate and an RTT in milliseconds.
    /// Ignores RTTs that are not positive and finite; without valid samples, the coordinate is
    /// unchanged. Each step moves at most [`STEP_MS_MAX`] per axis, starting from the current
    /// position or the nearest peer.
    ///
    /// `direction` breaks the tie if both stand on the same point; it should be random, need not
    /// have length one, and is otherwise unused.
    #[must_use]
    pub fn fitted(&self, samples: &[(Self, f64)], direction: [f32; DIMENSIONS]) -> Self {
        let mut all = samples.to_vec();
        all.retain(|(_, rtt_ms)| rtt_ms.is_finite() && *rtt_ms > 0.0);
        let is_apart = |(_, rtt_ms): &(Self, f64)| *rtt_ms >= NEAR_MS;
        if all.iter().filter(|it| is_apart(it)).count() >= UNKNOWNS {
            all.retain(is_apart);
        }
        // Prefer peers that have a position of their own.
        let rank = |(peer, rtt_ms): &(Self, f64)| (peer.error() >= ERROR_MAX, *rtt_ms);
        let nearer = |one: &&(Self, f64), other: &&(Self, f64)| {
            let (one, other) = (rank(one), rank(other));
            one.0.cmp(&other.0).then(one.1.total_cmp(&other.1))
        };
        let Some((nearest, least_ms)) = all.iter().min_by(nearer) else {
            return *self;
        };
        let usual_ms = mean(&all, |peer, _| f64::from(peer.height_ms()));
        let samples = Samples {
            all: &all,
            direction,
            height: (usual_ms, usual_ms + least_ms / 4.0),
        };
        let sure = f64::from(self.error());
        let stayed = samples.walk(*self, STEPS, DAMPING / (sure * sure));
        let restarted = samples.walk(*nearest, RESTART_STEPS, 0.0);
        let (error, restarted_error) = (samples.misfit(&stayed), samples.misfit(&restarted));
        let (at, error) = if restarted_error < error * BETTER {
            (restarted, restarted_error)
        } else {
            (stayed, error)
        };
        let count = all.len() as f64;
        let error = (error * count + PRIOR_SAMPLES) / (count + PRIOR_SAMPLES);
        Self::clamped(at.position_ms(), at.height_ms(), narrowed(error))
    }
}

impl Samples<'_> {
    /// Takes `steps` steps from `start`, with the damping `damping`.
    fn walk(&self, start: Coordinate, steps: usize, damping: f64) -> Coordinate {
        let mut at = (start, self.cost(&start));
        for _ in 0..steps {
            // A step that fails would fail again from the same point.
            let Some(next) = self.step(at, damping) else {
                break;
            };
            at = next;
        }
        at.0
    }

    /// One Gauss-Newton step with line search, from a coordinate with its cost to one with a lower
    /// cost.
    fn step(&self, (at, before): (Coordinate, f64), damping: f64) -> Option<(Coordinate, f64)> {
        let step = solved(self.equations(&at, damping))?;
        let mut step = step.map(|ms| ms.clamp(-STEP_MS_MAX, STEP_MS_MAX));
        for _ in 0..LENGTHS {
            let next = moved(&at, step);
            let cost = self.cost(&next);
            if cost < before {
                return Some((next, cost));
            }
            step = step.map(|ms| ms / 2.0);
        }
        None
    }

    /// The objective: the Huber loss plus the height regularisation.
    fn cost(&self, at: &Coordinate) -> f64 {
        let (usual_ms, spread_ms) = self.height;
        let tall = (f64::from(at.height_ms()) - usual_ms) / spread_ms;
        let apart = self.all.iter().map(|(peer, rtt_ms)| {
            let uncertainty = uncertainty(peer);
            let off = (rtt_ms - at.estimate_ms(peer)).abs() / rtt_ms.max(FLOOR_MS) / uncertainty;
            if off > OUTLIER {
                OUTLIER * (2.0 * off - OUTLIER)
            } else {
                off * off
            }
        });
        tall * tall + apart.sum::<f64>()
    }

    fn equations(&self, at: &Coordinate, damping: f64) -> Equations {
        let mut equations: Equations = [[0.0; UNKNOWNS + 1]; UNKNOWNS];
        for (peer, rtt_ms) in self.all {
            let (away, distance) = at.away_from(peer);
            let away = if distance > 0.0 {
                away
            } else {
                unit(self.direction)
            };
            let off = rtt_ms - at.estimate_ms(peer);
            let weight = weight(peer, off, *rtt_ms);
            let mut slopes = [1.0; UNKNOWNS];
            slopes[..DIMENSIONS].copy_from_slice(&away);
            for (row, slope) in equations.iter_mut().zip(slopes) {
                for (cell, other) in row.iter_mut().zip(slopes) {
                    *cell += weight * slope * other;
                }
                row[UNKNOWNS] += weight * slope * off;
            }
        }
        let (usual_ms, spread_ms) = self.height;
        let pull = 1.0 / (spread_ms * spread_ms);
        let tall = &mut equations[DIMENSIONS];
        tall[DIMENSIONS] += pull;
        tall[UNKNOWNS] += pull * (usual_ms - f64::from(at.height_ms()));
        let trace: f64 = (0..UNKNOWNS).map(|row| equations[row][row]).sum();
        for (row, cells) in equations.iter_mut().enumerate() {
            cells[row] += damping + trace / UNKNOWNS as f64 * RIDGE;
        }
        equations
    }

    /// The mean relative error.
    fn misfit(&self, at: &Coordinate) -> f64 {
        mean(self.all, |peer, rtt_ms| {
            ((at.estimate_ms(peer) - rtt_ms).abs() / rtt_ms.max(FLOOR_MS)).min(1.0)
        })
    }
}

fn moved(at: &Coordinate, step: [f64; UNKNOWNS]) -> Coordinate {
    let mut point = at.position_ms();
    for (x, step) in point.iter_mut().zip(step) {
        *x = narrowed(f64::from(*x) + step);
    }
    let height = f64::from(at.height_ms()) + step[DIMENSIONS];
    Coordinate::clamped(point, narrowed(height), at.error())
}

/// The mean of `of`, weighted by the peers' confidence.
fn mean(samples: &[(Coordinate, f64)], of: impl Fn(&Coordinate, f64) -> f64) -> f64 {
    let (mut sum, mut weights) = (0.0, 0.0);
    for (peer, rtt_ms) in samples {
        let weight = 1.0 / (uncertainty(peer) * uncertainty(peer));
        sum += weight * of(peer, *rtt_ms);
        weights += weight;
    }
    sum / weights
}

/// Expected relative error of an estimate to `peer`.
fn uncertainty(peer: &Coordinate) -> f64 {
    f64::from(peer.error()) + JITTER
}

fn weight(peer: &Coordinate, off_ms: f64, rtt_ms: f64) -> f64 {
    let scale_ms = rtt_ms.max(FLOOR_MS);
    let (uncertainty, relative) = (uncertainty(peer), off_ms.abs() / scale_ms);
    let full = 1.0 / (uncertainty * uncertainty * scale_ms * scale_ms);
    full * (OUTLIER * uncertainty / relative).min(1.0)
}

/// Gauss-Jordan elimination with partial pivoting. Returns `None` for a singular system.
fn solved(mut rows: Equations) -> Option<[f64; UNKNOWNS]> {
    for column in 0..UNKNOWNS {
        let size = |row: &usize| rows[*row][column].abs();
        let largest = (column..UNKNOWNS).max_by(|one, other| size(one).total_cmp(&size(other)))?;
        rows.swap(column, largest);
        let pivot = rows[column];
        for (_, row) in rows.iter_mut().enumerate().filter(|(at, _)| *at != column) {
            let factor = row[column] / pivot[column];
            for (cell, above) in row.iter_mut().zip(pivot) {
                *cell -= factor * above;
            }
        }
    }
    let solution: [f64; UNKNOWNS] = std::array::from_fn(|at| rows[at][UNKNOWNS] / rows[at][at]);
    // A zero pivot produces NaN or infinity.
    solution.iter().all(|x| x.is_finite()).then_some(solution)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rand::{RngExt, SeedableRng, rngs::ChaCha12Rng};

    use super::*;

    /// Several new, co-located nodes measure each other and some well-placed peers.
    #[test]
    fn co_located_nodes_do_not_pin_each_other() {
        for count in [2, 3, 5] {
            for apart_ms in [0.05, 0.2, 1.0] {
                let at = [80.0, 70.0];
                let anchors = from(at, 10.0, &AROUND);
                let mut room = vec![Coordinate::default(); count];
                for round in 0..30 {
                    for node in 0..count {
                        let others = room.iter().enumerate().filter(|(other, _)| *other != node);
                        let others = others.map(|(_, other)| (*other, apart_ms));
                        let samples: Vec<_> = anchors.iter().copied().chain(others).collect();
                        let turn = [0.3, 0.2 + node as f32, 0.1 * round as f32];
                        room[node] = room[node].fitted(&samples, turn);
                    }
                }
                let worst = room.iter().map(|node| off_ms(node, at)).fold(0.0, f32::max);
                assert!(
                    worst < 20.0,
                    "{count} nodes {apart_ms} ms apart: {worst} ms off"
                );
            }
        }
    }

    /// Samples from the point `at` to confident peers in a plane.
    fn from(at: [f32; 2], height_ms: f32, peers: &[[f32; 2]]) -> Vec<(Coordinate, f64)> {
        let place = |[x, y]: [f32; 2], height| Coordinate::clamped([x, y, 0.0], height, 0.05);
        let truth = place(at, height_ms);
        let peers = peers.iter().map(|peer| place(*peer, 8.0));
        peers.map(|peer| (peer, truth.estimate_ms(&peer))).collect()
    }

    fn off_ms(fitted: &Coordinate, at: [f32; 2]) -> f32 {
        let [x, y, z] = fitted.position_ms();
        let (x, y) = (x - at[0], y - at[1]);
        (x * x + y * y + z * z).sqrt()
    }

    const AROUND: [[f32; 2]; 6] = [
        [0.0, 0.0],
        [150.0, 10.0],
        [140.0, 120.0],
        [20.0, 140.0],
        [70.0, 30.0],
        [60.0, 90.0],
    ];

    #[test]
    fn surrounding_peers_locate_a_new_node() {
        let mut rng = ChaCha12Rng::seed_from_u64(3);
        for _ in 0..100 {
            let at = std::array::from_fn(|_| rng.random_range(10.0..130.0));
            let samples = from(at, 12.0, &AROUND);
            let mut fitted = Coordinate::default();
            for _ in 0..4 {
                fitted = fitted.fitted(&samples, [0.3, 0.2, 0.1]);
            }
            // Check the estimates against peers that were not used for the fit.
            let others = [[30.0, 60.0], [110.0, 20.0], [90.0, 120.0], [10.0, 100.0]];
            let others = from(at, 12.0, &others);
            let off = others
                .iter()
                .map(|(peer, ms)| (fitted.estimate_ms(peer) - ms).abs());
            let mean = off.sum::<f64>() / others.len() as f64;
            assert!(mean < 5.0, "{at:?}: {mean} ms off, {fitted:?}");
        }
    }

    #[test]
    fn one_sided_samples_do_not_inflate_the_height() {
        let peers = [[100.0, 0.0], [104.0, 3.0], [97.0, 5.0], [102.0, -6.0]];
        let samples = from([0.0, 0.0], 10.0, &peers);
        let fitted = Coordinate::default().fitted(&samples, [0.3, 0.2, 0.1]);
        assert!(fitted.height_ms() < 30.0, "{fitted:?}");
        assert!(off_ms(&fitted, [100.0, 0.0]) > 80.0, "{fitted:?}");
    }

    #[test]
    fn one_misplaced_peer_of_seven_has_limited_effect() {
        let at = [80.0, 70.0];
        let mut samples = from(at, 10.0, &AROUND);
        samples.push((Coordinate::clamped([200.0, 160.0, 0.0], 8.0, 0.05), 60.0));
        let mut fitted = Coordinate::default();
        for _ in 0..4 {
            fitted = fitted.fitted(&samples, [0.3, 0.2, 0.1]);
        }
        // The extra peer is 150 ms away from a position that would explain its RTT.
        assert!(off_ms(&fitted, at) < 45.0, "{fitted:?}");
    }

    #[test]
    fn few_samples_leave_a_high_error() {
        let samples = from([80.0, 70.0], 10.0, &AROUND);
        let error = |count: usize| {
            let fitted = Coordinate::default().fitted(&samples[..count], [0.3, 0.2, 0.1]);
            fitted.error()
        };
        assert!(
            error(1) > 0.6 && error(6) < 0.4,
            "{} {}",
            error(1),
            error(6)
        );
    }

    fn anything() -> impl Strategy<Value = Coordinate> {
        let point = prop::array::uniform3(any::<f32>());
        (point, any::<f32>(), any::<f32>())
            .prop_map(|(position, height, error)| Coordinate::clamped(position, height, error))
    }

    proptest! {
        #[test]
        fn fit_stays_within_limits_for_any_samples(
            own in anything(),
            samples in prop::collection::vec(
                (anything(), prop_oneof![0.001..60_000.0, any::<f64>()]),
                0..8,
            ),
            direction in prop::array::uniform3(any::<f32>()),
        ) {
            let after = own.fitted(&samples, direction);
            let again = Coordinate::clamped(after.position_ms(), after.height_ms(), after.error());
            prop_assert_eq!(after, again);
            prop_assert!(after.estimate_ms(&own).is_finite());
        }
    }
}
