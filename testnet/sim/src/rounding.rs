//! Converts the real numbers of a checked scenario to whole ones.

#![expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "a checked scenario has no negative or huge values"
)]

/// Drops the fraction of a number of nodes, slots or frames.
pub(crate) const fn to_count(value: f64) -> usize {
    value as usize
}

/// Returns the nearest number of thousandths.
pub(crate) fn thousandths(value: f64) -> u32 {
    (value * 1e3).round() as u32
}
