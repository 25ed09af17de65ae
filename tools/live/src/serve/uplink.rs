//! The upload limit, shared by all connections of a listener.
//!
//! The limit is a token bucket, stored as the time until which the sent bytes occupy the link.
//! While the bucket has tokens, a write takes no lock. Otherwise writers queue in *lanes*. The
//! lanes take turns, and so do the writers in each lane.

use std::sync::{
    Arc,
    atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
};

use tokio::{
    sync::Mutex,
    time::{Duration, Instant, sleep_until},
};

/// Size of the bucket. It covers late timers on a busy machine.
const BURST_NS: u64 = 50_000_000;
/// Maximum bytes per turn: a round of 850 viewers takes 0.2 s at 1 Gbit/s.
const TURN_MAX: u64 = 32 * 1024;

/// A queue for the upload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    /// Playlists and status, which are small and urgent.
    Control,
    /// Segments for other relays.
    Repair,
    /// Segments and scripts for viewers.
    Media,
}

/// An upload limit, and the count of sent bytes.
#[derive(Debug)]
pub(crate) struct UploadLimit {
    bits_per_s: u64,
    /// One bucket before the creation, so that the bucket starts full.
    epoch: Instant,
    /// Time after `epoch` until which the granted bytes occupy the link.
    busy_until_ns: AtomicU64,
    /// Writers in all lanes.
    queued: AtomicUsize,
    /// Tokio's mutex is fair, so it serves as the queue.
    lanes: [Mutex<()>; 3],
    sent: AtomicU64,
}

impl UploadLimit {
    /// Returns a limit of `bits_per_s`, at least 1.
    pub(crate) fn new(bits_per_s: u64) -> Self {
        let now = Instant::now();
        let burst = Duration::from_nanos(BURST_NS);
        Self {
            bits_per_s: bits_per_s.max(1),
            epoch: now.checked_sub(burst).unwrap_or(now),
            busy_until_ns: AtomicU64::new(0),
            queued: AtomicUsize::new(0),
            lanes: Default::default(),
            sent: AtomicU64::new(0),
        }
    }

    /// Grants `bytes` if the bucket has them and no writer is queued.
    pub(super) fn try_take(&self, bytes: usize) -> bool {
        let (now, cost) = (self.now_ns(), self.cost_ns(bytes));
        let take = |busy| Some(extend(busy, now, cost)).filter(|&end| end <= now);
        let busy = &self.busy_until_ns;
        self.queued.load(Relaxed) == 0 && busy.try_update(Relaxed, Relaxed, take).is_ok()
    }

    /// Waits for a turn in `lane`, and returns the granted part of `bytes`.
    pub(super) async fn take(self: Arc<Self>, lane: Lane, bytes: usize) -> usize {
        let _queued = Queued::new(&self.queued);
        let _turn = self.lanes[lane as usize].lock().await;
        let ten_ms = (self.bits_per_s / 800).clamp(512, TURN_MAX);
        let granted = bytes.min(usize::try_from(ten_ms).expect("at most TURN_MAX"));
        let (now, cost) = (self.now_ns(), self.cost_ns(granted));
        let take = |busy| Some(extend(busy, now, cost));
        let (Ok(before) | Err(before)) = self.busy_until_ns.try_update(Relaxed, Relaxed, take);
        let end = extend(before, now, cost);
        if end > now {
            sleep_until(self.epoch + Duration::from_nanos(end)).await;
        }
        granted
    }

    /// Counts the `written` part of a grant, and returns the rest to the bucket.
    pub(super) fn settle(&self, granted: usize, written: usize) {
        self.sent.fetch_add(written as u64, Relaxed);
        if written < granted {
            let unused = self.cost_ns(granted) - self.cost_ns(written);
            self.busy_until_ns.fetch_sub(unused, Relaxed);
        }
    }

    /// Bytes sent so far, with HTTP headers and TLS.
    pub(crate) fn sent(&self) -> u64 {
        self.sent.load(Relaxed)
    }

    fn now_ns(&self) -> u64 {
        u64::try_from(self.epoch.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    fn cost_ns(&self, bytes: usize) -> u64 {
        let scaled = (bytes as u64).saturating_mul(8_000_000_000);
        scaled.div_ceil(self.bits_per_s)
    }
}

/// The end of a grant. Idle time counts up to the size of the bucket.
fn extend(busy_until_ns: u64, now_ns: u64, cost_ns: u64) -> u64 {
    let start = busy_until_ns.max(now_ns.saturating_sub(BURST_NS));
    start.saturating_add(cost_ns)
}

/// Counts a writer until its wait ends or is cancelled.
struct Queued<'a>(&'a AtomicUsize);

impl<'a> Queued<'a> {
    fn new(count: &'a AtomicUsize) -> Self {
        count.fetch_add(1, Relaxed);
        Self(count)
    }
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::time::timeout;

    use super::*;

    /// Bytes that each of the greedy writers gets in 10 s at 1 MB/s.
    async fn shares(lanes: &[Lane]) -> Vec<usize> {
        let uplink = Arc::new(UploadLimit::new(8_000_000));
        let write = async |lane: &Lane| {
            let mut total = 0;
            let greedy = async {
                while total < usize::MAX {
                    total += Arc::clone(&uplink).take(*lane, 1 << 20).await;
                }
            };
            timeout(Duration::from_secs(10), greedy).await.unwrap_err();
            total
        };
        join_all(lanes.iter().map(write)).await
    }

    #[tokio::test(start_paused = true)]
    async fn viewers_share_the_limit_equally() {
        let shares = shares(&[Lane::Media; 20]).await;
        let total: usize = shares.iter().sum();
        assert!((9_900_000..=10_060_000).contains(&total), "{total}");
        assert!(shares.iter().all(|&it| it > 450_000), "{shares:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn repair_gets_half_among_many_viewers() {
        let mut lanes = vec![Lane::Media; 100];
        lanes.push(Lane::Repair);
        let shares = shares(&lanes).await;
        assert!(shares[100] > 4_500_000, "{shares:?}");
        assert!(shares.iter().sum::<usize>() <= 10_060_000);
    }

    #[tokio::test(start_paused = true)]
    async fn idle_time_saves_only_one_burst() {
        let uplink = UploadLimit::new(8_000_000);
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert!(uplink.try_take(50_000));
        assert!(!uplink.try_take(1_000));
        uplink.settle(50_000, 49_000);
        assert!(uplink.try_take(1_000));
        assert_eq!(uplink.sent(), 49_000);
    }
}
