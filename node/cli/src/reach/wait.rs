//! Waits for the keeper, which is another process.

use std::time::Duration;

use tokio::time::{Instant, sleep};

/// Time for the keeper to start, to end or to apply a change, and the interval of the checks.
const KEEPER_TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Returns whether `is_so` has held within that time.
pub(super) async fn eventually(mut is_so: impl AsyncFnMut() -> bool) -> bool {
    let deadline = Instant::now() + KEEPER_TIMEOUT;
    while !is_so().await {
        if Instant::now() >= deadline {
            return false;
        }
        sleep(CHECK_INTERVAL).await;
    }
    true
}
