//! This node's position in the tree: its memberships, its agent roles and its join searches.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{BoundedQueue, ClusterRef, Contact, FlatMap, LEVELS_MAX, NodeId, Time, pack::Few};

use self::{
    membership::{AgentSuspicion, Membership},
    role::{AgentRole, Phase},
    search::JoinSearch,
};
use crate::{
    cluster::{Ancestor, View},
    slot_map::SetBits,
    wire::{ClusterTags, RoleTransfer},
};

pub(crate) mod membership;
pub(crate) mod role;
pub(crate) mod search;

/// Maximum number of forwarding entries. Overflow: the oldest is dropped.
pub(crate) const FORWARDINGS_MAX: usize = 16;

/// Lifetime of a forwarding entry.
pub(crate) const FORWARDING_LIFETIME: Duration = Duration::from_secs(30);

/// The clusters that this node belongs to, leads or is trying to join.
#[derive(Clone, Debug)]
pub(crate) struct TreePosition {
    /// This node's membership in a level-1 cluster.
    pub(crate) leaf: Option<Membership>,
    /// Agent roles, by level. Boxed, because a map allocates space for eleven values at once.
    pub(crate) roles: BTreeMap<u8, Box<AgentRole>>,
    /// Join searches, by the level of the wanted cluster.
    pub(crate) searches: FlatMap<u8, JoinSearch>,
    /// Unconfirmed role transfers, by level.
    pub(crate) transfers: BTreeMap<u8, PendingTransfer>,
    /// Successors of the clusters that this node renamed, took over or gave up.
    pub(crate) forwardings: BoundedQueue<Forwarding>,
    /// The agent that evicted this node, until the node has joined a cluster again.
    pub(crate) evicted_by: Option<NodeId>,
    /// When this node last asked an unknown agent for the membership that it assumes.
    pub(crate) queried_at: Time,
    /// When this node started to transfer its roles in order to leave.
    pub(crate) leaving_since: Option<Time>,
    /// The last known number of nodes in the tree, and its expiry time.
    pub(crate) known_size: Option<(u64, Time)>,
}

/// Forwards members that still use a cluster's previous name or epoch to its successor.
#[derive(Clone, Debug)]
pub(crate) struct Forwarding {
    pub(crate) old: ClusterRef,
    pub(crate) cluster: ClusterRef,
    pub(crate) agent: Contact,
    /// The affected slots, or `None` for all.
    pub(crate) slots: Option<Vec<u8>>,
    pub(crate) until: Time,
}

/// A role transfer that awaits confirmation.
#[derive(Clone, Debug)]
pub(crate) struct PendingTransfer {
    pub(crate) transfer: RoleTransfer,
    pub(crate) tries: u8,
}

impl TreePosition {
    pub(crate) fn new() -> Self {
        Self {
            leaf: None,
            roles: BTreeMap::new(),
            searches: FlatMap::new(),
            transfers: BTreeMap::new(),
            forwardings: BoundedQueue::new(FORWARDINGS_MAX),
            evicted_by: None,
            queried_at: Time::ZERO,
            leaving_since: None,
            known_size: None,
        }
    }

    /// Drops all memberships, roles and searches.
    pub(crate) fn clear(&mut self) {
        self.leaf = None;
        self.roles.clear();
        self.searches.clear();
        self.transfers.clear();
        self.leaving_since = None;
        self.known_size = None;
    }

    /// Frees empty maps and expired forwarding entries.
    pub(crate) fn release_memory(&mut self, now: Time) {
        release_if_empty(&mut self.transfers);
        release_if_empty(&mut self.roles);
        if self.forwardings.front().is_some_and(|it| it.until <= now) {
            self.forwardings.retain(|it| it.until > now);
        }
    }

    /// Returns the root cluster, as far as this node knows.
    pub(crate) fn root(&self) -> Option<Ancestor> {
        let (view, top) = self.highest()?;
        Some(top.cloned().unwrap_or_else(|| view.ancestor()))
    }

    /// Returns the name and epoch of the root cluster.
    pub(crate) fn root_cluster(&self) -> Option<ClusterRef> {
        let (view, top) = self.highest()?;
        Some(top.map_or(view.cluster, |top| top.cluster))
    }

    /// Returns the level of the root cluster.
    pub(crate) fn height(&self) -> Option<u8> {
        let (view, top) = self.highest()?;
        Some(top.map_or(view.level, |top| top.level))
    }

    /// Returns the view of the highest cluster that this node leads or is a member of, and the
    /// root, unless that cluster is the root.
    fn highest(&self) -> Option<(&View, Option<&Ancestor>)> {
        let membership = match self.roles.last_key_value() {
            Some((_, role)) => match &role.up {
                None => return Some((&role.view, None)),
                Some(up) => up,
            },
            None => self.leaf.as_ref()?,
        };
        Some((&membership.view, membership.path.0.last()))
    }

    /// Whether this node leads the cluster at `level`, and it neither has nor seeks a parent.
    pub(crate) fn is_root(&self, level: u8) -> bool {
        let orphan = self.searches.contains_key(&(level + 1));
        self.roles.get(&level).is_some_and(|role| role.up.is_none()) && !orphan
    }

    /// Returns the level of the root cluster if this node is its agent.
    pub(crate) fn root_level(&self) -> Option<u8> {
        let (&level, _) = self.roles.last_key_value()?;
        self.is_root(level).then_some(level)
    }

    pub(crate) fn add_forwarding(
        &mut self,
        now: Time,
        old: ClusterRef,
        cluster: ClusterRef,
        agent: Contact,
    ) {
        self.forwardings.push(Forwarding {
            old,
            cluster,
            agent,
            slots: None,
            until: now + FORWARDING_LIFETIME,
        });
    }

    /// Returns this node's membership at `level`.
    pub(crate) fn membership(&self, level: u8) -> Option<&Membership> {
        match level {
            0 => None,
            1 => self.leaf.as_ref(),
            _ => self.roles.get(&(level - 1))?.up.as_ref(),
        }
    }

    pub(crate) fn membership_mut(&mut self, level: u8) -> Option<&mut Membership> {
        match level {
            0 => None,
            1 => self.leaf.as_mut(),
            _ => self.roles.get_mut(&(level - 1))?.up.as_mut(),
        }
    }

    /// Returns the levels at which this node is a member.
    pub(crate) fn membership_levels(&self) -> SetBits {
        let mut levels = u64::from(self.leaf.is_some()) << 1;
        for (level, role) in &self.roles {
            levels |= u64::from(role.up.is_some()) << (level + 1);
        }
        SetBits(levels)
    }

    /// Returns this node's memberships, lowest level first.
    pub(crate) fn memberships(&self) -> impl Iterator<Item = &Membership> + Clone {
        let above = self.roles.values().filter_map(|role| role.up.as_ref());
        self.leaf.iter().chain(above)
    }

    /// Returns the tags of the clusters that this node is a member of.
    pub(crate) fn cluster_tags(&self) -> ClusterTags {
        let tags = self.memberships().map(|it| it.view.cluster.tag());
        Few(tags.take(usize::from(LEVELS_MAX)).collect())
    }

    /// Returns the level at which this node is a member of the cluster with this tag and agent.
    pub(crate) fn level_of_tag(&self, tag: u16, agent: NodeId) -> Option<u8> {
        let is_it = |level: &u8| {
            let view = self.membership(*level).map(|m| &m.view);
            view.is_some_and(|view| view.cluster.tag() == tag && view.agent.id == agent)
        };
        self.membership_levels().find(is_it)
    }

    /// Returns the level of the role whose cluster has this tag. If two tags collide, the cluster
    /// that lists `sender` wins.
    pub(crate) fn role_of_tag(&self, tag: u16, sender: NodeId) -> Option<u8> {
        let roles = self.roles.iter();
        let tagged = roles.filter(|(_, role)| role.view.cluster.tag() == tag);
        let lists_sender = |role: &AgentRole| role.view.roster.find(sender).is_some();
        let (&level, _) =
            tagged.reduce(|one, other| if lists_sender(one.1) { one } else { other })?;
        Some(level)
    }

    /// Returns the level of the role whose cluster had this tag under an earlier name or epoch.
    pub(crate) fn role_of_former_tag(&self, now: Time, tag: u16) -> Option<u8> {
        let forwardings = self.forwardings.iter();
        let mut forwardings = forwardings.filter(|it| it.old.tag() == tag && it.until > now);
        let cluster = forwardings.next_back()?.cluster;
        let mut roles = self.roles.iter();
        let role = roles.find(|(_, role)| role.view.cluster == cluster);
        role.map(|(&level, _)| level)
    }

    /// Returns the level at which this node is a member of the cluster with this id.
    pub(crate) fn level_of(&self, id: u64) -> Option<u8> {
        let is_it = |level: &u8| {
            let cluster = self.membership(*level).map(|m| m.view.cluster);
            cluster.is_some_and(|cluster| cluster.id == id)
        };
        self.membership_levels().find(is_it)
    }

    /// Returns the level and slot of a child cluster, by its current name or its name before the
    /// last grant.
    pub(crate) fn child_of(&self, cluster: ClusterRef) -> Option<(u8, u8)> {
        self.roles.iter().find_map(|(&level, role)| {
            let by_name = role.view.roster.find_child(cluster);
            let before = || {
                let mut children = role.children.iter();
                children.find(|(_, child)| child.before == Some(cluster))
            };
            let slot = by_name.or_else(|| before().map(|(slot, _)| slot))?;
            Some((level, slot))
        })
    }

    /// Whether the role at `level` is about to pass to another agent, which will issue all further
    /// grants.
    pub(crate) fn is_role_ending(&self, level: u8) -> bool {
        let role = self.roles.get(&level);
        role.is_none_or(|role| matches!(role.phase, Phase::Merging { .. } | Phase::Transferring))
    }

    /// Returns the view of the cluster at `level` that this node leads or belongs to.
    pub(crate) fn view_at(&self, level: u8) -> Option<&View> {
        let role = self.roles.get(&level).map(|role| &role.view);
        role.or_else(|| self.membership(level).map(|m| &m.view))
    }

    /// Whether this node holds an agent role or is not searching for a cluster.
    pub(crate) fn is_in_tree(&self) -> bool {
        !self.roles.is_empty() || !self.searches.contains_key(&1)
    }

    /// Returns the level of the search that awaits a reply from this peer.
    pub(crate) fn search_awaiting(&self, from: NodeId) -> Option<u8> {
        let mut searches = self.searches.iter();
        let (&target, _) = searches.find(|(_, search)| search.asked == Some(from))?;
        Some(target)
    }

    /// Whether `about` is an agent of this node and failed to answer its pings.
    pub(crate) fn is_silent_agent(&self, about: NodeId) -> bool {
        self.memberships().any(|it| {
            let silent = matches!(
                it.suspicion,
                AgentSuspicion::Claiming { .. } | AgentSuspicion::Confirming
            );
            it.view.agent.id == about && silent
        })
    }

    /// Whether `peer` is a member or the agent of one of this node's clusters.
    pub(crate) fn shares_cluster_with(&self, peer: NodeId) -> bool {
        let mut roles = self.roles.values();
        self.memberships().any(|it| it.knows(peer))
            || roles.any(|it| it.view.roster.find(peer).is_some())
    }

    pub(crate) fn has_agent(&self, id: NodeId) -> bool {
        self.memberships()
            .any(|membership| membership.view.agent.id == id)
    }

    /// Returns this node's agents and members.
    pub(crate) fn neighbours(&self) -> Vec<NodeId> {
        let agents = self.memberships().map(|it| it.view.agent.id);
        let memberships = self.roles.values().flat_map(|role| role.view.roster.iter());
        let mut ids: Vec<NodeId> = agents
            .chain(memberships.map(|(_, entry)| entry.id()))
            .collect();
        ids.sort_unstable();
        ids.dedup();
        ids
    }
}

/// Frees an empty map. An emptied `BTreeMap` keeps its root node, which can exceed a kilobyte.
pub(crate) fn release_if_empty<K, V>(map: &mut BTreeMap<K, V>) {
    if map.is_empty() {
        *map = BTreeMap::new();
    }
}
