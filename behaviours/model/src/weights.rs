//! Edge delays and costs, as two matrices or one for both.

use thiserror::Error;

use crate::matrix::Matrix;

/// The delays that bound an overlay, and the costs that it should keep low, over the same nodes.
///
/// Every function that takes one also takes a `&Matrix`, which is then both.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Weights<'a> {
    /// Round-trip times, milliseconds. Used only for bounds.
    delay: &'a Matrix,
    /// Link costs, in any unit. Used only for objectives.
    cost: &'a Matrix,
}

/// The delay and cost matrices differ in size.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("costs of {costs} nodes where the delays are of {delays}")]
pub struct SizeMismatch {
    /// Size of the delay matrix.
    pub delays: usize,
    /// Size of the cost matrix.
    pub costs: usize,
}

impl<'a> Weights<'a> {
    /// Delays in milliseconds of round trip and costs in any unit, each of the same `n` nodes.
    ///
    /// Errors: [`SizeMismatch`]. Source: Opus 3.1: link costs are arbitrary.
    pub const fn new(delay: &'a Matrix, cost: &'a Matrix) -> Result<Self, SizeMismatch> {
        if delay.len() == cost.len() {
            Ok(Self { delay, cost })
        } else {
            Err(SizeMismatch {
                delays: delay.len(),
                costs: cost.len(),
            })
        }
    }

    /// Round-trip times, milliseconds.
    pub const fn delay(self) -> &'a Matrix {
        self.delay
    }

    /// Costs of links.
    pub const fn cost(self) -> &'a Matrix {
        self.cost
    }

    /// Number of nodes; at least 2.
    #[expect(
        clippy::len_without_is_empty,
        reason = "a matrix has at least two rows"
    )]
    pub const fn len(self) -> usize {
        self.delay.len()
    }
}

impl<'a> From<&'a Matrix> for Weights<'a> {
    fn from(both: &'a Matrix) -> Self {
        Self {
            delay: both,
            cost: both,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_and_costs_are_of_the_same_nodes() {
        let two = Matrix::parse("0 1\n1 0").unwrap();
        let three = Matrix::parse("0 1 2\n1 0 3\n2 3 0").unwrap();
        let other = SizeMismatch {
            delays: 2,
            costs: 3,
        };
        assert_eq!(Weights::new(&two, &three), Err(other));
        assert_eq!(Weights::new(&two, &two), Ok(Weights::from(&two)));
    }
}
