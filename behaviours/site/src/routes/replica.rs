//! Replicas of a service, and the weights by which clients are distributed among them.

use opus_apps::Proof;
use opus_core::{Contact, Malformed, Rng, codec};
use opus_model::Position;
use rand::RngExt;
use serde::{Deserialize, Serialize};

use super::{
    listing::{Listing, Port},
    offer::Offers,
};

/// Maximum number of replicas in one list.
pub const REPLICAS_MAX: usize = 16;
/// Maximum size of the entries of one list, bytes. A message has up to 12 KiB.
const LIST_BYTES_MAX: usize = 12_000;
/// Minimum pull. A saturated replica keeps a few clients, because its report may be outdated.
pub(super) const PULL_MIN: f32 = 0.005;
/// Maximum number of ports of a replica, which is the most that a program may register.
pub const PORTS_MAX: usize = 16;
/// Maximum [`Serving::first_ports`]. Two show that a service has no single port.
pub(super) const FIRST_PORTS_MAX: usize = 2;
/// Maximum number of slots of a replica. No node offers this many.
const SLOTS_MAX: u32 = 1 << 20;
/// Full load on the wire, where load is in thousandths.
const FULL: u16 = 1_000;
/// Extra distance that halves a replica's weight, as a fraction of the latency bound. Near replicas
/// are preferred, and load balancing protects them from overload.
const HALVING_DISTANCE: f64 = 0.125;
/// Weight factor of a standby. It comes after every leased replica within the latency bound.
const STANDBY_FACTOR: f32 = 1e-6;

/// How the replicas of a service come to run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReplicaSource {
    /// People start them.
    #[default]
    Owner,
    /// Nodes start an approved program in leased slots.
    Market,
    /// Nodes serve deployed content. One without slots is a *standby*, which a client starts.
    Hosted,
}

impl ReplicaSource {
    /// Whether `replica` is a standby.
    pub fn is_standby(self, replica: &Replica) -> bool {
        self == Self::Hosted && replica.slots == 0
    }

    /// Like [`weigh`], but standbys come last.
    pub fn weigh(self, replicas: &[Replica], place: Option<Position>, latency_ms: u32) -> Vec<f32> {
        let mut weights = weigh(replicas, place, latency_ms);
        for (weight, replica) in weights.iter_mut().zip(replicas) {
            if self.is_standby(replica) {
                *weight *= STANDBY_FACTOR;
            }
        }
        weights
    }
}

/// The combined status of the local replicas of a service.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Serving {
    /// Its listening ports.
    pub ports: Vec<Port>,
    /// The addresses at which they accept clients, if the node tests them.
    pub listing: Option<Listing>,
    /// Slots leased from the market, or 0 if the node's owner runs it.
    pub slots: u32,
    /// Utilisation, 0 to 1.
    pub load: Option<f32>,
    /// Requests served per second.
    pub served: Option<f32>,
    /// The capacities and URLs that they state.
    pub offers: Offers,
    /// The first TCP port of each, as clients request it; the earliest replica first.
    pub first_ports: Vec<u16>,
    /// Their other ports, as clients request them.
    pub other_ports: Vec<Port>,
}

/// The replicas of a service at one node, as nodes exchange them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    /// Its node.
    pub contact: Contact,
    /// The node's position.
    pub place: Option<Position>,
    /// Its listening ports, at most [`PORTS_MAX`].
    pub ports: Vec<Port>,
    /// Slots leased from the market, or 0 if the node's owner runs it.
    pub slots: u32,
    /// Utilisation in thousandths.
    load: Option<u16>,
    /// Weight factor that the root sets, where 65,535 means 1.
    pull: u16,
    /// In a sampled list (`sample.rs`): the part of `pull` that is due to load balancing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) balance: Option<u16>,
    /// The addresses at which they accept clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listing: Option<Listing>,
    /// The node's permit and its signature of [`Self::statement`], if the spec requires them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) proof: Option<Box<Proof>>,
    /// The capacities and URLs that they state.
    #[serde(default, skip_serializing_if = "Offers::is_empty")]
    pub offers: Offers,
    /// See [`Serving::first_ports`]. Empty for a replica from Kademlia.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub first_ports: Vec<u16>,
    /// See [`Serving::other_ports`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_ports: Vec<Port>,
}

impl Replica {
    /// Creates a replica from its node's contact, position and status.
    pub fn new(contact: Contact, place: Option<Position>, serving: &Serving) -> Self {
        let mut ports = serving.ports.clone();
        ports.truncate(PORTS_MAX);
        Self {
            contact,
            place,
            ports,
            slots: serving.slots.min(SLOTS_MAX),
            load: serving.load.map(|load| to_fixed_point(load, FULL)),
            pull: u16::MAX,
            listing: serving.listing.clone(),
            proof: None,
            balance: None,
            offers: serving.offers.clone(),
            first_ports: serving.first_ports.clone(),
            other_ports: serving
                .other_ports
                .iter()
                .copied()
                .take(PORTS_MAX)
                .collect(),
        }
    }

    /// Returns whether clients may request `port`.
    pub fn has_port(&self, port: Port) -> bool {
        let is_first = |number| !port.udp && self.first_ports.contains(&number);
        is_first(port.port)
            || self.other_ports.contains(&port)
            || (is_first(super::target::Target::OWN_PORT) && self.ports.contains(&port))
    }

    /// Returns the utilisation, 0 to 1, if the replica reports it.
    pub fn load(&self) -> Option<f32> {
        self.load.map(|load| f32::from(load) / f32::from(FULL))
    }

    /// Returns the weight factor from load balancing, 0 to 1. See `balance.rs`.
    pub fn pull(&self) -> f32 {
        f32::from(self.balance.unwrap_or(self.pull)) / f32::from(u16::MAX)
    }

    /// Returns the entry for a sampled list, with the whole weight factor, 0 to 1.
    pub(crate) fn with_factor(&self, factor: f32) -> Self {
        Self {
            balance: Some(self.balance.unwrap_or(self.pull)),
            pull: to_fixed_point(factor, u16::MAX),
            ..self.clone()
        }
    }

    /// Returns the whole weight factor. Capacities need a wider range than load balancing.
    fn factor(&self) -> f32 {
        let factor = f32::from(self.pull.max(1)) / f32::from(u16::MAX);
        if self.balance.is_some() {
            factor
        } else {
            factor.max(PULL_MIN)
        }
    }

    pub(super) fn set_pull(&mut self, pull: f32) {
        (self.pull, self.balance) = (to_fixed_point(pull, u16::MAX), None);
    }

    /// Returns the slots, where a replica that its owner runs counts as one.
    #[expect(clippy::cast_precision_loss, reason = "at most 2^20 slots")]
    pub(super) fn slot_count(&self) -> f32 {
        self.slots.max(1) as f32
    }

    /// Returns whether the two differ in a way that subscribers must learn immediately. Load
    /// changes wait for the next refresh.
    pub(super) fn differs(&self, other: &Self) -> bool {
        (&self.contact, &self.ports, self.slots) != (&other.contact, &other.ports, other.slots)
            || (&self.listing, &self.proof) != (&other.listing, &other.proof)
            || (&self.offers, &self.first_ports) != (&other.offers, &other.first_ports)
            || self.other_ports != other.other_ports
    }

    /// Returns the signed part: all that determines where clients connect.
    pub(super) fn statement(&self) -> Vec<u8> {
        let ports = (&self.ports, &self.first_ports, &self.other_ports);
        codec::encode(&(&self.contact, ports, &self.listing, &self.offers))
    }

    /// Rejects or clamps invalid values from a peer.
    pub(crate) fn check(&mut self) -> Result<(), Malformed> {
        self.contact.check()?;
        if self.ports.len() > PORTS_MAX || self.ports.iter().any(|port| port.port == 0) {
            return Err(Malformed::Invalid("at most 16 ports, none of them 0"));
        }
        if self.listing.as_ref().is_some_and(|it| it.ports().is_none()) {
            return Err(Malformed::Invalid("invalid listing of addresses"));
        }
        self.first_ports.truncate(FIRST_PORTS_MAX);
        self.other_ports.truncate(PORTS_MAX);
        self.place = self.place.map(Position::clamped);
        self.slots = self.slots.min(SLOTS_MAX);
        self.load = self.load.map(|load| load.min(FULL));
        Ok(())
    }
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "clamped before, and the cast saturates"
)]
fn to_fixed_point(share: f32, all: u16) -> u16 {
    (share.clamp(0.0, 1.0) * f32::from(all)).round() as u16
}

/// Returns how many of the first `replicas` fit in one list.
pub(super) fn fitting<'a>(replicas: impl Iterator<Item = &'a Replica>) -> usize {
    let mut bytes = 0;
    let fits = |replica: &&Replica| {
        // Sampling may add `balance` and lengthen `pull`.
        bytes += codec::encode(&replica.with_factor(1.0)).len();
        bytes <= LIST_BYTES_MAX
    };
    replicas.take(REPLICAS_MAX).take_while(fits).count()
}

/// Returns the relative weight of each replica for clients at `place`.
///
/// The weight is the replica's slots times the root's factor. It halves for each eighth of
/// `latency_ms` by which the replica is further away than the nearest one. Near replicas thus fill
/// first, but clients still spread. A replica beyond `latency_ms` has weight 0 unless all are
/// beyond it.
pub fn weigh<'a>(
    replicas: impl IntoIterator<Item = &'a Replica>,
    place: Option<Position>,
    latency_ms: u32,
) -> Vec<f32> {
    let replicas: Vec<&Replica> = replicas.into_iter().collect();
    let near = nearness(&replicas, place, latency_ms);
    let weight = |(replica, near): (&&Replica, f32)| replica.slot_count() * replica.factor() * near;
    replicas.iter().zip(near).map(weight).collect()
}

/// Returns the part of each replica's weight that is due to its distance, 0 to 1.
pub(super) fn nearness(
    replicas: &[&Replica],
    place: Option<Position>,
    latency_ms: u32,
) -> Vec<f32> {
    let trips: Vec<Option<f64>> = replicas
        .iter()
        .map(|replica| {
            let both = replica.place.zip(place);
            both.map(|(theirs, ours)| f64::from(theirs.estimate_us(ours)) / 1e3)
        })
        .collect();
    let known = trips.iter().flatten().copied();
    let nearest = known.min_by(f64::total_cmp).unwrap_or(0.0);
    // Cap the bound at one second, a delay that any user notices.
    let allowed = f64::from(latency_ms.clamp(1, 1_000));
    let weight = |trip: &Option<f64>| {
        let trip = trip.unwrap_or(nearest);
        let beyond = trip > allowed && nearest <= allowed;
        let halves = (trip - nearest) / (HALVING_DISTANCE * allowed);
        let near = if beyond { 0.0 } else { libm::exp2(-halves) };
        #[expect(clippy::cast_possible_truncation, reason = "a share")]
        let near = near as f32;
        near
    };
    trips.iter().map(weight).collect()
}

/// Draws up to `n` indices into `weights`, by weight and without replacement.
pub fn draw(weights: &[f32], n: usize, rng: &mut Rng) -> Vec<usize> {
    let mut left: Vec<(usize, f32)> = weights.iter().copied().enumerate().collect();
    left.retain(|(_, weight)| *weight > 0.0);
    let mut drawn = Vec::new();
    while drawn.len() < n && !left.is_empty() {
        let all: f32 = left.iter().map(|(_, weight)| weight).sum();
        let mut at = rng.random_range(0.0..1.0) * all;
        let place = left.iter().position(|(_, weight)| {
            at -= weight;
            at < 0.0
        });
        // Rounding can leave `at` just above zero after the last weight.
        let place = place.unwrap_or(left.len() - 1);
        drawn.push(left.remove(place).0);
    }
    drawn
}

#[cfg(test)]
mod tests {
    use opus_core::{NodeId, Seed};

    use super::*;

    fn replica(index: u32, ms: i32, slots: u32, load: Option<f32>) -> Replica {
        let serving = Serving {
            slots,
            load,
            ..Serving::default()
        };
        let place = Position([ms * 1_000, 0, 0], 10, 10);
        Replica::new(
            Contact::bare(NodeId::from_index(index)),
            Some(place),
            &serving,
        )
    }

    fn shares(replicas: &[Replica], latency_ms: u32) -> Vec<f32> {
        let place = Some(Position([0, 0, 0], 10, 10));
        let weights = weigh(replicas, place, latency_ms);
        let all: f32 = weights.iter().sum();
        weights.into_iter().map(|weight| weight / all).collect()
    }

    #[test]
    fn weight_follows_distance_pull_and_slots() {
        let mut both = [replica(1, 1, 1, Some(0.0)), replica(2, 41, 1, Some(0.0))];
        let near = shares(&both, 80);
        assert!((near[0] - 16.0 / 17.0).abs() < 0.01, "{near:?}");
        both[0].set_pull(1.0 / 16.0);
        assert!((shares(&both, 80)[0] - 0.5).abs() < 0.01);
        let large = [replica(1, 1, 3, None), replica(2, 1, 1, None)];
        assert!((shares(&large, 80)[0] - 0.75).abs() < 0.01);
    }

    #[test]
    fn draws_by_weight_without_replacement() {
        let mut rng = Seed::new(1).rng();
        let weights = [3.0, 1.0, 0.0];
        let first = (0..4_000).filter(|_| draw(&weights, 1, &mut rng) == [0]);
        assert!((2_900..3_100).contains(&first.count()));
        let mut both = draw(&weights, 9, &mut rng);
        both.sort_unstable();
        assert_eq!(both, [0, 1]);
    }

    #[test]
    fn distant_replica_gets_no_clients_unless_all_are_distant() {
        let far = [replica(1, 10, 1, None), replica(2, 90, 9, None)];
        assert!(shares(&far, 80)[1] <= 0.0);
        assert!(shares(&far[1..], 80)[0] >= 1.0);
    }
}
