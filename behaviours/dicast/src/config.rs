//! Sizes, intervals and limits.

use std::time::Duration;

use opus_core::Contact;

/// Interval between a member's heartbeats, and between agent heartbeats to deputies.
pub(crate) const HEARTBEAT: Duration = Duration::from_secs(1);

/// Heartbeat intervals between two agent heartbeats to a leaf.
pub(crate) const LEAF_HEARTBEAT_RATIO: u32 = 5;
/// Heartbeats that may be missed before an agent is suspected.
pub(crate) const MISSED_MAX: u32 = 2;
/// Added to every heartbeat timeout, so that a late timer does not look like a crash.
pub(crate) const GRACE: Duration = Duration::from_millis(250);
/// Longest expected gap between messages from a peer that sends every heartbeat, allowing for
/// tolerated losses.
pub(crate) const GAP_MAX: Duration = HEARTBEAT.saturating_mul(MISSED_MAX).saturating_add(GRACE);
/// A timer that fires later than this indicates that this node is stalling.
pub(crate) const LATE_MAX: Duration = Duration::from_millis(250);
/// Interval between pings of a suspect, at full local health.
pub(crate) const PING_INTERVAL: Duration = Duration::from_millis(300);
/// Silence after which a leaf that is not a deputy suspects its agent.
pub(crate) const AGENT_SILENCE: Duration = Duration::from_millis(5_250);
/// Silence after which a member looks for another cluster.
pub(crate) const ORPHAN_SILENCE: Duration = Duration::from_secs(12);
/// A member is a suspect for this long before its lease ends.
pub(crate) const SUSPICION_LEAD: Duration = Duration::from_millis(1_500);

/// Timeout of a join request.
pub(crate) const JOIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Duration of a join search before the node founds its own tree.
pub(crate) const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of child clusters that a joining node measures on each level.
pub(crate) const MEASURED_MAX: usize = 6;
/// Timeout of a measurement.
pub(crate) const MEASURE_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay between the claims of consecutive deputies.
pub(crate) const CLAIM_INTERVAL: Duration = Duration::from_millis(300);
/// Timeout of a claim before it goes to the next contact in the parent cluster.
pub(crate) const CLAIM_TIMEOUT: Duration = Duration::from_millis(400);
/// Unanswered claims after which a deputy takes over without a grant.
pub(crate) const CLAIMS_MAX: u32 = 10;

/// Timeout of a split or merge.
pub(crate) const CHANGE_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause after a split or merge that failed.
pub(crate) const CHANGE_PAUSE: Duration = Duration::from_secs(5);
/// Time for which an agent holds two roles before it transfers the lower one to a deputy.
pub(crate) const TWO_ROLES_MAX: Duration = Duration::from_secs(10);
/// Uptime from which a member is preferred as a deputy.
pub(crate) const PROVEN_UPTIME: Duration = Duration::from_secs(30);

/// Interval between a root's attempts to find other trees.
pub(crate) const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between a root's directory queries and publications, with 25 % jitter. It starts at
/// `ANNOUNCE_INTERVAL` and doubles up to this value.
pub(crate) const PUBLISH_INTERVAL: Duration = Duration::from_secs(300);
/// Minimum interval between directory queries for the root, or for a joining node's label.
pub(crate) const QUERY_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of seed contacts. Overflow: the oldest is dropped.
pub(crate) const SEEDS_MAX: usize = 16;

/// Time by which `member` may delay a heartbeat at `level`. An idle home skips every second one,
/// because all heartbeats of a town end at its few public nodes, or pass through them.
pub(crate) fn heartbeat_pause(level: u8, member: &Contact) -> Duration {
    if level == 1 && member.is_behind_router() {
        HEARTBEAT
    } else {
        Duration::ZERO
    }
}

/// Settings of a machine. All nodes of a network should use the same values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Minimum size of a non-root cluster, called d. A smaller cluster merges, and one of 3d
    /// members splits. Opus 3.3 leaves d open; at 16 a tree of 10,000 nodes has height 3.
    /// At 1, a tree has more roles than nodes and never settles.
    pub size_min: usize,
    /// Time after which a key without values expires.
    pub key_unused: Duration,
    /// Messages per second, per peer. Excess messages are dropped and penalised. An honest agent
    /// sends 20 per second for a constantly changing eager key.
    pub messages_per_s: u32,
    /// Burst size for `messages_per_s`.
    pub messages_burst: u32,
    /// Interval at which the first deputy of a level-1 cluster audits its agent; other deputies
    /// audit far less often. `None` disables audits.
    pub audit: Option<Duration>,
    /// Terms of the members' leases.
    pub liveness: LivenessConfig,
    /// Interval between the first relocation attempts after a join, with 50 % jitter.
    pub early_relocation_interval: Duration,
    /// Number of early relocation attempts. Promising results extend it up to threefold.
    pub early_relocations: u32,
    /// Interval between later relocation attempts.
    pub relocation_interval: Duration,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            size_min: 16,
            key_unused: Duration::from_secs(600),
            messages_per_s: 50,
            messages_burst: 250,
            audit: Some(Duration::from_secs(20)),
            liveness: LivenessConfig::default(),
            early_relocation_interval: Duration::from_secs(3),
            early_relocations: 5,
            relocation_interval: Duration::from_secs(600),
        }
    }
}

impl Config {
    /// Member count at which a cluster splits.
    pub const fn size_split(&self) -> usize {
        3 * self.size_min
    }
}

/// Terms of the leases, after which an agent evicts a member that has not renewed its own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LivenessConfig {
    /// Term of a node. It covers a stall of 5 s that follows a lost heartbeat.
    pub member_silence: Duration,
    /// First term of a node after the takeover from a silent agent. It is shorter, because members
    /// send a heartbeat as soon as they learn of a takeover.
    pub member_silence_new: Duration,
    /// Term of a child cluster. If its agent and all deputies crashed, the
    /// survivors need this time to notice, claim the role and report.
    pub cluster_silence: Duration,
}

impl Default for LivenessConfig {
    fn default() -> Self {
        Self {
            member_silence: Duration::from_millis(7_250),
            member_silence_new: Duration::from_secs(5),
            cluster_silence: Duration::from_secs(8),
        }
    }
}
