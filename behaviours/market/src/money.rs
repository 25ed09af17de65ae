//! Money in whole millionths of a unit, so that all nodes compute identical sums.

use std::{
    fmt,
    ops::{Add, Sub},
};

use opus_core::{
    Malformed,
    pack::{Pack, Reader, Writer},
};

/// Millionths of value per second. Addition and subtraction saturate, and [`Money::NEVER`] stays
/// above all prices.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Money(pub i64);

impl Money {
    /// Zero.
    pub const ZERO: Self = Self(0);
    /// Upper bound of the value of any slot, including floors of the highest tier.
    pub const MOST: Self = Self(100_000_000_000_000_000);
    /// Bids for floors are above this amount, and all other bids below it.
    pub(crate) const FLOORS: Self = Self(1_000_000_000);
    /// The price of a slot that is not for sale. It is far enough from overflow that sums keep this
    /// meaning.
    pub const NEVER: Self = Self(i64::MAX / 4);

    /// Clamps an amount from a peer to plus or minus [`Money::MOST`]. Larger amounts become
    /// [`Money::NEVER`].
    #[must_use]
    pub fn clamped(self) -> Self {
        if self > Self::MOST {
            Self::NEVER
        } else {
            self.max(Self(-Self::MOST.0))
        }
    }

    /// Returns `hundredths` percent of the absolute value.
    #[must_use]
    pub fn percent(self, hundredths: u32) -> Self {
        // A division of 128 bits is a slow library call, and few amounts need it.
        if let Some(product) = self.0.unsigned_abs().checked_mul(hundredths.into()) {
            return Self((product / 100).cast_signed());
        }
        let share = i128::from(self.0).abs() * i128::from(hundredths) / 100;
        Self(i64::try_from(share).unwrap_or(i64::MAX))
    }
}

impl Add for Money {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self(self.0.saturating_add(other.0))
    }
}

impl Sub for Money {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self(self.0.saturating_sub(other.0))
    }
}

impl fmt::Debug for Money {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self > Self::MOST {
            return f.write_str("never");
        }
        let sign = if self.0 < 0 { "-" } else { "" };
        let size = self.0.unsigned_abs();
        write!(f, "{sign}{}.{:06}", size / 1_000_000, size % 1_000_000)
    }
}

/// Zigzag encoding keeps small amounts of either sign short. Decoding clamps the amount.
impl Pack for Money {
    fn pack(&self, to: &mut Writer) {
        to.varint(((self.0 << 1) ^ (self.0 >> 63)).cast_unsigned());
    }

    fn unpack(from: &mut Reader<'_>) -> Result<Self, Malformed> {
        let bits = u64::unpack(from)?;
        Ok(Self((bits >> 1).cast_signed() ^ -(bits & 1).cast_signed()).clamped())
    }
}

#[cfg(test)]
mod tests {
    use opus_core::pack::{from_bytes, to_bytes};
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn decoding_clamps_and_then_round_trips(amount: i64) {
            let decoded: Money = from_bytes(&to_bytes(&Money(amount))).unwrap();
            prop_assert_eq!(decoded, Money(amount).clamped());
            let again: Money = from_bytes(&to_bytes(&decoded)).unwrap();
            prop_assert_eq!(again, decoded);
        }

        #[test]
        fn percent_is_exact_or_saturates(amount: i64, shift in 0..64, hundredths in 0..300_u32) {
            let amount = amount >> shift;
            let exact = i128::from(amount).abs() * i128::from(hundredths) / 100;
            let expected = Money(i64::try_from(exact).unwrap_or(i64::MAX));
            prop_assert_eq!(Money(amount).percent(hundredths), expected);
        }

        #[test]
        fn never_stays_above_all_prices_in_sums(a: i64, b: i64, c: i64) {
            let [a, b, c] = [a, b, c].map(|amount| Money(amount % Money::MOST.0));
            prop_assert!(Money::NEVER + a - b - c > Money::MOST);
        }
    }

    #[test]
    fn money_is_shown_with_six_decimals() {
        assert_eq!(format!("{:?}", Money(-1_250_000)), "-1.250000");
        assert_eq!(format!("{:?}", Money::NEVER), "never");
        assert_eq!(Money(-50).percent(2), Money(1));
    }
}
