//! Protocol parameters. The scenarios are measured with the defaults.

use std::time::Duration;

/// Configuration of the overlay machine. Limits apply per node unless stated otherwise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Tick interval in steady state. A tick runs gossip, probes and at most one parent switch.
    pub tick: Duration,
    /// Tick interval of a member that is new, recently orphaned or over its bound.
    pub tick_early: Duration,
    /// Number of early ticks after a join or the loss of a parent.
    pub ticks_early: u8,
    /// Maximum number of memberships. Overflow: `Join` is refused.
    pub overlays_max: usize,
    /// Maximum number of claims in transit, per overlay. Overflow: refused as busy.
    pub claims_max: usize,
    /// A new edge must weigh less than this fraction of the current edge, in thousandths. The
    /// margin keeps measurement noise from causing switches.
    pub gain_milli: u32,
    /// Time for surplus children to find another parent before they are dropped.
    pub evict: Duration,
    /// An RTT older than this is measured again before a switch relies on it.
    pub rtt_age: Duration,
    /// Heartbeats on edges.
    pub heartbeat: HeartbeatConfig,
    /// View, gossip and probes.
    pub discovery: DiscoveryConfig,
    /// Search for a parent.
    pub search: SearchConfig,
    /// State per peer, shared by all overlays.
    pub peers: PeerConfig,
}

/// Heartbeat intervals and failure detection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeartbeatConfig {
    /// Heartbeat interval in steady state.
    pub period: Duration,
    /// Heartbeat interval during early ticks.
    pub period_early: Duration,
    /// Number of missed heartbeats after which an edge closes.
    pub missed_max: u32,
}

/// Limits on the members that one membership tracks and measures.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiscoveryConfig {
    /// Minimum size of each set in the view. The target size is `3 * ceil(log2(members))`.
    pub view_min: usize,
    /// Maximum size of each set in the view.
    pub view_max: usize,
    /// A view entry expires if it is not refreshed for this many steady-state ticks.
    pub view_age_ticks: u32,
    /// Maximum number of view entries measured per tick.
    pub probes_per_tick: usize,
    /// Exploration pauses while the node has this many outstanding measurements.
    pub probes_open_max: usize,
    /// Maximum number of candidates queried for their tree position, per tick.
    pub queries_per_tick: u8,
    /// Size of the random sample beyond the view. Overflow: a random entry is replaced.
    pub pool_max: usize,
    /// An entry of that sample expires if it is not refreshed for this time.
    pub pool_age: Duration,
}

/// Timing of the search for a parent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SearchConfig {
    /// Pause after the first failed round. It doubles with each further round.
    pub wait_min: Duration,
    /// Maximum pause during the first 15 minutes.
    pub wait_max: Duration,
    /// Maximum pause after that.
    pub wait_lost: Duration,
    /// Time to wait for the measurement of a candidate.
    pub measure_timeout: Duration,
}

/// Limits on connections, cached measurements and incoming messages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerConfig {
    /// Maximum number of cached RTTs. Overflow: the oldest is evicted.
    pub rtts_max: usize,
    /// Maximum number of peers held connected or being dialled. Overflow: the message is dropped.
    pub holds_max: usize,
    /// Time for which a connection is held when there is no edge to the peer.
    pub hold: Duration,
    /// Messages per tick, per peer. Overflow: ignored, and the peer is penalised for flooding.
    pub messages_per_tick_max: u32,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            tick: Duration::from_secs(5),
            tick_early: Duration::from_millis(500),
            ticks_early: 12,
            overlays_max: 64,
            claims_max: 64,
            gain_milli: 995,
            evict: Duration::from_secs(3),
            rtt_age: Duration::from_secs(600),
            heartbeat: HeartbeatConfig {
                period: Duration::from_secs(2),
                period_early: Duration::from_millis(500),
                missed_max: 3,
            },
            discovery: DiscoveryConfig {
                view_min: 8,
                view_max: 48,
                view_age_ticks: 12,
                probes_per_tick: 3,
                probes_open_max: 8,
                queries_per_tick: 2,
                pool_max: 64,
                pool_age: Duration::from_secs(600),
            },
            search: SearchConfig {
                wait_min: Duration::from_secs(1),
                wait_max: Duration::from_secs(8),
                wait_lost: Duration::from_secs(60),
                measure_timeout: Duration::from_secs(2),
            },
            peers: PeerConfig {
                rtts_max: 512,
                holds_max: 1_024,
                hold: Duration::from_secs(15),
                messages_per_tick_max: 500,
            },
        }
    }
}
