//! How separate trees find each other and merge.

pub(crate) mod directory;
pub(crate) mod tree_merge;
