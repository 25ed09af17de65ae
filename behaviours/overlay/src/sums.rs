//! Totals over a branch of the tree, and their encoding.

use opus_core::{
    Malformed,
    pack::{Pack, Reader, Writer},
};

use crate::{price::COST_US_MAX, spanner::MeshSums, wire::COVERED_MAX};

/// A tree counts as converged if fewer than one member in 20 switched parents in the last minute.
/// In a run with 1,000 members, the floor was still above the exact bound at a rate of 12 %.
const CONVERGED_DIVISOR: u64 = 20;

/// Totals for a branch of the tree, aggregated by heartbeats.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BranchSums {
    /// Members in the branch.
    pub covered: u32,
    /// Sum of the edge costs, in microseconds. Without prices, an edge costs its RTT.
    pub cost_us: u64,
    /// Upper bound on the possible saving: the cost minus [`BranchSums::floor_us`].
    pub excess_us: u64,
    /// Largest relative delay penalty (RDP), in thousandths.
    pub rdp_max_milli: u32,
    /// Sum of the RDPs, in thousandths. Divide by `attached` for the mean.
    pub rdp_sum_milli: u64,
    /// Members with a parent.
    pub attached: u32,
    /// Members over their delay bound.
    pub violators: u32,
    /// Parent switches in the last minute.
    pub moves: u32,
    /// Measurements requested in the last minute.
    pub probes: u32,
    /// Age of the oldest contribution, in milliseconds.
    pub age_ms: u32,
    /// Totals for the edges of a spanner. The other fields describe the underlying tree.
    pub mesh: Option<MeshSums>,
}

impl BranchSums {
    /// Estimated lower bound on the cost of any tree within the delay bound, in microseconds.
    pub const fn floor_us(&self) -> u64 {
        self.cost_us.saturating_sub(self.excess_us)
    }

    /// The cost divided by the floor, in thousandths: an estimated limit on the ratio to the
    /// optimum.
    ///
    /// `None` without edges, and until the tree has converged, because the floor is too high then.
    pub fn times_milli(&self) -> Option<u64> {
        let converged = u64::from(self.moves) * CONVERGED_DIVISOR < u64::from(self.covered);
        let floor_us = self.floor_us();
        (converged && floor_us > 0).then(|| self.cost_us.saturating_mul(1_000).div_ceil(floor_us))
    }

    /// Adds the totals of a child's branch, which arrived `waited_ms` ago.
    pub(crate) fn add(&mut self, branch: &Self, waited_ms: u32) {
        self.covered = self.covered.saturating_add(branch.covered);
        self.cost_us = self.cost_us.saturating_add(branch.cost_us);
        self.excess_us = self.excess_us.saturating_add(branch.excess_us);
        self.rdp_max_milli = self.rdp_max_milli.max(branch.rdp_max_milli);
        self.rdp_sum_milli = self.rdp_sum_milli.saturating_add(branch.rdp_sum_milli);
        self.attached = self.attached.saturating_add(branch.attached);
        self.violators = self.violators.saturating_add(branch.violators);
        self.moves = self.moves.saturating_add(branch.moves);
        self.probes = self.probes.saturating_add(branch.probes);
        self.age_ms = self.age_ms.max(branch.age_ms.saturating_add(waited_ms));
        if let (Some(mesh), Some(branch)) = (&mut self.mesh, &branch.mesh) {
            mesh.add(branch);
        }
    }

    /// Clamps the values to the ranges that a message allows.
    pub(crate) fn clamp(&mut self) {
        const RDP_MILLI_MAX: u32 = 1_000_000;
        /// 100 events per member and second.
        const MINUTE_MAX: u32 = 6_000;
        self.covered = self.covered.min(COVERED_MAX);
        self.attached = self.attached.min(self.covered);
        self.violators = self.violators.min(self.covered);
        let covered = u64::from(self.covered);
        self.cost_us = self.cost_us.min(covered * u64::from(COST_US_MAX));
        self.excess_us = self.excess_us.min(self.cost_us);
        let events_max = self.covered.saturating_mul(MINUTE_MAX);
        self.moves = self.moves.min(events_max);
        self.probes = self.probes.min(events_max);
        self.rdp_max_milli = self.rdp_max_milli.min(RDP_MILLI_MAX);
        self.rdp_sum_milli = self.rdp_sum_milli.min(covered * u64::from(RDP_MILLI_MAX));
        self.age_ms = self.age_ms.min(86_400_000);
        if let Some(mesh) = &mut self.mesh {
            mesh.clamp(self.covered);
        }
    }
}

/// Heartbeats are the most frequent messages. Packed, the ten numbers take about 20 bytes instead
/// of
/// 200. The mesh totals come last, and take no space in a LAST tree.
impl Pack for BranchSums {
    fn pack(&self, to: &mut Writer) {
        let Self {
            covered,
            cost_us,
            excess_us,
            rdp_max_milli,
            rdp_sum_milli,
            attached,
            violators,
            moves,
            probes,
            age_ms,
            mesh,
        } = *self;
        for number in [covered, attached, violators, rdp_max_milli] {
            to.varint(number.into());
        }
        for number in [cost_us, excess_us, rdp_sum_milli] {
            to.varint(number);
        }
        for number in [moves, probes, age_ms] {
            to.varint(number.into());
        }
        if let Some(mesh) = mesh {
            mesh.pack(to);
        }
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let mut small = || u32::unpack(from);
        let (covered, attached) = (small()?, small()?);
        let (violators, rdp_max_milli) = (small()?, small()?);
        let mut large = || u64::unpack(from);
        let (cost_us, excess_us, rdp_sum_milli) = (large()?, large()?, large()?);
        let mut small = || u32::unpack(from);
        Ok(Self {
            covered,
            attached,
            violators,
            rdp_max_milli,
            cost_us,
            excess_us,
            rdp_sum_milli,
            moves: small()?,
            probes: small()?,
            age_ms: small()?,
            mesh: (from.left() > 0)
                .then(|| MeshSums::unpack(from))
                .transpose()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use opus_core::pack::{from_bytes, to_bytes};

    use super::*;

    #[test]
    fn reports_ratio_to_optimum_only_after_convergence() {
        let mut sums = BranchSums {
            covered: 200,
            cost_us: 1_200,
            excess_us: 200,
            moves: 9,
            ..BranchSums::default()
        };
        assert_eq!(sums.times_milli(), Some(1_200));
        sums.moves = 10;
        assert_eq!(sums.times_milli(), None);
        assert_eq!(BranchSums::default().times_milli(), None);
    }

    #[test]
    fn leaf_sums_round_trip_in_few_bytes() {
        let sums = BranchSums {
            covered: 1,
            cost_us: 23_456,
            excess_us: 0,
            rdp_max_milli: 1_234,
            rdp_sum_milli: 1_234,
            attached: 1,
            violators: 0,
            moves: 1,
            probes: 2,
            age_ms: 0,
            mesh: None,
        };
        let bytes = to_bytes(&sums);
        assert!(bytes.len() <= 16, "{} bytes", bytes.len());
        assert_eq!(from_bytes::<BranchSums>(&bytes), Ok(sums));
        let mesh = Some(MeshSums {
            edges: 2,
            cost_us: 23_456,
            degree_max: 3,
            pairs: 70,
            late: 0,
            stretch_max_milli: 1_990,
        });
        let sums = BranchSums { mesh, ..sums };
        let bytes = to_bytes(&sums);
        assert!(bytes.len() <= 25, "{} bytes", bytes.len());
        assert_eq!(from_bytes::<BranchSums>(&bytes), Ok(sums));
    }

    #[test]
    fn rejects_truncated_or_overlong_sums() {
        let bytes = to_bytes(&BranchSums::default());
        assert!(from_bytes::<BranchSums>(&bytes[1..]).is_err());
        assert!(from_bytes::<BranchSums>(&[bytes, vec![0]].concat()).is_err());
        assert!(from_bytes::<BranchSums>(&[0xff; 40]).is_err());
    }
}
