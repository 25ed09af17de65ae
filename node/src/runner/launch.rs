//! The parameters that the node passes to a new component process.

use std::{io, path::PathBuf};

/// A program and its limits.
#[derive(Clone, Debug)]
pub struct Launch {
    /// The program.
    pub program: PathBuf,
    /// BLAKE3 of its bytes.
    pub digest: [u8; 32],
    /// An additional file that the program may read.
    pub read: Option<PathBuf>,
    /// Command-line arguments.
    pub args: Vec<String>,
    /// Current number of slots.
    pub slots: u32,
    /// Maximum number of slots while the process runs.
    pub slots_max: u32,
    /// Limit on its files, bytes.
    pub disk_bytes: u64,
    /// Directory of its control group, if any.
    pub group: Option<PathBuf>,
    /// Process id of the node.
    pub parent: i32,
}

/// Computes the BLAKE3 digest of a file.
pub fn digest(file: &std::fs::File) -> io::Result<[u8; 32]> {
    let mut hasher = blake3::Hasher::new();
    hasher.update_reader(file)?;
    Ok(*hasher.finalize().as_bytes())
}
