//! Errors in the configuration.

use std::path::PathBuf;

use super::Origin;

/// The configuration is invalid. Nothing was started.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A configuration file cannot be read.
    #[error("cannot read {path}: {error}")]
    Read {
        /// The file.
        path: PathBuf,
        /// The error of the system.
        error: std::io::Error,
    },
    /// A configuration file is not TOML.
    #[error("{path} is not TOML: line {line}: {problem}")]
    Toml {
        /// The file.
        path: PathBuf,
        /// The line, from 1.
        line: usize,
        /// The cause and the remedy.
        problem: String,
    },
    /// A value is invalid for its key.
    #[error(
        "{key} ({origin}{}): {problem}",
        line.map_or_default(|n| format!(", line {n}"))
    )]
    Value {
        /// The key.
        key: String,
        /// Origin of the value.
        origin: Origin,
        /// The line, if the origin is a file.
        line: Option<usize>,
        /// The value, and the valid ones.
        problem: String,
    },
    /// A warning under `--strict`.
    #[error("refused by --strict: {0}")]
    Strict(String),
    /// Neither a home directory nor a flag names a directory for the state.
    #[error("there is no home directory for the node's state; give --data-dir DIR")]
    NoHome,
}
