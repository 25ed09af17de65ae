//! Configuration of the site manager.

use std::time::Duration;

use opus_core::Backoff;

/// Maximum number of local attachments, of which hosted sites may take half. Overflow: refused.
pub(crate) const ATTACHMENTS_MAX: usize = 2_048;
/// Maximum number of services with subscriptions or replicas at this node: one for each site of a
/// full directory, and 256 more. Overflow: further subscriptions get no reply.
pub(crate) const ROUTES_MAX: usize = 1_280;

/// Maximum number of connected peers. Overflow: further peers count as not connected.
pub(crate) const PEERS_MAX: usize = 16_384;
/// Burst size of the rate limit, in messages per peer.
pub(crate) const MESSAGES_BURST: u32 = 4_096;
/// Messages per second, per peer. Excess messages are dropped and the peer is penalised.
pub(crate) const MESSAGES_PER_S: u32 = 256;
/// Interval between two digests to a random peer.
pub(crate) const SYNC_INTERVAL: Duration = Duration::from_secs(60);

/// Delay before the retry of an unanswered join.
pub(crate) const JOIN_RETRY: Backoff = Backoff::from_secs(1, 60);
/// Chance per second that a receiver at home opens a circuit to its root for upkeep.
pub(crate) const CIRCUIT_CHANCE: f64 = 0.1;
/// Time in which a root must confirm that it has a live source.
pub(crate) const CLAIM_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval between a member's reports.
pub(crate) const REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// Time for which reports are batched.
pub(crate) const FLUSH_DELAY: Duration = Duration::from_millis(50);
/// Time without a report after which the root removes a member: three report intervals.
pub(crate) const REPORT_AGE_MAX: Duration = Duration::from_secs(90);
/// Time for which a lost child may return before it is reported as gone.
pub(crate) const CHILD_HOLD: Duration = Duration::from_secs(30);

/// Maximum number of other cell members; a cluster has at most 64. Overflow: the agent does not
/// list the newcomer.
pub(crate) const CELL_MEMBERS_MAX: usize = 64;
/// Interval at which an unchanged list of overlays is resent to the agent.
pub(crate) const CELL_REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// Identity, limits and intervals of a [`crate::Site`].
#[derive(Clone, Debug)]
pub struct Config {
    /// Name of the network. Specs signed for another network are rejected.
    pub network: String,
    /// Secret from which the tag keys of overlays rooted here are derived. Derive it from the
    /// identity key, so that a restarted root keeps its tag keys.
    pub secret: [u8; 32],
    /// Maximum number of known applications. Overflow: a retired one is evicted, or else the new
    /// one is refused.
    pub apps_max: usize,
    /// The charter of a closed network. It spreads like an application, but has a place of its own.
    pub charter: Option<opus_apps::AppRef>,
    /// Maximum number of overlays that this node is a member of. Overflow: the attachment is
    /// refused.
    pub overlays_max: usize,
    /// Maximum number of dicast keys that local programs define or set. At 16, it takes four nodes
    /// to fill the network-wide table of 63. Overflow: refused.
    pub keys_max: usize,
    /// Maximum number of children per overlay, 1 to 64. At 12, a tree costs at most 3 % more than
    /// an uncapped one. Helpers, and members over their bound at a root, get a quarter more.
    pub cap: u8,
    /// Price per second of one millisecond of overlay links, in the unit of the specs' utility. At
    /// 0, knobs that a spec does not set keep their defaults.
    pub cost_price: f64,
    /// Maximum number of members of an overlay rooted here. Overflow: the newcomer is refused.
    pub members_max: usize,
    /// Tracking of this node's cell.
    pub cell: CellConfig,
    /// The key and the clock for permits.
    pub access: crate::access::Config,
}

/// Tracking of this node's cell.
#[derive(Clone, Debug)]
pub struct CellConfig {
    /// Maximum number of concurrent liveness checks. Overflow: the overlay's own timeouts detect
    /// the failure.
    pub suspects_max: usize,
    /// Time for which a node subscribes at a service's root after its agent has failed.
    pub bypass_time: Duration,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            network: "main".to_owned(),
            secret: [0; 32],
            apps_max: 1_024,
            charter: None,
            overlays_max: 64,
            keys_max: 16,
            cap: 12,
            cost_price: 0.0,
            members_max: 16_384,
            access: crate::access::Config::default(),
            cell: CellConfig {
                suspects_max: 64,
                bypass_time: Duration::from_secs(60),
            },
        }
    }
}
