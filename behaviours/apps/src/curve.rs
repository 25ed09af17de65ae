//! Utility curves of a spec: those of the market, which says what is wrong with them.
//!
//! A curve must be concave and must not fall, or giving slots by marginal value would not be
//! optimal. A spec adds a limit to its size and asks for numbers that can be written down.

use opus_model::utility::{Curve, CurveError, Shape};

use super::{ROWS_MAX, error::SpecError};

pub(super) fn check(curve: &Curve) -> Result<(), SpecError> {
    if let Shape::Pwl(points) = &curve.shape {
        if !(2..=ROWS_MAX).contains(&points.len()) {
            let problem = format!("must have 2 to {ROWS_MAX} points");
            return Err(SpecError::field("sla.points", problem));
        }
    } else if curve.cap.is_infinite() {
        return Err(SpecError::field("sla.cap", "must be finite"));
    }
    curve.check().map_err(|error| {
        if let CurveError::Parameter { name, value, range } = error {
            let problem = format!("must be {range}, not {value}");
            SpecError::field(format!("sla.{name}"), problem)
        } else {
            SpecError::Points(error)
        }
    })
}
