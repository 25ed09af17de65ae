//! Queries of usage and charges, by application, region or epoch.

use std::collections::BTreeMap;

use opus_config::state::{Frames, StateError};
use opus_core::{
    OverlayId,
    pack::{Few, from_bytes},
};
use opus_market::{
    Region,
    ledger::{Account, Record, RecordBody, Totals},
};

use super::format::KIND;

/// Maximum rows of a result. Overflow: the oldest epochs or the last regions are omitted.
pub const ROWS_MAX: usize = 4_096;

/// A usage query.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    /// Restricts the result to this application.
    pub app: Option<OverlayId>,
    /// First epoch to include, as far as individual epochs are still recorded.
    pub since: Option<u64>,
    /// Grouping of the rows.
    pub by: By,
}

/// Grouping of usage rows, in addition to the application.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum By {
    /// By application only.
    #[default]
    App,
    /// By region of the users.
    Region,
    /// By epoch, as far as individual epochs are still recorded.
    Epoch,
}

/// Usage and charges of one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UsageRow {
    /// The application. `None` for applications whose accounts were merged.
    pub app: Option<OverlayId>,
    /// The region, if grouped by region. `None` for merged accounts.
    pub region: Option<Region>,
    /// The epoch, if grouped by epoch.
    pub epoch: Option<u64>,
    /// Usage and charges.
    pub sums: Totals,
}

/// Epoch, application, region.
type Key = (Option<u64>, Option<OverlayId>, Option<Region>);

/// Collects rows.
#[derive(Debug)]
pub(super) struct UsageTable {
    filter: Filter,
    rows: BTreeMap<Key, Totals>,
}

impl Filter {
    /// Whether the query needs individual epochs.
    pub(super) const fn is_detailed(&self) -> bool {
        self.since.is_some() || matches!(self.by, By::Epoch)
    }
}

impl UsageTable {
    pub(super) const fn new(filter: Filter) -> Self {
        Self {
            filter,
            rows: BTreeMap::new(),
        }
    }

    pub(super) fn add(&mut self, account: &Account, sums: &Totals) {
        let Filter { app, since, by } = self.filter;
        if app.is_some() && app != account.app() || since.is_some_and(|since| sums.epoch < since) {
            return;
        }
        let region = match account {
            Account::Bidder(pair) if by == By::Region => Some(pair.region),
            Account::Bidder(_) | Account::App(_) | Account::Others => None,
        };
        let epoch = (by == By::Epoch).then_some(sums.epoch);
        let row = self.rows.entry((epoch, account.app(), region)).or_default();
        // The books reject totals that overflow, so partial sums cannot overflow.
        *row = row.plus(sums).unwrap_or(*row);
        if self.rows.len() > ROWS_MAX {
            if by == By::Epoch {
                self.rows.pop_first();
            } else {
                self.rows.pop_last();
            }
        }
    }

    /// Adds the entries of a file. A read error is logged and adds nothing.
    pub(super) fn read<B: AsRef<[u8]>>(&mut self, bytes: &Result<B, StateError>) {
        let bytes = match bytes {
            Ok(bytes) => bytes.as_ref(),
            Err(error) => {
                return tracing::warn!(%error, "failed to read the ledger; omitting some epochs");
            }
        };
        for frame in Frames::new(KIND, bytes) {
            let Ok(record) = from_bytes::<Record>(frame) else {
                return;
            };
            if let RecordBody::Used(Few(entries)) = &record.body {
                for entry in entries {
                    self.add(&Account::Bidder(entry.used.bidder), &Totals::of(entry));
                }
            }
        }
    }

    pub(super) fn finish(self) -> Vec<UsageRow> {
        let row = |((epoch, app, region), sums)| UsageRow {
            app,
            region,
            epoch,
            sums,
        };
        self.rows.into_iter().map(row).collect()
    }
}
