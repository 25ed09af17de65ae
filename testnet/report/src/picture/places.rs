//! Embeds a delay matrix in the plane.
//!
//! Classical scaling finds the two principal axes, and stress majorisation (SMACOF) then refines
//! the positions. Delays are not Euclidean, so [`Places::error`] reports the remaining error.
//!
//! Source: Torgerson 1952, classical scaling; de Leeuw 1977, majorisation.

use opus_model::Matrix;

/// Rounds of power iteration per axis, enough for visual accuracy.
const ROUNDS: usize = 60;
/// Steps of majorisation; more change a picture by less than a pixel.
const STEPS: usize = 40;
/// Above this many nodes, fewer steps run, because each takes quadratic time.
const MANY: usize = 400;

/// Where each row of a matrix is drawn, milliseconds on both axes, about the origin.
#[derive(Clone, Debug)]
pub(super) struct Places {
    pub(super) points: Vec<(f64, f64)>,
    /// Root of the summed squared distance errors, relative to the summed squared delays.
    pub(super) error: f64,
}

impl Places {
    /// Computes positions for the rows of `matrix`, deterministically.
    pub(super) fn of(matrix: &Matrix) -> Self {
        let mut points = scaled(matrix);
        let steps = if matrix.len() > MANY {
            STEPS / 4
        } else {
            STEPS
        };
        for _ in 0..steps {
            points = majorised(matrix, &points);
        }
        let error = error(matrix, &points);
        Self { points, error }
    }

    /// Centres the bounding box on the origin.
    pub(super) fn centred(mut self) -> Self {
        let middle = |along: fn(&(f64, f64)) -> f64| {
            let all = || self.points.iter().map(along);
            f64::midpoint(
                all().fold(f64::INFINITY, f64::min),
                all().fold(f64::NEG_INFINITY, f64::max),
            )
        };
        let (x, y) = (middle(|point| point.0), middle(|point| point.1));
        for point in &mut self.points {
            *point = (point.0 - x, point.1 - y);
        }
        self
    }
}

/// Projects onto the two principal axes of the double-centred squared delays.
fn scaled(matrix: &Matrix) -> Vec<(f64, f64)> {
    let n = matrix.len();
    let square = |u: usize, v: usize| matrix.rtt_ms(u, v) * matrix.rtt_ms(u, v);
    let means: Vec<f64> = (0..n)
        .map(|u| (0..n).map(|v| square(u, v)).sum::<f64>() / n as f64)
        .collect();
    let mean = means.iter().sum::<f64>() / n as f64;
    let centred = |u: usize, v: usize| -0.5 * (square(u, v) - means[u] - means[v] + mean);
    let mut axes: Vec<(Vec<f64>, f64)> = Vec::new();
    for axis in 0..2_usize {
        // Any start vector that is not orthogonal to the axis works.
        let mut vector: Vec<f64> = (0..n)
            .map(|row| ((row * 7 + axis * 3 + 1) % 11) as f64 - 4.9)
            .collect();
        let mut size = 0.0;
        for _ in 0..ROUNDS {
            for (other, _) in &axes {
                let along: f64 = vector.iter().zip(other).map(|(a, b)| a * b).sum();
                vector
                    .iter_mut()
                    .zip(other)
                    .for_each(|(at, by)| *at -= along * by);
            }
            let length = vector.iter().map(|at| at * at).sum::<f64>().sqrt();
            if length < 1e-12 {
                break;
            }
            divide(&mut vector, length);
            let next: Vec<f64> = (0..n)
                .map(|u| (0..n).map(|v| centred(u, v) * vector[v]).sum())
                .collect();
            size = next.iter().zip(&vector).map(|(a, b)| a * b).sum();
            vector = next;
        }
        let length = vector.iter().map(|at| at * at).sum::<f64>().sqrt();
        divide(&mut vector, length.max(1e-12));
        axes.push((vector, size));
    }
    let at = |axis: usize, row: usize| axes[axis].0[row] * axes[axis].1.max(0.0).sqrt();
    (0..n).map(|row| (at(0, row), at(1, row))).collect()
}

fn divide(vector: &mut [f64], by: f64) {
    for at in vector {
        *at /= by;
    }
}

/// Runs one SMACOF step, moving each point to the mean of its ideal positions.
fn majorised(matrix: &Matrix, points: &[(f64, f64)]) -> Vec<(f64, f64)> {
    let n = points.len();
    let moved = |u: usize| {
        let (mut x, mut y) = (0.0, 0.0);
        for v in (0..n).filter(|&v| v != u) {
            let ((ux, uy), (vx, vy)) = (points[u], points[v]);
            let apart = (ux - vx).hypot(uy - vy).max(1e-6);
            let factor = matrix.rtt_ms(u, v) / apart;
            x += vx + (ux - vx) * factor;
            y += vy + (uy - vy) * factor;
        }
        let others = n.saturating_sub(1).max(1) as f64;
        (x / others, y / others)
    };
    (0..n).map(moved).collect()
}

fn error(matrix: &Matrix, points: &[(f64, f64)]) -> f64 {
    let (mut wrong, mut all) = (0.0, 0.0);
    for u in 0..points.len() {
        for v in 0..u {
            let ((ux, uy), (vx, vy)) = (points[u], points[v]);
            let delay = matrix.rtt_ms(u, v);
            wrong += ((ux - vx).hypot(uy - vy) - delay).powi(2);
            all += delay * delay;
        }
    }
    (wrong / all.max(1e-12)).sqrt()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A grid of `side` by `side` points, `step` milliseconds apart.
    fn grid(side: usize, step: f64) -> Matrix {
        let at = |row: usize| ((row % side) as f64 * step, (row / side) as f64 * step * 0.7);
        Matrix::from_fn(side * side, |u, v| {
            let ((ux, uy), (vx, vy)) = (at(u), at(v));
            (ux - vx).hypot(uy - vy)
        })
        .unwrap()
    }

    #[test]
    fn delays_of_a_plane_are_drawn_as_they_are() {
        let matrix = grid(5, 10.0);
        let places = Places::of(&matrix);
        assert!(places.error < 0.01, "{}", places.error);
        let ((ux, uy), (vx, vy)) = (places.points[0], places.points[24]);
        assert!(((ux - vx).hypot(uy - vy) - matrix.rtt_ms(0, 24)).abs() < 0.5);
    }

    #[test]
    fn handles_two_nodes_and_coincident_nodes() {
        let two = Matrix::parse("0 10\n10 0").unwrap();
        let places = Places::of(&two);
        assert!(places.error < 0.01, "{places:?}");
        let near = Matrix::from_fn(6, |_, _| 1.0).unwrap();
        let places = Places::of(&near);
        let finite = |(x, y): &(f64, f64)| x.is_finite() && y.is_finite();
        assert!(places.points.iter().all(finite), "{places:?}");
    }
}
