//! Parsing and errors for the input files of `allocate`.

use std::path::Path;

use opus_optimum::instance::InstanceError;
use serde::de::DeserializeOwned;
use thiserror::Error;

/// An error in an input file. No output is written.
#[derive(Debug, Error)]
pub(crate) enum FileError {
    /// The file cannot be read.
    #[error("cannot read {path}: {source}; use a text file, or - for standard input")]
    Unreadable {
        /// The file.
        path: String,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The file is not valid JSON or lacks a field.
    #[error("{path} is not a valid {what}: {}", crate::text::explain_json(source))]
    NotOne {
        /// The file.
        path: String,
        /// The expected kind of file.
        what: &'static str,
        /// The first error, with line and column.
        source: serde_json::Error,
    },
    /// The file has an unknown format.
    #[error("format {0:?} is unknown; expected {1:?}")]
    Format(String, &'static str),
    /// A value is invalid.
    #[error("{owner}: {what}")]
    Wrong {
        /// The object that contains the value.
        owner: String,
        /// The problem and its remedy.
        what: String,
    },
    /// A number is out of range, or list lengths do not match.
    #[error(transparent)]
    Instance(#[from] InstanceError),
}

/// Reads JSON from a file; `-` is standard input.
pub(super) fn parse<T: DeserializeOwned>(file: &Path, what: &'static str) -> Result<T, FileError> {
    let path = file.display().to_string();
    let text = match crate::text::read(file) {
        Ok(text) => text,
        Err(source) => return Err(FileError::Unreadable { path, source }),
    };
    serde_json::from_str(&text).map_err(|source| FileError::NotOne { path, what, source })
}

/// Converts `value` to an integer, rejecting fractions and negative numbers.
pub(super) fn whole(value: f64, what: &str, owner: impl Fn() -> String) -> Result<u64, FileError> {
    if value < 0.0 || value.fract().abs() > 0.0 {
        let what = format!("{what} is {value}; expected a non-negative integer");
        return Err(wrong(owner(), what));
    }
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "it is whole, not negative, and saturates"
    )]
    Ok(value as u64)
}

pub(super) fn wrong(owner: String, what: impl Into<String>) -> FileError {
    let what = what.into();
    FileError::Wrong { owner, what }
}
