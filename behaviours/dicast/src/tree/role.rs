//! An agent's state for one cluster and for each of its members.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{ClusterRef, Contact, LEVELS_MAX, NodeId, Time, pack::Few};

use super::membership::Membership;
use crate::{
    cluster::{MemberEntry, Path, View},
    collector::{Collector, Echo, SendTimes},
    config::{Config, HEARTBEAT, SUSPICION_LEAD},
    health::Health,
    keys::Keys,
    slot_map::SlotMap,
    wire::{Merge, Silences},
};

/// Evicted members remembered per cluster. Overflow: the oldest is dropped.
const EVICTED_MAX: usize = 64;

/// Time for which a partition remembers the size of the whole tree: as long as evicted nodes count
/// as missing.
pub(crate) const TREE_SIZE_LIFETIME: Duration = Duration::from_secs(600);

/// The agent's state for one cluster.
#[derive(Clone, Debug)]
pub(crate) struct AgentRole {
    /// The authoritative view.
    pub(crate) view: View,
    /// State per member, by slot.
    pub(crate) children: SlotMap<MemberState>,
    /// The cluster's membership in its parent. `None` at the root and during a search for a new
    /// parent.
    pub(crate) up: Option<Membership>,
    pub(crate) phase: Phase,
    pub(crate) since: Time,
    /// Whether the previous agent transferred the role voluntarily. It then stays here for a long
    /// time.
    pub(crate) transferred: bool,
    /// When the cluster lost its parent, if it has none.
    pub(crate) alone_since: Time,
    /// Earliest time for the next split, merge or role transfer.
    pub(crate) paused_until: Time,
    /// When members were last asked to ping the first deputy, and how many reached it.
    pub(crate) reachability: Option<(Time, u8)>,
    pub(crate) evicted: EvictedMembers,
    /// The sibling agent that refused the last merge as busy.
    pub(crate) busy: Option<NodeId>,
    pub(crate) heartbeats: HeartbeatState,
    /// Aggregation state.
    pub(crate) collector: Collector,
    /// Size of the tree when the cluster lost its parent, or else when this node took the role.
    /// Until the given time, nodes of that tree that the cluster does not count are reported as
    /// missing.
    pub(crate) former_tree_size: Option<(u64, Time)>,
}

impl AgentRole {
    /// Creates the state of a role taken at `now`. Its first operation may start at `paused_until`.
    pub(crate) fn new(
        now: Time,
        mut view: View,
        up: Option<Membership>,
        keys: &Keys,
        paused_until: Time,
    ) -> Self {
        view.roster.remove_duplicates();
        let slots = view
            .roster
            .iter()
            .map(|(slot, _)| (slot, MemberState::new(now)));
        Self {
            children: slots.collect(),
            collector: Collector::new(now, &view, keys),
            view,
            up,
            phase: Phase::Idle,
            since: now,
            transferred: false,
            alone_since: now,
            paused_until,
            reachability: None,
            evicted: EvictedMembers::default(),
            busy: None,
            heartbeats: HeartbeatState::default(),
            former_tree_size: None,
        }
    }

    /// Takes over the lease that `old_slot` had under the previous agent, for the member in `slot`.
    pub(crate) fn continue_lease(
        &mut self,
        now: Time,
        slot: u8,
        silences: &Silences,
        old_slot: u8,
    ) {
        let late = silences.0.iter().find(|(late, _)| *late == old_slot);
        if let Some(((_, silence), child)) = late.zip(self.children.get_mut(slot)) {
            child.lease.renewed = Time::ZERO + now.since(Time::ZERO + *silence);
        }
    }

    /// Lists the members that are late, for the agent that takes them over.
    pub(crate) fn silences(&self, now: Time) -> Silences {
        let children = self.children.iter();
        let silences = children.map(|(slot, child)| (slot, now.since(child.lease.renewed)));
        Few(silences
            .filter(|(_, silence)| *silence > HEARTBEAT)
            .collect())
    }

    /// Whether `id` is the agent of an ancestor.
    pub(crate) fn leads_above(&self, id: NodeId) -> bool {
        self.up.as_ref().is_some_and(|up| {
            let mut above = up.path.0.iter();
            up.view.agent.id == id || above.any(|ancestor| ancestor.agent.id == id)
        })
    }

    /// Returns the path that the members of this cluster store.
    pub(crate) fn path(&self) -> Path {
        let Some(up) = &self.up else {
            return Few(Vec::new());
        };
        let above = up.path.0.iter().cloned();
        let path = std::iter::once(up.view.ancestor()).chain(above);
        let mut path: Vec<_> = path.take(usize::from(LEVELS_MAX)).collect();
        // Every member stores a copy.
        path.shrink_to_fit();
        Few(path)
    }
}

/// The schedule of an agent's heartbeats, and the digests that they carry.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HeartbeatState {
    /// Number of rounds so far, which selects the leaves to serve.
    pub(crate) round: u32,
    pub(crate) view_digest: u16,
    pub(crate) path_digest: u16,
}

/// Recently evicted members, which no other cluster counts until they rejoin.
#[derive(Clone, Debug, Default)]
pub(crate) struct EvictedMembers(Vec<NodeId>);

impl EvictedMembers {
    pub(crate) fn insert(&mut self, member: NodeId) {
        if self.0.len() >= EVICTED_MAX {
            self.0.remove(0);
        }
        self.0.push(member);
    }

    /// Forgets `member`, and returns whether it had been evicted.
    pub(crate) fn remove(&mut self, member: NodeId) -> bool {
        let before = self.0.len();
        self.0.retain(|id| *id != member);
        self.0.len() < before
    }
}

/// The agent's private state for one member.
#[derive(Clone, Debug)]
pub(crate) struct MemberState {
    pub(crate) last_received: Time,
    /// Sequence number of its last heartbeat.
    pub(crate) seq: u32,
    pub(crate) lease: Lease,
    /// Whether this agent assigned the child cluster's name or epoch.
    pub(crate) named_here: bool,
    /// The child cluster's name and epoch before the last grant.
    pub(crate) before: Option<ClusterRef>,
    pub(crate) delivery: DeliveryState,
}

/// The data that an agent has sent to one member, and its acknowledgements.
#[derive(Clone, Debug)]
pub(crate) struct DeliveryState {
    /// Send times of agent heartbeats and pushes to it.
    pub(crate) send_times: SendTimes,
    /// The last round-trip time.
    pub(crate) rtt: Duration,
    /// Cumulative acknowledgement of pushed records.
    pub(crate) acked: u32,
    /// The last push: highest record number, time, and number of attempts.
    pub(crate) push: Option<(u32, Time, u8)>,
    /// Number of the last snapshot sent to it.
    pub(crate) snapshot: u8,
    /// Whether it reported that it has no base for a snapshot delta.
    pub(crate) lacks_snapshot: bool,
    /// When the key table was last sent to it.
    pub(crate) keys_at: Option<Time>,
}

impl MemberState {
    pub(crate) fn new(now: Time) -> Self {
        Self {
            last_received: now,
            seq: 0,
            lease: Lease::new(now),
            named_here: false,
            before: None,
            delivery: DeliveryState {
                send_times: SendTimes::new(now),
                rtt: Duration::ZERO,
                acked: 0,
                push: None,
                snapshot: 0,
                lacks_snapshot: true,
                keys_at: None,
            },
        }
    }

    /// Echoes its last heartbeat.
    pub(crate) fn echo(&self, now: Time) -> Echo {
        Echo {
            number: self.seq,
            dwell: now.since(self.last_received),
        }
    }
}

/// A member's right to its entry, which only the member renews.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Lease {
    pub(crate) renewed: Time,
    pub(crate) renewal: Renewal,
    /// When the agent last asked for a renewal.
    pub(crate) pinged: Time,
}

/// How a lease was last renewed, which determines its term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Renewal {
    /// By the member's own message.
    Direct,
    /// Through a witness. Such renewals are seconds apart, so the term is twice as long.
    Witnessed,
    /// Not since this agent replaced a silent one, with which the member may have crashed.
    Inherited,
}

impl Lease {
    const fn new(now: Time) -> Self {
        Self {
            renewed: now,
            renewal: Renewal::Direct,
            pinged: now,
        }
    }

    pub(crate) const fn renew(&mut self, now: Time, renewal: Renewal) {
        (self.renewed, self.renewal) = (now, renewal);
    }

    /// When the lease ends at `level`. An agent that runs late waits longer.
    pub(crate) fn end(&self, config: &Config, health: &Health, level: u8) -> Time {
        let liveness = &config.liveness;
        let term = match (level, self.renewal) {
            (1, Renewal::Inherited) => liveness.member_silence_new,
            (1, Renewal::Direct | Renewal::Witnessed) => liveness.member_silence,
            _ => liveness.cluster_silence,
        };
        let terms = 1 + u32::from(self.renewal == Renewal::Witnessed);
        self.renewed + health.stretch(term.saturating_mul(terms))
    }

    /// Whether the lease is so near its end that the member is a suspect.
    pub(crate) fn is_ending(&self, now: Time, config: &Config, health: &Health, level: u8) -> bool {
        now + SUSPICION_LEAD > self.end(config, health, level)
    }
}

/// The operation that an agent is performing on its cluster.
#[derive(Clone, Debug)]
pub(crate) enum Phase {
    Idle,
    /// Members measure their delay to the two poles.
    Measuring {
        poles: (u8, u8),
        sides: BTreeMap<u8, (u32, u32)>,
    },
    /// The agent has requested the next epoch from the parent.
    AwaitingEpoch(EpochRequest),
    /// The agent has asked a sibling to absorb all members.
    Merging {
        into: Contact,
    },
    /// The role passes to the successor once it confirms the transfer.
    Transferring,
}

/// Purpose of an epoch request to the parent.
#[derive(Clone, Debug)]
pub(crate) enum EpochRequest {
    /// These slots move to a new sibling with the given agent.
    Split { away: Vec<u8>, sibling: MemberEntry },
    /// This cluster absorbs the members of a sibling.
    Absorb { other: Box<Merge>, from: NodeId },
    /// This member takes over the role.
    Transfer { to: MemberEntry },
}
