//! Replication scenarios: availability as a function of replica count and consistency level.
//!
//! Users in several cells send requests while cells, links and regions fail (`opus_net`). Replicas
//! serve the requests under the rules of each consistency level. The measurement is independent of
//! `opus_model::availability` and is compared with its prediction. One of the replica sets is the
//! set that Opus would choose.
//!
//! Source: Opus 2 and 3.4.

mod replicas;
mod scenario;

use opus_core::Seed;
use opus_model::availability::{
    Bid, CellPath, Choice, Consistency, Need, Site, Sites, availability, choose,
};
use serde::Serialize;

use self::replicas::measure;
pub use self::scenario::{ConsistencyScenario, ConsistencyWorld};

/// Base delay between cells of the same region and of different regions, in milliseconds.
const NEAR_MS: f64 = 12.0;
const FAR_MS: f64 = 90.0;

/// The measurements of one run. The JSON keys are stable.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct ConsistencyOutcome {
    /// Cells that may have a replica.
    pub nodes: usize,
    /// Virtual seconds.
    pub virtual_s: u64,
    /// Number of requests. Every replica set receives each of them.
    pub events: u64,
    /// Hash of all rows.
    pub trace_hash: String,
    /// Largest difference between predicted and measured availability.
    pub off: f64,
    /// One row per consistency level and replica count, plus one per chosen set.
    pub rows: Vec<ConsistencyRow>,
}

/// Availability of one replica set.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ConsistencyRow {
    /// Consistency level.
    pub consistency: Consistency,
    /// Number of replicas.
    pub replicas: usize,
    /// Whether Opus chose this set.
    pub chosen: bool,
    /// Fraction of requests served, as predicted by the model.
    pub predicted: f64,
    /// Fraction of requests served, as measured.
    pub measured: f64,
}

/// Runs a valid scenario with one seed.
fn run(world: &ConsistencyWorld, seed: u64) -> ConsistencyOutcome {
    let sites = sites(world);
    let mut sets = Vec::new();
    for &consistency in &world.levels {
        let need = need(world, consistency);
        let even = (1..=world.cells).map(|count| (0..count).collect::<Vec<_>>());
        sets.extend(even.map(|replicas| (need, replicas, false)));
        let bid = Bid {
            worth: 1.0,
            each: world.replica_cost,
            most: world.cells,
        };
        let Choice { replicas, .. } = choose(&sites, need, bid, &[]);
        sets.push((need, replicas, true));
    }
    let tried = sets
        .iter()
        .map(|(need, replicas, _)| (*need, replicas.as_slice()));
    let measured = measure(world, &sites, &tried.collect::<Vec<_>>(), Seed::new(seed));
    let rows = sets.iter().zip(measured.shares).map(|(set, measured)| {
        let (need, replicas, chosen) = set;
        ConsistencyRow {
            consistency: need.consistency,
            replicas: replicas.len(),
            chosen: *chosen,
            predicted: availability(&sites, *need, replicas),
            measured,
        }
    });
    let rows: Vec<ConsistencyRow> = rows.collect();
    ConsistencyOutcome {
        nodes: world.cells,
        virtual_s: measured.virtual_s,
        events: u64::from(world.requests),
        off: rows
            .iter()
            .map(|row| (row.predicted - row.measured).abs())
            .fold(0.0, f64::max),
        trace_hash: hash(&rows),
        rows,
    }
}

fn need(world: &ConsistencyWorld, consistency: Consistency) -> Need {
    Need {
        consistency,
        writes: world.writes,
        outage_s: world.outage_s,
    }
}

/// Assigns cells to regions round-robin, so that the first few cells are far apart.
fn sites(world: &ConsistencyWorld) -> Sites {
    let sites = (0..world.cells).map(|cell| Site {
        region: cell % world.regions,
        rate: world.rate / world.cells as f64,
        out: world.cell_out,
        room: f64::INFINITY,
    });
    let regions = vec![world.region_out; world.regions];
    Sites::new(sites.collect(), regions, |u, v| CellPath {
        out: world.link_out,
        delay_ms: delay_ms(world, u, v),
    })
}

fn delay_ms(world: &ConsistencyWorld, u: usize, v: usize) -> f64 {
    let apart = u.abs_diff(v) as f64;
    if u % world.regions == v % world.regions {
        NEAR_MS + apart
    } else {
        FAR_MS + apart
    }
}

fn hash(rows: &[ConsistencyRow]) -> String {
    let mut hasher = blake3::Hasher::new();
    for row in rows {
        hasher.update(&(row.replicas as u64).to_le_bytes());
        hasher.update(&row.measured.to_le_bytes());
    }
    hasher.finalize().to_hex().to_string()
}
