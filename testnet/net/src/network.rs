//! A network of `n` nodes with their links and faults.

use std::time::Duration;

use opus_core::{Seed, Time, cache::prefetch};
use rustc_hash::FxHashMap;

use crate::{
    conditions::{BadConditions, Conditions},
    draws::Draws,
    fault::Faults,
    link::{self, Fate, LinkState, RTO_MIN},
    risk::{Risk, RiskError, Risks},
    shape::Shapes,
    topology::Topology,
};

/// Number of link states above which idle ones are dropped. It stays just below the load at which
/// a hash table of 2^22 entries, or about 170 MiB, would double.
pub const LINKS_MAX: usize = 3_600_000;

/// An emulated network that decides the fate of each frame.
///
/// A later fault does not affect a frame in flight. On arrival, the caller should check
/// [`Network::is_up`], and [`Network::incarnation`] if the frame must not reach a restarted node.
#[derive(Debug)]
pub struct Network {
    topology: Topology,
    conditions: Conditions,
    key: u64,
    pub(crate) faults: Faults,
    pub(crate) shapes: Shapes,
    risks: Risks,
    /// State of each link that has carried a frame under imperfect conditions. Iterated only to
    /// drop entries, so the order does not matter. Overflow: above [`LINKS_MAX`], idle links are
    /// dropped and restart with a new sub-seed.
    links: FxHashMap<u64, LinkState>,
    links_max: usize,
    /// Number of times that idle links were dropped.
    generation: u64,
    counts: NetworkCounts,
}

/// Frame counters by result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NetworkCounts {
    /// Frames sent. A held frame counts only when it is resent.
    pub sent: u64,
    /// Lost by a link, at random or in a full queue.
    pub lost: u64,
}

impl Network {
    /// Creates a network without faults in which every link has the given conditions.
    pub fn new(
        topology: Topology,
        conditions: Conditions,
        seed: Seed,
    ) -> Result<Self, BadConditions> {
        Ok(Self {
            faults: Faults::none(topology.len()),
            topology,
            conditions: conditions.checked()?,
            key: link::key(seed.derive("network", 0)),
            shapes: Shapes::default(),
            risks: Risks::default(),
            links: FxHashMap::default(),
            links_max: LINKS_MAX,
            generation: 0,
            counts: NetworkCounts::default(),
        })
    }

    /// Sends a datagram of `bytes`. `now` must not decrease. Panics if a node is out of range.
    pub fn send(&mut self, now: Time, from: usize, to: usize, bytes: usize) -> Fate {
        self.counts.sent += 1;
        if !self.is_open(from, to) || self.risks.out_until(now, key(from, to)).is_some() {
            return Fate::Lost;
        }
        let (delay, conditions) = (self.one_way(from, to), self.conditions_of(from, to));
        if conditions.is_perfect() {
            return Fate::Deliver(now + delay);
        }
        let fate = self
            .link(now, from, to)
            .send(now, bytes, delay, &conditions);
        self.counts.lost += u64::from(fate == Fate::Lost);
        fate
    }

    /// Sends `bytes` on a stream. They arrive after all earlier data on the link and are held
    /// during a cut. They are lost only if either node is down, which breaks the stream.
    ///
    /// Nothing is dropped if the queue is full; see [`Network::backlog_bytes`]. `now` must not
    /// decrease. Panics if a node is out of range.
    pub fn send_in_order(&mut self, now: Time, from: usize, to: usize, bytes: usize) -> Fate {
        if !(self.is_up(from) && self.is_up(to)) {
            self.counts.sent += 1;
            return Fate::Lost;
        }
        if self.faults.is_cut(from, to) {
            return Fate::Held;
        }
        self.counts.sent += 1;
        let (delay, conditions) = (self.one_way(from, to), self.conditions_of(from, to));
        let out_until = self.risks.out_until(now, key(from, to));
        // A link with existing state may have bytes in flight, which these must not overtake.
        let is_new = !self.links.contains_key(&key(from, to));
        if conditions.is_perfect() && is_new && out_until.is_none() {
            return Fate::Deliver(now + delay);
        }
        let sent_at = out_until.map_or(now, |until| until + RTO_MIN);
        Fate::Deliver(
            self.link(now, from, to)
                .send_in_order(sent_at, bytes, delay, &conditions),
        )
    }

    /// Loads the state of these links, given as (from, to), into the processor's caches. The misses
    /// overlap here, whereas each send would wait for its own.
    pub fn prefetch(&self, links: impl Iterator<Item = (usize, usize)>) {
        for (from, to) in links {
            self.topology.prefetch(from, to);
            if let Some(link) = self.links.get(&key(from, to)) {
                prefetch(link);
            }
        }
    }

    /// Replaces the default link conditions from the next frame on. On error, the state is
    /// unchanged.
    pub fn set_conditions(&mut self, conditions: Conditions) -> Result<(), BadConditions> {
        self.conditions = conditions.checked()?;
        Ok(())
    }

    /// Creates a shared-risk group of directed links, given as (from, to). Their outages coincide
    /// from time zero on. Errors: [`RiskError`].
    pub fn share_risk(&mut self, ways: &[(usize, usize)], risk: Risk) -> Result<(), RiskError> {
        let nodes = self.len();
        let ends = ways.iter().flat_map(|&(from, to)| [from, to]);
        if let Some(node) = ends.max().filter(|&node| node >= nodes) {
            return Err(RiskError::NoSuchNode { node, nodes });
        }
        let ways = ways.iter().map(|&(from, to)| key(from, to));
        self.risks.insert(self.key, ways, risk)
    }

    /// Number of nodes.
    #[expect(
        clippy::len_without_is_empty,
        reason = "a topology has at least two nodes"
    )]
    pub fn len(&self) -> usize {
        self.topology.len()
    }

    /// Whether both nodes are up and no cut separates them. Random outages
    /// ([`Network::share_risk`]) are ignored.
    pub fn is_open(&self, from: usize, to: usize) -> bool {
        self.is_up(from) && self.is_up(to) && !self.faults.is_cut(from, to)
    }

    /// Bytes queued for transmission on the link.
    pub fn backlog_bytes(&self, now: Time, from: usize, to: usize) -> u64 {
        let link = self.links.get(&key(from, to));
        link.map_or(0, |link| {
            link.backlog_bytes(now, &self.conditions_of(from, to))
        })
    }

    /// One-way delay without jitter, including the extra delay of a shape.
    pub fn one_way(&self, from: usize, to: usize) -> Duration {
        let shape = self.shapes.between(from, to);
        self.topology.one_way(from, to) + shape.map_or(Duration::ZERO, |shape| shape.delay)
    }

    /// The topology of the network.
    pub const fn topology(&self) -> &Topology {
        &self.topology
    }

    /// The conditions of one link.
    pub fn conditions_of(&self, from: usize, to: usize) -> Conditions {
        let shape = self.shapes.between(from, to);
        shape.map_or(self.conditions, |shape| shape.conditions)
    }

    /// The frame counters so far.
    pub const fn counts(&self) -> NetworkCounts {
        self.counts
    }

    fn link(&mut self, now: Time, from: usize, to: usize) -> &mut LinkState {
        let key = key(from, to);
        if self.links.len() >= self.links_max && !self.links.contains_key(&key) {
            self.links.retain(|_, link| !link.is_quiet(now));
            // If most links are busy, wait until their number has doubled before scanning again.
            self.links_max = LINKS_MAX.max(2 * self.links.len());
            self.generation += 1;
        }
        let (network, generation) = (self.key, self.generation);
        self.links.entry(key).or_insert_with(|| {
            let network = Draws::new(network, generation).word();
            LinkState::new(Draws::new(network, key).word())
        })
    }
}

/// Packs both ends of a link into one key.
fn key(from: usize, to: usize) -> u64 {
    let index = |node: usize| u32::try_from(node).expect("a topology is far below 2^32 nodes");
    u64::from(index(from)) << 32 | u64::from(index(to))
}

#[cfg(test)]
mod tests;
