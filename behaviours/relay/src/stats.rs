//! Per-flow counters and the latency histogram.

use std::time::Duration;

/// Counters of one flow at this node. With local sinks, `offered = on_time + late + lost`. At the
/// source, `offered` counts the frames that `send` accepted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FlowStats {
    /// At the source: accepted frames, excluding `refused`. Elsewhere: frames due to local sinks,
    /// which equals the source's `offered + refused` once all deadlines have passed.
    pub offered: u64,
    /// Frames delivered within the class's guarantee, counted once for all local sinks.
    pub on_time: u64,
    /// Frames that arrived after their deadline and were dropped.
    pub late: u64,
    /// Frames that were skipped, or dropped by a full or expired queue of a local sink.
    pub lost: u64,
    /// At the source: frames rejected by a full window (complete class), or above the plan's rate
    /// and carried only by the tree (timed class).
    pub refused: u64,
    /// First copies received from the application or from neighbours.
    pub frames: u64,
    /// Duplicates received.
    pub duplicates: u64,
    /// Payload bytes of first copies.
    pub bytes: u64,
    /// Copies written (complete class) or queued (timed class) for neighbours, including `resent`.
    pub copies: u64,
    /// Retransmitted frames that filled a gap.
    pub repaired: u64,
    /// Frames retransmitted on request or after an acknowledgement timeout.
    pub resent: u64,
    /// Timed frames that a local queue dropped because they expired or it was full.
    pub dropped: u64,
    /// Frames with an invalid tag, which are never delivered.
    pub forged: u64,
    /// Current position and buffer use.
    pub progress: FlowProgress,
    /// Time from the source's `send` to local delivery, summed from residence times and link
    /// delays.
    pub latency: Latency,
}

/// Position and buffer use of a flow when its [`FlowStats`] were read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FlowProgress {
    /// Frames in the ring or reorder buffer.
    pub held: usize,
    /// Next sequence number to receive or send; 0 before the first frame.
    pub next: u64,
    /// Complete class: highest sequence number acknowledged by all sinks at or below this node.
    pub acked: u64,
    /// Complete class: highest sequence number acknowledged by all sinks of the overlay.
    pub stable: u64,
    /// Complete class: the last frame that counted as acknowledged without a receiver at or below
    /// this node, because that one was left behind and has not caught up. 0 if there is none.
    pub left_behind: u64,
}

/// A histogram of durations in 64 buckets, each about 1.4 times as wide as the previous one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Latency {
    count: u64,
    max_us: u64,
    buckets: [u32; Self::BUCKETS],
}

impl Default for Latency {
    fn default() -> Self {
        Self {
            count: 0,
            max_us: 0,
            buckets: [0; Self::BUCKETS],
        }
    }
}

impl Latency {
    /// Two buckets per octave cover 2^32 us, which is over an hour.
    const BUCKETS: usize = 64;

    /// Counts one delivery.
    pub(crate) fn record(&mut self, latency: Duration) {
        let us = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        self.count += 1;
        self.max_us = self.max_us.max(us);
        let bucket = &mut self.buckets[bucket_of(us)];
        *bucket = bucket.saturating_add(1);
    }

    /// Number of deliveries counted.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Maximum; `None` before the first delivery.
    pub fn max(&self) -> Option<Duration> {
        (self.count > 0).then(|| Duration::from_micros(self.max_us))
    }

    /// Upper edge of the bucket in which quantile `q` (0 to 1) lies: at most 1.5 times too high.
    pub fn quantile(&self, q: f64) -> Option<Duration> {
        let mut seen = 0;
        for (bucket, &n) in self.buckets.iter().enumerate() {
            seen += u64::from(n);
            if n > 0 && seen as f64 >= q * self.count as f64 {
                return Some(Duration::from_micros(upper_edge(bucket).min(self.max_us)));
            }
        }
        self.max()
    }
}

/// The bucket is given by the position of the leading bit and the value of the next bit.
fn bucket_of(us: u64) -> usize {
    let us = us.max(1);
    let octave = us.ilog2() as usize;
    let half = if octave == 0 {
        0
    } else {
        usize::from((us >> (octave - 1)) & 1 == 1)
    };
    (2 * octave + half).min(Latency::BUCKETS - 1)
}

fn upper_edge(bucket: usize) -> u64 {
    let low = 1_u64 << (bucket / 2);
    if bucket.is_multiple_of(2) {
        low + low / 2
    } else {
        2 * low
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantile_overestimates_by_at_most_half() {
        let mut latency = Latency::default();
        for us in 1..=10_000 {
            latency.record(Duration::from_micros(us));
        }
        for q in [0.1, 0.5, 0.9, 0.99] {
            let got = latency.quantile(q).unwrap().as_micros() as f64;
            let exact = q * 10_000.0;
            assert!(got >= exact && got <= 1.51 * exact, "{q}: {got}");
        }
        assert_eq!(latency.max(), Some(Duration::from_millis(10)));
    }

    #[test]
    fn empty_histogram_has_no_statistics() {
        assert_eq!(Latency::default().quantile(0.5), None);
    }
}
