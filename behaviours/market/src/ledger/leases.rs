//! Tracks the last charged epoch of each lease, and the leases that have ended.

use std::collections::{BTreeMap, BTreeSet};

use opus_core::{
    Malformed,
    pack::{Few, Pack, Reader, Writer},
};

use super::{LeaseUsage, LedgerError};

/// Leases that may be charged again. Overflow: the least recently charged counts as ended.
const OPEN_MAX: usize = 4_096;
/// Remembered numbers of ended leases. Overflow: all leases up to the lowest number count as ended,
/// unless they are open.
const OVER_MAX: usize = 1_024;

/// The billing state of all leases.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Leases {
    /// The last charged epoch, by lease number.
    open: BTreeMap<u64, u64>,
    over: BTreeSet<u64>,
    /// Leases below this number have ended unless they are open.
    floor: u64,
}

impl Leases {
    /// Checks that `used` may be charged. Errors: [`LedgerError::Ended`], [`LedgerError::Twice`].
    pub(super) fn admit(&self, used: &LeaseUsage) -> Result<(), LedgerError> {
        let (lease, epoch) = (used.lease, used.epoch);
        match self.open.get(&lease) {
            Some(&last) if epoch <= last => Err(LedgerError::Twice { lease, epoch }),
            None if lease < self.floor || self.over.contains(&lease) => {
                Err(LedgerError::Ended(lease))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Records a charge.
    pub(super) fn charged(&mut self, used: &LeaseUsage) {
        if used.ended {
            self.open.remove(&used.lease);
            self.end(used.lease);
            return;
        }
        self.open.insert(used.lease, used.epoch);
        if self.open.len() > OPEN_MAX {
            let oldest = self.open.iter().min_by_key(|(_, epoch)| **epoch);
            if let Some((&lease, _)) = oldest {
                self.open.remove(&lease);
                self.end(lease);
            }
        }
    }

    /// Caps the last charged epoch of all leases at `epoch`.
    pub(super) fn set_back(&mut self, epoch: u64) {
        for last in self.open.values_mut() {
            *last = (*last).min(epoch);
        }
    }

    fn end(&mut self, lease: u64) {
        self.over.insert(lease);
        if self.over.len() > OVER_MAX {
            let lowest = self.over.pop_first().unwrap_or_default();
            self.floor = self.floor.max(lowest.saturating_add(1));
        }
    }
}

impl Pack for Leases {
    fn pack(&self, to: &mut Writer) {
        let open = self.open.iter().map(|(lease, epoch)| (*lease, *epoch));
        Few::<_, OPEN_MAX>(open.collect()).pack(to);
        Few::<_, OVER_MAX>(self.over.iter().copied().collect()).pack(to);
        self.floor.pack(to);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let Few(open) = Few::<(u64, u64), OPEN_MAX>::unpack(from)?;
        let Few(over) = Few::<u64, OVER_MAX>::unpack(from)?;
        if !open.is_sorted_by(|a, b| a.0 < b.0) || !over.is_sorted_by(|a, b| a < b) {
            return Err(Malformed::Invalid("leases out of order"));
        }
        Ok(Self {
            open: open.into_iter().collect(),
            over: over.into_iter().collect(),
            floor: Pack::unpack(from)?,
        })
    }
}
