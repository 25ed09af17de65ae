//! Replicas that serve reads and writes over an emulated network.
//!
//! All replica sets see the same requests and outages. A client tries the replicas in order of
//! distance until one responds. That replica forwards a write to the others and counts their
//! acknowledgements. For `bounded`, it tracks how many of its writes each other replica lacks, and
//! delivers them with the next write that gets through.

use std::time::Duration;

use opus_core::{Seed, Time};
use opus_model::{
    Matrix,
    availability::{Consistency, Need, Sites, budget},
};
use opus_net::{Conditions, Fate, Network, Risk, Topology};
use rand::RngExt;

use super::{ConsistencyWorld, delay_ms};

/// Size of a request or reply.
const BYTES: usize = 200;
/// Delay between users and the replica in their own cell.
const INSIDE_MS: f64 = 1.0;

/// Result of a measurement.
#[derive(Debug)]
pub(super) struct Measured {
    /// Fraction of requests served, per replica set.
    pub(super) shares: Vec<f64>,
    pub(super) virtual_s: u64,
}

/// A replica set with its consistency level.
struct Service<'a> {
    need: Need,
    replicas: &'a [usize],
    /// Number of undelivered writes; a square matrix indexed by serving and receiving replica.
    missing: Vec<u32>,
    answered: u32,
}

/// The network at the time of one request. Nodes `0..cells` are replicas; the rest are users.
struct NetworkSnapshot<'a> {
    network: &'a mut Network,
    now: Time,
    /// Cached round-trip results, indexed by sender and receiver.
    known: Vec<Option<bool>>,
}

impl NetworkSnapshot<'_> {
    /// Whether both a request and its reply arrive.
    fn round_trip_succeeds(&mut self, from: usize, to: usize) -> bool {
        let at = from * self.network.len() + to;
        if let Some(known) = self.known[at] {
            return known;
        }
        let mut arrives = |from, to| {
            matches!(
                self.network.send(self.now, from, to, BYTES),
                Fate::Deliver(_)
            )
        };
        let answers = arrives(from, to) && arrives(to, from);
        self.known[at] = Some(answers);
        answers
    }
}

impl Service<'_> {
    /// Returns whether the request is served. `near` lists the replicas by distance from the user.
    fn serve(
        &mut self,
        snapshot: &mut NetworkSnapshot<'_>,
        user: usize,
        near: &[usize],
        writes: bool,
    ) -> bool {
        let mut near = near.iter().filter(|cell| self.replicas.contains(cell));
        let server = near.find(|&&cell| snapshot.round_trip_succeeds(user, cell));
        let Some(&server) = server else { return false };
        !writes || self.write(snapshot, server)
    }

    fn write(&mut self, snapshot: &mut NetworkSnapshot<'_>, server: usize) -> bool {
        let count = self.replicas.len();
        let position = self.replicas.iter().position(|&cell| cell == server);
        let row = position.unwrap_or_default() * count;
        let missing = &mut self.missing[row..row + count];
        let has = |&cell: &usize| cell == server || snapshot.round_trip_succeeds(server, cell);
        let has: Vec<bool> = self.replicas.iter().map(has).collect();
        let seen = has.iter().filter(|has| **has).count();
        match self.need.consistency {
            Consistency::None => true,
            Consistency::Quorum => seen > count / 2,
            Consistency::All => seen == count,
            Consistency::Bounded(lag) => {
                for (missing, _) in missing.iter_mut().zip(&has).filter(|(_, has)| **has) {
                    *missing = 0;
                }
                let behind = missing.iter_mut().zip(&has).filter(|(_, has)| !**has);
                let behind: Vec<&mut u32> = behind.map(|(missing, _)| missing).collect();
                let within_budget = behind.iter().all(|missing| **missing < budget(lag, count));
                if within_budget {
                    for missing in behind {
                        *missing += 1;
                    }
                }
                within_budget
            }
        }
    }
}

/// Sends the same requests to all replica sets. Each set lists the indices of its cells.
pub(super) fn measure(
    world: &ConsistencyWorld,
    sites: &Sites,
    sets: &[(Need, &[usize])],
    seed: Seed,
) -> Measured {
    let mut services: Vec<_> = sets
        .iter()
        .map(|&(need, replicas)| Service {
            need,
            replicas,
            missing: vec![0; replicas.len() * replicas.len()],
            answered: 0,
        })
        .collect();
    let mut network = network(world, seed);
    let mut rng = seed.derive("requests", 0).rng();
    let mut now = Time::ZERO;
    for _ in 0..world.requests {
        let gap_s = -libm::log1p(-rng.random::<f64>()) / world.rate;
        now = now + Duration::from_secs_f64(gap_s);
        let user = rng.random_range(0..world.cells);
        let writes = rng.random_bool(world.writes);
        let nodes = network.len();
        let mut snapshot = NetworkSnapshot {
            network: &mut network,
            now,
            known: vec![None; nodes * nodes],
        };
        for service in &mut services {
            let near = sites.near(user);
            let answered = service.serve(&mut snapshot, world.cells + user, near, writes);
            service.answered += u32::from(answered);
        }
    }
    let share = |service: &Service<'_>| f64::from(service.answered) / f64::from(world.requests);
    Measured {
        shares: services.iter().map(share).collect(),
        virtual_s: now.as_micros() / 1_000_000,
    }
}

/// Builds a network with outages of each cell's replicas, of the links between each pair of cells,
/// and of all links that leave a region.
fn network(world: &ConsistencyWorld, seed: Seed) -> Network {
    let cells = world.cells;
    let matrix = Matrix::from_fn(2 * cells, |u, v| {
        let (u, v) = (u % cells, v % cells);
        if u == v {
            INSIDE_MS
        } else {
            delay_ms(world, u, v)
        }
    });
    let topology = Topology::from(matrix.expect("there are two nodes a cell, not far apart"));
    let conditions = Conditions::default();
    let network = Network::new(topology, conditions, seed);
    let mut network = network.expect("the default conditions are valid");
    let all = || (0..2 * cells).flat_map(|from| (0..2 * cells).map(move |to| (from, to)));
    let mut fail = |out: f64, links: Vec<(usize, usize)>| {
        let risk = Risk {
            outage: out,
            lasts: Duration::from_secs_f64(world.outage_s),
        };
        if out > 0.0 {
            network
                .share_risk(&links, risk)
                .expect("the scenario was checked");
        }
    };
    for cell in 0..cells {
        let of_cell = all().filter(|&(from, to)| from == cell || to == cell);
        fail(world.cell_out, of_cell.collect());
        for other in 0..cell {
            let between = all().filter(|&(from, to)| {
                let (from, to) = (from % cells, to % cells);
                (from, to) == (cell, other) || (from, to) == (other, cell)
            });
            fail(world.link_out, between.collect());
        }
    }
    for region in 0..world.regions {
        let inside = |node: usize| node % cells % world.regions == region;
        let across = all().filter(|&(from, to)| inside(from) != inside(to));
        fail(world.region_out, across.collect());
    }
    network
}
