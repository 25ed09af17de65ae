//! Subscriptions to services, which provide the replicas for local clients.
//!
//! `route.resolve`, the DNS server and the gateway each obtain a [`Subscription`] once, and then
//! resolve without the event loop. The loop samples their lookup counts and derives the demand for
//! the market.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use opus_apps::{AppKind, AppRef, PermitRole, overlay_of};
use opus_core::{OverlayId, Rng, Seed, Time};
use opus_site::{
    Command, Refusal, Site, access,
    routes::{Replica, demand::rate_after, weigh},
};
use opus_transport::net::endpoint::Endpoint;
use rand::RngExt;
use tokio::sync::watch;

pub(super) use self::addresses::locate_client;
use self::pages::PageRequests;
pub use self::{
    node_routes::NodeRoutes,
    pages::TablePage,
    subscription::{ChosenReplica, ClientPlace, ReplicaSet, Subscription},
};
use super::{ctx::RuntimeCtx, endpoints::replica_of};

mod addresses;
mod node_routes;
mod pages;
mod subscription;

/// A subscription ends after this many polls without a lookup.
const IDLE_POLLS: u32 = 60;
/// Kademlia is searched for a service only within this many polls of its last lookup.
const ACTIVE_POLLS: u32 = 10;
/// Latency bound for a service whose spec is unknown: a delay that any user notices.
const LATENCY_UNKNOWN_MS: u32 = 1_000;
/// Interval between Kademlia searches for one service.
const SEARCH_INTERVAL: Duration = Duration::from_secs(10);
/// How long a replica from Kademlia is used after it accepted a connection: two search intervals,
/// plus time for the searches.
const ENDPOINT_LIFETIME: Duration = Duration::from_secs(30);
/// Maximum number of subscribed services without a spec. Overflow: reported as not found.
const UNKNOWN_MAX: usize = 64;

/// The subscribed services.
#[derive(Debug)]
pub(super) struct Routes {
    rng: Rng,
    subscribed: BTreeMap<OverlayId, SubscribedService>,
    pub(super) pages: PageRequests,
}

#[derive(Debug)]
struct SubscribedService {
    service: Arc<Subscription>,
    /// Lookups per second.
    rate: f32,
    /// Slots needed for one lookup per second.
    need: f32,
    /// Polls since the last lookup.
    idle: u32,
    fallback: Fallback,
}

/// The Kademlia search for a service whose replicas the root does not announce.
#[derive(Clone, Debug, Default)]
struct Fallback {
    /// Start of the last search.
    searched_at: Option<Time>,
    /// Replicas that accepted a connection, each with the time.
    reached: Vec<(Time, Replica)>,
}

impl Fallback {
    /// The reached replicas that may serve. A missing permit can arrive later.
    fn replicas(&self, site: &Site, service: OverlayId) -> Vec<Replica> {
        let reached = self.reached.iter().map(|(_, replica)| replica);
        let is_permitted = |it: &&Replica| site.allows(service, it.contact.id, PermitRole::Serve);
        reached.filter(is_permitted).cloned().collect()
    }
}

impl Routes {
    pub(super) fn new(rng: Rng) -> Self {
        Self {
            rng,
            subscribed: BTreeMap::new(),
            pages: PageRequests::default(),
        }
    }

    /// Number of subscribed services for which `site` has no spec.
    fn unknown(&self, site: &Site) -> usize {
        let unknown = |app: &&OverlayId| site.spec(**app).is_none();
        self.subscribed.keys().filter(unknown).count()
    }

    /// The subscription to a service, if there is one.
    pub(super) fn subscription(&self, service: OverlayId) -> Option<Arc<Subscription>> {
        let route = self.subscribed.get(&service)?;
        Some(Arc::clone(&route.service))
    }

    pub(super) fn subscribe(
        &mut self,
        ctx: &mut RuntimeCtx,
        app: &AppRef,
    ) -> Result<Arc<Subscription>, Refusal> {
        let (app, overlay, latency_ms) = self.service(ctx, app)?;
        if let Some(route) = self.subscribed.get(&overlay) {
            return Ok(Arc::clone(&route.service));
        }
        let rng = Seed::from_entropy(self.rng.random()).rng();
        let service = Arc::new(Subscription {
            app,
            overlay,
            latency_ms: AtomicU32::new(latency_ms),
            lookups: AtomicU64::new(0),
            idle: AtomicBool::new(false),
            found: watch::channel(ReplicaSet::default()).0,
            rng: Mutex::new(rng),
        });
        let route = SubscribedService {
            service: Arc::clone(&service),
            rate: 0.0,
            need: 0.0,
            idle: 0,
            fallback: Fallback::default(),
        };
        self.subscribed.insert(overlay, route);
        ctx.site_command(Command::Subscribe { overlay, asks: 0.0 });
        Ok(service)
    }

    /// Handles the replicas that the site manager announces.
    pub(super) fn on_replicas(
        &mut self,
        ctx: &mut RuntimeCtx,
        overlay: OverlayId,
        replicas: Vec<Replica>,
        need: f32,
    ) {
        let latency_ms = ctx.site().spec(overlay).map(|spec| spec.sla.latency_ms);
        if let Some(route) = self.subscribed.get_mut(&overlay) {
            route.need = need;
            route.fallback.reached.clear();
            // The spec may have arrived after the first lookup.
            if let Some(ms) = latency_ms {
                route.service.latency_ms.store(ms, Ordering::Relaxed);
            }
        }
        self.set_replicas(ctx, overlay, replicas);
    }

    /// Updates the lookup rates, and returns the slots that local clients need for each service.
    pub(super) fn poll(&mut self, ctx: &mut RuntimeCtx) -> BTreeMap<OverlayId, f64> {
        let mut rates = Vec::new();
        let mut needs = BTreeMap::new();
        for (&overlay, route) in &mut self.subscribed {
            let count = route.service.lookups.swap(0, Ordering::Relaxed);
            #[expect(clippy::cast_precision_loss, reason = "a rate")]
            let lookups = count as f32;
            route.rate = rate_after(route.rate, lookups);
            route.idle = if count > 0 { 0 } else { route.idle + 1 };
            let is_idle = route.idle >= IDLE_POLLS;
            route.service.idle.store(is_idle, Ordering::Relaxed);
            needs.insert(overlay, f64::from(route.rate) * f64::from(route.need));
            rates.push((overlay, route.rate));
        }
        // A subscription stays while another task holds it.
        self.subscribed
            .retain(|_, route| route.idle < IDLE_POLLS || Arc::strong_count(&route.service) > 1);
        for (overlay, lookups) in rates {
            ctx.site_command(Command::Subscribe {
                overlay,
                asks: lookups,
            });
        }
        needs
    }

    /// Expires the replicas found through Kademlia, and returns the services to search there now.
    pub(super) fn poll_fallbacks(
        &mut self,
        ctx: &mut RuntimeCtx,
        now: Time,
        is_searching: impl Fn(OverlayId) -> bool,
    ) -> Vec<OverlayId> {
        let (mut wanted, mut changed) = (Vec::new(), Vec::new());
        for route in self.subscribed.values_mut() {
            let (service, fallback) = (&route.service, &mut route.fallback);
            let before = fallback.reached.len();
            let is_fresh = |(at, _): &(Time, _)| now.since(*at) < ENDPOINT_LIFETIME;
            fallback.reached.retain(is_fresh);
            let replicas = fallback.replicas(ctx.site(), service.overlay);
            if before > 0 && replicas.len() != service.watch().borrow().replicas.len() {
                changed.push((service.overlay, replicas));
            }
            let is_announced = before == 0 && !service.watch().borrow().replicas.is_empty();
            let is_due = fallback
                .searched_at
                .is_none_or(|at| now.since(at) >= SEARCH_INTERVAL);
            if route.idle < ACTIVE_POLLS
                && !is_announced
                && is_due
                && !is_searching(service.overlay)
            {
                fallback.searched_at = Some(now);
                wanted.push(service.overlay);
            }
        }
        for (service, replicas) in changed {
            self.set_replicas(ctx, service, replicas);
        }
        wanted
    }

    pub(super) fn on_endpoint_reached(
        &mut self,
        ctx: &mut RuntimeCtx,
        service: OverlayId,
        endpoint: Endpoint,
    ) {
        let now = ctx.now();
        let id = endpoint.contact.id;
        if !ctx.site().allows(service, id, PermitRole::Serve) {
            let (overlay, node) = (service, endpoint.contact.clone());
            ctx.site_command(Command::Access(access::Input::Request { overlay, node }));
        }
        let replica = replica_of(endpoint);
        let Some(route) = self.subscribed.get_mut(&service) else {
            return;
        };
        let (subscription, fallback) = (&route.service, &mut route.fallback);
        if fallback.reached.is_empty() && !subscription.watch().borrow().replicas.is_empty() {
            return;
        }
        fallback.reached.retain(|(_, known)| known.contact.id != id);
        fallback.reached.push((now, replica));
        let replicas = fallback.replicas(ctx.site(), service);
        self.set_replicas(ctx, service, replicas);
    }

    /// The full name of a service, its overlay and its latency bound.
    fn service(&self, ctx: &RuntimeCtx, app: &AppRef) -> Result<(AppRef, OverlayId, u32), Refusal> {
        let row = match ctx.site().app(app) {
            Ok(row) => row,
            // Its replicas may have published their endpoints.
            Err(refusal @ Refusal::NotFound(_)) => {
                let overlay = app.owner.map(|owner| overlay_of(&app.name, &owner));
                let is_searchable =
                    |app: &OverlayId| self.subscribed.contains_key(app) || self.may_search(ctx);
                let overlay = overlay.filter(is_searchable).ok_or(refusal)?;
                return Ok((app.clone(), overlay, LATENCY_UNKNOWN_MS));
            }
            Err(refusal) => return Err(refusal),
        };
        let spec = &row.app.spec;
        if spec.retired {
            return Err(Refusal::Retired(row.app.app.to_string()));
        }
        if spec.kind != AppKind::Service {
            return Err(Refusal::Role(spec.kind.name()));
        }
        Ok((row.app.app.clone(), row.app.overlay, spec.sla.latency_ms))
    }

    /// Whether another service can be searched for in Kademlia.
    fn may_search(&self, ctx: &RuntimeCtx) -> bool {
        let kad = ctx.swarm.behaviour().reach.kad.as_ref();
        kad.is_some() && self.unknown(ctx.site()) < UNKNOWN_MAX
    }

    /// Replaces the replicas to which clients are sent.
    fn set_replicas(&mut self, ctx: &mut RuntimeCtx, overlay: OverlayId, replicas: Vec<Replica>) {
        for replica in &replicas {
            // Tunnels can also use the circuit addresses.
            ctx.learn_hint(&replica.contact);
        }
        let routes = replicas.iter().map(|it| addresses::for_clients(ctx, it));
        let routes = routes.collect();
        let place = Some(ctx.probe().coordinate().into());
        if let Some(route) = self.subscribed.get_mut(&overlay) {
            let weights = weigh(&replicas, place, route.service.latency_ms());
            route.service.found.send_replace(ReplicaSet {
                replicas: replicas.into(),
                weights: weights.into(),
                routes,
                place,
            });
        }
    }
}
