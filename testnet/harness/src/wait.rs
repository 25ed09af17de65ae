//! Waits for conditions. Their limits only detect hangs, and `OPUS_TIME_FACTOR` multiplies them.

use std::{env, time::Duration};

use tokio::time::{sleep, timeout};

/// The pause between two polls doubles from the first value to the second. Many polls start a
/// process, and would otherwise take the processor from the nodes that they wait for.
const PAUSE_MIN: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(50);

/// The value of `OPUS_TIME_FACTOR`, from 1 to 100.
pub fn time_factor() -> f64 {
    let factor = env::var("OPUS_TIME_FACTOR").ok();
    let factor = factor.and_then(|factor| factor.parse().ok());
    factor
        .filter(|factor| (1.0..=100.0).contains(factor))
        .unwrap_or(1.0)
}

/// `limit` times [`time_factor`].
pub fn scaled(limit: Duration) -> Duration {
    limit.mul_f64(time_factor())
}

/// The limit of [`eventually`].
pub fn wait_timeout() -> Duration {
    scaled(Duration::from_secs(30))
}

/// Polls until `check` returns a value. Returns `None` after `limit`.
pub async fn poll_for<T>(limit: Duration, mut check: impl AsyncFnMut() -> Option<T>) -> Option<T> {
    let polling = async {
        let mut pause = PAUSE_MIN;
        loop {
            if let Some(seen) = check().await {
                return seen;
            }
            sleep(pause).await;
            pause = PAUSE_MAX.min(pause * 2);
        }
    };
    timeout(limit, polling).await.ok()
}

/// Polls until `check` returns a value. Panics with `what` after [`wait_timeout`].
pub async fn eventually<T>(what: &str, check: impl AsyncFnMut() -> Option<T>) -> T {
    let seen = poll_for(wait_timeout(), check).await;
    seen.unwrap_or_else(|| panic!("timed out waiting for: {what}"))
}

/// Polls until `check` holds. Panics with `what` after [`wait_timeout`].
pub async fn until(what: &str, mut check: impl AsyncFnMut() -> bool) {
    eventually(what, async || check().await.then_some(())).await;
}

/// Awaits `task`. Panics with `what` if it hangs.
pub async fn ends<T>(what: &str, task: impl Future<Output = T>) -> T {
    let ended = timeout(wait_timeout() * 4, task).await;
    ended.unwrap_or_else(|_| panic!("timed out: {what}"))
}
