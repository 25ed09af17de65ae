//! A network, its workloads and a schedule of faults, all drawn from one seed.

use std::{fmt, ops::RangeInclusive, time::Duration};

use opus_core::{Rng, Seed};
use rand::{RngExt, seq::IndexedRandom};

use crate::fault::{
    Disturbance, Fault, FaultKind, Shutdown, draw_bad_path, draw_faulty, draw_schedule,
    draw_shrinks,
};

/// The default of `limits.up`.
const TOWN_UPLINK_KBIT_PER_S: u32 = 10_000;

/// What a driver can run.
#[derive(Clone, Debug)]
pub struct PlanBounds {
    /// Number of nodes, at least 4.
    pub nodes: RangeInclusive<usize>,
    /// Length of the period with faults.
    pub faulty: Duration,
    /// The kinds of faults that the driver can inject. A seed enables about half of them, because
    /// some defects need many faults of one kind.
    pub kinds: Vec<FaultKind>,
}

/// Everything that a seed determines about a run. Nodes are indices into [`Self::nodes`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The seed.
    pub seed: u64,
    /// The nodes. Node 0 is public and founds the network. [`Self::draw`] makes node 1 public too.
    pub nodes: Vec<NodePlan>,
    /// The workloads of [`App::Timed`], [`App::Complete`] and [`App::Group`], in this order.
    pub streams: Vec<StreamPlan>,
    /// The nodes with a replica of [`App::Service`]. The first one is public.
    pub replicas: Vec<usize>,
    /// The nodes with a client of [`App::Service`].
    pub clients: Vec<usize>,
    /// The enabled kinds of faults.
    pub kinds: Vec<FaultKind>,
    /// Length of the period with faults. The calm follows it.
    pub faulty: Duration,
    /// The faults, ordered by their start.
    pub schedule: Vec<Fault>,
    /// Whether all frames are signed.
    pub is_signed: bool,
}

/// One node and its line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodePlan {
    /// Position in a plane whose distances are one-way delays, in microseconds.
    pub position_us: [u32; 2],
    /// Upload capacity.
    pub uplink_kbit_per_s: u32,
    /// Whether a router drops incoming connections.
    pub is_behind_router: bool,
}

/// The applications of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum App {
    /// A multicast of the timed class, with [`crate::DEADLINE`].
    Timed,
    /// A multicast of the complete class, with the default `[delivery]`.
    Complete,
    /// An application with many senders, of either class.
    Group,
    /// A service.
    Service,
}

/// The programs of an application that carries frames. A node may both send and receive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamPlan {
    /// The application.
    pub app: App,
    /// Whether its class is complete, and not timed.
    pub is_complete: bool,
    /// The nodes with a sending program.
    pub senders: Vec<usize>,
    /// The nodes with a receiving program.
    pub receivers: Vec<usize>,
}

/// The start or the end of a fault.
#[derive(Clone, Copy, Debug)]
pub struct FaultEdge<'a> {
    /// Time since the beginning of the faults.
    pub at: Duration,
    /// Whether the fault starts.
    pub is_start: bool,
    /// The fault.
    pub fault: &'a Fault,
}

impl App {
    /// All applications.
    pub const ALL: [Self; 4] = [Self::Timed, Self::Complete, Self::Group, Self::Service];

    /// The name in its spec.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Timed => "timed",
            Self::Complete => "complete",
            Self::Group => "group",
            Self::Service => "service",
        }
    }
}

impl Plan {
    /// A public node that never dies, so that restarted nodes have a contact.
    pub const SURVIVOR: usize = 1;

    /// Draws a plan. Other kinds of faults or another duration leave the network and the workloads
    /// of a seed unchanged.
    pub fn draw(seed: u64, bounds: &PlanBounds) -> Self {
        let rng_for = |purpose| Seed::new(seed).derive(purpose, 0).rng();
        let nodes = draw_nodes(bounds.nodes.clone(), &mut rng_for("chaos network"));
        let all: Vec<usize> = (0..nodes.len()).collect();

        let rng = &mut rng_for("chaos workload");
        let streams = [App::Timed, App::Complete, App::Group].map(|app| StreamPlan {
            app,
            is_complete: app == App::Complete || (app == App::Group && rng.random_ratio(2, 3)),
            senders: choose(&all, if app == App::Group { 2..=4 } else { 1..=1 }, rng),
            receivers: choose(&all, 2..=all.len().div_ceil(2), rng),
        });
        // Only a public replica is promised to clients behind routers.
        let mut replicas = choose(&all, 2..=3, rng);
        replicas.sort_by_key(|&node| nodes[node].is_behind_router);
        if nodes[replicas[0]].is_behind_router {
            replicas[0] = Self::SURVIVOR;
        }
        let clients = choose(&all, 2..=4, rng);

        let rng = &mut rng_for("chaos faults");
        let count = bounds.kinds.len();
        let mut plan = Self {
            seed,
            nodes,
            streams: streams.into(),
            replicas,
            clients,
            kinds: choose(&bounds.kinds, count.min(1)..=count, rng),
            faulty: bounds.faulty,
            schedule: Vec::new(),
            is_signed: false,
        };
        plan.schedule = draw_schedule(&plan, rng);
        let shrinks = draw_shrinks(&plan, &mut rng_for("chaos lines"));
        plan.schedule.extend(shrinks);
        plan.schedule
            .extend(draw_bad_path(&plan, &mut rng_for("chaos paths")));
        plan
    }

    /// Draws a plan without faults, in which only the first `public` of `count` nodes are public.
    /// Its only workload is [`App::Complete`], from one home to all others. Panics without a home.
    pub fn town(seed: u64, count: usize, public: usize) -> Self {
        let rng = &mut Seed::new(seed).derive("town", 0).rng();
        let mut nodes = draw_nodes(count..=count, rng);
        for (index, node) in nodes.iter_mut().enumerate() {
            node.is_behind_router = index >= public;
            node.uplink_kbit_per_s = TOWN_UPLINK_KBIT_PER_S;
        }

        let source = rng.random_range(public..count);
        let feed = StreamPlan {
            app: App::Complete,
            is_complete: true,
            senders: vec![source],
            receivers: (public..count).filter(|&node| node != source).collect(),
        };
        Self {
            seed,
            nodes,
            streams: vec![feed],
            replicas: Vec::new(),
            clients: Vec::new(),
            kinds: Vec::new(),
            faulty: Duration::ZERO,
            schedule: Vec::new(),
            is_signed: false,
        }
    }

    /// Adds faulty members, and signs all frames, so that every promise still holds.
    pub fn add_faulty_members(&mut self) {
        let rng = &mut Seed::new(self.seed).derive("chaos members", 0).rng();
        self.schedule.extend(draw_faulty(self, rng));
        self.is_signed = true;
    }

    /// Turns half of the restarts of single nodes into restores, for a driver with real disks.
    /// [`Self::SURVIVOR`] keeps its data, so that the specs cannot vanish.
    pub fn add_restores(&mut self) {
        let rng = &mut Seed::new(self.seed).derive("chaos backups", 0).rng();
        for fault in &mut self.schedule {
            if let Disturbance::Restart(how) = &mut fault.what
                && matches!(fault.nodes[..], [node] if node != Self::SURVIVOR)
                && rng.random()
            {
                *how = Shutdown::Restore;
            }
        }
    }

    /// Whether the node is restored from a backup at some time.
    pub fn restores(&self, node: usize) -> bool {
        self.schedule.iter().any(|fault| {
            fault.what == Disturbance::Restart(Shutdown::Restore) && fault.nodes == [node]
        })
    }

    /// This plan with only the faults that have these numbers.
    #[must_use]
    pub fn only(&self, numbers: &[usize]) -> Self {
        let mut plan = self.clone();
        plan.schedule.retain(|it| numbers.contains(&it.number));
        plan
    }

    /// The starts and ends of all faults, ordered by time.
    pub fn edges(&self) -> Vec<FaultEdge<'_>> {
        let mut edges = Vec::new();
        for fault in &self.schedule {
            for (at, is_start) in [(fault.at, true), (fault.at + fault.lasts, false)] {
                edges.push(FaultEdge {
                    at,
                    is_start,
                    fault,
                });
            }
        }
        edges.sort_by_key(|edge| edge.at);
        edges
    }

    /// The one-way delay between two different nodes: 0.5 ms to about 100 ms.
    pub fn delay(&self, one: usize, other: usize) -> Duration {
        let (from, to) = (self.nodes[one].position_us, self.nodes[other].position_us);
        let square = |axis: usize| u64::from(from[axis].abs_diff(to[axis])).pow(2);
        Duration::from_micros(500 + (square(0) + square(1)).isqrt())
    }

    /// Whether the node has a sender or a replica.
    pub(crate) fn sends(&self, node: usize) -> bool {
        self.replicas.contains(&node) || self.streams.iter().any(|it| it.senders.contains(&node))
    }

    /// Whether any program runs at the node. Such a node never dies.
    pub fn has_program(&self, node: usize) -> bool {
        let receives = self.streams.iter().any(|it| it.receivers.contains(&node));
        receives || self.sends(node) || self.clients.contains(&node)
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut homes: Vec<usize> = (0..self.nodes.len()).collect();
        homes.retain(|&node| self.nodes[node].is_behind_router);
        write!(f, "seed {}: {} nodes", self.seed, self.nodes.len())?;
        writeln!(f, ", behind routers {homes:?}")?;
        for stream in &self.streams {
            let class = if stream.is_complete {
                "complete"
            } else {
                "timed"
            };
            write!(f, "  {:?} ({class} class): ", stream.app)?;
            writeln!(f, "from {:?} to {:?}", stream.senders, stream.receivers)?;
        }
        write!(f, "  Service: at {:?}", self.replicas)?;
        write!(f, " for {:?}", self.clients)?;
        self.schedule.iter().try_for_each(|it| write!(f, "\n{it}"))
    }
}

/// Draws nodes in one to four regions. A third of the networks has no routers.
fn draw_nodes(count: RangeInclusive<usize>, rng: &mut Rng) -> Vec<NodePlan> {
    let count = rng.random_range(count);
    let regions: Vec<[u32; 2]> = (0..rng.random_range(1..=4))
        .map(|_| [(); 2].map(|()| rng.random_range(0..60_000)))
        .collect();
    let homes_percent = 30 * rng.random_range(0..=2);
    let node = |index: usize| {
        let region = regions[rng.random_range(0..regions.len())];
        NodePlan {
            position_us: region.map(|centre| centre + rng.random_range(0..10_000)),
            uplink_kbit_per_s: 2_000 << rng.random_range(0..7),
            is_behind_router: index > Plan::SURVIVOR && rng.random_ratio(homes_percent, 100),
        }
    };
    (0..count).map(node).collect()
}

/// Draws a number from `count`, and that many different items.
fn choose<T: Copy>(items: &[T], count: RangeInclusive<usize>, rng: &mut Rng) -> Vec<T> {
    let count = rng.random_range(count);
    items.sample(rng, count).copied().collect()
}
