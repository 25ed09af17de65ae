//! The system's clock, which is the only clock that nodes share.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Time since the Unix epoch.
pub fn since_1970() -> Duration {
    #[expect(
        clippy::disallowed_methods,
        reason = "nodes share no other clock; corrections are followed in daemon/clock.rs"
    )]
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    // A clock before 1970 is wrong, and `doctor` reports it.
    since.unwrap_or_default()
}
