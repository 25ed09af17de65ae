//! The timers of the machine, and the limits and jitter that go with them.

use opus_core::LEVELS_MAX;

/// Maximum number of pings in progress. Overflow: the new ping is not sent.
pub(crate) const PINGS_MAX: usize = 128;

/// Maximum number of measurements, and of indirect pings, in progress. Overflow: the oldest is
/// dropped.
pub(crate) const REQUESTS_MAX: usize = 64;

/// One timer each for the tick, relocation and the key table, eight per level, and one per request
/// in progress.
pub(crate) const TIMERS_MAX: usize =
    3 + 8 * (LEVELS_MAX as usize + 2) + PINGS_MAX + 2 * REQUESTS_MAX;

/// Jitter range of announcement and query intervals.
pub(crate) const JITTER: (f64, f64) = (0.75, 1.25);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// The heartbeat interval has elapsed.
    Tick,
    /// The join search for this level makes its next attempt.
    JoinSearch(u8),
    /// The next relocation attempt is due.
    Relocation,
    /// The agent at this level may have exceeded its silence timeout.
    AgentSilence(u8),
    /// A member of the cluster at this level may be late, or its lease may have ended.
    MemberSilence(u8),
    /// The next ping or role claim for this level's silent agent is due.
    Takeover(u8),
    /// A split, merge or role transfer at this level must be retried or has timed out.
    Change(u8),
    /// A role transfer was not confirmed.
    RoleTransfer(u8),
    /// A ping timed out.
    Ping(u64),
    /// An indirect ping timed out.
    IndirectPing(u64),
    /// A measurement timed out.
    Measure(u64),
    /// A report to the agent at this level is due.
    Report(u8),
    /// A push to the members at this level is due.
    Push(u8),
    /// A changed key table must be sent to the neighbours.
    Keys,
}

impl Timer {
    /// Describes the timer for diagnostics.
    pub(crate) const fn reason(self) -> &'static str {
        match self {
            Self::Tick => "heartbeat",
            Self::JoinSearch(_) => "join search",
            Self::Relocation => "relocation",
            Self::AgentSilence(_) => "agent silence",
            Self::MemberSilence(_) => "member silence",
            Self::Takeover(_) => "claim",
            Self::Change(_) => "split, merge or role transfer",
            Self::RoleTransfer(_) => "role transfer retransmission",
            Self::Ping(_) => "ping timeout",
            Self::IndirectPing(_) => "indirect ping timeout",
            Self::Measure(_) => "measurement timeout",
            Self::Report(_) => "report",
            Self::Push(_) => "push",
            Self::Keys => "key table flood",
        }
    }

    /// Whether the timer signals a missing reply.
    pub(crate) const fn awaits_others(self) -> bool {
        match self {
            Self::JoinSearch(_)
            | Self::AgentSilence(_)
            | Self::MemberSilence(_)
            | Self::Takeover(_)
            | Self::Change(_)
            | Self::RoleTransfer(_)
            | Self::Ping(_)
            | Self::IndirectPing(_)
            | Self::Measure(_) => true,
            Self::Tick | Self::Relocation | Self::Report(_) | Self::Push(_) | Self::Keys => false,
        }
    }
}
