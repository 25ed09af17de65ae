//! An agent's state for one cluster and for each of its members.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{ClusterRef, Contact, LEVELS_MAX, NodeId, Time, pack::Few};

use super::membership::Membership;
use crate::{
    cluster::{Path, Seat, View},
    keys::Keys,
    track::{Echo, Track, Words},
    wire::Merge,
};

/// Evicted members remembered per cluster. Overflow: the oldest is dropped.
const EXPELLED_MAX: usize = 64;

/// How long a partition remembers the size of the whole tree: as long as evicted nodes count as
/// missing.
pub(crate) const LOST: Duration = Duration::from_secs(600);

/// The agent's state for one cluster.
#[derive(Clone, Debug)]
pub(crate) struct Post {
    /// The authoritative view.
    pub(crate) view: View,
    /// State per member, by slot.
    pub(crate) children: BTreeMap<u8, Child>,
    /// The cluster's membership in its parent. `None` at the root and during a search for a new
    /// parent.
    pub(crate) up: Option<Membership>,
    pub(crate) phase: Phase,
    pub(crate) since: Time,
    /// Whether the previous agent transferred the role voluntarily. It then stays here for a long
    /// time.
    pub(crate) given: bool,
    /// When the cluster lost its parent, if it has none.
    pub(crate) alone_since: Time,
    /// Earliest time for the next split, merge or role transfer.
    pub(crate) calm_until: Time,
    /// When members were last asked to ping the first deputy, and how many reached it.
    pub(crate) meeting: Option<(Time, u8)>,
    pub(crate) expelled: EvictedMembers,
    /// The sibling agent that refused the last merge as busy.
    pub(crate) busy: Option<NodeId>,
    pub(crate) heartbeats: HeartbeatState,
    /// Aggregation state.
    pub(crate) track: Track,
    /// Size of the tree when the cluster lost its parent, or else when this node took the role.
    /// Until the given time, nodes of that tree that the cluster does not count are reported as
    /// missing.
    pub(crate) lost: Option<(u64, Time)>,
}

impl Post {
    /// Creates the state of a role taken at `now`. Its first operation may start at `calm_until`.
    pub(crate) fn new(
        now: Time,
        mut view: View,
        up: Option<Membership>,
        keys: &Keys,
        calm_until: Time,
    ) -> Self {
        view.roster.free_twice();
        let slots = view.roster.iter().map(|(slot, _)| (slot, Child::new(now)));
        Self {
            children: slots.collect(),
            track: Track::new(now, &view, keys),
            view,
            up,
            phase: Phase::Acting,
            since: now,
            given: false,
            alone_since: now,
            calm_until,
            meeting: None,
            expelled: EvictedMembers::default(),
            busy: None,
            heartbeats: HeartbeatState::default(),
            lost: None,
        }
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
        if self.0.len() >= EXPELLED_MAX {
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
pub(crate) struct Child {
    pub(crate) heard: Time,
    /// Sequence number of its last heartbeat.
    pub(crate) seq: u32,
    /// When it last answered a direct or indirect ping after a missed heartbeat, and when the last
    /// such ping started.
    pub(crate) reached: Time,
    pub(crate) probed: Time,
    pub(crate) trial: Option<Trial>,
    /// Direct pings that it answered under suspicion since its last heartbeat.
    pub(crate) acquitted: u8,
    /// Whether it was found alive since its last heartbeat, and has not failed a suspicion since.
    pub(crate) spared: bool,
    /// Whether this agent assigned the child cluster's name or epoch.
    pub(crate) native: bool,
    /// The child cluster's name and epoch before the last grant.
    pub(crate) before: Option<ClusterRef>,
    pub(crate) delivery: DeliveryState,
}

/// The data that an agent has sent to one member, and its acknowledgements.
#[derive(Clone, Debug)]
pub(crate) struct DeliveryState {
    /// Send times of agent heartbeats and pushes to it.
    pub(crate) words: Words,
    /// The last round-trip time.
    pub(crate) rtt: Duration,
    /// Cumulative acknowledgement of pushed records.
    pub(crate) acked: u32,
    /// The last push: highest record number, time, and number of attempts.
    pub(crate) push: Option<(u32, Time, u8)>,
    /// Number of the last snapshot sent to it.
    pub(crate) roll: u8,
    /// Whether it reported that it has no base for a snapshot delta.
    pub(crate) lacks_roll: bool,
    /// When the key table was last sent to it.
    pub(crate) keys_at: Option<Time>,
}

impl Child {
    pub(crate) fn new(now: Time) -> Self {
        Self {
            heard: now,
            seq: 0,
            reached: now,
            probed: now,
            trial: None,
            acquitted: 0,
            spared: false,
            native: false,
            before: None,
            delivery: DeliveryState {
                words: Words::new(now),
                rtt: Duration::ZERO,
                acked: 0,
                push: None,
                roll: 0,
                lacks_roll: true,
                keys_at: None,
            },
        }
    }

    /// Echoes its last heartbeat.
    pub(crate) fn echo(&self, now: Time) -> Echo {
        Echo {
            number: self.seq,
            dwell: now.since(self.heard),
        }
    }

    /// When it was last known to be alive.
    pub(crate) fn lived(&self) -> Time {
        self.heard.max(self.reached)
    }

    /// Selects the eviction timeout, depending on whether it has sent a heartbeat yet.
    pub(crate) const fn patience(&self, (heard, new): (Duration, Duration)) -> Duration {
        if self.seq == 0 { new } else { heard }
    }
}

/// The suspicion against a silent member, which ends in acquittal or eviction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Trial {
    pub(crate) began: Time,
    /// Whether the direct pings failed.
    pub(crate) unanswered: bool,
    /// Whether the indirect ping failed too.
    pub(crate) confirmed: bool,
}

/// The operation that an agent is performing on its cluster.
#[derive(Clone, Debug)]
pub(crate) enum Phase {
    Acting,
    /// Members measure their delay to the two poles.
    Dividing {
        poles: (u8, u8),
        sides: BTreeMap<u8, (u32, u32)>,
    },
    /// The agent has requested the next epoch from the parent.
    Asking(Request),
    /// The agent has asked a sibling to absorb all members.
    Merging {
        into: Contact,
    },
    /// The role passes to the successor once it confirms the transfer.
    Leaving,
}

/// Purpose of an epoch request to the parent.
#[derive(Clone, Debug)]
pub(crate) enum Request {
    /// These slots move to a new sibling with the given agent.
    Split { away: Vec<u8>, sibling: Seat },
    /// This cluster absorbs the members of a sibling.
    Absorb { other: Box<Merge>, from: NodeId },
    /// This member takes over the role.
    Yield { to: Seat },
}
