//! The disk limit, a full disk, and specs that survive a restart.
