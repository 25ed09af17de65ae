//! Decides when a connection has had its time. It samples, so that requests touch no timer.

use std::time::Duration;

/// Silence after which a client that has closed its side counts as gone. Some still read.
const HALF_CLOSED_MAX: Duration = Duration::from_secs(10);

/// The limits of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Terms {
    /// The protocols.
    pub dialect: Dialect,
    /// Maximum size of a request's head, bytes.
    pub head_bytes: u32,
    /// Time for a request's head, from its first byte. A new connection has this time in total.
    pub head: Duration,
    /// Time between two requests.
    pub idle: Duration,
    /// Time for which the client may take none of the bytes that wait for it.
    pub stall: Duration,
    /// Time without traffic during a request. `None`: for as long as the client stays.
    pub quiet: Option<Duration>,
    /// Interval of the checks. Under pressure, a connection may be idle for this long.
    pub tick: Duration,
}

/// The protocols that a connection speaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    /// One request of HTTP/1, whose response has its headers in lower case.
    OneRequest,
    /// HTTP/1.
    Http1,
    /// HTTP/1 or HTTP/2, as the client's first bytes show.
    Both,
}

/// A server's wish to end a connection early.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pressure {
    /// None.
    Calm,
    /// Other clients need its place, or the server stops.
    Crowded,
    /// It must end, even in the middle of a response.
    Cut,
}

/// What has happened on a connection since the last check.
#[derive(Clone, Copy, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent facts")]
pub(crate) struct Activity {
    pub(crate) has_begun_request: bool,
    pub(crate) has_read: bool,
    pub(crate) has_written: bool,
    /// Whether a request is in progress.
    pub(crate) is_busy: bool,
    /// Whether bytes wait for the client.
    pub(crate) is_blocked: bool,
    /// Whether a head is due: bytes have arrived since the last response.
    pub(crate) awaits_head: bool,
    pub(crate) is_half_closed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ruling {
    Keep,
    /// Take no further request.
    Finish,
    Cut,
}

/// For how long each condition has held.
#[derive(Debug, Default)]
pub(crate) struct Watchdog {
    idle: Duration,
    in_head: Duration,
    silent: Duration,
    stalled: Duration,
    is_finishing: bool,
}

impl Watchdog {
    /// Call it once for each [`Terms::tick`].
    pub(crate) fn check(&mut self, terms: &Terms, seen: Activity, pressure: Pressure) -> Ruling {
        let is_idle = !(seen.is_busy || seen.is_blocked || seen.has_begun_request);
        for (time, holds) in [
            (&mut self.idle, is_idle),
            (&mut self.in_head, is_idle && seen.awaits_head),
            (&mut self.silent, !seen.has_read && !seen.has_written),
            (&mut self.stalled, seen.is_blocked && !seen.has_written),
        ] {
            *time = if holds {
                *time + terms.tick
            } else {
                Duration::ZERO
            };
        }

        let is_crowded = pressure == Pressure::Crowded;
        let is_overdue = self.in_head >= if is_crowded { terms.tick } else { terms.head }
            || self.stalled >= terms.stall
            || self.idle >= terms.idle + terms.stall
            || self.is_finishing && is_idle && is_crowded && !self.silent.is_zero()
            || terms.quiet.is_some_and(|quiet| self.silent >= quiet)
            || seen.is_half_closed && !seen.is_blocked && self.silent >= HALF_CLOSED_MAX;
        if is_overdue || pressure == Pressure::Cut {
            return Ruling::Cut;
        }

        let is_unused =
            self.idle >= terms.idle || is_crowded && (is_idle || !self.silent.is_zero());
        if is_unused && !std::mem::replace(&mut self.is_finishing, true) {
            return Ruling::Finish;
        }
        Ruling::Keep
    }
}
