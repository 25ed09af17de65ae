//! The usage of one lease in one epoch, and its cost.

use opus_core::packed;

use crate::{Bidder, Money, Slots};

/// Length of an epoch in milliseconds: ten rounds of one second, as in the default
/// configuration of the exchange. Changing it requires a new ledger version.
pub const EPOCH_MS: u64 = 10_000;
/// Shortfall against the promised service at which a refund starts, in thousandths.
const SHORT_MIN: u128 = 100;
/// Maximum requests per lease and epoch. Larger counts could overflow the totals within years.
const REQUESTS_MAX: u64 = 1 << 40;

/// The usage of a lease in one epoch, as measured by the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseUsage {
    /// The number of the lease. Unique per node and mostly increasing.
    pub lease: u64,
    /// The payer.
    pub bidder: Bidder,
    /// The epoch. Each lease has one entry per epoch.
    pub epoch: u64,
    /// Whether the lease ended in this epoch, so that no later entry follows.
    pub ended: bool,
    /// Slots of the lease.
    pub slots: Slots,
    /// Total active slot time in milliseconds. Warming and draining are free.
    pub slot_ms: u64,
    /// The price per slot and second at the start of the epoch.
    pub price: Money,
    /// Thousandths of requests that the service model predicts to be in time; 0 for no promise.
    pub promised: u32,
    /// Requests or frames that were answered.
    pub served: u64,
    /// Requests or frames that were answered in time.
    pub in_time: u64,
    /// Bytes carried.
    pub bytes: u64,
}

packed!(LeaseUsage {
    lease,
    bidder,
    epoch,
    ended,
    slots,
    slot_ms,
    price,
    promised,
    served,
    in_time,
    bytes
});

/// A line of the ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LedgerEntry {
    /// The usage.
    pub used: LeaseUsage,
    /// Its cost; see [`charge`].
    pub charge: Money,
    /// The refunded part of the charge; see [`refund`].
    pub refund: Money,
}

packed!(LedgerEntry {
    used,
    charge,
    refund
});

/// The reason why an entry or record is rejected. State is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LedgerError {
    /// The slot time exceeds the capacity of the epoch.
    #[error("lease {lease}: slot time of {slot_ms} ms exceeds the maximum of {most} ms")]
    Time {
        /// The number of the lease.
        lease: u64,
        /// The reported slot time.
        slot_ms: u64,
        /// The number of slots times the length of an epoch.
        most: u64,
    },
    /// The price is negative or too large.
    #[error("lease {0}: invalid price")]
    Price(u64),
    /// More requests were in time than served, a count is too large, or the promise exceeds 1.
    #[error("lease {0}: invalid request counts")]
    Counts(u64),
    /// The amounts do not match price and time.
    #[error("lease {lease}: charged {charged:?}, but price and time give {due:?}")]
    Charge {
        /// The number of the lease.
        lease: u64,
        /// The recorded charge minus the refund.
        charged: Money,
        /// The correct charge minus the refund.
        due: Money,
    },
    /// A lease is charged once per epoch, in ascending order of epochs.
    #[error("lease {lease}: already charged for epoch {epoch} or later")]
    Twice {
        /// The number of the lease.
        lease: u64,
        /// The epoch of the rejected entry.
        epoch: u64,
    },
    /// An earlier entry ended the lease.
    #[error("lease {0} has ended")]
    Ended(u64),
    /// An agent has already sealed the epoch.
    #[error("epoch {0} is sealed")]
    Sealed(u64),
    /// The epoch has no charges yet.
    #[error("epoch {0} cannot be sealed before it has charges")]
    Ahead(u64),
    /// A total would overflow.
    #[error("a total overflows")]
    Overflow,
    /// The record belongs after another record.
    #[error("record does not match the hash of its predecessor")]
    Link,
    /// The record is from another node or network, or was modified.
    #[error("invalid signature: wrong signer, wrong network or modified data")]
    Signature,
    /// Charges and income differ, or do not match the preceding records.
    #[error("the books that are carried forward do not balance")]
    Carried,
}

impl LedgerEntry {
    /// Computes the entry for `used`. Errors: [`LedgerError`].
    pub fn new(used: LeaseUsage) -> Result<Self, LedgerError> {
        let most = u64::from(used.slots.0) * EPOCH_MS;
        if used.slot_ms > most {
            return Err(LedgerError::Time {
                lease: used.lease,
                slot_ms: used.slot_ms,
                most,
            });
        }
        if used.in_time > used.served || used.served > REQUESTS_MAX || used.promised > 1_000 {
            return Err(LedgerError::Counts(used.lease));
        }
        let charge = charge(used.price, used.slot_ms).ok_or(LedgerError::Price(used.lease))?;
        Ok(Self {
            used,
            charge,
            refund: refund(charge, &used),
        })
    }

    /// Checks the amounts against price, time and counts. Errors: [`LedgerError`].
    pub(super) fn check(&self) -> Result<(), LedgerError> {
        let due = Self::new(self.used)?;
        if due == *self {
            return Ok(());
        }
        Err(LedgerError::Charge {
            lease: self.used.lease,
            charged: self.charge - self.refund,
            due: due.charge - due.refund,
        })
    }
}

/// The cost of `slot_ms` milliseconds of slot time at `price` per slot and second.
///
/// Rounded down to whole millionths, in favour of the payer. `None` if the price is negative, or if
/// price or charge exceed [`Money::MOST`].
pub fn charge(price: Money, slot_ms: u64) -> Option<Money> {
    if price < Money::ZERO || price > Money::MOST {
        return None;
    }
    let charge = i128::from(price.0) * i128::from(slot_ms) / 1_000;
    let charge = i64::try_from(charge).ok().map(Money);
    charge.filter(|charge| *charge <= Money::MOST)
}

/// The refund for a charge, rounded down to whole millionths. It is due if the fraction of requests
/// in time is at least 10 points below the promise, and is proportional to the shortfall.
pub fn refund(charge: Money, used: &LeaseUsage) -> Money {
    let (served, in_time) = (u128::from(used.served), u128::from(used.in_time));
    let promised = u128::from(used.promised) * served;
    let short = promised.saturating_sub(1_000 * in_time);
    if short == 0 || short < SHORT_MIN * served {
        return Money::ZERO;
    }
    // At most 10^17 x 10^3 x 2^40, far below 2^127.
    let charge = u128::from(charge.0.unsigned_abs());
    Money(i64::try_from(charge * short / promised).unwrap_or(i64::MAX))
}
