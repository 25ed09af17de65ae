//! A member's state for one cluster.

use std::time::Duration;

use opus_core::{NodeId, Time};

use crate::{
    cluster::{DEPUTIES, MemberEntry, Path, View},
    collector::Uplink,
    config,
    wire::Welcome,
};

/// Messages within this interval form one burst, such as a request and its reply.
const BURST: Duration = Duration::from_millis(400);

/// This node's membership in a cluster: as a node at level 1, or as the agent of a child cluster
/// above that.
#[derive(Clone, Debug)]
pub(crate) struct Membership {
    pub(crate) view: View,
    pub(crate) slot: u8,
    pub(crate) path: Path,
    /// When the last message from the agent arrived.
    pub(crate) last_received: Time,
    /// The last two gaps between the agent's messages, ignoring bursts.
    pub(crate) gaps: [Duration; 2],
    /// Aggregation state towards the agent.
    pub(crate) uplink: Uplink,
    pub(crate) suspicion: AgentSuspicion,
    /// Number of times that the parent has vouched for the agent since the agent's last message.
    pub(crate) vouched: u8,
    /// When a view update was last requested.
    pub(crate) asked_at: Option<Time>,
}

impl Membership {
    /// Creates the membership of node `me` from a welcome message.
    pub(crate) fn new(now: Time, welcome: Welcome, me: NodeId) -> Self {
        Self {
            view: welcome.view,
            slot: welcome.slot,
            path: welcome.path,
            last_received: now,
            gaps: [Duration::MAX; 2],
            uplink: Uplink::new(now, me),
            suspicion: AgentSuspicion::None,
            vouched: 0,
            asked_at: None,
        }
    }

    /// Iterates over the other members.
    pub(crate) fn siblings(&self) -> impl Iterator<Item = (u8, &MemberEntry)> {
        let entries = self.view.roster.iter();
        entries.filter(|(slot, _)| *slot != self.slot)
    }

    /// Whether `id` is a member or the agent, according to the local view.
    pub(crate) fn knows(&self, id: NodeId) -> bool {
        self.view.agent.id == id || self.view.roster.find(id).is_some()
    }

    /// Whether `id` is the agent or a deputy of the parent cluster.
    pub(crate) fn is_above(&self, id: NodeId) -> bool {
        let parent = self.path.0.first();
        parent.is_some_and(|parent| parent.contacts().any(|role| role.id == id))
    }

    /// Silence after which the agent is suspected. It is shorter for a leaf that has recently
    /// received messages as often as a deputy, which happens while values change.
    pub(crate) fn timeout(&self) -> Duration {
        if self.has_frequent_messages() {
            self.silence_max().min(config::GAP_MAX + config::HEARTBEAT)
        } else {
            self.silence_max()
        }
    }

    /// Maximum silence of a live agent whose messages arrive on time.
    pub(crate) fn silence_max(&self) -> Duration {
        let rank = self.view.rank(self.slot);
        if self.view.level > 1 || rank.is_some_and(|rank| rank < DEPUTIES) {
            config::GAP_MAX
        } else {
            config::AGENT_SILENCE
        }
    }

    /// Whether the agent's last three messages arrived as often as a deputy's.
    pub(crate) fn has_frequent_messages(&self) -> bool {
        self.gaps.iter().all(|gap| *gap <= config::GAP_MAX)
    }

    /// Records a message from the agent.
    pub(crate) fn on_agent_message(&mut self, now: Time) {
        // Gaps within a burst do not reflect the agent's sending rate.
        let gap = now.since(self.last_received);
        if gap >= BURST {
            self.gaps = [gap, self.gaps[0]];
        }
        self.last_received = now;
        self.suspicion = AgentSuspicion::None;
        self.vouched = 0;
    }
}

/// Progress of the suspicion against a silent agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AgentSuspicion {
    None,
    /// Pings are in progress.
    Pinging,
    /// This node claims the role, and `tries` claims went unanswered.
    Claiming {
        tries: u32,
    },
    /// The parent does not reply, so other members are asked to confirm the silence.
    Confirming,
}
