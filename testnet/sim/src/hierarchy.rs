//! A global view of the dicast hierarchy, built from the state of all hosts.
//!
//! A node is *covered* if both ends of every link on its path to the root list that link under the
//! same epoch. A crashed node is *out* once no live agent lists it. One-sided state does not count.

use std::collections::{BTreeMap, BTreeSet};

use opus_core::{ClusterRef, Time};
use opus_dicast::{Dicast, cluster::View, label::Label};

use crate::{
    driver::{Driver, id_of, node_of},
    host::StackHost,
};

/// Machines whose state is loaded into the caches together.
const READ_GROUP: usize = 16;

/// A snapshot of the agent roles of all running hosts.
#[derive(Debug)]
pub struct Hierarchy<'a> {
    roles: BTreeMap<ClusterRef, AgentRole<'a>>,
    /// By node: its level-1 cluster, if the node and the agent agree on the membership.
    members: Vec<Option<Membership>>,
    /// Agent roles held by two hosts at once, which is always a violation.
    pub doubles: Vec<ClusterRef>,
    /// Clusters with a path to the largest tree's root.
    linked: BTreeSet<ClusterRef>,
    /// The root with the most nodes.
    pub root: Option<ClusterRef>,
    /// Clusters that have no parent.
    pub roots: usize,
}

#[derive(Debug)]
struct AgentRole<'a> {
    agent: usize,
    view: &'a View,
    /// The agent's view of the parent cluster, and its slot there.
    above: Option<(&'a View, u8)>,
}

#[derive(Clone, Copy, Debug)]
struct Membership {
    cluster: ClusterRef,
    agent: usize,
    /// The root above the cluster, if both ends of every link on the path agree.
    top: Option<ClusterRef>,
}

/// Summary counts of a hierarchy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Census {
    /// Hosts that run.
    pub alive: usize,
    /// Running hosts that are covered.
    pub covered: usize,
    /// Level-1 member entries of hosts that are not running.
    pub dead_members: usize,
    /// Levels.
    pub height: u8,
    /// Clusters of level 1.
    pub clusters: usize,
}

impl<'a> Hierarchy<'a> {
    /// Takes a snapshot of all hosts of `driver`. Each host is read once, because a large network
    /// does not fit into the processor's caches.
    pub fn of(driver: &'a Driver<impl StackHost>) -> Self {
        let nodes: Vec<usize> = driver.hosts().map(|(node, _)| node).collect();
        let mut positions = read_machines(driver, &nodes, |agent, dicast, _| {
            let roles = dicast.agent_views().map(|view| AgentRole {
                agent,
                view,
                above: dicast.parent_view(view.level),
            });
            let leaf = dicast.leaf().map(|(view, slot)| (view.cluster, slot));
            (agent, leaf, roles.collect::<Vec<_>>())
        });
        let mut hierarchy = Self {
            roles: BTreeMap::new(),
            members: vec![None; driver.len()],
            doubles: Vec::new(),
            linked: BTreeSet::new(),
            root: None,
            roots: 0,
        };
        for role in positions.iter_mut().flat_map(|(.., roles)| roles.drain(..)) {
            let cluster = role.view.cluster;
            if hierarchy.roles.insert(cluster, role).is_some() {
                hierarchy.doubles.push(cluster);
            }
        }
        let mut leaves = vec![None; driver.len()];
        for (node, leaf, _) in positions {
            leaves[node] = leaf;
        }
        hierarchy.link(&leaves);
        hierarchy
    }

    /// Finds the members, the root with the most nodes and the clusters below it. `leaves` holds
    /// the cluster and slot that each node claims.
    fn link(&mut self, leaves: &[Option<(ClusterRef, u8)>]) {
        let mut tops = Vec::new();
        let mut sizes: BTreeMap<ClusterRef, usize> = BTreeMap::new();
        for (&cluster, role) in &self.roles {
            let top = self.top_of(cluster);
            tops.extend(top.map(|top| (cluster, top)));
            let mut members = 0;
            for (slot, entry) in role.view.roster.iter() {
                let node = node_of(entry.id());
                if leaves.get(node) == Some(&Some((cluster, slot))) && entry.id() == id_of(node) {
                    let agent = role.agent;
                    self.members[node] = Some(Membership {
                        cluster,
                        agent,
                        top,
                    });
                    members += 1;
                }
            }
            if let Some(top) = top.filter(|_| members > 0) {
                *sizes.entry(top).or_default() += members;
            }
        }
        self.roots = self
            .roles
            .values()
            .filter(|role| role.above.is_none())
            .count();
        let largest = sizes
            .iter()
            .max_by_key(|(cluster, size)| (**size, **cluster));
        self.root = largest.map(|(cluster, _)| *cluster);
        let linked = tops.into_iter().filter(|(_, top)| Some(*top) == self.root);
        self.linked = linked.map(|(cluster, _)| cluster).collect();
    }

    /// Returns the root above `cluster`, if both ends of every link on the path agree.
    fn top_of(&self, cluster: ClusterRef) -> Option<ClusterRef> {
        let mut at = cluster;
        // A path longer than the maximum height is a loop.
        for _ in 0..=opus_core::LEVELS_MAX {
            let role = self.roles.get(&at)?;
            let Some((above, slot)) = role.above else {
                return Some(at);
            };
            let parent = self.roles.get(&above.cluster)?;
            let entry = parent.view.roster.get(slot)?;
            if entry.child() != Some(at) || entry.id() != id_of(role.agent) {
                return None;
            }
            at = above.cluster;
        }
        None
    }

    /// Whether the node and its level-1 agent agree on its membership.
    pub fn is_member(&self, node: usize) -> bool {
        self.members[node].is_some()
    }

    /// Returns the ids of the tree's clusters that are outside the size limits. `size_min` is d.
    pub fn misfits(&self, size_min: usize) -> BTreeSet<u64> {
        let of_tree = self
            .roles
            .values()
            .filter(|role| self.linked.contains(&role.view.cluster));
        let misfits = of_tree.filter(|role| !self.fits(role.view, size_min));
        misfits.map(|role| role.view.cluster.id).collect()
    }

    fn fits(&self, view: &View, size_min: usize) -> bool {
        let root = Some(view.cluster) == self.root;
        let min = if root { 2 } else { size_min };
        (min..3 * size_min).contains(&view.roster.len())
    }

    /// Returns the labels whose covered nodes are not co-located.
    ///
    /// Fewer than d nodes of a label must share one cluster. With d or more, their clusters must
    /// contain no other nodes, unless the tree has only one cluster. These clusters must also share
    /// a parent as long as they fit under one.
    pub fn misplaced(
        &self,
        driver: &Driver<impl StackHost>,
        labels: &[Option<Label>],
        size_min: usize,
    ) -> BTreeSet<Label> {
        let mut clusters: BTreeMap<Label, BTreeMap<ClusterRef, usize>> = BTreeMap::new();
        for (node, member) in self.members.iter().enumerate() {
            let leaf = member.map(|member| member.cluster);
            let covered = self.covers(node);
            if let (Some(label), Some(leaf)) = (labels[node], leaf.filter(|_| covered)) {
                *clusters.entry(label).or_default().entry(leaf).or_default() += 1;
            }
        }
        let together = |(_, clusters): &(Label, BTreeMap<ClusterRef, usize>)| {
            let nodes: usize = clusters.values().sum();
            if nodes < size_min {
                return clusters.len() == 1;
            }
            let of = |cluster: &ClusterRef| self.roles.get(cluster);
            let own = |(cluster, count): (&ClusterRef, &usize)| {
                let live = |role: &AgentRole<'_>| {
                    let entries = role.view.roster.iter();
                    let live = entries.filter(|(_, entry)| driver.is_running(node_of(entry.id())));
                    live.count()
                };
                let alone = Some(*cluster) == self.root;
                alone || of(cluster).is_some_and(|role| live(role) == *count)
            };
            let parent = |cluster| Some(of(cluster)?.above?.0.cluster);
            let parents: BTreeSet<_> = clusters.keys().map(parent).collect();
            let fit = clusters.len() < 3 * size_min;
            clusters.iter().all(own) && (parents.len() == 1 || !fit)
        };
        let apart = clusters.into_iter().filter(|it| !together(it));
        apart.map(|(label, _)| label).collect()
    }

    /// Whether the node considers itself a member of a cluster whose agent does not list it.
    pub fn is_evicted(&self, driver: &Driver<impl StackHost>, node: usize) -> bool {
        let leaf = driver
            .host(node)
            .and_then(|host| host.stack().dicast().leaf());
        leaf.is_some_and(|(view, _)| {
            let role = self.roles.get(&view.cluster);
            role.is_some_and(|role| role.view.roster.find(id_of(node)).is_none())
        })
    }

    /// Whether the node is covered.
    pub fn covers(&self, node: usize) -> bool {
        let top = self.members[node].and_then(|member| member.top);
        top.is_some() && top == self.root
    }

    /// Returns each cluster with its agent.
    pub fn agents(&self) -> impl Iterator<Item = (ClusterRef, usize)> {
        self.roles
            .iter()
            .map(|(cluster, role)| (*cluster, role.agent))
    }

    /// Returns (member, agent) for every entry in a level-1 roster, grouped by cluster.
    pub fn memberships(&self) -> impl Iterator<Item = (usize, usize)> {
        let leaves = self.roles.values().filter(|role| role.view.level == 1);
        leaves.flat_map(|role| {
            let entries = role.view.roster.iter();
            entries.map(|(_, entry)| (node_of(entry.id()), role.agent))
        })
    }

    /// Returns the node's level-1 agent, if both agree on the membership.
    pub fn agent_of(&self, node: usize) -> Option<usize> {
        self.members[node].map(|member| member.agent)
    }

    /// Computes the summary counts.
    pub fn census(&self, driver: &Driver<impl StackHost>) -> Census {
        let mut census = Census::default();
        for (node, _) in driver.hosts() {
            census.alive += 1;
            census.covered += usize::from(self.covers(node));
        }
        for role in self.roles.values() {
            let view = role.view;
            if self.linked.contains(&view.cluster) {
                census.height = census.height.max(view.level);
            }
            if view.level == 1 {
                census.clusters += 1;
                let entries = view.roster.iter();
                let dead = entries.filter(|(_, entry)| !driver.is_running(node_of(entry.id())));
                census.dead_members += dead.count();
            }
        }
        census
    }
}

/// Applies `read` to each of `nodes` with its dicast machine and local time, on all threads.
/// Panics if a node is not running.
pub(crate) fn read_machines<'a, U: Send>(
    driver: &'a Driver<impl StackHost>,
    nodes: &[usize],
    read: impl Fn(usize, &'a Dicast, Time) -> U + Sync,
) -> Vec<U> {
    let machine = |&node: &usize| {
        let host = driver.host(node).expect("the node is running");
        (node, host.stack().dicast(), driver.local_time(node))
    };
    let machines: Vec<_> = nodes.iter().map(machine).collect();
    let groups: Vec<_> = machines.chunks(READ_GROUP).collect();
    let read_group = |group: &&[(usize, &'a Dicast, Time)]| {
        for (_, dicast, _) in *group {
            dicast.prefetch_view();
        }
        let results = group
            .iter()
            .map(|&(node, dicast, now)| read(node, dicast, now));
        results.collect::<Vec<U>>()
    };
    let results = driver.threads().map(&groups, read_group);
    results.into_iter().flatten().collect()
}
