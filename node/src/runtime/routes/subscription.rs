//! A service as those have it who answer its clients: they ask without the node's loop.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use opus_apps::AppRef;
use opus_core::{OverlayId, Rng};
use opus_model::Position;
use opus_site::routes::{Replica, draw, weigh};
use tokio::{sync::watch, time::timeout};

/// A service whose clients ask at this node. Shared with those who answer them.
#[derive(Debug)]
pub struct Followed {
    /// `name.owner`.
    pub app: AppRef,
    /// Its overlay.
    pub overlay: OverlayId,
    /// The bound of its spec.
    pub(super) latency_ms: AtomicU32,
    pub(super) lookups: AtomicU64,
    /// Nobody asked for a while.
    pub(super) idle: AtomicBool,
    pub(super) found: watch::Sender<Found>,
    pub(super) rng: Mutex<Rng>,
}

/// Who serves a service, as last heard.
#[derive(Clone, Debug, Default)]
pub struct Found {
    /// The best for this node, at most sixteen.
    pub replicas: Arc<[Replica]>,
    /// How many of this node's clients each should get.
    pub(super) weights: Arc<[f32]>,
    /// Where this node stands.
    pub place: Option<Position>,
}

/// A replica that was drawn for a client.
#[derive(Clone, Debug)]
pub struct Drawn {
    /// Which.
    pub replica: Replica,
    /// The share of the clients that it should get, 0 to 1.
    pub share: f32,
    /// Round trip to it, as coordinates have it, ms.
    pub trip_ms: Option<f64>,
}

impl Followed {
    /// A client asks: up to `n` replicas in the order in which it should try them, drawn by weight,
    /// so that no two clients all run to the same one. `near`: where it is, if not here.
    pub fn ask(&self, n: usize, near: Option<Position>) -> Vec<Drawn> {
        self.count(1);
        let found = self.found.borrow().clone();
        self.draw(&found, n, near)
    }

    pub(super) fn latency_ms(&self) -> u32 {
        self.latency_ms.load(Ordering::Relaxed)
    }

    /// Clients asked without [`Followed::ask`].
    pub fn count(&self, lookups: u64) {
        self.lookups.fetch_add(lookups, Ordering::Relaxed);
    }

    /// Whether nobody asked for a minute.
    pub fn is_idle(&self) -> bool {
        self.idle.load(Ordering::Relaxed)
    }

    /// Waits until somebody serves, for at most so long.
    pub async fn wait(&self, limit: Duration) {
        let mut found = self.found.subscribe();
        let served = found.wait_for(|found| !found.replicas.is_empty());
        // Whether there is anybody, who asks next will see.
        drop(timeout(limit, served).await);
    }

    /// Who serves now, and each change.
    pub fn watch(&self) -> watch::Receiver<Found> {
        self.found.subscribe()
    }

    /// See [`Followed::ask`]; nothing is counted.
    pub fn draw(&self, found: &Found, n: usize, near: Option<Position>) -> Vec<Drawn> {
        let place = near.or(found.place);
        let weights = match near {
            Some(_) => weigh(found.replicas.iter(), near, self.latency_ms()).into(),
            None => Arc::clone(&found.weights),
        };
        let all: f32 = weights.iter().sum();
        let mut rng = self.rng.lock().unwrap_or_else(PoisonError::into_inner);
        let drawn = draw(&weights, n, &mut rng);
        let drawn = drawn.into_iter().map(|index| {
            let replica = found.replicas[index].clone();
            let trip = replica.place.zip(place);
            Drawn {
                share: weights[index] / all,
                trip_ms: trip.map(|(theirs, ours)| f64::from(theirs.estimate_us(ours)) / 1e3),
                replica,
            }
        });
        drawn.collect()
    }
}
