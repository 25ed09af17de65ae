//! Decisions about circuits, the connections that a public node relays between two homes.

pub use self::quota::{QuotaBound, RelayQuota};

mod quota;
