//! What one lease did in one epoch, and what that costs.

use opus_core::packed;

use crate::{Money, Pair, exchange::wire::Slots};

/// Length of an epoch, ms: ten rounds of a second, as [`crate::exchange::Config`] has them. Another
/// one would need a new version of the ledger.
pub const EPOCH_MS: u64 = 10_000;
/// So far below its promise service may stay without a refund, thousandths.
const SHORT_MIN: u128 = 100;
/// Most requests of one lease in one epoch: beyond it sums of years would overflow.
const REQUESTS_MAX: u64 = 1 << 40;

/// What a lease did in an epoch, as the node saw it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Used {
    /// Unique at the node, and rising by and large.
    pub lease: u64,
    /// Who pays.
    pub pair: Pair,
    /// In which epoch; each lease has one entry an epoch.
    pub epoch: u64,
    /// Whether the lease ended in it: there is no later entry.
    pub ended: bool,
    /// Slots of the lease.
    pub slots: Slots,
    /// Time that slots were active, added up, ms; warming and draining are free.
    pub slot_ms: u64,
    /// Of a slot for a second, as it was at the epoch's start.
    pub price: Money,
    /// Share of requests that the service model says are in time, thousandths; 0: no promise.
    pub promised: u32,
    /// Requests or frames that were answered.
    pub served: u64,
    /// Those of them that were in time.
    pub in_time: u64,
    /// Bytes carried.
    pub bytes: u64,
}

packed!(Used {
    lease,
    pair,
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
pub struct Entry {
    /// What was done.
    pub used: Used,
    /// What it costs: [`charge`].
    pub charge: Money,
    /// What of it is given back: [`refund`].
    pub refund: Money,
}

packed!(Entry {
    used,
    charge,
    refund
});

/// Why an entry or a record is refused. The books are as before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Wrong {
    /// Longer than the epoch.
    #[error("lease {lease} was active for {slot_ms} ms of slots, and {most} ms is all there is")]
    Time {
        /// Whose.
        lease: u64,
        /// What was said.
        slot_ms: u64,
        /// Slots times the epoch's length.
        most: u64,
    },
    /// Below zero, or beyond all prices.
    #[error("lease {0} has a price that is none")]
    Price(u64),
    /// More in time than served, too many, or a promise beyond 1.
    #[error("lease {0} has counts of requests that cannot be")]
    Counts(u64),
    /// Not what price and time make.
    #[error("lease {lease} is charged {said:?}, and price and time make {due:?}")]
    Charge {
        /// Whose.
        lease: u64,
        /// Less the refund.
        said: Money,
        /// Less the refund.
        due: Money,
    },
    /// A lease is charged once an epoch, and epochs rise.
    #[error("lease {lease} was charged for epoch {epoch} or a later one already")]
    Twice {
        /// Whose.
        lease: u64,
        /// Which.
        epoch: u64,
    },
    /// Its end was written before.
    #[error("lease {0} is over")]
    Over(u64),
    /// An agent has signed all of it.
    #[error("epoch {0} is sealed")]
    Sealed(u64),
    /// Nothing was charged for it yet.
    #[error("epoch {0} cannot be sealed before something was charged for it")]
    Ahead(u64),
    /// Sums are exact or not at all.
    #[error("a sum is beyond all numbers")]
    Overflow,
    /// It belongs behind another record.
    #[error("the record does not follow the one before")]
    Link,
    /// Neither by this node nor for this network, or changed.
    #[error("the signature does not fit: another signer, another network or changed bytes")]
    Signature,
    /// Charges and earnings differ, or are not those of the records before.
    #[error("the books that are carried forward do not balance")]
    Carried,
}

impl Entry {
    /// The entry for what was done. Errors: [`Wrong`].
    pub fn new(used: Used) -> Result<Self, Wrong> {
        let most = u64::from(used.slots.0) * EPOCH_MS;
        if used.slot_ms > most {
            return Err(Wrong::Time {
                lease: used.lease,
                slot_ms: used.slot_ms,
                most,
            });
        }
        if used.in_time > used.served || used.served > REQUESTS_MAX || used.promised > 1_000 {
            return Err(Wrong::Counts(used.lease));
        }
        let charge = charge(used.price, used.slot_ms).ok_or(Wrong::Price(used.lease))?;
        Ok(Self {
            used,
            charge,
            refund: refund(charge, &used),
        })
    }

    /// Whether price, time and counts make these amounts. Errors: [`Wrong`].
    pub(super) fn check(&self) -> Result<(), Wrong> {
        let due = Self::new(self.used)?;
        if due == *self {
            return Ok(());
        }
        Err(Wrong::Charge {
            lease: self.used.lease,
            said: self.charge - self.refund,
            due: due.charge - due.refund,
        })
    }
}

/// What `slot_ms` milliseconds of slots cost at `price` for a slot and second.
///
/// Whole millionths, rounded down: nobody pays for more than was there. `None` for a price below
/// zero, and if price or charge are beyond [`Money::MOST`].
pub fn charge(price: Money, slot_ms: u64) -> Option<Money> {
    if price < Money::ZERO || price > Money::MOST {
        return None;
    }
    let charge = i128::from(price.0) * i128::from(slot_ms) / 1_000;
    let charge = i64::try_from(charge).ok().map(Money);
    charge.filter(|charge| *charge <= Money::MOST)
}

/// What of a charge is given back: if the share in time is 10 points or more below the promise, the
/// part of the promise that was not kept. Whole millionths, rounded down.
pub fn refund(charge: Money, used: &Used) -> Money {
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
