//! Evaluates the spanner that members report against the true delays.

use opus_model::{Graph, Matrix, shortest_paths};

/// Additive slack on top of the stretch factor, as specified by `opus_overlay`.
pub const DELTA_MS: f64 = 5.0;
/// Relative tolerance on path lengths, because delays are measured in whole microseconds.
const TOLERANCE: f64 = 1e-3;

/// Edges of an undirected graph, each once, the lower end first.
pub type Edges = [(usize, usize)];

/// Stretch statistics over pairs of members.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct StretchStats {
    /// Pairs checked.
    pub all: usize,
    /// Pairs whose path exceeds `k` times their delay plus [`DELTA_MS`].
    pub over: usize,
    /// Members that the first one does not reach.
    pub unreached: usize,
    /// Maximum stretch over the connected pairs.
    pub stretch_max: f64,
    /// Mean stretch over the connected pairs.
    pub stretch_mean: f64,
}

/// Returns the edges that both ends report. `claims` lists the neighbours of each node.
pub fn edges(claims: &[Vec<usize>]) -> Vec<(usize, usize)> {
    let both = |&(low, high): &(usize, usize)| {
        low < high && claims.get(high).is_some_and(|back| back.contains(&low))
    };
    claims
        .iter()
        .enumerate()
        .flat_map(|(node, others)| others.iter().map(move |&other| (node, other)))
        .filter(both)
        .collect()
}

/// Sum of the delays of all edges, milliseconds of round trip.
pub fn cost_ms(matrix: &Matrix, edges: &Edges) -> f64 {
    edges.iter().map(|&(u, v)| matrix.rtt_ms(u, v)).sum()
}

/// Returns the degree of each node.
pub fn degrees(edges: &Edges) -> Vec<usize> {
    let nodes = edges.iter().map(|&(_, high)| high + 1).max().unwrap_or(0);
    let mut degrees = vec![0; nodes];
    for &(u, v) in edges {
        degrees[u] += 1;
        degrees[v] += 1;
    }
    degrees
}

impl StretchStats {
    /// Measures the stretch from every `step`th member to all other members.
    pub fn of(matrix: &Matrix, edges: &Edges, members: &[usize], k: f64, step: usize) -> Self {
        let links: Vec<_> = edges
            .iter()
            .map(|&(u, v)| (u, v, matrix.rtt_ms(u, v)))
            .collect();
        let graph = Graph::new(matrix.len(), &links).expect("a matrix has positive delays");
        let mut pairs = Self::default();
        let mut reached = 0;
        for (number, &from) in members.iter().step_by(step.max(1)).enumerate() {
            let distances = shortest_paths(&graph, from);
            for &to in members.iter().filter(|&&to| to != from) {
                let direct = matrix.rtt_ms(from, to);
                let allowed = (k * direct + DELTA_MS) * (1.0 + TOLERANCE);
                pairs.all += 1;
                pairs.over += usize::from(distances[to] > allowed);
                if distances[to].is_finite() {
                    reached += 1;
                    pairs.stretch_max = pairs.stretch_max.max(distances[to] / direct);
                    pairs.stretch_mean += distances[to] / direct;
                } else if number == 0 {
                    pairs.unreached += 1;
                }
            }
        }
        pairs.stretch_mean /= f64::from(u32::try_from(reached.max(1)).unwrap_or(u32::MAX));
        pairs
    }

    /// Fraction of pairs within the bound.
    pub fn within(&self) -> f64 {
        1.0 - self.over as f64 / self.all.max(1) as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matrix() -> Matrix {
        Matrix::parse("0 10 20 22\n10 0 11 14\n20 11 0 5\n22 14 5 0").unwrap()
    }

    #[test]
    fn measures_cost_stretch_and_degrees_of_a_path() {
        let edges = [(0, 1), (1, 2), (2, 3)];
        assert!((cost_ms(&matrix(), &edges) - 26.0).abs() < 1e-9);
        let pairs = StretchStats::of(&matrix(), &edges, &[0, 1, 2, 3], 1.5, 1);
        assert!((pairs.stretch_max - 26.0 / 22.0).abs() < 1e-9);
        assert_eq!((pairs.all, pairs.over, pairs.unreached), (12, 0, 0));
        assert_eq!(degrees(&edges), [1, 2, 2, 1]);
    }

    #[test]
    fn an_edge_counts_if_both_ends_claim_it() {
        let claims = [vec![1, 2], vec![0], vec![]];
        assert_eq!(edges(&claims), [(0, 1)]);
        let pairs = StretchStats::of(&matrix(), &[(0, 1)], &[0, 1, 2], 2.0, 1);
        assert_eq!((pairs.over, pairs.unreached), (4, 1));
        assert!((pairs.within() - 1.0 / 3.0).abs() < 1e-9);
    }
}
