//! Files that the market reads, and what is said if they are wrong.

use std::path::Path;

use opus_optimum::instance::InstanceError;
use serde::de::DeserializeOwned;
use thiserror::Error;

/// Why a file cannot be used. Nothing is written.
#[derive(Debug, Error)]
pub(crate) enum FileError {
    /// The file cannot be read.
    #[error("cannot read {path}: {source}; give a text file that exists, or - for standard input")]
    Unreadable {
        /// The file.
        path: String,
        /// What the system says.
        source: std::io::Error,
    },
    /// The file is no JSON, or lacks a field.
    #[error("{path} is no {what}: {source}")]
    NotOne {
        /// The file.
        path: String,
        /// What it should be.
        what: &'static str,
        /// The first fault, with line and column.
        source: serde_json::Error,
    },
    /// The file is of another format.
    #[error("format {0:?} is not known; give {1:?}")]
    Format(String, &'static str),
    /// Something is not what it can be.
    #[error("{whose}: {what}")]
    Wrong {
        /// Whose it is.
        whose: String,
        /// What is wrong, and what to give instead.
        what: String,
    },
    /// A number is outside its range, or lists do not fit together.
    #[error(transparent)]
    Instance(#[from] InstanceError),
}

/// Reads JSON from a file; `-` is standard input.
pub(super) fn parse<T: DeserializeOwned>(file: &Path, what: &'static str) -> Result<T, FileError> {
    let path = file.display().to_string();
    let text = match crate::graph::text(file) {
        Ok(text) => text,
        Err(source) => return Err(FileError::Unreadable { path, source }),
    };
    // Some editors begin a file with the mark of its byte order, which JSON does not know.
    let text = text.trim_start_matches('\u{feff}');
    serde_json::from_str(text).map_err(|source| FileError::NotOne { path, what, source })
}

/// Refuses what is no whole number, or below 0.
pub(super) fn whole(value: f64, what: &str, whose: impl Fn() -> String) -> Result<u64, FileError> {
    if value < 0.0 || value.fract().abs() > 0.0 {
        let what = format!("{what} is {value}; give a whole number, 0 or more");
        return Err(wrong(whose(), what));
    }
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "it is whole, not negative, and saturates"
    )]
    Ok(value as u64)
}

pub(super) fn wrong(whose: String, what: impl Into<String>) -> FileError {
    let what = what.into();
    FileError::Wrong { whose, what }
}
