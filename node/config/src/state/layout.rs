//! Names of the subdirectories of the data directory.

/// Directory of stored programs, below the data directory.
pub const PROGRAMS_DIR: &str = "programs";

/// Directory of running components, below the data directory.
pub const COMPONENTS_DIR: &str = "apps";

/// Directory of corrupt files, below the data directory.
pub(super) const CORRUPT_DIR: &str = "corrupt";

/// Directory of hosted content, below the data directory.
pub const CONTENT_DIR: &str = "content";

/// Directory of replicated stores, below the data directory.
pub const STORES_DIR: &str = "stores";
/// Extension of the file of a store.
pub const STORE_EXTENSION: &str = "redb";
/// Extension of the mark beside such a file that has moved to another directory.
pub const STORE_MOVED_EXTENSION: &str = "moved";
/// The file in the directory of stores that changes whenever the node finds itself restored.
pub const STORES_LINEAGE: &str = "lineage";
