//! Bounds on transit times from numbered messages and echoes, without synchronised clocks.
//!
//! A smoothed estimate would be exceeded by a single late datagram. Charging the whole round trip
//! overstates an age by the return path, but never understates it.

use std::time::Duration;

use opus_core::{Time, packed};

/// Send times remembered per peer. Overflow: the oldest is dropped.
const SEND_TIMES_MAX: usize = 6;

/// Transit time assumed without a usable echo. It exceeds a dial with all its retries.
const TRANSIT_UNKNOWN: Duration = Duration::from_secs(5);

/// One part in this many of the echoed dwell time is discounted, to allow for clock drift.
const DRIFT: u32 = 1_000;

/// Identifies the last message received from a peer. The peer uses it to bound the transit time
/// with its own clock alone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Echo {
    /// Number of the message; 0 if none has arrived.
    pub number: u32,
    /// Time since it arrived.
    pub dwell: Duration,
}

packed!(Echo { number, dwell });

/// Send times of the last messages to one peer.
#[derive(Clone, Debug, Default)]
pub(crate) struct SendTimes {
    /// Number of the last message.
    number: u32,
    /// Number of valid send times.
    count: u8,
    /// Send times of consecutive messages, newest first.
    sent_at: [Time; SEND_TIMES_MAX],
}

impl SendTimes {
    /// Starts at a time-based number that a recent sequence to the same peer is unlikely to have
    /// used.
    pub(crate) fn new(now: Time) -> Self {
        let millis = now.as_micros() / 1_000;
        Self {
            number: u32::try_from(millis & 0x3fff).unwrap_or_default(),
            ..Self::default()
        }
    }

    /// Records a message sent at `now` and returns its number.
    pub(crate) fn record_send(&mut self, now: Time) -> u32 {
        self.number = self.number.saturating_add(1);
        self.count += u8::from(usize::from(self.count) < SEND_TIMES_MAX);
        self.sent_at.copy_within(..SEND_TIMES_MAX - 1, 1);
        self.sent_at[0] = now;
        self.number
    }

    /// Returns the round-trip time, which bounds the transit time of the message that carried
    /// `echo`.
    pub(crate) fn round_trip(&self, now: Time, echo: Echo) -> Option<Duration> {
        let since = self.number.checked_sub(echo.number)?;
        let sent_at = self.sent_at[..usize::from(self.count)].get(since as usize)?;
        let dwell = echo.dwell.saturating_sub(echo.dwell / DRIFT);
        // Dwell times are rounded up on the wire.
        let dwell = dwell.saturating_sub(Duration::from_millis(1));
        Some(now.since(*sent_at).saturating_sub(dwell))
    }

    /// Returns an upper bound of the transit time of the message that carried `echo`, and updates
    /// `rtt` if the echo is usable. Otherwise the message may also have waited for `backlog`.
    pub(crate) fn transit(
        &self,
        now: Time,
        echo: Echo,
        backlog: Duration,
        rtt: &mut Duration,
    ) -> Duration {
        let measured = self.round_trip(now, echo);
        *rtt = measured.unwrap_or(*rtt);
        measured.unwrap_or(TRANSIT_UNKNOWN + backlog)
    }
}
