//! A test network of nodes on a plane, with delays equal to distances, and the invariants of their
//! tree.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{ClusterRef, Contact, NodeId, Seed, testing::Net};
use opus_model::Position;
use rand::RngExt;

use crate::{
    Command, Config, Dicast, Event, Scope,
    aggregate::{AggregateAnswer, KeyId, KeySpec},
    cluster::View,
};

/// Interval at which measurement requests are served.
const STEP: Duration = Duration::from_millis(50);

pub(super) struct World {
    pub(super) net: Net<Dicast>,
    pub(super) config: Config,
    seed: Seed,
    places: Vec<(i32, i32)>,
    seen: usize,
    pub(super) crashed: Vec<NodeId>,
}

impl World {
    /// Creates `nodes` unstarted machines with a minimum cluster size of `size_min`.
    pub(super) fn new(nodes: u32, size_min: usize, seed: u64) -> Self {
        let config = Config {
            size_min,
            ..Config::default()
        };
        Self::with(nodes, config, seed)
    }

    /// Like [`World::new`], with a custom configuration.
    pub(super) fn with(nodes: u32, config: Config, seed: u64) -> Self {
        let seed = Seed::new(opus_core::seed::test_seed(seed));
        let mut rng = seed.derive("places", 0).rng();
        let place = |_| (rng.random_range(0..80_000), rng.random_range(0..80_000));
        let places = (0..nodes).map(place).collect();
        Self::placed(places, config, seed)
    }

    /// Creates a node at each position.
    pub(super) fn at(places: Vec<(i32, i32)>, config: Config, seed: u64) -> Self {
        Self::placed(places, config, Seed::new(opus_core::seed::test_seed(seed)))
    }

    fn placed(places: Vec<(i32, i32)>, config: Config, seed: Seed) -> Self {
        let nodes = u32::try_from(places.len()).unwrap();
        let machine = |index: u32| {
            let id = NodeId::from_index(index);
            let rng = seed.derive("machine", u64::from(index)).rng();
            let machine = Dicast::new(config.clone(), Contact::bare(id), 1, rng);
            (id, machine)
        };
        let ways = places.clone();
        let net = Net::new((0..nodes).map(machine)).with_delay(move |a, b| {
            let us = |id: NodeId| ways[id.index() as usize];
            Duration::from_micros(u64::from(apart_us(us(a), us(b)) / 2))
        });
        Self {
            net,
            config,
            seed,
            places,
            seen: 0,
            crashed: Vec::new(),
        }
    }

    pub(super) fn id(index: u32) -> NodeId {
        NodeId::from_index(index)
    }

    pub(super) fn machine(&self, node: NodeId) -> &Dicast {
        self.net.machine(node)
    }

    /// Returns the node's current answer for the whole tree.
    pub(super) fn answer(&self, node: NodeId, key: KeyId) -> Option<AggregateAnswer> {
        self.machine(node).view(self.net.now(), key, Scope::Root)
    }

    /// Returns the agent of the node's level-1 cluster, as the node knows it.
    pub(super) fn agent_of(&self, node: NodeId) -> Option<NodeId> {
        self.machine(node).leaf().map(|(view, _)| view.agent.id)
    }

    /// Returns the agent of the parent of a level-1 agent's cluster.
    pub(super) fn parent_of(&self, agent: NodeId) -> Option<NodeId> {
        let above = self.machine(agent).parent_view(1);
        above.map(|(view, _)| view.agent.id)
    }

    /// Returns the agent and view of the first level-1 cluster for which `matches` holds.
    pub(super) fn cluster_where(&self, matches: impl Fn(NodeId, &View) -> bool) -> (NodeId, View) {
        let mut roles = self.clusters().into_values();
        let found = roles.find(|(agent, view)| view.level == 1 && matches(*agent, view));
        found.expect("a matching cluster exists")
    }

    pub(super) fn define(&mut self, index: u32, key: KeyId, spec: KeySpec) {
        let command = Command::Spec { id: 7, key, spec };
        self.net.command(Self::id(index), command);
    }

    /// Starts the nodes one after another, with the first as the seed of all others.
    pub(super) fn start_all(&mut self, apart: Duration) {
        self.start(0, &[]);
        for index in 1..u32::try_from(self.places.len()).unwrap() {
            self.run_for(apart);
            self.start(index, &[0]);
        }
    }

    /// Starts all nodes, and checks that they form one tree within a minute.
    pub(super) fn settled(self) -> Self {
        let world = self.run_from_start(60);
        world.assert_one_tree();
        world
    }

    /// Starts all nodes 100 ms apart, then runs for `seconds`.
    pub(super) fn run_from_start(mut self, seconds: u64) -> Self {
        self.start_all(Duration::from_millis(100));
        self.run(seconds);
        self
    }

    pub(super) fn start(&mut self, index: u32, seeds: &[u32]) {
        self.locate(index);
        self.start_lost(index, seeds);
    }

    /// Gives the node its true coordinate.
    pub(super) fn locate(&mut self, index: u32) {
        self.place(index, self.places[index as usize]);
    }

    /// Gives the node this coordinate, regardless of its true position.
    pub(super) fn place(&mut self, index: u32, (x, y): (i32, i32)) {
        let position = Position([x, y, 0], 1_000, 10);
        let place = Command::Coordinate(position);
        self.net.command(Self::id(index), place);
    }

    /// Starts a node without a coordinate.
    pub(super) fn start_lost(&mut self, index: u32, seeds: &[u32]) {
        let id = Self::id(index);
        let seeds = seeds.iter().map(|&seed| Contact::bare(Self::id(seed)));
        let seeds = seeds.collect();
        self.net.command(id, Command::Start { id: 1, seeds });
    }

    pub(super) fn crash(&mut self, index: u32) {
        let id = Self::id(index);
        self.net.crash(id);
        self.crashed.push(id);
    }

    /// Crashes nodes as in a power failure, without closing their connections.
    pub(super) fn mute(&mut self, nodes: &[NodeId]) {
        self.crashed.extend(nodes);
        let mute = self.crashed.clone();
        self.net
            .lose_if(move |_, from, to, _| mute.contains(&from) || mute.contains(&to));
    }

    /// Drops this fraction of all messages from now on.
    pub(super) fn lose(&mut self, rate: f64) {
        let mut rng = self.seed.derive("loss", 0).rng();
        self.net.lose_if(move |_, _, _, _| rng.random_bool(rate));
    }

    /// Partitions the nodes selected by `side` from the others.
    pub(super) fn cut(&mut self, side: impl Fn(NodeId) -> bool + 'static) {
        self.net
            .lose_if(move |_, from, to, _| side(from) != side(to));
    }

    /// Delivers everything again.
    pub(super) fn heal(&mut self) {
        self.net.lose_if(|_, _, _, _| false);
    }

    pub(super) fn leave(&mut self, index: u32) {
        let id = Self::id(index);
        self.net.command(id, Command::Leave);
        self.crashed.push(id);
    }

    /// Returns the mean round-trip times to the own and to the nearest agent, in microseconds.
    pub(super) fn nearness_us(&self) -> (u64, u64) {
        let roles = self.clusters();
        let agents = roles.values().filter(|(_, view)| view.level == 1);
        let agents: Vec<NodeId> = agents.map(|(agent, _)| *agent).collect();
        let us = |a: NodeId, b: NodeId| {
            let place = |id: NodeId| self.places[id.index() as usize];
            u64::from(apart_us(place(a), place(b)))
        };
        let (mut own, mut nearest, mut leaves) = (0, 0, 0);
        for node in self.alive() {
            let Some(agent) = self.agent_of(node).filter(|it| *it != node) else {
                continue;
            };
            own += us(node, agent);
            nearest += agents.iter().map(|it| us(node, *it)).min().unwrap_or(0);
            leaves += 1;
        }
        (own / leaves, nearest / leaves)
    }

    /// Returns the root's agent.
    pub(super) fn root(&self) -> NodeId {
        let roles = self.clusters();
        let top = roles.values().max_by_key(|(_, view)| view.level);
        top.unwrap().0
    }

    pub(super) fn run(&mut self, seconds: u64) {
        self.run_for(Duration::from_secs(seconds));
    }

    pub(super) fn run_for(&mut self, duration: Duration) {
        let end = self.net.now() + duration;
        while self.net.now() < end {
            let left = end.since(self.net.now());
            self.net.run_for(left.min(STEP));
            self.measure();
        }
    }

    /// Serves the machines' measurement requests.
    fn measure(&mut self) {
        while let Some((_, at, event)) = self.net.events.get(self.seen) {
            self.seen += 1;
            let Event::Measure { id, targets } = event.clone() else {
                continue;
            };
            let at = *at;
            let rtt = |to: NodeId| {
                let (a, b) = (at.index() as usize, to.index() as usize);
                let alive = !self.crashed.contains(&to);
                alive.then(|| apart_us(self.places[a], self.places[b]))
            };
            let answers: Vec<_> = targets.iter().map(|to| (to.id, rtt(to.id))).collect();
            for (peer, rtt_us) in answers {
                self.net.command(at, Command::Measured { id, peer, rtt_us });
            }
        }
    }

    pub(super) fn alive(&self) -> Vec<NodeId> {
        let crashed = &self.crashed;
        let ids = self.net.ids().into_iter();
        ids.filter(|id| !crashed.contains(id)).collect()
    }

    /// Returns the agent and view of every cluster. Panics if two agents hold the same cluster and
    /// epoch.
    pub(super) fn clusters(&self) -> BTreeMap<ClusterRef, (NodeId, View)> {
        let mut roles = BTreeMap::new();
        for id in self.alive() {
            for view in self.machine(id).agent_views() {
                let other = roles.insert(view.cluster, (id, view.clone()));
                let other = other.map(|(other, _)| other);
                assert!(
                    other.is_none(),
                    "{id:?} and {other:?} hold one cluster and epoch"
                );
            }
        }
        roles
    }

    /// Describes the defects of the tree. The list is empty if all live nodes are members of one
    /// tree.
    pub(super) fn faults(&self) -> Vec<String> {
        let mut faults = Vec::new();
        let roles = self.clusters();
        let mut roots = Vec::new();
        for id in self.alive() {
            let machine = self.machine(id);
            let Some((leaf, slot)) = machine.leaf() else {
                faults.push(format!("{id:?} is in no cluster"));
                continue;
            };
            let held = roles.get(&leaf.cluster);
            match held {
                Some((_, role)) if role.roster.get(slot).is_some_and(|entry| entry.id() == id) => {}
                Some(_) => faults.push(format!("{id:?} is not in the slot that it assumes")),
                None => faults.push(format!(
                    "{id:?} is in {:?}, which has no agent",
                    leaf.cluster
                )),
            }
        }
        for (agent, role) in roles.values() {
            let machine = self.machine(*agent);
            let Some((above, slot)) = machine.parent_view(role.level) else {
                roots.push((role.level, *agent));
                continue;
            };
            let parent = roles.get(&above.cluster);
            let occupied = parent.is_some_and(|(_, parent)| {
                let entry = parent.roster.get(slot);
                entry.is_some_and(|entry| {
                    entry.child() == Some(role.cluster) && entry.id() == *agent
                })
            });
            if !occupied {
                faults.push(format!(
                    "{agent:?} of level {} is not a member of its parent",
                    role.level
                ));
            }
            for (slot, entry) in role.roster.iter() {
                let alive = self.alive().contains(&entry.id());
                let is_here = |(leaf, at): (&View, u8)| leaf.cluster == role.cluster && at == slot;
                let known = match entry.child() {
                    None => alive && self.machine(entry.id()).leaf().is_some_and(is_here),
                    Some(child) => roles.contains_key(&child),
                };
                if !known {
                    faults.push(format!(
                        "slot {slot} of {:?} level {} is empty: {:?}",
                        role.cluster,
                        role.level,
                        entry.id()
                    ));
                }
            }
        }
        if roots.len() != 1 {
            faults.push(format!("{} roots: {roots:?}", roots.len()));
        }
        faults
    }

    /// Asserts that one tree forms within `seconds`.
    pub(super) fn assert_one_tree_within(&mut self, seconds: u64) {
        for _ in 0..seconds {
            if self.faults().is_empty() {
                return;
            }
            self.run(1);
        }
        self.assert_one_tree();
    }

    pub(super) fn assert_one_tree(&self) {
        self.assert_one_tree_but(&[]);
    }

    /// Asserts that all nodes except `out` form one tree.
    pub(super) fn assert_one_tree_but(&self, out: &[NodeId]) {
        let mut faults = self.faults();
        for id in out {
            faults.retain(|fault| *fault != format!("{id:?} is in no cluster"));
        }
        let now = self.net.now();
        assert!(
            faults.is_empty(),
            "at {now:?}: {faults:#?}\n{}",
            dump(self, &faults)
        );
    }

    /// Asserts that clusters have d to 3d - 1 members; the root may have fewer.
    pub(super) fn assert_sizes(&self) {
        let roles = self.clusters();
        let top = roles.values().map(|(_, role)| role.level).max().unwrap();
        for (_, role) in roles.values() {
            let lower = if role.level == top {
                1
            } else {
                self.config.size_min
            };
            let size = role.roster.len();
            let upper = self.config.size_split() - 1;
            assert!(
                (lower..=upper).contains(&size),
                "{size} members at level {}",
                role.level
            );
        }
    }
}

/// Returns the members of a cluster other than `agent`.
pub(super) fn members_but(view: &View, agent: NodeId) -> Vec<NodeId> {
    let ids = view.roster.iter().map(|(_, entry)| entry.id());
    ids.filter(|id| *id != agent).collect()
}

fn apart_us(a: (i32, i32), b: (i32, i32)) -> u32 {
    let (x, y) = (u64::from(a.0.abs_diff(b.0)), u64::from(a.1.abs_diff(b.1)));
    2_000 + u32::try_from((x * x + y * y).isqrt()).unwrap()
}

/// Describes the defective clusters, for failure messages.
fn dump(world: &World, faults: &[String]) -> String {
    let mut lines = Vec::new();
    for id in world.alive() {
        let machine = world.machine(id);
        for (level, role) in &machine.ctx.tree.roles {
            let named = format!("{:?}", role.view.cluster);
            if role.up.is_some() && !faults.iter().any(|fault| fault.contains(&named)) {
                continue;
            }
            let up = role.up.as_ref().map(|up| (up.view.cluster, up.slot));
            let (entries, phase) = (role.view.roster.len(), &role.phase);
            let (paused, searches) = (role.paused_until, &machine.ctx.tree.searches);
            lines.push(format!(
                "{id:?} level {level} {named}: {entries} members, {phase:?}, \
                 paused until {paused:?}, \
                 parent {up:?}, searches {searches:?}\n  {:?}",
                role.children
            ));
        }
    }
    lines.join("\n")
}
