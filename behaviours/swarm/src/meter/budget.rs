//! Decides how many bytes each priority may transfer. Contains no clock or lock.

use std::time::Duration;

use opus_core::{Bucket, Time};

use super::cost::{Cost, Direction, Zone};

/// Rate of the buckets, percent of the limit. The rest covers a burst, and retransmissions beyond
/// their allowance.
const PACE_PERCENT: u64 = 92;
/// Payload rate announced to senders, percent of the download limit. With headers it stays just
/// below [`PACE_PERCENT`], so that the transport builds no queue.
const SENDER_PERCENT: u64 = 80;
/// Lowest rate announced to senders when the month's budget is nearly used, bytes per second.
const SENDER_RATE_MIN: u64 = 512 << 10;
/// A bucket holds the budget of this fraction of a second.
const BURSTS_PER_S: u32 = 4;
/// Bounds of a grant that is worth waiting for, bytes.
const QUANTUM_BYTES: (u32, u32) = (1 << 10, 16 << 10);
/// Floor for the transport's acknowledgements, in the unit of [`Priority::floor`]. Below those of
/// payload, so that a full upload does not stall the download.
const ACKNOWLEDGEMENTS_FLOOR: i64 = -3;
/// Longest wait before a sender asks again: its priority or the limit may have changed.
const WAIT_MAX: Duration = Duration::from_millis(20);
/// Wait while the next part of the month's budget is being recorded on disk.
const WAIT_RECORDING: Duration = Duration::from_millis(2);
/// Wait while the month's budget is used up.
const WAIT_MONTH: Duration = Duration::from_millis(500);

/// The line's bucket holds the budget of this fraction of a second, but at least two packets. A
/// longer burst would queue in the modem.
const LINE_BURSTS_PER_S: u32 = 100;
const LINE_BURST_BYTES_MIN: u32 = 3_000;

/// The order in which traffic waits: the first variant waits first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// Plans, circuits and program transfers for other nodes.
    Others,
    /// Frames for children in the tree of an application that has a local program.
    Children,
    /// Traffic of local programs and clients.
    Local,
    /// The rest of frames that have begun to leave, and acknowledgements of frames.
    Committed,
    /// Membership and other control messages. They wait only if they alone exceed a limit.
    Control,
    /// Heartbeats and pings. They overtake other control messages, or peers would take a node with
    /// a full uplink for dead.
    Heartbeat,
}

/// A limit on the rate of one direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateLimit {
    /// Bytes per second, including headers.
    pub bytes_per_s: u64,
    /// Whether a profile has set it, and not the owner. It then exempts [`Zone::Local`], and the
    /// owner's own programs.
    pub is_default: bool,
}

impl RateLimit {
    /// Whether traffic with `zone` counts against this limit.
    pub fn applies(&self, zone: Zone) -> bool {
        zone == Zone::Remote || (zone == Zone::Local && !self.is_default)
    }
}

/// Values of [`super::Totals::month`] at which traffic waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MonthBudget {
    /// All traffic waits here until more is recorded on disk.
    pub recorded: u64,
    /// Only [`Priority::Control`] and above continue from here.
    pub programs: u64,
    /// All traffic stops here.
    pub membership: u64,
    /// Whether [`Zone::Local`] is exempt, and not counted.
    pub exempts_local: bool,
}

impl Default for MonthBudget {
    /// No limit.
    fn default() -> Self {
        Self {
            recorded: u64::MAX,
            programs: u64::MAX,
            membership: u64::MAX,
            exempts_local: false,
        }
    }
}

/// The state behind the meter's lock.
#[derive(Debug, Default)]
pub(super) struct Budget {
    /// By [`Direction`].
    rates: [Option<Rate>; 2],
    pub(super) month: MonthBudget,
    pub(super) month_bytes: u64,
    /// Value of `month_bytes` that a task waits for.
    pub(super) month_alarm: Option<u64>,
    pub(super) up_bytes: u64,
    pub(super) down_bytes: u64,
    pub(super) local_waits: u64,
    pub(super) limit_waits: u64,
    /// The pace of the line. All remote payload drains it, but only work for others waits for it.
    line: Option<(Bucket, u32)>,
    pub(super) remote_bytes: u64,
    /// Whether components of other owners run here. Their traffic looks like the owner's own.
    pub(super) hosts_others: bool,
    /// Counts waits, to spread their ends.
    waits: u32,
}

#[derive(Debug)]
struct Rate {
    limit: RateLimit,
    bucket: Bucket,
    /// Half of the rate, for the acknowledgements of payload in the other direction. They may use
    /// it however empty `bucket` is, so that a burst of control messages or handshakes cannot stall
    /// a stream. They count against `bucket` too, and control messages wait instead.
    acknowledgements: Bucket,
    /// The unit of the floors, bytes: a quarter of a quarter of a second.
    step: i64,
    /// Smallest grant, bytes.
    quantum: i64,
}

impl Priority {
    /// Whether this is payload for other nodes.
    pub const fn is_lent(self) -> bool {
        matches!(self, Self::Others | Self::Children)
    }

    /// Level down to which this priority may drain a bucket, in quarters of the bucket. From full
    /// to the lowest floor is 1.125 s of budget, so 10 s see at most 1.03 times the limit.
    const fn floor(self) -> i64 {
        match self {
            Self::Others => 2,
            Self::Children => 1,
            Self::Local => 0,
            Self::Committed => -1,
            Self::Control => -6,
            Self::Heartbeat => -14,
        }
    }
}

impl Budget {
    pub(super) fn set_rate(&mut self, direction: Direction, limit: Option<RateLimit>) {
        if self.rate(direction) != limit {
            self.rates[direction as usize] = limit.map(Rate::new);
        }
    }

    pub(super) fn set_pace(&mut self, now: Time, bytes_per_s: Option<u64>) {
        self.line = bytes_per_s.map(|per_s| {
            let per_s = u32::try_from(per_s).unwrap_or(u32::MAX);
            let burst = (per_s / LINE_BURSTS_PER_S).max(LINE_BURST_BYTES_MIN);
            let before = self.line.take().map(|(bucket, _)| bucket);
            let mut bucket = before.unwrap_or_else(|| Bucket::new(per_s, burst));
            bucket.resize(now, per_s, burst);
            (bucket, burst)
        });
    }

    pub(super) fn rate(&self, direction: Direction) -> Option<RateLimit> {
        let rate = self.rates[direction as usize].as_ref();
        rate.map(|rate| rate.limit)
    }

    /// Bytes that `priority` may transfer now, at least 1; or the time until it should ask again.
    pub(super) fn grant(
        &mut self,
        now: Time,
        zone: Zone,
        direction: Direction,
        priority: Priority,
    ) -> Result<usize, Duration> {
        let month = self.month_left(zone, priority)?;
        let rate = |direction: Direction| {
            let rate = self.rates[direction as usize].as_ref();
            rate.filter(|rate| rate.covers(zone, priority, self.hosts_others))
        };
        let opposite = rate(direction.opposite()).filter(|_| priority < Priority::Control);
        let granted = opposite
            .map_or(Ok(()), |rate| rate.acknowledges(now))
            .and_then(|()| {
                rate(direction).map_or(Ok(u64::MAX), |rate| rate.grant(now, priority.floor()))
            });
        let is_local_upload = direction == Direction::Up && priority == Priority::Local;
        self.local_waits += u64::from(is_local_upload && granted.is_err());
        self.limit_waits += u64::from(direction == Direction::Up && granted.is_err());
        let bytes = granted.map_err(|wait| self.spread(wait))?.min(month);
        if direction == Direction::Down {
            return Ok(payload_of(bytes));
        }
        Ok(payload_of(bytes).min(self.grant_line(now, zone, priority)?))
    }

    /// Like [`Self::grant`], for the pace of the line alone.
    pub(super) fn grant_line(
        &mut self,
        now: Time,
        zone: Zone,
        priority: Priority,
    ) -> Result<usize, Duration> {
        let is_paced = zone == Zone::Remote && priority.is_lent();
        let Some((bucket, burst)) = self.line.as_ref().filter(|_| is_paced) else {
            return Ok(usize::MAX);
        };
        let needed = i64::from(if priority == Priority::Others {
            burst / 4 * 3
        } else {
            (burst / 8).max(LINE_BURST_BYTES_MIN / 2)
        });
        match bucket.tokens(now) {
            tokens if tokens >= needed => Ok(payload_of(tokens.unsigned_abs())),
            _ => Err(self.spread(bucket.reaches(now, needed) - now)),
        }
    }

    /// Counts frames for others against a default limit, which their substream is exempt from.
    pub(super) fn charge_lent(&mut self, now: Time, zone: Zone, bytes: u32) {
        let rate = self.rates[Direction::Up as usize].as_mut();
        let is_exempt = |rate: &Rate| !rate.covers(zone, Priority::Committed, self.hosts_others);
        if let Some(rate) = rate.filter(|rate| rate.limit.applies(zone) && is_exempt(rate)) {
            rate.bucket.overdraw(now, bytes);
            self.up_bytes += u64::from(bytes);
        }
    }

    /// Counts bytes that have passed, with the `direction` and `priority` of their sender's or
    /// receiver's gate. Returns whether the month's alarm is due.
    pub(super) fn charge(
        &mut self,
        now: impl Fn() -> Time,
        zone: Zone,
        cost: Cost,
        direction: Direction,
        priority: Priority,
    ) -> bool {
        let payload = (priority < Priority::Control).then_some(direction);
        let mut time = None;
        // The control messages of a relay can exceed a low pace, and would stop all its circuits.
        if zone == Zone::Remote
            && payload.is_some()
            && let Some((bucket, _)) = &mut self.line
        {
            bucket.overdraw(*time.insert(now()), cost.up);
        }
        for (direction, bytes) in [(Direction::Up, cost.up), (Direction::Down, cost.down)] {
            let rate = self.rates[direction as usize].as_mut();
            if let Some(rate) = rate.filter(|rate| rate.covers(zone, priority, self.hosts_others)) {
                let now = *time.get_or_insert_with(&now);
                rate.bucket.overdraw(now, bytes);
                let is_reserved = rate.acknowledgements.tokens(now) > 0;
                if payload == Some(direction.opposite()) && is_reserved {
                    rate.acknowledgements.overdraw(now, bytes);
                }
                match direction {
                    Direction::Up => self.up_bytes += u64::from(bytes),
                    Direction::Down => self.down_bytes += u64::from(bytes),
                }
            }
        }
        if self.month_applies(zone) {
            self.month_bytes += u64::from(cost.up) + u64::from(cost.down);
        }
        let bytes = self.month_bytes;
        self.month_alarm.take_if(|alarm| bytes >= *alarm).is_some()
    }

    /// See [`super::Gate::rate_for_sender`].
    pub(super) fn rate_for_sender(&self, zone: Zone) -> Option<u32> {
        let rate = self.rates[Direction::Down as usize].as_ref();
        let rate = rate.filter(|it| it.covers(zone, Priority::Local, self.hosts_others));
        let down = rate.map(|it| it.limit.bytes_per_s.saturating_mul(SENDER_PERCENT) / 100);
        // The rest of the month in no less than 2 s. Powers of two change rarely.
        let left = self.month.programs.saturating_sub(self.month_bytes);
        let month = self
            .month_applies(zone)
            .then(|| (left / 4).max(SENDER_RATE_MIN));
        let month = month.and_then(u64::checked_next_power_of_two);
        u32::try_from(down.into_iter().chain(month).min()?).ok()
    }

    pub(super) fn month_applies(&self, zone: Zone) -> bool {
        zone == Zone::Remote || !self.month.exempts_local
    }

    fn month_left(&self, zone: Zone, priority: Priority) -> Result<u64, Duration> {
        if !self.month_applies(zone) {
            return Ok(u64::MAX);
        }
        let end = if priority >= Priority::Control {
            self.month.membership
        } else {
            self.month.programs
        };
        if self.month_bytes >= end {
            Err(WAIT_MONTH)
        } else if self.month_bytes >= self.month.recorded {
            Err(WAIT_RECORDING)
        } else {
            Ok(end.min(self.month.recorded) - self.month_bytes)
        }
    }

    /// Lengthens a wait by a varying fraction. Senders of one priority would otherwise wake in the
    /// same order each time, and the first would take the whole budget.
    fn spread(&mut self, wait: Duration) -> Duration {
        // The finaliser of MurmurHash3, in part: consecutive counts give unrelated fractions.
        self.waits = self.waits.wrapping_add(0x9e37_79b9);
        let mixed = (self.waits ^ (self.waits >> 16)).wrapping_mul(0x85eb_ca6b);
        let wait = wait.clamp(Duration::from_millis(2), WAIT_MAX);
        wait / 2 + wait * (mixed >> 24) / 256
    }
}

impl Rate {
    fn new(limit: RateLimit) -> Self {
        let per_s = limit.bytes_per_s.saturating_mul(PACE_PERCENT) / 100;
        let per_s = u32::try_from(per_s).unwrap_or(u32::MAX);
        let burst = (per_s / BURSTS_PER_S).max(4 * QUANTUM_BYTES.0);
        Self {
            limit,
            bucket: Bucket::new(per_s, burst),
            acknowledgements: Bucket::new(per_s / 2, burst / 2),
            step: (per_s / BURSTS_PER_S / 4).into(),
            quantum: (burst / 16).clamp(QUANTUM_BYTES.0, QUANTUM_BYTES.1).into(),
        }
    }

    /// Whether traffic of `priority` with `zone` waits for this limit, and counts against it.
    fn covers(&self, zone: Zone, priority: Priority, hosts_others: bool) -> bool {
        let is_own = matches!(priority, Priority::Local | Priority::Committed) && !hosts_others;
        self.limit.applies(zone) && !(self.limit.is_default && is_own)
    }

    /// Whether this direction has room for the acknowledgements of payload in the other.
    fn acknowledges(&self, now: Time) -> Result<(), Duration> {
        match self.grant(now, ACKNOWLEDGEMENTS_FLOOR) {
            Err(wait) if self.acknowledgements.tokens(now) <= 0 => {
                Err(wait.min(self.acknowledgements.next(now) - now))
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }

    fn grant(&self, now: Time, floor: i64) -> Result<u64, Duration> {
        let floor = floor * self.step;
        let above = self.bucket.tokens(now) - floor;
        if above >= self.quantum {
            Ok(above.unsigned_abs())
        } else {
            Err(self.bucket.reaches(now, floor + self.quantum) - now)
        }
    }
}

/// The payload that fits into `bytes` on the wire. An eighth is left for the headers.
fn payload_of(bytes: u64) -> usize {
    usize::try_from(bytes - bytes / 8).unwrap_or(usize::MAX)
}
