//! Sizes, intervals and limits.

use std::time::Duration;

/// Settings of a machine. All nodes of a network should use the same values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Minimum size of a non-root cluster, called d. A smaller cluster merges, and one of 3d
    /// members splits. Opus 3.3 leaves d open; at 16 a tree of 10,000 nodes has height 3.
    pub size_min: usize,
    /// Interval between a member's heartbeats, and between agent heartbeats to deputies.
    pub heartbeat: Duration,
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
    /// Timeouts of failure detection.
    pub liveness: LivenessConfig,
    /// Settings of joins, relocation and takeovers.
    pub membership: MembershipConfig,
    /// Settings of splits, merges and role transfers.
    pub agent: AgentConfig,
    /// Settings for finding the tree and other trees.
    pub discovery: DiscoveryConfig,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            size_min: 16,
            heartbeat: Duration::from_secs(1),
            key_unused: Duration::from_secs(600),
            messages_per_s: 50,
            messages_burst: 250,
            audit: Some(Duration::from_secs(20)),
            liveness: LivenessConfig::default(),
            membership: MembershipConfig::default(),
            agent: AgentConfig::default(),
            discovery: DiscoveryConfig::default(),
        }
    }
}

impl Config {
    /// Returns the eviction timeouts at `level`: for a member that has contacted this agent, and
    /// for one that has not.
    pub(crate) const fn silences(&self, level: u8) -> (Duration, Duration) {
        if level > 1 {
            (self.liveness.cluster_silence, self.liveness.cluster_silence)
        } else {
            (
                self.liveness.member_silence,
                self.liveness.member_silence_new,
            )
        }
    }

    /// Longest expected gap between messages from a peer that sends every heartbeat, allowing for
    /// tolerated losses.
    pub(crate) fn gap_max(&self) -> Duration {
        self.heartbeat * self.liveness.missed_max + self.liveness.grace
    }

    /// Member count at which a cluster splits.
    pub const fn size_split(&self) -> usize {
        3 * self.size_min
    }
}

/// Timeouts of failure detection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LivenessConfig {
    /// Heartbeat intervals between two agent heartbeats to a leaf.
    pub leaf_heartbeat_ratio: u32,
    /// Heartbeats that may be missed before an agent is suspected.
    pub missed_max: u32,
    /// Added to every heartbeat timeout, so that a late timer does not look like a crash.
    pub grace: Duration,
    /// A timer that fires later than this indicates that this node is stalling.
    pub late_max: Duration,
    /// Interval between pings of a suspect, at full local health.
    pub ping_interval: Duration,
    /// Silence after which a leaf that is not a deputy suspects its agent.
    pub agent_silence: Duration,
    /// Silence after which a member looks for another cluster.
    pub orphan_silence: Duration,
    /// Silence after which a member is evicted, if pings fail too.
    pub member_silence: Duration,
    /// The eviction timeout for a member that has not yet contacted its new agent. It is shorter,
    /// because members send a heartbeat as soon as they learn of a takeover.
    pub member_silence_new: Duration,
    /// Silence after which a child cluster is evicted. If its agent and all deputies crashed, the
    /// survivors need this time to notice, claim the role and report.
    pub cluster_silence: Duration,
    /// Direct and indirect pings start this long before the eviction timeout.
    pub suspicion_lead: Duration,
}

impl Default for LivenessConfig {
    fn default() -> Self {
        Self {
            leaf_heartbeat_ratio: 5,
            missed_max: 2,
            grace: Duration::from_millis(250),
            late_max: Duration::from_millis(250),
            ping_interval: Duration::from_millis(300),
            agent_silence: Duration::from_millis(5_250),
            orphan_silence: Duration::from_secs(12),
            member_silence: Duration::from_millis(6_500),
            member_silence_new: Duration::from_secs(5),
            cluster_silence: Duration::from_secs(8),
            suspicion_lead: Duration::from_millis(1_500),
        }
    }
}

/// Settings of joins, relocation and takeovers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MembershipConfig {
    /// Timeout of a join request.
    pub join_timeout: Duration,
    /// Duration of a join search before the node founds its own tree.
    pub search_timeout: Duration,
    /// Number of child clusters that a joining node measures on each level.
    pub measured_max: usize,
    /// Timeout of a measurement.
    pub measure_timeout: Duration,
    /// Interval between the first relocation attempts after a join, with 50 % jitter.
    pub early_relocation_interval: Duration,
    /// Number of early relocation attempts. Promising results extend it up to threefold.
    pub early_relocations: u32,
    /// Interval between later relocation attempts.
    pub relocation_interval: Duration,
    /// Delay between the claims of consecutive deputies.
    pub claim_interval: Duration,
    /// Timeout of a claim before it goes to the next contact in the parent cluster.
    pub claim_timeout: Duration,
    /// Unanswered claims after which a deputy takes over without a grant.
    pub claims_max: u32,
}

impl Default for MembershipConfig {
    fn default() -> Self {
        Self {
            join_timeout: Duration::from_secs(2),
            search_timeout: Duration::from_secs(5),
            measured_max: 6,
            measure_timeout: Duration::from_secs(3),
            early_relocation_interval: Duration::from_secs(3),
            early_relocations: 5,
            relocation_interval: Duration::from_secs(600),
            claim_interval: Duration::from_millis(300),
            claim_timeout: Duration::from_millis(400),
            claims_max: 10,
        }
    }
}

/// Settings of splits, merges and role transfers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgentConfig {
    /// Timeout of a split or merge.
    pub change_timeout: Duration,
    /// Pause after a split or merge that failed.
    pub change_pause: Duration,
    /// Time for which an agent holds two roles before it transfers the lower one to a deputy.
    pub two_roles_max: Duration,
    /// Uptime from which a member is preferred as a deputy.
    pub proven_uptime: Duration,
}

impl Default for AgentConfig {
    fn default() -> Self {
        Self {
            change_timeout: Duration::from_secs(3),
            change_pause: Duration::from_secs(5),
            two_roles_max: Duration::from_secs(10),
            proven_uptime: Duration::from_secs(30),
        }
    }
}

/// Settings for finding the tree and other trees.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiscoveryConfig {
    /// Interval between a root's attempts to find other trees.
    pub announce_interval: Duration,
    /// Interval between a root's directory queries and publications, with 25 % jitter. It starts at
    /// `announce_interval` and doubles up to this value.
    pub publish_interval: Duration,
    /// Minimum interval between directory queries for the root, or for a joining node's label.
    pub query_interval: Duration,
    /// Maximum number of seed contacts. Overflow: the oldest is dropped.
    pub seeds_max: usize,
}

impl Default for DiscoveryConfig {
    fn default() -> Self {
        Self {
            announce_interval: Duration::from_secs(10),
            publish_interval: Duration::from_secs(300),
            query_interval: Duration::from_secs(10),
            seeds_max: 16,
        }
    }
}
