//! Replica placement: the fraction of requests that a set of replicas answers under failures.
//!
//! The nearest reachable replica serves each request. Any replica can answer a read, but a write
//! must reach as many other replicas as the [`Consistency`] requires. Another replica brings the
//! service closer and tolerates more failures, but writes can also fail to reach it. Availability
//! therefore peaks at some number of replicas, which is lower for stricter consistency.
//!
//! Cells, links between cells, and whole regions fail independently. Given the replicas that the
//! users cannot reach, the number that the serving replica reaches is a sum of independent
//! variables. [`availability`] is therefore exact for any set, without sampling. [`choose`]
//! searches for the most valuable set.
//!
//! Weaknesses. Only direct links are used, never a detour through a third cell. For `bounded`, the
//! model assumes that concurrent outages began together, and that a replica serves redirected users
//! permanently.
//!
//! Source: Opus 2 and 3.4; Yu, Vahdat 2001, "The costs and limits of availability for replicated
//! services".

mod search;
#[cfg(test)]
mod tests;

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};
use thiserror::Error;

pub use self::search::{Bid, Choice, choose};

/// The consistency model of a service. Its text form is `none`, `bounded:N`, `quorum` or `all`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Consistency {
    /// Replicas are independent.
    None,
    /// A replica lags at most this many writes.
    Bounded(u32),
    /// A write reaches a majority.
    Quorum,
    /// A write reaches all replicas.
    All,
}

/// The text is not a valid [`Consistency`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("must be none, bounded:N, quorum or all")]
pub struct NoConsistency;

impl FromStr for Consistency {
    type Err = NoConsistency;

    fn from_str(text: &str) -> Result<Self, NoConsistency> {
        match text {
            "none" => Ok(Self::None),
            "quorum" => Ok(Self::Quorum),
            "all" => Ok(Self::All),
            other => {
                let writes = other
                    .strip_prefix("bounded:")
                    .and_then(|writes| writes.parse().ok());
                writes.map(Self::Bounded).ok_or(NoConsistency)
            }
        }
    }
}

impl TryFrom<String> for Consistency {
    type Error = NoConsistency;

    fn try_from(text: String) -> Result<Self, NoConsistency> {
        text.parse()
    }
}

impl fmt::Display for Consistency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => f.write_str("none"),
            Self::Bounded(writes) => write!(f, "bounded:{writes}"),
            Self::Quorum => f.write_str("quorum"),
            Self::All => f.write_str("all"),
        }
    }
}

impl From<Consistency> for String {
    fn from(consistency: Consistency) -> Self {
        consistency.to_string()
    }
}

/// A cell, which has users and may hold a replica.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Site {
    /// Index of its region.
    pub region: usize,
    /// Requests per second from its users; 0 or more.
    pub rate: f64,
    /// Fraction of the time that a replica in this cell is down, 0 to 1. Users are not affected.
    pub out: f64,
    /// Capacity in requests per second; may be infinite.
    pub room: f64,
}

/// The network path between two cells.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct CellPath {
    /// Fraction of the time that the path is down, 0 to 1.
    pub out: f64,
    /// Delay in milliseconds. Infinite if the path is too slow for requests; writes still replicate
    /// over it.
    pub delay_ms: f64,
}

/// All cells, with the outage probabilities of links and regions.
#[derive(Clone, Debug)]
pub struct Sites {
    cells: Vec<Site>,
    /// Fraction of the time that each region is cut off from all others.
    regions: Vec<f64>,
    /// Fraction of the time that each link is down; square, row-major.
    links: Vec<f64>,
    /// For each cell, the cells that can serve its users, nearest first.
    near: Vec<Vec<usize>>,
}

/// An application's requirements for its replicas.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Need {
    /// The consistency model.
    pub consistency: Consistency,
    /// Fraction of requests that are writes, 0 to 1.
    pub writes: f64,
    /// Mean duration of an outage, seconds; 0 or more.
    pub outage_s: f64,
}

impl Sites {
    /// `regions` holds the fraction of the time that each region is cut off. `way` is called once
    /// for each pair of cells `u < v`.
    ///
    /// Panics if a site names no region, or a number is out of its range.
    pub fn new(
        sites: Vec<Site>,
        regions: Vec<f64>,
        mut way: impl FnMut(usize, usize) -> CellPath,
    ) -> Self {
        let share = |value: f64| (0.0..=1.0).contains(&value);
        let is_valid = |site: &Site| {
            let rate = site.rate >= 0.0 && site.rate.is_finite();
            site.region < regions.len() && rate && site.room >= 0.0
        };
        let all = sites.iter().all(|site| is_valid(site) && share(site.out));
        assert!(
            all && regions.iter().copied().all(share),
            "no sites: {sites:?}"
        );
        let count = sites.len();
        let mut links = vec![0.0; count * count];
        let mut delays = vec![0.0; count * count];
        for u in 0..count {
            for v in u + 1..count {
                let CellPath { out, delay_ms } = way(u, v);
                assert!(
                    share(out) && delay_ms >= 0.0,
                    "invalid path from {u} to {v}"
                );
                for at in [u * count + v, v * count + u] {
                    links[at] = out;
                    delays[at] = delay_ms;
                }
            }
        }
        let near = (0..count).map(|user| {
            let delay = |cell: usize| delays[user * count + cell];
            let mut near: Vec<usize> = (0..count).filter(|&cell| delay(cell).is_finite()).collect();
            // The user's own cell comes first, even if another is equally near.
            let rank = |cell: usize| (cell != user, delay(cell));
            near.sort_by(|&one, &other| {
                let ((far, delay), (other_far, other_delay)) = (rank(one), rank(other));
                far.cmp(&other_far).then(delay.total_cmp(&other_delay))
            });
            near
        });
        Self {
            near: near.collect(),
            cells: sites,
            regions,
            links,
        }
    }

    /// All cells, by index.
    pub fn sites(&self) -> &[Site] {
        &self.cells
    }

    /// The cells that can serve the users of cell `user`, nearest first.
    pub fn near(&self, user: usize) -> &[usize] {
        &self.near[user]
    }

    /// The replica that serves the users of a cell in the absence of failures.
    pub fn nearest(&self, user: usize, replicas: &[usize]) -> Option<usize> {
        let mut near = self.near[user].iter().copied();
        near.find(|cell| replicas.contains(cell))
    }

    fn link_up(&self, one: usize, other: usize) -> f64 {
        1.0 - self.links[one * self.cells.len() + other]
    }

    /// For each count, the probability that `user` reaches `server` and that `server` reaches this
    /// many `others`. These are `(cell, missed)`, where `missed` means that `user` cannot reach the
    /// cell.
    fn reached(&self, user: usize, server: usize, others: &[(usize, bool)]) -> Vec<f64> {
        let region = |cell: usize| self.cells[cell].region;
        let (home, host) = (region(user), region(server));
        let mut within = vec![1.0];
        let mut beyond = vec![1.0];
        let mut regions: Vec<usize> = others.iter().map(|&(cell, _)| region(cell)).collect();
        regions.sort_unstable();
        regions.dedup();
        for of in regions {
            let cells = others.iter().filter(|&&(cell, _)| region(cell) == of);
            let mut counts = vec![1.0];
            for &(cell, missed) in cells {
                counts = convolve(&counts, &self.outcome(user, server, cell, missed));
            }
            if of == home || of == host {
                within = convolve(&within, &counts);
            } else {
                // If the region is cut off, neither the server nor the users reach its cells.
                let cut = self.regions[of];
                scale(&mut counts, 1.0 - cut);
                counts[0] += cut;
                beyond = convolve(&beyond, &counts);
            }
        }
        let mut all = convolve(&within, &beyond);
        let cut = self.regions[home];
        if home == host {
            for (at, count) in all.iter_mut().enumerate() {
                *count = (1.0 - cut) * *count + cut * within.get(at).unwrap_or(&0.0);
            }
        } else {
            let open = (1.0 - cut) * (1.0 - self.regions[host]);
            scale(&mut all, open);
        }
        let up = (1.0 - self.cells[server].out) * self.link_up(user, server);
        scale(&mut all, up);
        all
    }

    /// Probabilities that `server` misses and reaches the replica in `cell`, while no region is cut
    /// off.
    fn outcome(&self, user: usize, server: usize, cell: usize, missed: bool) -> [f64; 2] {
        let out = self.cells[cell].out;
        let up = self.link_up(server, cell);
        if missed {
            let away = (1.0 - out) * (1.0 - self.link_up(user, cell));
            [out + away * (1.0 - up), away * up]
        } else {
            [1.0 - (1.0 - out) * up, (1.0 - out) * up]
        }
    }
}

fn scale(probability: &mut [f64], by: f64) {
    for of in probability {
        *of *= by;
    }
}

/// The distribution of a sum of two independent counts.
fn convolve(one: &[f64], other: &[f64]) -> Vec<f64> {
    let mut sum = vec![0.0; one.len() + other.len() - 1];
    for (at, a) in one.iter().enumerate() {
        for (by, b) in other.iter().enumerate() {
            sum[at + by] += a * b;
        }
    }
    sum
}

impl Need {
    /// Fraction of writes that a replica can accept while it reaches `reached` of `replicas`. Both
    /// counts include itself. `rate` is its writes per second.
    fn taken(self, reached: usize, replicas: usize, rate: f64) -> f64 {
        let enough = match self.consistency {
            Consistency::None => true,
            Consistency::Quorum => 2 * reached > replicas,
            Consistency::All => reached == replicas,
            Consistency::Bounded(_) if reached == replicas => true,
            Consistency::Bounded(lag) => {
                return ahead(budget(lag, replicas), rate * self.outage_s);
            }
        };
        f64::from(u8::from(enough))
    }
}

/// Unreplicated writes that each replica may accept, so that their total never exceeds `lag`.
pub fn budget(lag: u32, replicas: usize) -> u32 {
    let replicas = u32::try_from(replicas).unwrap_or(u32::MAX);
    lag / replicas.max(1)
}

/// Fraction of writes that fit into `budget`, if an outage sees `expected` writes on average.
/// Outage durations and write intervals are exponential, so the number of earlier writes is
/// geometric.
fn ahead(budget: u32, expected: f64) -> f64 {
    1.0 - libm::pow(expected / (1.0 + expected), budget.into())
}

/// The fraction of all requests that are answered, 0 to 1, with replicas in the given cells.
///
/// `replicas` are distinct cell indices. Returns 0 without replicas or requests.
///
/// Source: Opus 3.4: availability is integrated over requests.
pub fn availability(sites: &Sites, need: Need, replicas: &[usize]) -> f64 {
    let mut rates = vec![0.0; sites.cells.len()];
    for (user, site) in sites.cells.iter().enumerate() {
        if let Some(server) = sites.nearest(user, replicas) {
            rates[server] += site.rate * need.writes;
        }
    }
    let (mut answered, mut all) = (0.0, 0.0);
    for (user, site) in sites.cells.iter().enumerate() {
        all += site.rate;
        if site.rate > 0.0 {
            answered += site.rate * of_users(sites, need, replicas, (user, &rates));
        }
    }
    if all > 0.0 { answered / all } else { 0.0 }
}

/// The fraction of all requests for which the given cells have capacity.
fn served(sites: &Sites, replicas: &[usize]) -> f64 {
    let room: f64 = replicas.iter().map(|&cell| sites.cells[cell].room).sum();
    let rate: f64 = sites.cells.iter().map(|site| site.rate).sum();
    if room < rate { room / rate } else { 1.0 }
}

/// Availability for the users of one cell. `rates` holds the writes per second at each replica in
/// the absence of failures.
fn of_users(sites: &Sites, need: Need, replicas: &[usize], (user, rates): (usize, &[f64])) -> f64 {
    let near = sites.near[user].iter().copied();
    let near: Vec<usize> = near.filter(|cell| replicas.contains(cell)).collect();
    let own = sites.cells[user].rate * need.writes;
    let mut share = 0.0;
    for (rank, &server) in near.iter().enumerate() {
        let others = replicas.iter().filter(|&&cell| cell != server);
        let others: Vec<_> = others
            .map(|&cell| (cell, near[..rank].contains(&cell)))
            .collect();
        let rate = rates[server] + if rank == 0 { 0.0 } else { own };
        let reached = sites.reached(user, server, &others);
        for (count, probability) in reached.into_iter().enumerate() {
            let taken = need.taken(count + 1, replicas.len(), rate);
            share += probability * (1.0 - need.writes + need.writes * taken);
        }
    }
    share
}
