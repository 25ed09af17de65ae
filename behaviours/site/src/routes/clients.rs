//! The services that this node's clients use: their replicas, lookup rates and demand for slots.
//!
//! Normally the root of a service announces its replicas. Kademlia is the *fallback* if the root is
//! unreachable, or if this node lacks the spec because it is in transit or the table is full.
//! Records can be false or stale. So clients are sent to such a replica only for a short time after
//! its program has accepted a connection.

use std::{collections::BTreeMap, time::Duration};

use opus_apps::{AppKind, AppRef, PermitRole, overlay_of};
use opus_core::{NodeId, OverlayId, Time};
use opus_model::Position;

use super::{
    balance::ENOUGH,
    demand::{ClientDemand, has_program, rate_after, slots_for},
    replica::{Replica, ReplicaSource},
};
use crate::{Command, Refusal, Site, access};

/// A subscription ends after this many polls without a lookup.
const IDLE_POLLS: u32 = 60;
/// The same for a site, of which a gateway may have hundreds.
const SITE_IDLE_POLLS: u32 = 3;
/// Kademlia is searched for a service only within this many polls of its last lookup.
const ACTIVE_POLLS: u32 = 10;
/// Latency bound for a service whose spec is unknown: a delay that any user notices.
const LATENCY_UNKNOWN_MS: u32 = 1_000;
/// Weight factor of the other replicas, where a node prefers its own. They remain for failures.
const OTHERS_FACTOR: f32 = 1e-6;
/// Interval between Kademlia searches for one service.
const SEARCH_INTERVAL: Duration = Duration::from_secs(10);
/// How long a replica from Kademlia is used after it accepted a connection: two search intervals,
/// plus time for the searches.
const ENDPOINT_LIFETIME: Duration = Duration::from_secs(30);
/// Maximum number of subscribed services without a spec. Overflow: reported as not found.
const UNKNOWN_MAX: usize = 64;

/// The subscribed services.
#[derive(Debug, Default)]
pub struct Subscriptions {
    /// Bounded by the directory and [`UNKNOWN_MAX`].
    services: BTreeMap<OverlayId, Subscribed>,
    demand: ClientDemand,
}

#[derive(Debug, Default)]
struct Subscribed {
    /// The replicas to which clients are sent.
    replicas: Vec<Replica>,
    has_changed: bool,
    /// Lookups since the last poll.
    lookups: u64,
    /// Whether it outlasts the next poll even without lookups.
    is_held: bool,
    /// Lookups per second.
    rate: f32,
    /// Slots needed for one lookup per second.
    need: f32,
    /// Polls since the last lookup.
    idle: u32,
    /// Start of the last Kademlia search.
    searched_at: Option<Time>,
    /// Replicas from Kademlia that accepted a connection, each with the time.
    reached: Vec<(Time, Replica)>,
}

impl Subscriptions {
    /// The full name and the overlay of a service. With `has_fallback`, a full name needs no spec.
    ///
    /// Errors: the application is unknown, retired or not a service.
    pub fn resolve(
        &self,
        site: &Site,
        app: &AppRef,
        has_fallback: bool,
    ) -> Result<(AppRef, OverlayId), Refusal> {
        let known = match site.app(app) {
            Ok(row) => row.app,
            // Its replicas may have published their endpoints.
            Err(refusal @ Refusal::NotFound(_)) => {
                let unknown = self.services.keys().filter(|it| site.spec(**it).is_none());
                let may_search = has_fallback && unknown.count() < UNKNOWN_MAX;
                let overlay = app.owner.map(|owner| overlay_of(&app.name, &owner));
                let overlay = overlay.filter(|it| may_search || self.services.contains_key(it));
                return Ok((app.clone(), overlay.ok_or(refusal)?));
            }
            Err(refusal) => return Err(refusal),
        };
        if known.spec.retired {
            return Err(Refusal::Retired(known.app.to_string()));
        }
        if known.spec.kind != AppKind::Service {
            return Err(Refusal::Role(known.spec.kind.name()));
        }
        Ok((known.app.clone(), known.overlay))
    }

    /// Subscribes to a service from [`Self::resolve`]. Returns the command if it is new.
    pub fn subscribe(&mut self, overlay: OverlayId) -> Option<Command> {
        let is_new = !self.services.contains_key(&overlay);
        self.services.entry(overlay).or_default();
        is_new.then_some(Command::Subscribe { overlay, asks: 0.0 })
    }

    /// Counts lookups of a service.
    pub fn count(&mut self, service: OverlayId, lookups: u64) {
        if let Some(it) = self.services.get_mut(&service) {
            it.lookups = it.lookups.saturating_add(lookups);
        }
    }

    /// Sets whether a subscription stays while it has no lookups.
    pub fn hold(&mut self, service: OverlayId, is_held: bool) {
        if let Some(it) = self.services.get_mut(&service) {
            it.is_held = is_held;
        }
    }

    /// Handles [`crate::Event::Replicas`].
    pub fn on_replicas(&mut self, service: OverlayId, replicas: &[Replica], need: f32) {
        if let Some(it) = self.services.get_mut(&service) {
            it.need = need;
            it.reached.clear();
            it.set_replicas(replicas.to_vec());
        }
    }

    /// Uses a replica from Kademlia that has accepted a connection, unless the root has announced
    /// replicas in the meantime. Returns the request for its permit, if that is missing.
    pub fn on_reached(
        &mut self,
        now: Time,
        site: &Site,
        overlay: OverlayId,
        replica: Replica,
    ) -> Option<Command> {
        let node = replica.contact.clone();
        if let Some(it) = self.services.get_mut(&overlay)
            && !it.is_announced()
        {
            it.reached.retain(|(_, known)| known.contact.id != node.id);
            it.reached.push((now, replica));
            it.set_replicas(it.permitted(site, overlay));
        }
        let lacks_permit = !site.allows(overlay, node.id, PermitRole::Serve);
        lacks_permit.then_some(Command::Access(access::Input::Request { overlay, node }))
    }

    /// Updates the lookup rates and ends idle subscriptions. Call it once a second.
    ///
    /// Returns the commands that renew the subscriptions, and each changed demand in slots.
    pub fn poll(&mut self, site: &Site) -> (Vec<Command>, Vec<(OverlayId, f64)>) {
        let mut commands = Vec::new();
        let mut needs = BTreeMap::new();
        for (&overlay, it) in &mut self.services {
            let lookups = std::mem::take(&mut it.lookups);
            it.rate = rate_after(it.rate, lookups as f32);
            it.idle = if lookups > 0 { 0 } else { it.idle + 1 };
            needs.insert(overlay, slots_for(it.rate, it.need, it.idle));
            let asks = it.rate;
            commands.push(Command::Subscribe { overlay, asks });
        }
        self.services.retain(|&overlay, service| {
            // A gateway that only fetches pieces has no demand that must fade.
            let is_brief = service.rate <= 0.0 && site.is_site(overlay);
            let stays = service.is_held
                || service.idle
                    < if is_brief {
                        SITE_IDLE_POLLS
                    } else {
                        IDLE_POLLS
                    };
            if !stays && site.is_site(overlay) {
                commands.push(Command::Unsubscribe(overlay));
            }
            stays
        });
        let changed = self.demand.update(needs, |app| site.spec(app)).into_iter();
        let demands = changed.map(|app| (app, self.demand.slots(app)));
        (commands, demands.collect())
    }

    /// Expires the replicas found through Kademlia, and returns the services to search there now.
    pub fn poll_fallback(
        &mut self,
        now: Time,
        site: &Site,
        is_searching: impl Fn(OverlayId) -> bool,
    ) -> Vec<OverlayId> {
        let mut wanted = Vec::new();
        for (&service, it) in &mut self.services {
            if it.is_announced() {
                continue;
            }
            it.reached
                .retain(|(at, _)| now.since(*at) < ENDPOINT_LIFETIME);
            let permitted = it.permitted(site, service);
            if permitted.len() != it.replicas.len() {
                it.set_replicas(permitted);
            }
            let is_due = (it.searched_at).is_none_or(|at| now.since(at) >= SEARCH_INTERVAL);
            if it.idle < ACTIVE_POLLS && is_due && !is_searching(service) {
                it.searched_at = Some(now);
                wanted.push(service);
            }
        }
        wanted
    }

    /// The replicas of a service, if they were replaced since the last call.
    pub fn take_change(&mut self, service: OverlayId) -> Option<&[Replica]> {
        let it = self.services.get_mut(&service)?;
        std::mem::take(&mut it.has_changed).then_some(&it.replicas)
    }

    /// The replicas to which the clients of a service are sent.
    pub fn replicas(&self, service: OverlayId) -> &[Replica] {
        self.services.get(&service).map_or(&[], |it| &it.replicas)
    }

    /// Whether local clients need slots for any service.
    pub fn has_demand(&self) -> bool {
        self.services.keys().any(|&it| self.demand.slots(it) > 0.0)
    }

    /// Whether a service has had no lookup for a minute; `None` if it is not subscribed.
    pub fn is_idle(&self, service: OverlayId) -> Option<bool> {
        Some(self.services.get(&service)?.idle >= IDLE_POLLS)
    }
}

impl Subscribed {
    fn set_replicas(&mut self, replicas: Vec<Replica>) {
        self.replicas = replicas;
        self.has_changed = true;
    }

    /// Whether the replicas come from the root.
    const fn is_announced(&self) -> bool {
        self.reached.is_empty() && !self.replicas.is_empty()
    }

    /// The reached replicas that may serve. A missing permit can arrive later.
    fn permitted(&self, site: &Site, service: OverlayId) -> Vec<Replica> {
        let reached = self.reached.iter().map(|(_, replica)| replica);
        let is_permitted = |it: &&Replica| site.allows(service, it.contact.id, PermitRole::Serve);
        reached.filter(is_permitted).cloned().collect()
    }
}

/// The latency bound by which the replicas of a service are weighed.
pub fn latency_ms(site: &Site, service: OverlayId) -> u32 {
    let spec = site.spec(service);
    spec.map_or(LATENCY_UNKNOWN_MS, |spec| spec.sla.latency_ms)
}

/// How the replicas of a service come to run.
pub fn source_of(site: &Site, service: OverlayId) -> ReplicaSource {
    match site.spec(service) {
        Some(spec) if spec.content.is_some() => ReplicaSource::Hosted,
        Some(spec) if has_program(spec) => ReplicaSource::Market,
        Some(_) | None => ReplicaSource::Owner,
    }
}

/// The weights of a service's `replicas` for the clients of the node `me`, which is at `place`.
///
/// A host of a store prefers its own replica. Another adds a round trip, and saves at most one.
pub fn weights_at(
    site: &Site,
    service: OverlayId,
    replicas: &[Replica],
    me: NodeId,
    place: Option<Position>,
) -> Vec<f32> {
    let mut weights = source_of(site, service).weigh(replicas, place, latency_ms(site, service));

    let store = site.spec(service).and_then(|spec| spec.state.as_deref());
    if store.is_some_and(|store| store.has_host(me)) {
        prefer_own(me, replicas, &mut weights);
    }
    weights
}

/// Makes the replica at `me` the first choice, unless it is overloaded.
fn prefer_own(me: NodeId, replicas: &[Replica], weights: &mut [f32]) {
    let has_room = |replica: &Replica| replica.load().is_none_or(|load| load <= ENOUGH);
    let own = replicas
        .iter()
        .position(|replica| replica.contact.id == me && has_room(replica));

    if let Some(own) = own {
        for weight in &mut *weights {
            *weight *= OTHERS_FACTOR;
        }
        weights[own] = 1.0;
    }
}

#[cfg(test)]
mod tests {
    use opus_core::{Contact, Seed};

    use super::*;
    use crate::{Config, routes::Serving};

    #[test]
    fn own_standby_comes_before_leased_replicas_until_it_is_overloaded() {
        let replica = |index, slots, load| {
            let serving = Serving {
                slots,
                load,
                ..Serving::default()
            };
            Replica::new(Contact::bare(NodeId::from_index(index)), None, &serving)
        };

        for (load, is_first) in [(None, true), (Some(0.5), true), (Some(0.9), false)] {
            let both = [replica(1, 0, load), replica(2, 4, None)];
            let mut weights = ReplicaSource::Hosted.weigh(&both, None, 80);
            prefer_own(NodeId::from_index(1), &both, &mut weights);

            assert_eq!(weights[0] > 1e3 * weights[1], is_first, "{weights:?}");
            assert!(weights[1] > 0.0);
        }
    }

    #[test]
    fn searches_while_clients_lack_announced_replicas_and_ends_when_idle() {
        let me = Contact::bare(NodeId::from_index(1));
        let replica = Replica::new(me.clone(), None, &Serving::default());
        let site = Site::new(Config::default(), me, 1, Seed::new(1));
        let (service, mut subscriptions) = (OverlayId(7), Subscriptions::default());
        assert!(subscriptions.subscribe(service).is_some());
        let (mut searches, mut served, mut renewals) = (Vec::new(), Vec::new(), 0);
        for secs in 0..200 {
            let now = Time::from_secs(secs);
            match secs {
                // The root's list is in force at 55 s.
                5 | 55 => drop(subscriptions.on_reached(now, &site, service, replica.clone())),
                45 => subscriptions.on_replicas(service, std::slice::from_ref(&replica), 1.0),
                65 => subscriptions.on_replicas(service, &[], 1.0),
                _ => {}
            }
            subscriptions.count(service, u64::from(secs < 70));
            renewals += subscriptions.poll(&site).0.len();
            let wanted = subscriptions.poll_fallback(now, &site, |_| false);
            searches.extend(wanted.iter().map(|_| secs));
            served.extend(
                subscriptions
                    .take_change(service)
                    .map(|it| (secs, it.len())),
            );
        }
        assert_eq!(searches, [0, 10, 20, 30, 40, 65, 75]);
        assert_eq!(served, [(5, 1), (35, 0), (45, 1), (65, 0)]);
        assert_eq!(renewals, 70 + 60);
    }
}
