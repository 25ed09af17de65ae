//! The Opus side: probe and dicast in the simulator, configured as in dicast's scenarios.
//!
//! A node's member list is the roster of its level-1 cluster, which is correct if it matches the
//! agent's. For the rest of the network, a node knows the member count and the mean. Agents are
//! also checked on the rosters of the clusters that they lead.

use std::{collections::BTreeSet, time::Duration};

use opus_core::{Contact, Time};
use opus_dicast::{
    Command, Config, Scope,
    aggregate::{Function, KeyId, KeySpec, Sample, Value},
    cluster::View,
};
use opus_probe as probe;
use opus_sim::{Driver, DriverOptions, Hierarchy, Transport, driver::id_of};
use opus_stack::DicastNode;

use crate::{
    figures::Lags,
    side::{NodeView, Side},
    walk::{RANGE, TOLERANCE},
    world::World,
};

/// The key whose mean is tracked.
const LOAD: KeyId = KeyId(1);

/// A simulated dicast network.
#[derive(Debug)]
pub struct Dicast {
    driver: Driver<DicastNode>,
    world: World,
    /// Whether the nodes publish values.
    values: bool,
}

impl Dicast {
    /// Creates an empty network. `values` enables tracking of the mean.
    pub fn new(world: &World, values: bool) -> Self {
        let options = DriverOptions {
            transport: Transport::Datagrams,
            recent: 0,
            idle: Duration::from_secs(10),
            ..DriverOptions::default()
        };
        Self {
            driver: Driver::new(world.network(), options),
            world: world.clone(),
            values,
        }
    }

    /// Returns the rosters of a node's own cluster and of those that it leads.
    fn lists(&self, node: usize) -> impl Iterator<Item = &View> {
        let host = self.driver.host(node).into_iter();
        host.flat_map(|host| {
            let leaf = host.dicast().leaf().map(|(view, _)| view);
            leaf.into_iter().chain(host.dicast().agent_views())
        })
    }

    /// Counts the live members that are in the agent's roster but not in this node's.
    fn missing(&self, node: usize, alive: &[bool]) -> usize {
        let host = self.driver.host(node);
        let Some((view, _)) = host.and_then(|host| host.dicast().leaf()) else {
            return 1;
        };
        let agents = view.roster.iter().map(|(_, seat)| index(seat.id()));
        let posts = agents.filter_map(|agent| self.driver.host(agent));
        let mut posts = posts.flat_map(|host| host.dicast().agent_views());
        let Some(post) = posts.find(|post| post.cluster == view.cluster) else {
            return self.missing_elsewhere(view, alive);
        };
        lacking(view, post, alive)
    }

    /// Like `missing`, for a cluster whose agent is not one of its members.
    fn missing_elsewhere(&self, view: &View, alive: &[bool]) -> usize {
        let hosts = self.driver.hosts();
        let mut posts = hosts.flat_map(|(_, host)| host.dicast().agent_views());
        let post = posts.find(|post| post.cluster == view.cluster);
        post.map_or(1, |post| lacking(view, post, alive))
    }

    fn number(&self, node: usize, key: KeyId) -> Option<f64> {
        let host = self.driver.host(node)?;
        let now = self.driver.local_time(node);
        match host.dicast().view(now, key, Scope::Root)?.value {
            Value::Number(number) => Some(number),
            Value::Top(_) | Value::Quantiles(_) => None,
        }
    }
}

/// Counts the live nodes in the agent's roster that a member's roster lacks.
fn lacking(view: &View, post: &View, alive: &[bool]) -> usize {
    let seats = post.roster.iter().map(|(_, seat)| seat.id());
    let lacks = |id: &_| alive[index(*id)] && view.roster.find(*id).is_none();
    seats.filter(lacks).count()
}

fn index(id: opus_core::NodeId) -> usize {
    id.index() as usize
}

impl Side for Dicast {
    fn name(&self) -> &'static str {
        "dicast"
    }

    fn promise(&self) -> &'static str {
        "the list of its own region (16 to 47 nodes), the number of all, and their mean within \
         hard bounds; not the members of other regions, and nobody's number; default settings"
    }

    fn start(&mut self, node: usize, seeds: &[usize]) {
        let host = DicastNode::new(
            probe::Config::default(),
            Config::default(),
            Contact::bare(id_of(node)),
            &self.world.seed.derive("node", node as u64),
            1,
        );
        self.driver.start(node, host);
        let seeds = seeds.iter().map(|&seed| Contact::bare(id_of(seed)));
        let seeds = seeds.collect();
        self.driver.command(node, Command::Start { id: 1, seeds });
        if node == 0 && self.values {
            let spec = load();
            let key = LOAD;
            self.driver
                .command(node, Command::Spec { id: 2, key, spec });
        }
    }

    fn set(&mut self, node: usize, value: f64) {
        let set = Command::Set {
            id: 3,
            key: LOAD,
            sample: Sample::Number(value),
        };
        self.driver.command(node, set);
    }

    fn run_until(&mut self, at: Time) {
        self.driver.run_until(at);
        // The benchmark has no directory, so events are discarded.
        while self.driver.poll_event().is_some() {}
    }

    fn crash(&mut self, node: usize) {
        self.driver.crash(node, true);
    }

    fn sent(&self, node: usize) -> u64 {
        self.driver.traffic_of(node).sent
    }

    fn sample(&mut self, node: usize, alive: &[bool]) -> NodeView {
        let listed: BTreeSet<usize> = self
            .lists(node)
            .flat_map(|view| view.roster.iter().map(|(_, seat)| index(seat.id())))
            .collect();
        let living = alive.iter().filter(|alive| **alive).count();
        let count = self.number(node, KeyId::MEMBERS);
        NodeView {
            missing: self.missing(node, alive),
            dead: listed.into_iter().filter(|&node| !alive[node]).count(),
            counts: count.is_some_and(|count| (count - living as f64).abs() < 0.5),
            mean: self.number(node, LOAD).filter(|_| self.values),
        }
    }

    fn lags(&mut self, _node: usize, _alive: &[bool], _lags: &mut Lags) {}

    fn wronged(&mut self, alive: &[bool]) -> Vec<usize> {
        let hierarchy = Hierarchy::of(&self.driver);
        let put_out = |&node: &usize| alive[node] && hierarchy.is_evicted(&self.driver, node);
        (0..self.world.nodes).filter(put_out).collect()
    }
}

/// The load of dicast-10k.
fn load() -> KeySpec {
    #[expect(clippy::cast_possible_truncation, reason = "a tolerance of two digits")]
    let eps = TOLERANCE as f32;
    KeySpec::new(Function::Mean, RANGE, eps)
}
