//! Validation of the utility curve in a spec.
//!
//! A curve must be concave and non-decreasing, because otherwise allocating slots by marginal value
//! is not optimal. `opus-model` checks that. A spec also limits the number of points and requires
//! finite numbers.

use opus_model::utility::{Curve, CurveError, Shape};

use crate::error::SpecError;

pub(super) fn check(curve: &Curve, points_max: usize) -> Result<(), SpecError> {
    if let Shape::Pwl(points) = &curve.shape {
        if !(2..=points_max).contains(&points.len()) {
            let problem = format!("must have 2 to {points_max} points");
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
