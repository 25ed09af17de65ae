//! A sender's filter for one key: the record that the receiver holds, and whether it is still
//! valid.
//!
//! Between reports, the true value stays within the filter width of the sent value. The parent
//! grants the width, which starts at 0 in each term. A new width takes effect immediately in both
//! directions: the parent assumes a wider one before granting it, and a narrower one only after
//! confirmation (see `grants`).

use std::time::Duration;

use opus_core::Time;

use super::{key::KeySpec, record::Record};

/// A record is sent again when its error bound overstates the total error by this fraction.
const LOOSE: f64 = 1.0 / 64.0;

/// A sender's state for one key and one receiver.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Filter {
    width: f32,
    sent: Option<LastSent>,
}

#[derive(Clone, Debug, PartialEq)]
struct LastSent {
    /// As the receiver decodes it.
    record: Record,
    at: Time,
}

impl Filter {
    /// The width in force, in the unit of the error bound.
    pub fn width(&self) -> f32 {
        self.width
    }

    /// Puts a width in force. The next report must be composed after it.
    pub fn set_width(&mut self, width: f32) {
        self.width = if width > 0.0 { width } else { 0.0 };
    }

    /// Whether `current` must be reported: it left the filter, covers other nodes, has a much
    /// tighter error bound, or differs and has waited for `wait`. A `wait` of zero means no time
    /// limit.
    pub fn due(&self, now: Time, current: &Record, spec: &KeySpec, wait: Duration) -> bool {
        let Some(LastSent { record, at }) = &self.sent else {
            return true;
        };
        let width = f64::from(self.width);
        if current.deviation_from(record, spec) > width {
            return true;
        }
        let loose = record.error_bound - current.error_bound;
        let tiny = f64::from(f32::MIN_POSITIVE);
        if loose > tiny && loose > LOOSE * (current.error_bound + width) {
            return true;
        }
        let waited = wait > Duration::ZERO && now.since(*at) >= wait;
        waited && current.summary != record.summary
    }

    /// Notes that the receiver has dropped its record.
    pub fn forget_sent(&mut self) {
        self.sent = None;
    }

    /// Notes that a report carries `record`, given as the receiver decodes it.
    pub fn on_sent(&mut self, now: Time, record: Record) {
        self.sent = Some(LastSent { record, at: now });
    }
}
