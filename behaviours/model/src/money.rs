//! Money as integer millionths of a value, so that sums are exact on every platform.
//!
//! A value itself has no unit: owners and the network agree on one.

/// Millionths of a value.
pub type Micro = i64;

/// Millionths per unit of value.
pub const MICROS: f64 = 1e6;

/// Maximum value or price of one slot. Sums along any chain of trades then fit in an `i64`.
pub const SLOT_MAX: Micro = 100_000_000_000_000_000;

/// The nearest number of millionths, for a value of 0 or more; at most [`SLOT_MAX`].
///
/// Equal floats give equal money on every platform.
pub fn micro(value: f64) -> Micro {
    #[expect(clippy::cast_possible_truncation, reason = "the cast saturates")]
    let micros = (value * MICROS + 0.5) as Micro;
    micros.clamp(0, SLOT_MAX)
}

/// Converts to a float for display. Exact to the last digit below nine billion.
pub fn value(micros: i128) -> f64 {
    micros as f64 / MICROS
}
