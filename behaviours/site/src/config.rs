//! Configuration of the site manager.

use std::time::Duration;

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
    /// Maximum number of local attachments. Overflow: refused.
    pub attachments_max: usize,
    /// Maximum number of overlays that this node is a member of. Overflow: the attachment is
    /// refused.
    pub overlays_max: usize,
    /// Maximum number of services with subscriptions at this node. Overflow: further subscriptions
    /// get no reply.
    pub routes_max: usize,
    /// Maximum number of dicast keys that local programs define or set. At 16, it takes four nodes
    /// to fill the network-wide table of 63. Overflow: refused.
    pub keys_max: usize,
    /// Maximum number of children per overlay, 1 to 64. At 12, a tree costs at most 3 % more than
    /// an uncapped one.
    pub cap: u8,
    /// Price per second of one millisecond of overlay links, in the unit of the specs' utility. At
    /// 0, knobs that a spec does not set keep their defaults.
    pub cost_price: f64,
    /// Limits on connected peers.
    pub peers: PeerConfig,
    /// Timeouts for joining an overlay and for taking over its root.
    pub join: JoinConfig,
    /// Tracking of an overlay's members.
    pub members: MemberConfig,
    /// Tracking of this node's cell.
    pub cell: CellConfig,
    /// The key and the clock for permits.
    pub access: crate::access::Config,
}

/// Limits on connected peers.
#[derive(Clone, Debug)]
pub struct PeerConfig {
    /// Maximum number of connected peers. Overflow: further peers count as not connected.
    pub peers_max: usize,
    /// Burst size of the rate limit, in messages per peer.
    pub messages_burst: u32,
    /// Messages per second, per peer. Excess messages are dropped and the peer is penalised.
    pub messages_per_s: u32,
    /// Interval between two digests to a random peer.
    pub sync_interval: Duration,
}

/// Timeouts for joining an overlay and for taking over its root.
#[derive(Clone, Debug)]
pub struct JoinConfig {
    /// Delay before the first retry of an unanswered join. It doubles with each retry.
    pub retry_min: Duration,
    /// Maximum delay between two joins.
    pub retry_max: Duration,
    /// Time in which a root must confirm that it has a live source.
    pub claim_timeout: Duration,
}

/// Tracking of an overlay's members.
#[derive(Clone, Debug)]
pub struct MemberConfig {
    /// Maximum number of members of an overlay rooted here. Overflow: the newcomer is refused.
    pub members_max: usize,
    /// Interval between a member's reports.
    pub report_interval: Duration,
    /// Time for which reports are batched.
    pub flush_delay: Duration,
    /// Time without a report after which the root removes a member: three report intervals.
    pub age_max: Duration,
    /// Time for which a lost child may return before it is reported as gone.
    pub hold: Duration,
}

/// Tracking of this node's cell.
#[derive(Clone, Debug)]
pub struct CellConfig {
    /// Maximum number of other cell members; a cluster has at most 64. Overflow: the agent does not
    /// list the newcomer.
    pub members_max: usize,
    /// Interval at which an unchanged list of overlays is resent to the agent.
    pub refresh_interval: Duration,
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
            attachments_max: 1_024,
            overlays_max: 64,
            routes_max: 256,
            keys_max: 16,
            cap: 12,
            cost_price: 0.0,
            peers: PeerConfig {
                peers_max: 16_384,
                messages_burst: 4_096,
                messages_per_s: 256,
                sync_interval: Duration::from_secs(60),
            },
            join: JoinConfig {
                retry_min: Duration::from_secs(1),
                retry_max: Duration::from_secs(60),
                claim_timeout: Duration::from_secs(5),
            },
            members: MemberConfig {
                members_max: 16_384,
                report_interval: Duration::from_secs(30),
                flush_delay: Duration::from_millis(50),
                age_max: Duration::from_secs(90),
                hold: Duration::from_secs(30),
            },
            access: crate::access::Config::default(),
            cell: CellConfig {
                members_max: 64,
                refresh_interval: Duration::from_secs(60),
                suspects_max: 64,
                bypass_time: Duration::from_secs(60),
            },
        }
    }
}
