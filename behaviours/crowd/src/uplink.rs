//! Decides whether this node has the upload for another piece, and for whom.
//!
//! Transports hide their queues, so the node also computes when its line will be free. A stream is
//! *overloaded* while partners are refused pieces that they have lacked for long. A partner of a
//! better [`Rank`] may then join a longer queue. The line thus stays busy, and the last partners
//! get only the upload that the others leave.

use std::time::Duration;

use opus_core::Time;

use crate::{kind::Bulk, rank::Rank, wire::Feeding};

/// The rate until the driver states one, bytes per second.
const RATE_INITIAL: u64 = 1_000_000;
/// An overload ends this long after its last sign.
const OVERLOAD_TIME: Duration = Duration::from_secs(8);
/// In an overload, the last partner may join this part of the usual queue, and the first one a
/// whole queue more. A shorter queue would run empty between two requests.
const LAST_QUEUE: f64 = 0.7;

/// A request for a piece, as far as the line is concerned.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Demand {
    pub(crate) bytes: usize,
    pub(crate) feeding: Feeding,
    pub(crate) rank: Rank,
    /// Whether the partner has no other supplier.
    pub(crate) is_alone: bool,
    /// Whether the piece has used so much of its deadline that a refusal may lose it.
    pub(crate) is_old: bool,
}

/// The load on this node's line.
#[derive(Debug)]
pub(crate) struct CrowdUplink {
    /// Bytes per second.
    rate: u64,
    /// When the accepted pieces will have left at that rate.
    free_at: Time,
    /// Bytes that the driver has yet to take.
    queued_bytes: usize,
    overloaded_until: Time,
}

impl CrowdUplink {
    pub(crate) const IDLE: Self = Self {
        rate: RATE_INITIAL,
        free_at: Time::ZERO,
        queued_bytes: 0,
        overloaded_until: Time::ZERO,
    };

    /// The rate is raised by a quarter, so that the line fills and a low estimate can rise.
    pub(crate) fn set_rate(&mut self, bytes_per_s: u64) {
        self.rate = bytes_per_s.saturating_add(bytes_per_s / 4).max(1);
    }

    /// See [`crate::Standing::grade`].
    pub(crate) fn grade(&self) -> u8 {
        u8::try_from(u128::from(self.rate).pow(2).ilog2()).expect("below 128")
    }

    /// Decides on a request. An idle line takes any.
    pub(crate) fn admits(&mut self, now: Time, bulk: Bulk, demand: Demand) -> bool {
        let (backlog, limit) = (self.backlog(now), bulk.queue_max());
        let usual = limit.saturating_sub(self.time_of(demand.bytes));
        let allowed = match demand.feeding {
            _ if bulk.is_file() => usual,
            Feeding::Returning => Duration::ZERO,
            // It passes the piece on several times.
            Feeding::Assisting => limit.mul_f64(LAST_QUEUE + 1.0),
            Feeding::Fed | Feeding::Pressed if self.overloaded_until <= now => usual,
            // These do not make way, so the order must be strict.
            Feeding::Fed | Feeding::Pressed if demand.is_alone || demand.rank.is_among_few() => {
                limit.mul_f64(2.0 * demand.rank.lead())
            }
            Feeding::Fed | Feeding::Pressed => limit.mul_f64(LAST_QUEUE + demand.rank.lead()),
        };

        let is_admitted = backlog <= allowed;
        if (!is_admitted && demand.is_old) || demand.feeding != Feeding::Fed {
            self.overloaded_until = now + OVERLOAD_TIME;
        }
        is_admitted
    }

    pub(crate) fn on_queued(&mut self, now: Time, bytes: usize) {
        self.free_at = self.free_at.max(now) + self.time_of(bytes);
        self.queued_bytes += bytes;
    }

    pub(crate) const fn on_dequeued(&mut self, bytes: usize) {
        self.queued_bytes -= bytes;
    }

    /// Frees the line's time for an accepted piece that will not be sent.
    pub(crate) fn refund(&mut self, bytes: usize) {
        self.free_at = Time::ZERO + self.free_at.since(Time::ZERO + self.time_of(bytes));
    }

    /// The time that the line needs for the accepted pieces.
    pub(crate) fn backlog(&self, now: Time) -> Duration {
        self.free_at.since(now).max(self.time_of(self.queued_bytes))
    }

    fn time_of(&self, bytes: usize) -> Duration {
        Duration::from_micros((bytes as u64).saturating_mul(1_000_000) / self.rate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STREAM: Bulk = Bulk::Stream {
        deadline: Duration::from_secs(8),
    };

    /// The last partner's request for a piece that takes 100 ms.
    const LAST: Demand = Demand {
        bytes: 100_000,
        feeding: Feeding::Fed,
        rank: Rank {
            ahead: 5,
            behind: 0,
            is_contested: false,
        },
        is_alone: false,
        is_old: false,
    };

    /// Repeats a request until it is refused, and returns the number of admitted ones.
    fn admitted(uplink: &mut CrowdUplink, seconds: u64, demand: Demand) -> usize {
        let (now, mut count) = (Time::from_secs(seconds), 0);
        while uplink.admits(now, STREAM, demand) {
            uplink.on_queued(now, demand.bytes);
            uplink.on_dequeued(demand.bytes);
            count += 1;
        }
        count
    }

    #[test]
    fn busy_line_refuses_and_idle_one_takes_any_piece() {
        let mut uplink = CrowdUplink::IDLE;
        assert_eq!(admitted(&mut uplink, 0, LAST), 2);

        uplink.set_rate(1_000);
        assert_eq!(admitted(&mut uplink, 1, LAST), 1);
    }

    #[test]
    fn second_of_two_partners_gets_only_an_idle_line() {
        let mut uplink = CrowdUplink::IDLE;
        let second = Demand {
            rank: Rank {
                ahead: 1,
                ..LAST.rank
            },
            is_old: true,
            ..LAST
        };
        assert_eq!(admitted(&mut uplink, 0, second), 2);
        assert_eq!(admitted(&mut uplink, 1, second), 1);
    }

    #[test]
    fn cancelled_piece_frees_its_time() {
        let mut uplink = CrowdUplink::IDLE;
        admitted(&mut uplink, 0, LAST);
        uplink.refund(LAST.bytes);
        assert_eq!(admitted(&mut uplink, 0, LAST), 1);
    }

    #[test]
    fn returning_member_gets_only_an_idle_line() {
        let mut uplink = CrowdUplink::IDLE;
        let returning = Demand {
            feeding: Feeding::Returning,
            ..LAST
        };
        assert_eq!(admitted(&mut uplink, 0, returning), 1);
        assert_eq!(admitted(&mut uplink, 0, LAST), 1);
    }

    #[test]
    fn overload_serves_better_ranks_until_it_ends() {
        let mut uplink = CrowdUplink::IDLE;
        let first = Demand {
            rank: Rank {
                behind: 5,
                ..Rank::default()
            },
            ..LAST
        };
        admitted(
            &mut uplink,
            0,
            Demand {
                is_old: true,
                ..LAST
            },
        );

        assert_eq!(admitted(&mut uplink, 1, LAST), 2);
        assert_eq!(admitted(&mut uplink, 1, first), 3);
        assert_eq!(admitted(&mut uplink, 10, first), 2);
    }
}
