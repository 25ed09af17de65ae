//! What a machine knows: the cluster it sits in, the posts it holds, the seats it seeks.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{ClusterRef, Contact, NodeId, Time};
use opus_model::Place;

use crate::{
    Config,
    cluster::{DEPUTIES, Path, Seat, View},
    track::{Echo, Track, Uplink, Words},
    wire::{Leave, Merge, Office, Welcome},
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
    pub(crate) heard: Time,
    /// The last two gaps between the agent's messages, ignoring bursts.
    pub(crate) gaps: [Duration; 2],
    /// Aggregation state towards the agent.
    pub(crate) link: Uplink,
    pub(crate) doubt: Doubt,
    /// How often the parent has vouched for the agent since the agent's last message.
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
            heard: now,
            gaps: [Duration::MAX; 2],
            link: Uplink::new(now, me),
            doubt: Doubt::None,
            vouched: 0,
            asked_at: None,
        }
    }

    /// Iterates over the other members.
    pub(crate) fn siblings(&self) -> impl Iterator<Item = (u8, &Seat)> {
        let seats = self.view.roster.iter();
        seats.filter(|(slot, _)| *slot != self.slot)
    }

    /// Whether `id` is a member or the agent, according to the local view.
    pub(crate) fn knows(&self, id: NodeId) -> bool {
        self.view.agent.id == id || self.view.roster.find(id).is_some()
    }

    /// Whether `id` is the agent or a deputy of the parent cluster.
    pub(crate) fn is_above(&self, id: NodeId) -> bool {
        let parent = self.path.0.first();
        parent.is_some_and(|parent| parent.posts().any(|post| post.id == id))
    }

    /// Silence after which the agent is suspected. It is shorter for a leaf that has recently
    /// received messages as often as a deputy, which happens while values change.
    pub(crate) fn patience(&self, config: &Config) -> Duration {
        if self.is_heard_often(config) {
            self.promised(config).min(config.often() + config.heartbeat)
        } else {
            self.promised(config)
        }
    }

    /// Maximum silence of a live agent whose messages arrive on time.
    pub(crate) fn promised(&self, config: &Config) -> Duration {
        let rank = self.view.rank(self.slot);
        if self.view.level > 1 || rank.is_some_and(|rank| rank < DEPUTIES) {
            config.often()
        } else {
            config.agent_silence
        }
    }

    /// Whether the agent's last three messages arrived as often as a deputy's.
    pub(crate) fn is_heard_often(&self, config: &Config) -> bool {
        self.gaps.iter().all(|gap| *gap <= config.often())
    }

    /// Records a message from the agent.
    pub(crate) fn hear(&mut self, now: Time) {
        // Gaps within a burst do not reflect the agent's sending rate.
        let gap = now.since(self.heard);
        if gap >= BURST {
            self.gaps = [gap, self.gaps[0]];
        }
        self.heard = now;
        self.doubt = Doubt::None;
        self.vouched = 0;
    }
}

/// Progress of the suspicion against a silent agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Doubt {
    None,
    /// Pings are in progress.
    Checking,
    /// This node claims the role, and `tries` claims went unanswered.
    Claiming {
        tries: u32,
    },
    /// The parent does not reply, so other members are asked to confirm the silence.
    Accusing,
}

/// Evicted members remembered per cluster. Overflow: the oldest is dropped.
const EXPELLED_MAX: usize = 64;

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
    /// Recently evicted members, which no other cluster counts until they rejoin. At most
    /// [`EXPELLED_MAX`].
    pub(crate) expelled: Vec<NodeId>,
    /// The sibling agent that refused the last merge as busy.
    pub(crate) busy: Option<NodeId>,
    /// Number of agent heartbeat rounds so far.
    pub(crate) round: u32,
    pub(crate) view_digest: u16,
    pub(crate) path_digest: u16,
    pub(crate) track: Track,
    /// Size of the tree when the cluster lost its parent, or else when this node took the role.
    /// Until the given time, nodes of that tree that the cluster does not count are reported as
    /// missing.
    pub(crate) lost: Option<(u64, Time)>,
}

impl Post {
    /// Remembers an evicted member.
    pub(crate) fn note_expelled(&mut self, member: NodeId) {
        if self.expelled.len() >= EXPELLED_MAX {
            self.expelled.remove(0);
        }
        self.expelled.push(member);
    }

    /// Forgets an evicted member, and returns whether it was one.
    pub(crate) fn forget_expelled(&mut self, member: NodeId) -> bool {
        let before = self.expelled.len();
        self.expelled.retain(|id| *id != member);
        self.expelled.len() < before
    }
}

/// How long a partition remembers the size of the whole tree: as long as evicted nodes count as
/// missing.
pub(crate) const LOST: Duration = Duration::from_secs(600);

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
    /// How often it was found alive since its last beat.
    pub(crate) acquitted: u8,
    /// Whether it was found alive since its last heartbeat, and has not failed a suspicion since.
    pub(crate) spared: bool,
    /// Whether this agent assigned the child cluster's name or epoch.
    pub(crate) native: bool,
    /// The child cluster's name and epoch before the last grant.
    pub(crate) before: Option<ClusterRef>,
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
            words: Words::new(now),
            rtt: Duration::ZERO,
            acked: 0,
            push: None,
            roll: 0,
            lacks_roll: true,
            keys_at: None,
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

/// A join search in progress.
#[derive(Clone, Debug)]
pub(crate) struct Seek {
    /// When a member of a tree last replied.
    pub(crate) silent_since: Time,
    /// When the last redirect arrived.
    pub(crate) led_at: Option<Time>,
    /// Stack of contacts to ask, each with the level of its cluster.
    pub(crate) next: Vec<(Contact, u8)>,
    /// The peer whose reply is pending.
    pub(crate) asked: Option<NodeId>,
    /// The last contact and level asked while this node had no coordinate.
    pub(crate) blindly: Option<(Contact, u8)>,
    pub(crate) hops: u8,
    /// How often external hints have extended the search.
    pub(crate) named: u8,
    /// Whether the search was already extended to wait for the directory.
    pub(crate) waited: bool,
    /// Contacts set aside by a redirect, as a fallback if it leads to silent peers. At most
    /// [`SEEK_MAX`].
    pub(crate) rest: Vec<(Contact, u8)>,
    /// Peers that timed out, with the time. At most [`SEEK_MAX`].
    pub(crate) silent: Vec<(NodeId, Time)>,
}

/// Capacity of each contact list of a search. Overflow: the oldest is dropped.
pub(crate) const SEEK_MAX: usize = 64;

/// How long a search skips a peer that timed out.
const PASSED_OVER: Duration = Duration::from_secs(5);

impl Seek {
    /// Starts a search with a stack of contacts.
    pub(crate) const fn new(now: Time, next: Vec<(Contact, u8)>) -> Self {
        Self {
            silent_since: now,
            led_at: None,
            next,
            asked: None,
            blindly: None,
            hops: 0,
            named: 0,
            waited: false,
            rest: Vec::new(),
            silent: Vec::new(),
        }
    }

    /// Marks the pending peer as silent and returns it, if there is one.
    pub(crate) fn give_up(&mut self, now: Time) -> Option<NodeId> {
        let asked = self.asked.take()?;
        self.silent.retain(|(peer, _)| *peer != asked);
        if self.silent.len() >= SEEK_MAX {
            self.silent.remove(0);
        }
        self.silent.push((asked, now));
        Some(asked)
    }

    /// Whether `peer` has ever timed out in this search.
    pub(crate) fn was_silent(&self, peer: NodeId) -> bool {
        self.silent.iter().any(|(silent, _)| *silent == peer)
    }

    /// Whether `peer` timed out recently.
    pub(crate) fn passes_over(&self, now: Time, peer: NodeId) -> bool {
        let mut silent = self.silent.iter();
        silent.any(|(id, at)| *id == peer && now.since(*at) < PASSED_OVER)
    }

    /// Takes the next contact to ask. Each dead contact costs seconds, so connected peers come
    /// first if the order is arbitrary or the last request `failed`.
    pub(crate) fn take_next(
        &mut self,
        now: Time,
        failed: bool,
        is_connected: impl Fn(NodeId) -> bool,
    ) -> Option<(Contact, u8)> {
        if failed && self.next.iter().all(|it| self.passes_over(now, it.0.id)) {
            self.next = std::mem::take(&mut self.rest);
            self.hops = 0;
        }
        let mut next = std::mem::take(&mut self.next);
        next.retain(|(contact, _)| !self.passes_over(now, contact.id));
        let by_chance = next.last().is_some_and(|(_, at)| *at == 0);
        let connected = next
            .iter()
            .rposition(|(contact, _)| is_connected(contact.id));
        let connected = connected.filter(|_| failed || by_chance);
        if let Some(at) = connected {
            let taken = next.remove(at);
            self.next = next;
            return Some(taken);
        }
        let passes_over = |peer| self.passes_over(now, peer);
        let mut rest = self.rest.iter();
        let known = rest.rposition(|(it, _)| is_connected(it.id) && !passes_over(it.id));
        let taken = match known.filter(|_| failed) {
            Some(at) => Some(self.rest.remove(at)),
            None => next.pop(),
        };
        self.next = next;
        taken
    }

    /// Follows a redirect: `whom` becomes the stack of contacts.
    pub(crate) fn follow(&mut self, whom: Vec<(Contact, u8)>) {
        let left = std::mem::replace(&mut self.next, whom);
        self.rest.extend(left);
        let over = self.rest.len().saturating_sub(SEEK_MAX);
        self.rest.drain(..over);
    }

    /// Adds connected peers as fallback contacts.
    pub(crate) fn note(&mut self, contacts: &[Contact]) {
        for contact in contacts {
            self.rest.retain(|(known, _)| known.id != contact.id);
            self.rest.push((contact.clone(), 0));
        }
        let over = self.rest.len().saturating_sub(SEEK_MAX);
        self.rest.drain(..over);
    }
}

/// Relocation: the periodic search for a nearer cluster for this node, or a nearer parent for its
/// cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Scout {
    /// Attempts since this node joined the tree.
    pub(crate) looks: u32,
    /// Whether the last attempt came after the early phase, when each dial must promise a gain.
    pub(crate) is_late: bool,
    /// Additional attempts granted to the early phase.
    pub(crate) more: u32,
    /// The pending query: peer, target level, and level of the queried cluster.
    pub(crate) asked: Option<(NodeId, u8, u8)>,
    /// The nearer agent that received a join request.
    pub(crate) wanted: Option<NodeId>,
    /// Stack of further nearer agents, the nearest on top, in case that one refuses.
    pub(crate) nearer: Vec<Contact>,
    /// Level of a cluster that must change its parent regardless of distance, because no sibling
    /// admits its members or more nodes of their label are elsewhere.
    pub(crate) forced: Option<u8>,
}

impl Scout {
    /// Whether a join request to `agent` is pending.
    pub(crate) fn wants_seat_of(&self, agent: NodeId) -> bool {
        self.wanted == Some(agent)
    }

    /// Abandons the current attempt.
    pub(crate) fn forget(&mut self) {
        (self.asked, self.wanted) = (None, None);
        self.forced = None;
        self.nearer = Vec::new();
    }

    /// Abandons pending requests to `peer`.
    pub(crate) fn give_up(&mut self, peer: NodeId) {
        self.asked.take_if(|(asked, ..)| *asked == peer);
        self.wanted.take_if(|wanted| *wanted == peer);
    }
}

/// The membership that this node left last.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Vacated {
    /// Agent of that cluster.
    pub(crate) agent: NodeId,
    /// The message sent to it.
    pub(crate) leave: Leave,
    /// Remaining retransmissions. An agent that misses them keeps counting a node that answers its
    /// pings.
    pub(crate) repeats: u8,
}

/// Purpose of a ping.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Why {
    /// Checks the agent of this node's cluster at this level.
    Agent(u8),
    /// Checks a member, given by level and slot.
    Member(u8, u8),
    /// Serves another member's indirect ping.
    Observe { asker: NodeId, nonce: u64 },
}

/// A ping in progress.
#[derive(Clone, Debug)]
pub(crate) struct Check {
    pub(crate) of: Contact,
    pub(crate) why: Why,
    pub(crate) tries: u8,
}

/// An indirect ping in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Asked {
    pub(crate) whom: NodeId,
    pub(crate) what: Question,
}

/// Purpose of an indirect ping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Question {
    /// Confirms that the agent at this level is silent.
    Agent(u8),
    /// Checks a member, given by level and slot.
    Member(u8, u8),
    /// Tests whether members can reach the first deputy at this level.
    Deputy(u8),
}

/// A delay measurement in progress.
#[derive(Clone, Debug)]
pub(crate) struct Measurement {
    pub(crate) purpose: Purpose,
    /// Targets without a result yet.
    pub(crate) left: Vec<NodeId>,
    /// Round-trip times of the reached targets, in microseconds.
    pub(crate) rtts: Vec<(NodeId, u32)>,
}

/// Purpose of a measurement.
#[derive(Clone, Debug)]
pub(crate) enum Purpose {
    /// Selects the child cluster in which a join search for level `target` continues.
    Seek {
        target: u8,
        level: u8,
        agents: Vec<(Contact, Place)>,
    },
    /// Compares clusters of this level during relocation.
    Scout {
        level: u8,
        agents: Vec<(Contact, Place)>,
    },
    /// Selects this node's side in a split.
    Poles {
        agent: NodeId,
        tag: u16,
        slot: u8,
        one: NodeId,
        other: NodeId,
    },
}

/// Forwards members that still use a cluster's previous name or epoch to its successor.
#[derive(Clone, Debug)]
pub(crate) struct Former {
    pub(crate) old: ClusterRef,
    pub(crate) cluster: ClusterRef,
    pub(crate) agent: Contact,
    /// The affected slots, or `None` for all.
    pub(crate) slots: Option<Vec<u8>>,
    pub(crate) until: Time,
}

/// A role transfer that awaits confirmation.
#[derive(Clone, Debug)]
pub(crate) struct Handover {
    pub(crate) office: Office,
    pub(crate) tries: u8,
}

/// Lifetime of a forwarding entry.
pub(crate) const FORMER: Duration = Duration::from_secs(30);
