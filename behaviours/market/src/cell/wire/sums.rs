//! Certificate sums, which travel to the root hub, and the optimality gap that it returns.

use opus_core::packed;
use opus_model::money::value;

use crate::exchange::{Certificate, wire::RATES};

/// A bound on the distance between the global allotment and the optimum.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct OptimalityGap {
    /// The epoch of the certificate.
    pub epoch: u64,
    /// The value per second of all slots, minus delay costs and reserves.
    pub utility: f64,
    /// Upper bound of the utility of any allotment.
    pub bound: f64,
    /// Number of cells that both sums cover.
    pub cells: u32,
    /// Total number of cells.
    pub of: u32,
}

packed!(OptimalityGap {
    epoch,
    utility,
    bound,
    cells,
    of
});

impl OptimalityGap {
    /// The maximum distance to the optimum as a fraction of the bound. `None` if some cells are
    /// missing.
    pub fn gap(&self) -> Option<f64> {
        let whole = self.cells == self.of;
        let gap = if self.bound > 0.0 {
            (1.0 - self.utility / self.bound).max(0.0)
        } else {
            0.0
        };
        whole.then_some(gap)
    }
}

/// The certificate sums of one cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct CertificateSums {
    /// The epoch of the certificate.
    pub epoch: u64,
    /// See [`crate::exchange::Certificate`].
    pub utility: f64,
    /// The bound at each of the epoch's prices.
    pub bounds: [f64; RATES],
    /// Cells in the sums.
    pub cells: u32,
    /// Cells in the cluster.
    pub of: u32,
}

packed!(CertificateSums {
    epoch,
    utility,
    bounds,
    cells,
    of
});

impl CertificateSums {
    /// The sums of a single cell.
    pub(in crate::cell) fn of_cell(certificate: &Certificate) -> Self {
        Self {
            epoch: certificate.epoch,
            utility: value(certificate.utility),
            bounds: certificate.bounds.map(value),
            cells: 1,
            of: 1,
        }
    }

    /// The optimality gap, if these sums are global. The lowest bound applies.
    pub(in crate::cell) fn gap(&self) -> OptimalityGap {
        OptimalityGap {
            epoch: self.epoch,
            utility: self.utility,
            bound: self.bounds.into_iter().fold(f64::INFINITY, f64::min),
            cells: self.cells,
            of: self.of,
        }
    }

    /// Returns whether the cluster has no utility and could gain none at these prices.
    pub(in crate::cell) fn is_idle(&self) -> bool {
        self.utility == 0.0 && self.bounds.iter().all(|bound| *bound == 0.0)
    }

    /// Returns whether the sums apply to `epoch`. An idle report stays valid until it is replaced.
    pub(in crate::cell) fn covers(&self, epoch: u64) -> bool {
        self.epoch == epoch || (self.epoch < epoch && self.is_idle())
    }
}
