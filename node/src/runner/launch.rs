//! What the node tells the process that becomes a component.

use std::path::PathBuf;

/// What to run, and within which bounds.
#[derive(Clone, Debug)]
pub struct Launch {
    /// The program.
    pub program: PathBuf,
    /// BLAKE3 of its bytes.
    pub digest: [u8; 32],
    /// A file besides that it may read.
    pub read: Option<PathBuf>,
    /// What it is started with.
    pub args: Vec<String>,
    /// Slots that it has.
    pub slots: u32,
    /// Slots that it may get while it runs.
    pub slots_max: u32,
    /// Limit on its files, bytes.
    pub disk_bytes: u64,
    /// The directory of its group, if it has one.
    pub group: Option<PathBuf>,
    /// The node.
    pub parent: i32,
}
