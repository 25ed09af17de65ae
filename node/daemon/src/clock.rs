//! Corrections of the system's clock.
//!
//! Machines count time from the start of the node, by a monotonic clock. The system's clock jumps
//! when it is corrected, and during suspend it continues while the monotonic clock stands still.
//! This loop compares both. After a difference, the node receives the corrected time of its start.

use std::time::Duration;

use opus_core::Time;
use opus_runtime::{Handle, Level};
use opus_swarm::Clock;
use tokio::time::{MissedTickBehavior, interval};

/// Time between two comparisons.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Minimum difference that counts as a correction. 50 ms: links are compared in slots of 100 ms.
const OFF_MIN: Duration = Duration::from_millis(50);

/// Longest time between two readings of the clock that belong together. A process that is held up
/// between them would report a correction.
const READING_MAX: Duration = Duration::from_millis(10);

/// Reports corrections to the node. `read`: the system's clock, since 1970. Never ends.
pub(super) async fn follow(handle: &Handle, read: impl Fn() -> Duration) {
    let clock = handle.clock();
    let mut checks = interval(CHECK_INTERVAL);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut known: Option<Duration> = None;
    loop {
        checks.tick().await;
        let Some(epoch) = epoch(&clock, &read) else {
            continue;
        };
        if known.is_some_and(|known| known.abs_diff(epoch) < OFF_MIN) {
            continue;
        }
        if let Some(known) = known.replace(epoch) {
            let off = known.abs_diff(epoch).as_secs_f64();
            let side = if epoch > known { "forward" } else { "back" };
            let msg = format!("the system's clock was set {side} by {off:.1} s");
            handle.event_log().record(Level::Info, "life", msg);
        }
        if handle.ask(move |core| core.set_clock(epoch)).await.is_err() {
            break;
        }
    }
    std::future::pending::<()>().await;
}

/// Time of [`Time::ZERO`] by the system's clock; `None` if the process was held up.
fn epoch(clock: &Clock, read: impl Fn() -> Duration) -> Option<Duration> {
    let before = clock.now();
    let shown = read();
    let is_prompt = clock.now().since(before) <= READING_MAX;
    is_prompt.then(|| shown.saturating_sub(before.since(Time::ZERO)))
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    };

    use opus_config::{BaseDirectories, Config, Sources, layers::Values, state::StateDir};
    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::{files::Files, parts};

    /// A node on loopback, in virtual time.
    fn node() -> Handle {
        let listen = toml::Value::from(vec!["/ip4/127.0.0.1/tcp/0"]);
        let directories = BaseDirectories {
            data_home: Some("/nowhere".into()),
            ..BaseDirectories::default()
        };
        let sources = Sources {
            directories,
            flags: Values::from([(opus_config::keys::LISTEN.key, listen)]),
            ..Sources::default()
        };
        let (config, _) = Config::load(&sources).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let files = Files::open(&StateDir::open(dir.path()).unwrap(), &config).unwrap();
        let (runtime, handle) = parts::build(&config, &files, None).unwrap();
        opus_transport::task::spawn(runtime.run());
        handle
    }

    #[tokio::test(start_paused = true)]
    async fn node_follows_corrections_and_suspend() {
        let (handle, started) = (node(), Instant::now());
        let offset_s = Arc::new(AtomicU64::new(0));
        let shown = Arc::clone(&offset_s);
        let read = move || started.elapsed() + Duration::from_secs(shown.load(Ordering::Relaxed));
        let following = handle.clone();
        opus_transport::task::spawn(async move { follow(&following, read).await });
        // 1970, corrected to 2027, an hour of suspend, and set back by a day.
        for offset in [0, 1_800_000_000, 1_800_003_600, 1_799_917_200] {
            offset_s.store(offset, Ordering::Relaxed);
            sleep(2 * CHECK_INTERVAL).await;
            let now_s = handle.ask(|core| core.now_s()).await.unwrap();
            assert_eq!(now_s, offset + started.elapsed().as_secs());
        }
    }
}
