//! Services: whose replicas the clients of this node are sent to, and the replicas at this node.
//!
//! Whoever answers clients (`route.resolve`, names, the gateway) takes a [`Followed`] from the loop
//! once, and asks it from then on without the loop. The loop counts what was asked: from that comes
//! the demand that the market hears of.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    time::Duration,
};

use libp2p::Multiaddr;
use opus_apps::{AppRef, Kind, overlay_of};
use opus_core::{Contact, OverlayId, Rng, Seed, Time};
use opus_site::{
    Command, Refusal, Site,
    routes::{
        Port, Replica, Serving,
        demand::{ClientDemand, rate_after},
        weigh,
    },
};
use rand::RngExt;
use tokio::sync::watch;

use super::{Core, Followed, Found, endpoints::Unheard};
use crate::net::addr::{Reach, addresses_of, hint_of, ip_of, is_relayed, reach_of};

/// Services that nobody asks for are followed for so many looks.
const IDLE_LOOKS: u32 = 60;
/// Services that nobody tells us of are looked for as long as somebody asked within so many looks.
const ASKED_LOOKS: u32 = 10;
/// Of a service whose spec is not known here: a delay that everybody notices.
const LATENCY_UNKNOWN_MS: u32 = 1_000;
/// A report is believed for so many of its periods.
const PERIODS: u32 = 3;

/// See the module.
#[derive(Debug)]
pub(super) struct Routes {
    rng: Rng,
    followed: BTreeMap<OverlayId, Route>,
    serving: BTreeMap<OverlayId, Local>,
    /// Where gateways of this node listen.
    pub(super) fronts: Vec<SocketAddr>,
    demand: ClientDemand,
}

#[derive(Debug)]
struct Route {
    service: Arc<Followed>,
    /// Asks a second.
    rate: f32,
    /// Slots that one of them needs.
    need: f32,
    /// Looks since somebody asked.
    idle: u32,
    unheard: Unheard,
}

/// A replica at this node.
#[derive(Debug)]
struct Local {
    att: u32,
    ports: Vec<Port>,
    /// Where peers may bring clients to it, TCP.
    inner: Vec<u16>,
    /// It runs in slots of the market, and for as long as it has some.
    leased: bool,
    report: Option<Report>,
}

/// What a program did lately.
#[derive(Clone, Copy, Debug)]
pub struct Report {
    /// The time that it is of.
    pub period: Duration,
    /// Requests answered in it.
    pub served: u64,
    /// Of these, in time.
    pub in_time: u64,
    /// Share of what it could do, 0 to 1.
    pub load: Option<f32>,
    /// When it came.
    pub at: Time,
}

impl Routes {
    pub(super) fn new(rng: Rng) -> Self {
        Self {
            rng,
            followed: BTreeMap::new(),
            serving: BTreeMap::new(),
            fronts: Vec::new(),
            demand: ClientDemand::default(),
        }
    }

    /// Where clients may be brought to the replica of a service at this node.
    pub(super) fn inner_ports(&self, service: OverlayId) -> impl Iterator<Item = u16> {
        let local = self.serving.get(&service);
        local.into_iter().flat_map(|local| local.inner.clone())
    }

    /// Services that are followed, and of which `site` has no spec.
    pub(super) fn unknown(&self, site: &Site) -> usize {
        let unknown = |app: &&OverlayId| site.spec(**app).is_none();
        self.followed.keys().filter(unknown).count()
    }

    /// A service whose clients ask here.
    pub(super) fn followed(&self, service: OverlayId) -> Option<Arc<Followed>> {
        let route = self.followed.get(&service)?;
        Some(Arc::clone(&route.service))
    }

    /// Services that are followed; whether clients asked for them lately; and how it stands as far
    /// as nobody tells us who serves.
    pub(super) fn unheard(&mut self) -> impl Iterator<Item = (&Arc<Followed>, bool, &mut Unheard)> {
        let routes = self.followed.values_mut();
        routes.map(|route| (&route.service, route.idle < ASKED_LOOKS, &mut route.unheard))
    }

    /// Slots that clients of this node need for a service.
    pub(super) fn demand(&self, app: OverlayId) -> f64 {
        self.demand.slots(app)
    }
}

impl Core {
    /// A service whose clients ask at this node: from here on the node knows who serves it.
    ///
    /// Errors: an application that is not known, or is no service.
    pub fn follow(&mut self, app: &AppRef) -> Result<Arc<Followed>, Refusal> {
        let (app, overlay, latency_ms) = self.service(app)?;
        if let Some(route) = self.routes.followed.get(&overlay) {
            return Ok(Arc::clone(&route.service));
        }
        let rng = Seed::from_entropy(self.routes.rng.random()).rng();
        let service = Arc::new(Followed {
            app,
            overlay,
            latency_ms: AtomicU32::new(latency_ms),
            asks: AtomicU64::new(0),
            idle: AtomicBool::new(false),
            found: watch::channel(Found::default()).0,
            rng: Mutex::new(rng),
        });
        let route = Route {
            service: Arc::clone(&service),
            rate: 0.0,
            need: 0.0,
            idle: 0,
            unheard: Unheard::default(),
        };
        self.routes.followed.insert(overlay, route);
        let asks = 0.0;
        self.behaviour()
            .opus
            .site
            .command(Command::Follow { overlay, asks });
        Ok(service)
    }

    /// The full name of a service, its overlay and the bound of its spec.
    fn service(&self, app: &AppRef) -> Result<(AppRef, OverlayId, u32), Refusal> {
        let row = match self.site().app(app) {
            Ok(row) => row,
            // Its replicas may have written where they are.
            Err(refusal @ Refusal::NotFound(_)) => {
                let overlay = app.owner.map(|owner| overlay_of(&app.name, &owner));
                let sought =
                    |app: &OverlayId| self.routes.followed.contains_key(app) || self.may_seek();
                let overlay = overlay.filter(sought).ok_or(refusal)?;
                return Ok((app.clone(), overlay, LATENCY_UNKNOWN_MS));
            }
            Err(refusal) => return Err(refusal),
        };
        let spec = &row.app.spec;
        if spec.retired {
            return Err(Refusal::Retired(row.app.app.to_string()));
        }
        if spec.kind != Kind::Service {
            return Err(Refusal::Role(spec.kind.name()));
        }
        Ok((row.app.app.clone(), row.app.overlay, spec.sla.latency_ms))
    }

    /// News of who serves.
    pub(super) fn on_replicas(&mut self, overlay: OverlayId, replicas: Vec<Replica>, need: f32) {
        let latency_ms = self.site().spec(overlay).map(|spec| spec.sla.latency_ms);
        if let Some(route) = self.routes.followed.get_mut(&overlay) {
            route.need = need;
            route.unheard.end();
            // The spec may have come after the first client.
            if let Some(ms) = latency_ms {
                route.service.latency_ms.store(ms, Ordering::Relaxed);
            }
        }
        self.show_replicas(overlay, replicas);
    }

    /// Clients of a service go to these from here on.
    pub(super) fn show_replicas(&mut self, overlay: OverlayId, mut replicas: Vec<Replica>) {
        for replica in &mut replicas {
            // For tunnels, which also take circuits.
            self.learn_hint(&replica.contact);
            let addresses = self.client_addresses(&replica.contact);
            replica.contact.hint = hint_of(&addresses, None);
        }
        let place = Some(self.probe().coordinate().into());
        if let Some(route) = self.routes.followed.get_mut(&overlay) {
            let weights = weigh(&replicas, place, route.service.latency_ms());
            route.service.found.send_replace(Found {
                replicas: replicas.into(),
                weights: weights.into(),
                place,
            });
        }
    }

    /// Where clients of this node reach a replica without a gateway: at its public addresses, and
    /// at those that it has in our own network. An address is its node's own word, so clients go
    /// only where this node would dial.
    fn client_addresses(&self, replica: &Contact) -> Vec<Multiaddr> {
        if replica.id == self.me {
            let own = self.swarm.listeners().filter(|at| !is_relayed(at));
            let mut own: Vec<Multiaddr> = own.cloned().collect();
            own.sort_by_key(|at| reach_of(at) == Some(Reach::Loopback));
            return own;
        }
        let book = &self.swarm.behaviour().links.peers.book;
        let policy = self.guard.policy();
        let mut told = addresses_of(&replica.hint);
        told.retain(|at| {
            let leads_there = self.around.is_secluded || !policy.is_local(at);
            let is_allowed = ip_of(at).is_none_or(|ip| self.guard.admits(ip));
            !is_relayed(at) && leads_there && is_allowed
        });
        let near = book.addresses(&opus_swarm::peer_id(&replica.id));
        let near = near.into_iter().filter(|at| policy.is_local(at));
        told.extend(near.filter(|at| !is_relayed(at)));
        told
    }

    /// Counts who asked since the last look, and says what our replicas do.
    pub(super) fn look_at_routes(&mut self) {
        let mut follows = Vec::new();
        let mut needs = BTreeMap::new();
        for (&overlay, route) in &mut self.routes.followed {
            let asked = route.service.asks.swap(0, Ordering::Relaxed);
            #[expect(clippy::cast_precision_loss, reason = "a rate")]
            let asks = asked as f32;
            route.rate = rate_after(route.rate, asks);
            route.idle = if asked > 0 { 0 } else { route.idle + 1 };
            let is_idle = route.idle >= IDLE_LOOKS;
            route.service.idle.store(is_idle, Ordering::Relaxed);
            needs.insert(overlay, f64::from(route.rate) * f64::from(route.need));
            follows.push((overlay, route.rate));
        }
        // Who answers clients keeps its part for as long as it may be asked.
        self.routes
            .followed
            .retain(|_, route| route.idle < IDLE_LOOKS || Arc::strong_count(&route.service) > 1);
        for (overlay, asks) in follows {
            self.behaviour()
                .opus
                .site
                .command(Command::Follow { overlay, asks });
        }
        let site = self.swarm.behaviour().opus.site.machine();
        for app in self.routes.demand.update(needs, |app| site.spec(app)) {
            self.tell_demand(app);
        }
        self.tell_serving();
        self.look_at_endpoints();
    }

    /// A program here is a replica, and listens on these ports; peers may bring clients to the TCP
    /// ports `inner`. `leased`: in slots of the market.
    pub fn serve(
        &mut self,
        overlay: OverlayId,
        att: u32,
        ports: Vec<Port>,
        inner: Vec<u16>,
        leased: bool,
    ) {
        let local = Local {
            att,
            ports,
            inner,
            leased,
            report: None,
        };
        self.routes.serving.insert(overlay, local);
        self.tell_serving();
    }

    pub(super) fn end_service_of(&mut self, att: u32) {
        // The site manager knows by itself.
        self.routes.serving.retain(|_, local| local.att != att);
    }

    /// An attached program says what it did.
    pub fn report(&mut self, overlay: OverlayId, att: u32, report: Report) {
        let (served, in_time) = (report.served, report.in_time);
        self.note_served(overlay, served, in_time);
        let local = self.routes.serving.get_mut(&overlay);
        if let Some(local) = local.filter(|local| local.att == att) {
            local.report = Some(report);
            self.tell_serving();
        }
    }

    /// The replicas here that take clients, and their ports.
    pub(super) fn serving(&self) -> BTreeMap<OverlayId, Vec<Port>> {
        let local = self.routes.serving.iter();
        let takes = local.filter(|(app, local)| !local.leased || self.slots_of(**app) > 0);
        takes.map(|(&app, at)| (app, at.ports.clone())).collect()
    }

    /// Who loses its last slot serves on until then, and gets no new clients.
    fn tell_serving(&mut self) {
        let now = self.now();
        let mut orders = Vec::new();
        for (&overlay, local) in &self.routes.serving {
            let slots = self.slots_of(overlay);
            let fresh = |report: &Report| now.since(report.at) < report.period * PERIODS;
            let report = local.report.filter(fresh);
            let rate = |report: Report| {
                #[expect(clippy::cast_precision_loss, reason = "a rate")]
                let served = report.served as f32;
                served / report.period.as_secs_f32()
            };
            let serving = (!local.leased || slots > 0).then(|| Serving {
                ports: local.ports.clone(),
                slots: if local.leased { slots } else { 0 },
                load: report.and_then(|report| report.load),
                served: report.map(rate),
            });
            orders.push(Command::Serving { overlay, serving });
        }
        for order in orders {
            self.behaviour().opus.site.command(order);
        }
    }
}
