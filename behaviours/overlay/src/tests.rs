//! Test harness: overlay machines on a delay matrix in virtual time, with a stand-in for the probe.

mod broken;
mod build;
mod census;
mod crowding;
mod failover;
mod faults;
mod golden;
mod hostile;
mod price;
mod refusals;
mod retire;
mod sample;
mod senders;
mod spanner;
mod starvation;
mod switch;

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};

use opus_core::{
    Contact, Hint, NodeId, OverlayId, Rng, Seed, Time,
    testing::{Net, test_seed},
};
use opus_model::{Coordinate, Matrix, Stretch, Tree, last, mst};
use rand::RngExt;

use crate::{Command, Config, Event, Message, Overlay, OverlayKind, Status, wire::Body};

/// The overlay of most tests.
const OVERLAY: OverlayId = OverlayId(7);
/// Interval at which the harness polls the machines' events.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

struct World {
    net: Net<Overlay>,
    seed: Seed,
    matrix: Rc<Matrix>,
    rng: Rng,
    coordinates: BTreeMap<NodeId, Coordinate>,
    /// Measurements in progress: completion time, requester and target.
    answers: BTreeSet<(Time, NodeId, NodeId)>,
    /// Number of events processed.
    seen: usize,
    /// Measurements started by each node.
    probes: BTreeMap<NodeId, u32>,
    alpha_milli: u32,
    /// Set if the overlay is a spanner.
    k_milli: Option<u32>,
    cap: u8,
}

fn id(index: usize) -> NodeId {
    NodeId::from_index(u32::try_from(index).unwrap())
}

fn contact(index: usize) -> Contact {
    let hint = Hint(vec![u8::try_from(index % 256).unwrap(); 24].into());
    Contact {
        id: id(index),
        hint,
    }
}

/// Joins the tree of node 0 with four child slots.
fn join_tree() -> Command {
    Command::Join {
        id: 1,
        overlay: OVERLAY,
        root: contact(0),
        kind: OverlayKind::Last { alpha_milli: 1_500 },
        cap: 4,
    }
}

fn set_knob(id: u64, alpha_milli: u32) -> Command {
    Command::SetKnob {
        id,
        overlay: OVERLAY,
        alpha_milli,
    }
}

/// A message of the overlay's first epoch.
fn enveloped(body: Body) -> Message {
    Message {
        overlay: OVERLAY,
        epoch: 1,
        body,
    }
}

/// Metric delays: clustered sites on a plane of 80 by 40 ms, each with its own access link.
fn metric(seed: Seed, nodes: usize) -> Matrix {
    let mut rng = seed.derive("metric", 0).rng();
    let clusters = nodes.div_ceil(8).max(2);
    let mut point = |width: f64, height: f64| -> (f64, f64) {
        (rng.random::<f64>() * width, rng.random::<f64>() * height)
    };
    let centres: Vec<(f64, f64)> = (0..clusters).map(|_| point(80.0, 40.0)).collect();
    let places: Vec<(f64, f64, f64)> = (0..nodes)
        .map(|node| {
            let (x, y) = centres[node % clusters];
            let (dx, dy) = point(6.0, 6.0);
            let (access, _) = point(2.0, 0.0);
            (x + dx, y + dy, 0.2 + access)
        })
        .collect();
    Matrix::from_fn(nodes, |u, v| {
        let (a, b) = (places[u], places[v]);
        let ms = (a.0 - b.0).hypot(a.1 - b.1) + a.2 + b.2;
        (ms * 1_000.0).round() / 1_000.0
    })
    .unwrap()
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "small and positive"
)]
fn micros(ms: f64) -> u32 {
    (ms * 1_000.0).round() as u32
}

impl World {
    /// Creates `nodes` machines that have not joined yet. Node 0 will be the root.
    fn new(seed: u64, nodes: usize) -> Self {
        println!("OPUS_SEED={seed}");
        let seed = Seed::new(seed);
        let matrix = Rc::new(metric(seed, nodes));
        Self::on(seed, matrix)
    }

    /// A tree whose members have joined within `spread`.
    fn joined(seed: u64, nodes: usize, spread: Duration) -> Self {
        let mut world = Self::new(test_seed(seed), nodes);
        world.join_all(spread);
        world
    }

    /// A tree with `cap` child slots per member, a minute after the last join.
    fn settled(seed: u64, nodes: usize, cap: u8) -> Self {
        let mut world = Self::new(test_seed(seed), nodes);
        world.cap = cap;
        world.join_all(Duration::from_secs(1));
        world.run_secs(60);
        world
    }

    /// Like `new`, with all delays multiplied by `factor`.
    fn stretched(seed: u64, nodes: usize, factor: f64) -> Self {
        println!("OPUS_SEED={seed}");
        let seed = Seed::new(seed);
        let matrix = metric(seed, nodes);
        let longer = Matrix::from_fn(nodes, |u, v| factor * matrix.rtt_ms(u, v)).unwrap();
        Self::on(seed, Rc::new(longer))
    }

    fn on(seed: Seed, matrix: Rc<Matrix>) -> Self {
        let machines = (0..matrix.len()).map(|index| (id(index), machine(seed, index, 0)));
        let delays = Rc::clone(&matrix);
        let net = Net::new(machines).with_delay(move |a, b| {
            let rtt_ms = delays.rtt_ms(a.index() as usize, b.index() as usize);
            Duration::from_micros(u64::from(micros(rtt_ms)) / 2)
        });
        Self {
            net,
            seed,
            rng: seed.derive("world", 0).rng(),
            coordinates: BTreeMap::new(),
            answers: BTreeSet::new(),
            seen: 0,
            probes: BTreeMap::new(),
            alpha_milli: 1_500,
            k_milli: None,
            cap: 12,
            matrix,
        }
    }

    /// All nodes join within `spread`, the root first; each is introduced to a few others.
    fn join_all(&mut self, spread: Duration) {
        let nodes = self.matrix.len();
        self.join(0);
        let step = spread / u32::try_from(nodes).unwrap();
        for index in 1..nodes {
            self.run_for(step);
            self.join(index);
            self.introduce(index, nodes);
        }
    }

    fn join(&mut self, index: usize) {
        let (alpha_milli, cap) = (self.alpha_milli, self.cap);
        let tree = OverlayKind::Last { alpha_milli };
        let kind = self
            .k_milli
            .map_or(tree, |k_milli| OverlayKind::Spanner { k_milli });
        self.command(index, Command::Hint(contact(index).hint));
        let join = Command::Join {
            id: 1,
            overlay: OVERLAY,
            root: contact(0),
            kind,
            cap,
        };
        self.net.command(id(index), join);
    }

    /// Introduces 2 log2 n random members, as the root's welcome message does.
    fn introduce(&mut self, index: usize, nodes: usize) {
        let count = 2 * (usize::ilog2(nodes) as usize + 1);
        let members = (0..count)
            .map(|_| self.rng.random_range(0..nodes))
            .filter(|&other| other != index)
            .map(contact)
            .collect();
        let introduce = Command::Introduce {
            overlay: OVERLAY,
            members,
            near: false,
        };
        self.net.command(id(index), introduce);
    }

    fn command(&mut self, index: usize, command: Command) {
        self.net.command(id(index), command);
    }

    /// Loses each message for which `is_lost(from, to, body)` holds.
    fn lose(&mut self, is_lost: impl Fn(NodeId, NodeId, &Body) -> bool + 'static) {
        self.net
            .lose_if(move |_, from, to, message| is_lost(from, to, &message.body));
    }

    fn run_for(&mut self, duration: Duration) {
        let end = self.net.now() + duration;
        while self.net.now() < end {
            let answer = self.answers.first().map_or(Time::MAX, |&(at, ..)| at);
            let stop = answer.min(self.net.now() + POLL_INTERVAL).min(end);
            self.net.run_until(stop.max(self.net.now()));
            self.start_measurements();
            self.finish_measurements();
        }
    }

    fn run_secs(&mut self, secs: u64) {
        self.run_for(Duration::from_secs(secs));
    }

    /// Starts the requested measurements. Each takes two round trips, for a dial and an echo.
    fn start_measurements(&mut self) {
        while let Some((at, asker, event)) = self.net.events.get(self.seen) {
            self.seen += 1;
            if let Event::Measure { targets, .. } = event {
                for target in targets {
                    *self.probes.entry(*asker).or_default() += 1;
                    let took = if self.alive(target.id) {
                        2 * u64::from(self.rtt_us(*asker, target.id))
                    } else {
                        3_000_000
                    };
                    let at = *at + Duration::from_micros(took);
                    self.answers.insert((at, *asker, target.id));
                }
            }
        }
    }

    fn finish_measurements(&mut self) {
        while let Some(&(at, asker, peer)) = self.answers.first() {
            if at > self.net.now() {
                return;
            }
            self.answers.pop_first();
            if !self.alive(asker) {
                continue;
            }
            let reached = self.alive(peer);
            let rtt_us = reached.then(|| self.rtt_us(asker, peer));
            let coordinate = self.coordinates.get(&peer).copied().unwrap_or_default();
            if let Some(rtt_us) = rtt_us {
                let own = self.coordinates.entry(asker).or_default();
                let direction: [f32; 3] = self.rng.random();
                *own = own.updated(&coordinate, f64::from(rtt_us) / 1e3, direction);
                let own = *own;
                self.net.command(asker, Command::Coordinate(own));
            }
            let measured = Command::Measured {
                peer,
                rtt_us,
                floor_us: rtt_us.unwrap_or(0),
                coordinate: reached.then_some(coordinate),
            };
            self.net.command(asker, measured);
        }
    }

    fn alive(&self, node: NodeId) -> bool {
        self.net.ids().binary_search(&node).is_ok()
    }

    fn rtt_us(&self, a: NodeId, b: NodeId) -> u32 {
        micros(self.matrix.rtt_ms(a.index() as usize, b.index() as usize))
    }

    fn status(&self, index: usize) -> Option<Status> {
        let node = id(index);
        self.alive(node)
            .then(|| self.net.machine(node).status(OVERLAY))?
    }

    /// The parent that each live node reports.
    fn parents(&self) -> BTreeMap<usize, Option<usize>> {
        let parent = |index| {
            Some((
                index,
                self.status(index)?.parent.map(|p| p.index() as usize),
            ))
        };
        (0..self.matrix.len()).filter_map(parent).collect()
    }

    /// The delay matrix and the tree of the live nodes, renumbered in order. Panics if the reported
    /// parents do not form a tree.
    fn tree(&self) -> (Matrix, Tree) {
        let parents = self.parents();
        let rows: Vec<usize> = parents.keys().copied().collect();
        let row = |index: usize| rows.binary_search(&index).expect("the parent is alive");
        let dense = parents.values().map(|parent| parent.map(row)).collect();
        let matrix = self.matrix.restricted_to(&rows).unwrap();
        (
            matrix,
            Tree::new(dense).expect("the reported parents form a tree"),
        )
    }

    /// Number of live nodes that lack a parent, or else whose true delay is over the bound.
    fn violators(&self) -> usize {
        let parents = self.parents();
        let orphans = parents.values().filter(|parent| parent.is_none()).count() - 1;
        if orphans > 0 || self.looped().is_some() {
            return orphans;
        }
        let (matrix, tree) = self.tree();
        let bound = f64::from(self.alpha_milli) / 1e3 + 1e-4;
        let over = |rdp: &&f64| **rdp > bound;
        tree.rdps(&matrix).iter().flatten().filter(over).count()
    }

    fn attached(&self) -> usize {
        self.parents().values().flatten().count()
    }

    /// A node whose chain of reported parents runs into a loop.
    fn looped(&self) -> Option<usize> {
        let parents = self.parents();
        parents.keys().copied().find(|&start| {
            let mut at = start;
            for _ in 0..=parents.len() {
                match parents.get(&at).copied().flatten() {
                    Some(above) => at = above,
                    None => return false,
                }
            }
            true
        })
    }

    fn cost_to_last(&self) -> f64 {
        let (matrix, tree) = self.tree();
        let alpha = Stretch::new(f64::from(self.alpha_milli) / 1e3).unwrap();
        let baseline = last(&matrix, 0, alpha);
        tree.cost(&matrix) / baseline.cost(&matrix)
    }

    fn report(&self, what: &str) {
        let (matrix, tree) = self.tree();
        let rdp = tree.rdp(&matrix);
        let nodes = self.parents().len() as f64;
        let probes: u32 = self.probes.values().sum();
        println!(
            "{what}: t={:?} cost/LAST {:.3} cost/MST {:.3} rdp max {:.3} mean {:.3} violators {} \
             probes/node {:.1} messages/node {:.1}",
            self.net.now(),
            self.cost_to_last(),
            tree.cost(&matrix) / mst(&matrix, 0).cost(&matrix),
            rdp.max,
            rdp.mean,
            self.violators(),
            f64::from(probes) / nodes,
            self.net.sent as f64 / nodes,
        );
    }
}

fn machine(seed: Seed, index: usize, life: u64) -> Overlay {
    let rng = seed
        .derive("machine", index as u64)
        .derive("life", life)
        .rng();
    let config = Config {
        is_cap_strict: true,
        ..Config::default()
    };
    Overlay::new(id(index), config, rng)
}
