//! Certificates as they are added up on their way to the top, and what comes back.

use opus_core::{
    Malformed,
    pack::{Pack, Reader, Writer},
    packed,
};

use crate::exchange::wire::RATES;

/// How far the allotment is from the best at most, over all cells.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Verdict {
    /// Which epoch.
    pub epoch: u64,
    /// What all slots are worth a second, less delay and reserves.
    pub utility: f64,
    /// What no allotment exceeds.
    pub bound: f64,
    /// Cells that are in both sums.
    pub cells: u32,
    /// Cells that there are.
    pub of: u32,
}

packed!(Verdict {
    epoch,
    utility,
    bound,
    cells,
    of
});

impl Verdict {
    /// The largest distance to the best, as a share of it. `None`: not all cells are in it.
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

/// The parts of a certificate that one cluster adds up.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Sums {
    /// Which epoch.
    pub epoch: u64,
    /// See [`crate::exchange::Certificate`].
    pub utility: f64,
    /// At each of the epoch's prices.
    pub bounds: [f64; RATES],
    /// Cells in the sums.
    pub cells: u32,
    /// Cells in the cluster.
    pub of: u32,
}

impl Pack for Sums {
    fn pack(&self, to: &mut Writer) {
        self.epoch.pack(to);
        self.utility.pack(to);
        for bound in &self.bounds {
            bound.pack(to);
        }
        self.cells.pack(to);
        self.of.pack(to);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let (epoch, utility) = Pack::unpack(from)?;
        let mut bounds = [0.0; RATES];
        for bound in &mut bounds {
            *bound = f64::unpack(from)?;
        }
        let (cells, of) = Pack::unpack(from)?;
        Ok(Self {
            epoch,
            utility,
            bounds,
            cells,
            of,
        })
    }
}

impl Sums {
    /// Nothing is traded: neither is anything worth anything, nor can it become so at these prices.
    pub(in crate::cell) fn is_idle(&self) -> bool {
        self.utility == 0.0 && self.bounds.iter().all(|bound| *bound == 0.0)
    }

    /// Whether it says something of `epoch`: what was idle is so until it says otherwise.
    pub(in crate::cell) fn is_of(&self, epoch: u64) -> bool {
        self.epoch == epoch || (self.epoch < epoch && self.is_idle())
    }
}
