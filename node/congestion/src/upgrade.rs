//! Decides when a pair that exchanges data over TCP dials QUIC.
//!
//! TCP has the kernel's congestion control, which is usually CUBIC. It costs less processor time,
//! so it stays on local paths, where it repairs a loss quickly enough.

use std::time::Duration;

use opus_core::{Backoff, Time};

const LOCAL_RTT_MAX: Duration = Duration::from_millis(5);

/// Intervals between dials. The first exceeds the timeout of a handshake.
const INTERVAL: Backoff = Backoff::from_secs(8, 512);

/// Whether a path with this round trip leaves the local network, whatever its addresses.
pub fn is_distant(rtt: Duration) -> bool {
    rtt >= LOCAL_RTT_MAX
}

/// The attempts to reach one peer over QUIC.
#[derive(Clone, Copy, Debug, Default)]
pub struct QuicUpgrade {
    due_at: Time,
    interval: Duration,
}

impl QuicUpgrade {
    /// Whether to dial, now that data has passed over TCP.
    pub fn is_due(&self, now: Time, rtt: Duration) -> bool {
        is_distant(rtt) && now >= self.due_at
    }

    pub fn on_dialled(&mut self, now: Time) {
        self.interval = INTERVAL.after(self.interval);
        self.due_at = now + self.interval;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds_of_dials(rtt_ms: u64) -> Vec<u64> {
        let mut upgrade = QuicUpgrade::default();
        let mut dials = Vec::new();
        for second in 0..2_000 {
            let now = Time::from_secs(second);
            if upgrade.is_due(now, Duration::from_millis(rtt_ms)) {
                upgrade.on_dialled(now);
                dials.push(second);
            }
        }
        dials
    }

    #[test]
    fn dials_ever_more_rarely_where_udp_is_blocked() {
        assert_eq!(
            seconds_of_dials(30),
            [0, 8, 24, 56, 120, 248, 504, 1_016, 1_528]
        );
    }

    #[test]
    fn local_path_stays_on_tcp() {
        assert!(seconds_of_dials(4).is_empty());
    }
}
