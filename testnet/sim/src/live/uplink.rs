//! A node's uplink: a line with a rate and a finite queue, behind the daemon's meter.
//!
//! The line sends in order of arrival. Whatever exceeds its queue waits in the transports, where it
//! delays only its own peer. The constants are those of `opus_swarm::meter` for QUIC over IPv4.

use std::time::Duration;

use opus_core::{Bucket, Time};

/// Rate of the bucket, percent of the limit.
const PACE_PERCENT: u32 = 92;
/// The bucket holds the budget of this fraction of a second.
const BURSTS_PER_S: u32 = 4;
/// The modem's queue.
const QUEUE: Duration = Duration::from_millis(100);
/// Payload and header bytes of a full packet.
pub(super) const PACKET_BYTES: usize = 1_400;
const HEADER_BYTES: usize = 80;
/// Allowance for retransmissions, percent of the bytes on the wire.
const RETRANSMITTED_PERCENT: usize = 3;

/// The state of one node's line and meter.
#[derive(Debug)]
pub(super) struct Uplink {
    /// Bytes per second, including headers.
    pub(super) rate: u32,
    /// The bucket of the owner's limit, and the tokens that a batch waits for.
    limit: Option<(Bucket, i64)>,
    /// When the line has sent everything that it has accepted.
    free_at: Time,
    /// When the last batch for others has passed the pace.
    paced_until: Time,
    /// All bytes sent, including headers.
    pub(super) sent: u64,
}

impl Uplink {
    /// Creates an idle line of `rate` bytes per second. `is_limited`: the node's limit is that
    /// rate.
    pub(super) fn new(rate: u32, is_limited: bool) -> Self {
        let per_s = rate / 100 * PACE_PERCENT;
        let burst = per_s / BURSTS_PER_S;
        let floor = burst / 4 + (burst / 16).min(16 << 10);
        Self {
            rate,
            limit: is_limited.then(|| (Bucket::new(per_s, burst), floor.into())),
            free_at: Time::ZERO,
            paced_until: Time::ZERO,
            sent: 0,
        }
    }

    /// The earliest time from `now` on at which the limit admits a batch.
    pub(super) fn allowed_at(&self, now: Time) -> Time {
        let limit = self.limit.as_ref();
        limit.map_or(now, |(bucket, floor)| bucket.reaches(now, *floor))
    }

    /// The same for the limit and the pace.
    pub(super) fn ready_at(&self, now: Time) -> Time {
        self.allowed_at(now).max(self.paced_until)
    }

    /// Bytes that the line has accepted, but not sent by `now`.
    pub(super) fn backlog(&self, now: Time) -> u64 {
        (self.free_at.since(now.max(self.paced_until)) * self.rate).as_secs()
    }

    /// The wait of a small packet in the modem's queue.
    pub(super) fn queueing(&self, now: Time) -> Duration {
        self.free_at.since(now.max(self.paced_until)).min(QUEUE)
    }

    /// Sends `bytes`, which include their headers, at no more than `pace` bytes per second. Returns
    /// when the last one leaves.
    pub(super) fn send(&mut self, now: Time, bytes: usize, pace: Option<u64>) -> Time {
        if let Some((bucket, _)) = &mut self.limit {
            bucket.overdraw(now, u32::try_from(bytes).unwrap_or(u32::MAX));
        }
        self.sent += bytes as u64;
        let takes = |rate: u64| Duration::from_micros((bytes as u64 * 1_000_000).div_ceil(rate));
        self.free_at = self.free_at.max(now) + takes(self.rate.into());
        if let Some(pace) = pace {
            self.paced_until = self.paced_until.max(now) + takes(pace);
            self.free_at = self.free_at.max(self.paced_until);
        }
        self.free_at
    }

    /// Sends `bytes` that overtake the frames. They use the gaps that the pace leaves.
    pub(super) fn slip_in(&mut self, now: Time, bytes: usize) {
        if self.paced_until > now {
            let takes_us = (bytes as u64 * 1_000_000).div_ceil(self.rate.into());
            self.paced_until = self.paced_until + Duration::from_micros(takes_us);
        }
        self.send(now, bytes, None);
    }
}

/// Bytes on the wire for `payload` bytes.
pub(super) const fn wire_bytes(payload: usize) -> usize {
    let wire = payload + payload.div_ceil(PACKET_BYTES) * HEADER_BYTES;
    wire + wire * RETRANSMITTED_PERCENT / 100
}

/// Bytes that the receiver of `payload` bytes sends to acknowledge every second packet.
pub(super) const fn acknowledgement_bytes(payload: usize) -> usize {
    payload.div_ceil(PACKET_BYTES) * HEADER_BYTES / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A saturated uplink of 1 MB/s after `batches` of 50 kB, and the time at which they have left.
    fn saturated(batches: usize, pace: Option<u64>) -> (Uplink, Time) {
        let mut uplink = Uplink::new(1_000_000, true);
        let left = (0..batches).fold(Time::ZERO, |now, _| {
            uplink.send(uplink.ready_at(now), 50_000, pace)
        });
        (uplink, left)
    }

    #[test]
    fn burst_leaves_at_the_rate_of_the_line_and_fills_its_queue() {
        let (uplink, left) = saturated(10, None);
        assert_eq!(left, Time::from_millis(500));
        assert_eq!(uplink.queueing(Time::ZERO), QUEUE);
    }

    #[test]
    fn paced_burst_leaves_no_queue() {
        let (uplink, left) = saturated(10, Some(500_000));
        assert_eq!(left, Time::from_secs(1));
        assert_eq!(uplink.queueing(Time::from_millis(950)), Duration::ZERO);
    }

    #[test]
    fn lasting_load_leaves_at_the_rate_of_the_meter() {
        let rate = 100e6 / saturated(2_000, None).1.since(Time::ZERO).as_secs_f64();
        assert!((915e3..925e3).contains(&rate), "{rate}");
    }
}
