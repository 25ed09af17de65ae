//! Protocol parameters. Limits apply per node unless stated otherwise.

use std::time::Duration;

/// Tick interval in steady state. A tick runs gossip, probes and at most one parent switch.
pub(crate) const TICK: Duration = Duration::from_secs(5);
/// Tick interval of a member that is new, recently orphaned or over its bound.
pub(crate) const TICK_EARLY: Duration = Duration::from_millis(500);
/// Number of early ticks after a join or the loss of a parent.
pub(crate) const EARLY_TICKS: u8 = 12;
/// Maximum number of claims in transit, per overlay. Overflow: refused as busy.
pub(crate) const CLAIMS_MAX: usize = 64;
/// A new edge must weigh less than this fraction of the current edge, in thousandths. The
/// margin keeps measurement noise from causing switches.
pub(crate) const GAIN_MILLI: u32 = 995;
/// Variation of the RTT on a home's line. A home ignores smaller gains and violations, because each
/// switch costs it a hole punch.
pub(crate) const HOME_JITTER_US: u32 = 5_000;
/// Time for surplus children to find another parent before they are dropped.
pub(crate) const EVICTION_DELAY: Duration = Duration::from_secs(3);
/// An RTT older than this is measured again before a switch relies on it.
pub(crate) const RTT_AGE: Duration = Duration::from_secs(600);

/// Heartbeat interval in steady state.
pub(crate) const HEARTBEAT: Duration = Duration::from_secs(2);
/// Heartbeat interval during early ticks.
pub(crate) const HEARTBEAT_EARLY: Duration = Duration::from_millis(500);
/// Number of missed heartbeats after which an edge closes.
pub(crate) const MISSED_MAX: u32 = 3;

/// Minimum size of each set in the view. The target size is `3 * ceil(log2(members))`.
pub(crate) const VIEW_MIN: usize = 8;
/// Maximum size of each set in the view.
pub(crate) const VIEW_MAX: usize = 48;
/// A view entry expires if it is not refreshed for this many steady-state ticks.
pub(crate) const VIEW_AGE_TICKS: u32 = 12;
/// Maximum number of view entries measured per tick.
pub(crate) const PROBES_PER_TICK: usize = 3;
/// Exploration pauses while the node has this many outstanding measurements.
pub(crate) const PROBES_OPEN_MAX: usize = 8;
/// Maximum number of candidates queried for their tree position, per tick.
pub(crate) const QUERIES_PER_TICK: u8 = 2;
/// Size of the random sample beyond the view. Overflow: a random entry is replaced.
pub(crate) const POOL_MAX: usize = 64;
/// An entry of that sample expires if it is not refreshed for this time.
pub(crate) const POOL_AGE: Duration = Duration::from_secs(600);

/// Pause after the first failed round of a parent search. It doubles with each further round.
pub(crate) const SEARCH_WAIT_MIN: Duration = Duration::from_secs(1);
/// Maximum pause during the first 15 minutes.
pub(crate) const SEARCH_WAIT_MAX: Duration = Duration::from_secs(8);
/// Maximum pause after that.
pub(crate) const SEARCH_WAIT_LOST: Duration = Duration::from_secs(60);
/// Time to wait for the measurement of a candidate.
pub(crate) const MEASURE_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of cached RTTs. Overflow: the oldest is evicted.
pub(crate) const RTTS_MAX: usize = 512;
/// Maximum number of peers held connected or being dialled. Overflow: the message is dropped.
pub(crate) const HOLDS_MAX: usize = 1_024;
/// Time for which a connection is held when there is no edge to the peer.
pub(crate) const HOLD: Duration = Duration::from_secs(15);
/// Messages per tick, per peer. Overflow: ignored, and the peer is penalised for flooding.
pub(crate) const MESSAGES_PER_TICK_MAX: u32 = 500;

/// Configuration of the overlay machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Maximum number of memberships. Overflow: `Join` is refused.
    pub overlays_max: usize,
    /// Whether a root keeps its extra slots for helpers alone, even if members then stay over their
    /// bound. Experiments set this to study a given number of children.
    pub is_cap_strict: bool,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            overlays_max: 64,
            is_cap_strict: false,
        }
    }
}
