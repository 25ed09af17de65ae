//! Accounts: the charges and usage of each payer.

use std::collections::BTreeMap;

use opus_core::{
    Malformed, OverlayId,
    pack::{Few, Pack, Reader, Writer},
    packed, packed_enum,
};

use super::{LedgerEntry, LedgerError};
use crate::Bidder;

/// Accounts of bidders. Overflow: the least recently charged is merged into its application's
/// account.
const BIDDERS_MAX: usize = 768;
/// Accounts of whole applications. Overflow: the least recently charged is merged into
/// [`Account::Others`].
const APPS_MAX: usize = 255;
/// Maximum number of accounts per node. Merging accounts keeps the total exact.
pub const ACCOUNTS_MAX: usize = BIDDERS_MAX + APPS_MAX + 1;

/// The payer of a charge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Account {
    /// An application, for users in one region.
    Bidder(Bidder),
    /// An application, for regions whose own accounts were merged.
    App(OverlayId),
    /// Applications whose own accounts were merged.
    Others,
}

/// The charges and usage of an account. An addition that would overflow is rejected.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// Charges before refunds, in millionths.
    pub charged: u64,
    /// Refunds, in millionths.
    pub refunded: u64,
    /// Active slot time, in milliseconds.
    pub slot_ms: u64,
    /// Requests or frames answered.
    pub served: u64,
    /// Requests or frames answered in time.
    pub in_time: u64,
    /// Bytes carried.
    pub bytes: u64,
    /// The latest epoch included.
    pub epoch: u64,
}

packed!(Totals {
    charged,
    refunded,
    slot_ms,
    served,
    in_time,
    bytes,
    epoch
});

/// All accounts of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Accounts(BTreeMap<Account, Totals>);

impl Account {
    /// The application, if it is known.
    pub const fn app(&self) -> Option<OverlayId> {
        match self {
            Self::Bidder(bidder) => Some(bidder.app),
            Self::App(app) => Some(*app),
            Self::Others => None,
        }
    }

    /// The account that this one is merged into on overflow.
    const fn wider(&self) -> Self {
        match self {
            Self::Bidder(bidder) => Self::App(bidder.app),
            Self::App(_) | Self::Others => Self::Others,
        }
    }
}

impl Totals {
    /// The totals of a single entry.
    pub fn of(entry: &LedgerEntry) -> Self {
        let used = &entry.used;
        Self {
            charged: entry.charge.0.unsigned_abs(),
            refunded: entry.refund.0.unsigned_abs(),
            slot_ms: used.slot_ms,
            served: used.served,
            in_time: used.in_time,
            bytes: used.bytes,
            epoch: used.epoch,
        }
    }

    /// Adds two totals. Errors: [`LedgerError::Overflow`].
    pub fn plus(&self, other: &Self) -> Result<Self, LedgerError> {
        let add = |a: u64, b: u64| a.checked_add(b).ok_or(LedgerError::Overflow);
        Ok(Self {
            charged: add(self.charged, other.charged)?,
            refunded: add(self.refunded, other.refunded)?,
            slot_ms: add(self.slot_ms, other.slot_ms)?,
            served: add(self.served, other.served)?,
            in_time: add(self.in_time, other.in_time)?,
            bytes: add(self.bytes, other.bytes)?,
            epoch: self.epoch.max(other.epoch),
        })
    }

    /// Charges minus refunds, in millionths.
    pub const fn paid(&self) -> u64 {
        self.charged.saturating_sub(self.refunded)
    }
}

impl Accounts {
    /// Adds to an account. The caller must have checked that the total does not overflow.
    pub(super) fn charge(&mut self, account: Account, sums: &Totals) {
        let known = self.0.contains_key(&account);
        let after = self.0.entry(account).or_default();
        *after = after.plus(sums).expect("the total fits, so each part does");
        if !known {
            self.merge_oldest(|account| matches!(account, Account::Bidder(_)), BIDDERS_MAX);
            self.merge_oldest(|account| matches!(account, Account::App(_)), APPS_MAX);
        }
    }

    /// All accounts together. Errors: [`LedgerError::Overflow`].
    pub(super) fn total(&self) -> Result<Totals, LedgerError> {
        let mut sums = self.0.values();
        sums.try_fold(Totals::default(), |total, sums| total.plus(sums))
    }

    /// Caps the latest epoch of all accounts at `epoch`.
    pub(super) fn set_back(&mut self, epoch: u64) {
        for sums in self.0.values_mut() {
            sums.epoch = sums.epoch.min(epoch);
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&Account, &Totals)> {
        self.0.iter()
    }

    /// Merges the oldest account of a kind if there are more than `max`. The total is unchanged.
    fn merge_oldest(&mut self, of_kind: impl Fn(&Account) -> bool, max: usize) {
        let rows = || self.0.iter().filter(|(account, _)| of_kind(account));
        if rows().count() <= max {
            return;
        }
        let oldest = rows().min_by_key(|(_, sums)| sums.epoch);
        let Some((&account, &sums)) = oldest else {
            return;
        };
        self.0.remove(&account);
        let wider = self.0.entry(account.wider()).or_default();
        *wider = wider
            .plus(&sums)
            .expect("the total fits, so each part does");
    }
}

packed_enum!(Account, "unknown account kind" {
    0 => Bidder(bidder),
    1 => App(app),
    2 => Others,
});

impl Pack for Accounts {
    fn pack(&self, to: &mut Writer) {
        let rows = self.0.iter().map(|(account, sums)| (*account, *sums));
        Few::<_, ACCOUNTS_MAX>(rows.collect()).pack(to);
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let Few(rows) = Few::<(Account, Totals), ACCOUNTS_MAX>::unpack(from)?;
        if !rows.is_sorted_by(|(a, _), (b, _)| a < b) {
            return Err(Malformed::Invalid("accounts out of order"));
        }
        Ok(Self(rows.into_iter().collect()))
    }
}
