//! Why a spec is refused, in words for its owner.

use opus_core::Malformed;
use opus_model::utility::CurveError;

/// Why a spec is refused. Nothing was kept.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum SpecError {
    /// Not TOML, or a value of another type.
    #[error("{0}")]
    Toml(String),
    /// Not the CBOR of a spec.
    #[error(transparent)]
    Malformed(#[from] Malformed),
    /// A key that no spec has.
    #[error("unknown key {key}; did you mean {nearest}?")]
    UnknownKey {
        /// With its table: `sla.latencyms`.
        key: String,
        /// The known key of that table which is closest in spelling.
        nearest: String,
    },
    /// A value out of its range, or a needed one that is missing.
    #[error("{field} {problem}")]
    Field {
        /// With its table.
        field: String,
        /// What it must be.
        problem: String,
    },
    /// Points that are no curve of the market, with the first that show it.
    #[error("sla.points: {0}")]
    Points(CurveError),
}

impl SpecError {
    pub(crate) fn field(field: impl Into<String>, problem: impl Into<String>) -> Self {
        Self::Field {
            field: field.into(),
            problem: problem.into(),
        }
    }
}
