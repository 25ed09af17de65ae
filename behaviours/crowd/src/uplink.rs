//! Decides whether this node has the upload for another piece, and for whom.
//!
//! Transports hide their queues, so the node also computes when its line will be free. A stream is
//! *overloaded* while partners are refused pieces that they have lacked for long. Partners with
//! few suppliers then count by their [`Place`], which is alike at all nodes: the same members stay
//! whole everywhere, instead of all losing a part.

use std::time::Duration;

use opus_core::Time;

use crate::kind::Bulk;

/// The rate until the driver states one, bytes per second.
const RATE_INITIAL: u64 = 1_000_000;
/// An overload ends when no partner of the cut-off's place or better was refused for this long.
const OVERLOAD_TIME: Duration = Duration::from_secs(2);

/// How a partner is served while the line is short of upload.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Rank {
    /// In the order of the requests.
    Equal,
    /// By its place, because it has too few suppliers to make way by itself.
    Ordered(Place),
    /// Only by an idle line, because it returns after it was shed.
    Last,
}

/// A partner's place during an overload. Lower is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place {
    /// Whether it serves nobody.
    pub(crate) is_idle: bool,
    /// From the member's id.
    pub(crate) lot: u64,
}

/// A request for a piece, as far as the line is concerned.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Demand {
    pub(crate) bytes: usize,
    pub(crate) rank: Rank,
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
    /// During an overload: the best place that was refused an old piece, and the overload's end.
    cut_off: Option<(Place, Time)>,
}

impl CrowdUplink {
    pub(crate) const IDLE: Self = Self {
        rate: RATE_INITIAL,
        free_at: Time::ZERO,
        queued_bytes: 0,
        cut_off: None,
    };

    /// The rate is raised by a quarter, so that the line fills and a low estimate can rise.
    pub(crate) fn set_rate(&mut self, bytes_per_s: u64) {
        self.rate = bytes_per_s.saturating_add(bytes_per_s / 4).max(1);
    }

    /// Decides on a request. An idle line takes any, except during an overload.
    pub(crate) fn admits(&mut self, now: Time, bulk: Bulk, demand: Demand) -> bool {
        let (backlog, limit) = (self.backlog(now), bulk.queue_max());
        let has_room = backlog.is_zero() || backlog + self.time_of(demand.bytes) <= limit;
        let place = match demand.rank {
            Rank::Equal => return has_room,
            Rank::Last => return backlog.is_zero(),
            Rank::Ordered(place) => place,
        };

        let cut_off = self.cut_off.filter(|&(_, until)| now < until);
        let is_admitted = match cut_off {
            None => has_room,
            Some((cut, _)) if place < cut => backlog <= 2 * limit,
            Some((cut, _)) if place == cut => backlog <= limit,
            // Better partners pause after a refusal, and must find the line free when they return.
            Some(_) => backlog.is_zero() && self.free_at + limit <= now,
        };

        if !is_admitted && demand.is_old && cut_off.is_none_or(|(cut, _)| place <= cut) {
            self.cut_off = Some((place, now + OVERLOAD_TIME));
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

    /// Requests a piece that takes 100 ms.
    fn request(uplink: &mut CrowdUplink, ms: u64, lot: u64, is_old: bool) -> bool {
        let (now, bytes) = (Time::from_millis(ms), 100_000);
        let demand = Demand {
            bytes,
            rank: Rank::Ordered(Place {
                is_idle: false,
                lot,
            }),
            is_old,
        };
        let is_admitted = uplink.admits(now, STREAM, demand);
        if is_admitted {
            uplink.on_queued(now, bytes);
            uplink.on_dequeued(bytes);
        }
        is_admitted
    }

    #[test]
    fn busy_line_refuses_and_idle_one_takes_any_piece() {
        let mut uplink = CrowdUplink::IDLE;
        let answers = [0; 3].map(|ms| request(&mut uplink, ms, 1, false));
        assert_eq!(answers, [true, true, false]);

        uplink.set_rate(1_000);
        assert!(request(&mut uplink, 200, 1, false));
    }

    #[test]
    fn returning_member_gets_only_an_idle_line() {
        let mut uplink = CrowdUplink::IDLE;
        assert!(request(&mut uplink, 0, 1, false));

        let mut admits = |ms, rank| {
            let demand = Demand {
                bytes: 100_000,
                rank,
                is_old: true,
            };
            uplink.admits(Time::from_millis(ms), STREAM, demand)
        };
        assert!(admits(0, Rank::Equal) && !admits(0, Rank::Last));
        assert!(admits(100, Rank::Last));
    }

    #[test]
    fn overload_serves_better_ranks_until_it_ends() {
        let mut uplink = CrowdUplink::IDLE;
        while request(&mut uplink, 0, 5, true) {}

        assert!(request(&mut uplink, 0, 4, false));
        assert!(!request(&mut uplink, 300, 6, true));
        assert!(request(&mut uplink, 300, 5, true));
        assert!(request(&mut uplink, 2_000, 6, false));
        assert!(request(&mut uplink, 2_000, 6, false));
    }
}
