//! A subscription to a service. Other tasks use it to resolve replicas without the event loop.

use std::{
    net::IpAddr,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use opus_apps::AppRef;
use opus_core::{NodeId, OverlayId, Rng, Time};
use opus_model::Position;
use opus_site::routes::{
    Failover, ListedPort, Port, Replica, ReplicaSource, SilentNodes, Unreached, affinity, draw,
    locate,
};
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use super::node_routes::NodeRoutes;

/// A service that local clients use. Shared with the tasks that answer these clients.
#[derive(Debug)]
pub struct Subscription {
    /// `name.owner`.
    pub app: AppRef,
    /// Its overlay.
    pub overlay: OverlayId,
    /// The latency bound of its spec.
    pub(super) latency_ms: AtomicU32,
    pub(super) lookups: AtomicU64,
    /// Whether there has been no recent lookup.
    pub(super) idle: AtomicBool,
    pub(super) private: AtomicBool,
    pub(super) found: watch::Sender<ReplicaSet>,
    pub(super) rng: Mutex<Rng>,
    /// Whether a client has stalled since the event loop last checked.
    pub(super) stalled: AtomicBool,
    pub(super) since: Instant,
}

/// The last known replicas of a service.
#[derive(Clone, Debug, Default)]
pub struct ReplicaSet {
    /// The best replicas for this node; at most sixteen.
    pub replicas: Arc<[Replica]>,
    /// How they come to run.
    pub source: ReplicaSource,
    /// The relative share of this node's clients for each replica.
    pub(super) weights: Arc<[f32]>,
    /// For each of `replicas`, how this node's clients reach it.
    pub(super) routes: Arc<[NodeRoutes]>,
    /// The position of this node.
    pub place: Option<Position>,
}

/// What is known about where a client is. Without any of it, the client counts as local.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClientPlace {
    /// The position of a node near it.
    pub near: Option<Position>,
    /// Its address.
    pub ip: Option<IpAddr>,
}

/// A replica chosen for a client.
#[derive(Clone, Debug)]
pub struct ChosenReplica {
    /// The entry of its node.
    pub replica: Replica,
    /// Its number at its node.
    pub index: u8,
    /// Its ports, each with the addresses at which clients reach it without a tunnel.
    pub ports: Vec<(Port, Vec<IpAddr>)>,
    /// The fraction of the clients that it should get, 0 to 1.
    pub share: f32,
    /// Round trip in milliseconds, estimated from coordinates.
    pub trip_ms: Option<f64>,
}

impl Subscription {
    /// Time for the replicas of a service to become known to its first client.
    pub const FIRST_WAIT: Duration = Duration::from_secs(2);

    /// Counts a lookup, and returns up to `n` replicas in the order to try them. They are drawn by
    /// weight, which spreads the clients; those without an address or a URL come last.
    /// `client`: where the client is, if it is not at this node.
    pub fn ask(&self, n: usize, client: Option<ClientPlace>) -> Vec<ChosenReplica> {
        self.count(1);
        let found = self.found.borrow().clone();
        self.draw(&found, n, client.unwrap_or_default())
    }

    fn latency_ms(&self) -> u32 {
        self.latency_ms.load(Ordering::Relaxed)
    }

    /// Counts lookups that did not use [`Self::ask`].
    pub fn count(&self, lookups: u64) {
        self.lookups.fetch_add(lookups, Ordering::Relaxed);
    }

    /// Whether there has been no lookup for a minute.
    pub fn is_idle(&self) -> bool {
        self.idle.load(Ordering::Relaxed)
    }

    /// Whether the service was private when a client last subscribed.
    pub(crate) fn is_private(&self) -> bool {
        self.private.load(Ordering::Relaxed)
    }

    /// Waits until there is a replica, for at most `limit`.
    pub async fn wait(&self, limit: Duration) {
        let mut found = self.found.subscribe();
        let served = found.wait_for(|found| !found.replicas.is_empty());
        // The next lookup shows whether a replica was found.
        drop(timeout(limit, served).await);
    }

    /// Like [`Self::wait`], for the rest of [`Self::FIRST_WAIT`] since the subscription began.
    pub(crate) async fn settle(&self) {
        self.wait(Self::FIRST_WAIT.saturating_sub(self.since.elapsed()))
            .await;
    }

    /// Subscribes to the replicas and their changes.
    pub fn watch(&self) -> watch::Receiver<ReplicaSet> {
        self.found.subscribe()
    }

    /// Chooses replicas like [`Self::ask`], without counting a lookup.
    pub fn draw(&self, found: &ReplicaSet, n: usize, client: ClientPlace) -> Vec<ChosenReplica> {
        let near = client.near.or_else(|| found.locate(client.ip?));
        let place = near.or(found.place);
        let mut weights = match near {
            Some(_) => found.source.weigh(&found.replicas, near, self.latency_ms()),
            None => found.weights.to_vec(),
        };
        if let Some(ip) = client.ip {
            for (weight, routes) in weights.iter_mut().zip(found.routes.iter()) {
                *weight *= affinity(ip, &routes.ips);
            }
        }
        let all: f32 = weights.iter().sum();
        let mut rng = self.rng.lock().unwrap_or_else(PoisonError::into_inner);
        let mut drawn = Vec::new();
        for node in draw(&weights, weights.len(), &mut rng) {
            let siblings = found.routes[node].least_busy_first(&mut rng);
            drawn.extend(siblings.into_iter().map(|sibling| (node, sibling)));
        }
        drawn.sort_by_key(|&(node, _)| !found.routes[node].is_direct);
        let chosen = drawn.into_iter().take(n).map(|(node, sibling)| {
            let replica = found.replicas[node].clone();
            let trip = replica.place.zip(place);
            ChosenReplica {
                index: sibling.index,
                ports: found.routes[node].ports_of(sibling.index),
                share: weights[node] / all * sibling.share,
                trip_ms: trip.map(|(theirs, ours)| f64::from(theirs.estimate_us(ours)) / 1e3),
                replica,
            }
        });
        chosen.collect()
    }

    /// Draws one of the nodes that are `allowed`, by weight.
    pub fn draw_node(&self, allowed: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let found = self.found.borrow();
        let mut rng = self.rng.lock().unwrap_or_else(PoisonError::into_inner);
        let count = found.weights.len();
        let order = draw(&found.weights, count, &mut rng).into_iter();
        let mut nodes = order.chain(0..count).map(|i| found.replicas[i].contact.id);
        nodes.find(|&node| allowed(node))
    }

    /// Runs [`Failover::poll`] on the current replicas.
    pub(crate) fn next_attempt(
        &self,
        now: Time,
        failover: &mut Failover,
        silent: &SilentNodes,
    ) -> Result<Option<Replica>, Unreached> {
        let found = self.found.borrow().clone();
        let mut rng = self.rng.lock().unwrap_or_else(PoisonError::into_inner);
        self.stalled
            .fetch_or(failover.is_stalled(now), Ordering::Relaxed);
        failover.set_source(found.source);
        failover.poll(now, &found.replicas, &found.weights, silent, &mut rng)
    }
}

impl ReplicaSet {
    /// Each listed port, with its node.
    pub fn ports(&self) -> impl Iterator<Item = (NodeId, &ListedPort)> {
        let nodes = self.replicas.iter().zip(self.routes.iter());
        nodes.flat_map(|(replica, it)| it.ports.iter().map(|port| (replica.contact.id, port)))
    }

    /// The position of a replica whose address resembles the client's.
    fn locate(&self, client: IpAddr) -> Option<Position> {
        let nodes = self.replicas.iter().zip(self.routes.iter());
        let placed = nodes.filter_map(|(replica, routes)| Some((replica.place?, &routes.ips)));
        locate(
            client,
            placed.flat_map(|(place, ips)| ips.iter().map(move |&ip| (ip, place))),
        )
    }
}
