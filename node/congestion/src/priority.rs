//! The order in which the streams and datagrams of one connection leave.
//!
//! *Thin* substreams come first: control messages, acknowledgements and a tunnel's urgent lane.
//! Timed streams follow, the oldest first, and then bulk. A substream is judged by its rate and not
//! by its protocol, because a circuit hides the protocols within it.

use std::time::Duration;

use opus_core::{Bucket, Time};

/// The rate and the burst up to which a substream is thin, bytes.
const THIN_BYTES_PER_S: u32 = 32 << 10;
const THIN_BURST_BYTES: u32 = 8 << 10;

/// The highest priority leaves first. Timed streams take the values in between.
const THIN: i32 = i32::MAX;
const BULK: i32 = 0;

/// Datagrams that have queued for this long exceed the path's rate.
const STANDING_MAX: Duration = Duration::from_millis(100);

/// Time in which the streams then have the path to themselves.
const PAUSE: Duration = Duration::from_millis(10);

/// Chooses the priority of one substream.
#[derive(Debug)]
pub struct SubstreamPriority(Bucket);

/// Drops datagrams beyond the path's rate. QUIC sends them before all streams, so a flood would
/// otherwise silence the connection.
#[derive(Debug, Default)]
pub struct DatagramGate {
    queued_since: Option<Time>,
    closed_until: Time,
}

/// The priority of a connection's timed stream with this serial number.
pub fn timed_priority(number: u64) -> i32 {
    THIN - 1 - i32::try_from(number % (1 << 30)).expect("below 2^30")
}

impl Default for SubstreamPriority {
    fn default() -> Self {
        Self(Bucket::new(THIN_BYTES_PER_S, THIN_BURST_BYTES))
    }
}

impl SubstreamPriority {
    /// The priority for a write of `bytes`. After bulk, a substream needs a pause to become thin.
    pub fn for_write(&mut self, now: Time, bytes: usize) -> i32 {
        let is_thin = self.0.tokens(now) > 0;
        self.0
            .overdraw(now, u32::try_from(bytes).unwrap_or(u32::MAX));

        if is_thin && bytes <= THIN_BURST_BYTES as usize {
            THIN
        } else {
            BULK
        }
    }
}

impl DatagramGate {
    /// Whether to queue a further datagram.
    pub fn admits(&mut self, now: Time, is_queue_empty: bool) -> bool {
        if is_queue_empty {
            self.queued_since = None;
        } else if now.since(*self.queued_since.get_or_insert(now)) >= STANDING_MAX {
            self.closed_until = now + PAUSE;
        }

        now >= self.closed_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeats_precede_timed_streams_and_those_precede_bulk() {
        let (mut heartbeats, mut file) =
            (SubstreamPriority::default(), SubstreamPriority::default());
        file.for_write(Time::ZERO, 60_000);

        for ms in 0..5_000 {
            let now = Time::from_millis(ms);
            assert!(heartbeats.for_write(now, 20) > timed_priority(ms));
            assert!(timed_priority(ms) > timed_priority(ms + 1));
            assert!(timed_priority(ms) > file.for_write(now, 1_000));
        }

        assert_eq!(file.for_write(Time::from_millis(10_000), 20), THIN);
    }

    #[test]
    fn gate_passes_a_burst_and_drains_a_standing_queue() {
        let mut gate = DatagramGate::default();
        let mut admits = |ms, is_empty| gate.admits(Time::from_millis(ms), is_empty);

        assert!(admits(0, true) && admits(1, false) && admits(90, false));
        assert!(!admits(101, false) && !admits(200, false));
        assert!(!admits(205, true), "the streams get their turn");
        assert!(admits(210, true) && admits(211, false));
    }
}
