//! Routes: where the replicas of a service are, for those whose clients ask.
//!
//! Replicas of a service are members of its overlay. Each tells the root where it listens, how many
//! slots it has and how busy it is; the root's table is the one that counts. A node where clients
//! ask *follows* the service: it asks the agent of its cell, which asks the root on behalf of the
//! whole cell, and from then on both hear at once when a replica comes or goes. So a dead replica
//! is left out as soon as the root misses its connection, and the root answers cells, not nodes.
//!
//! Who asks says how often its clients do. From that, and from what replicas say that they served,
//! the root reckons how many slots one ask a second needs; with it each node knows what its own
//! clients are worth to the market ([`Event::Replicas`]). That a client does less for each answer
//! is learned only while replicas keep up: in a crowd they serve less than is wanted.
//!
//! Weaknesses. Root and agent are believed in who serves; a node's address is its own word. A root
//! that dies takes its table along: nodes go on with what they know until another one is there.
//!
//! Source: Opus 2 (request routing), 3.4.

use std::time::Duration;

use opus_core::{Contact, Lane, NodeId, OverlayId, Time};
use opus_model::Position;

use self::{
    balance::balance,
    meet::{WISHES, WISHES_OF_ONE},
    route::{Asker, Served},
};
pub(crate) use self::{meet::MEETINGS_MAX, route::Route};
pub use self::{
    replica::{PORTS_MAX, Port, Replica, Serving, draw, weigh},
    word::RouteWord,
};
use opus_apps::Kind;

use crate::{
    command::Event,
    machine::{Interest, Name, Site},
    wire::Message,
};

mod balance;
pub mod demand;
mod measured;
mod meet;
mod replica;
mod route;
mod word;

/// Replicas of one answer.
pub const REPLICAS_MAX: usize = 16;
/// Time between two words about the same thing: replicas to the root, those who ask to whom they
/// ask.
const AGAIN: Duration = Duration::from_secs(2);
/// Silent for so long: gone.
const SILENT: Duration = Duration::from_secs(7);
/// A service is followed for so long after the last client asked.
const IDLE: Duration = Duration::from_secs(60);
/// A new root knows by then who serves. Until it does, nobody forgets whom it knew.
const SETTLES: Duration = Duration::from_secs(8);
/// What was heard counts for so long after the last word from whom we ask: a root may die together
/// with all who would take its place, and nobody says so.
const STALE: Duration = Duration::from_secs(20);
/// How often news of a service are spread between two looks. Later ones wait, so that nobody who
/// comes and goes keeps a root busy.
const SPREADS: u8 = 4;

impl Site {
    /// What we know of a service. Our own clients come before those of others. `None`: this node
    /// looks after as many services as it may.
    fn route(&mut self, now: Time, overlay: OverlayId, own: bool) -> Option<&mut Route> {
        if own && self.routes.is_full() && !self.routes.contains_key(&overlay) {
            let others = |route: &Route| route.used.is_none() && route.table.is_empty();
            let other = self.routes.iter().find(|(_, route)| others(route));
            let other = other.map(|(&overlay, _)| overlay)?;
            self.forget_route(other);
        }
        self.routes.get_or_insert_with(overlay, || Route::new(now))
    }

    /// Whether this node is the root of a service; and whether it knows all replicas, or took the
    /// place of another root too lately for that.
    fn roots(&self, now: Time, overlay: OverlayId) -> (bool, bool) {
        let membership = self.memberships.get(&overlay).filter(|m| m.is_rooted());
        let inherits = membership.is_some_and(|m| m.inherited.is_some());
        let route = self.routes.get(&overlay);
        let is_new = route.is_none_or(|route| now.since(route.began) < SETTLES);
        (membership.is_some(), !(inherits && is_new))
    }

    fn forget_route(&mut self, overlay: OverlayId) {
        let kept = self.routes.remove(&overlay).and_then(|route| route.kept);
        if let Some(root) = kept {
            self.unwant(root, overlay, Interest::Route);
        }
    }

    /// Clients of this node ask for a service, `asks` times a second.
    pub(crate) fn on_follow(&mut self, now: Time, overlay: OverlayId, asks: f32) {
        let asks = if asks.is_finite() { asks.max(0.0) } else { 0.0 };
        let Some(route) = self.route(now, overlay, true) else {
            return;
        };
        let is_new = route.used.replace((now, asks)).is_none();
        if is_new {
            self.ask_replicas(now, overlay);
            self.tell_replicas(overlay);
        }
        self.timers.set_earliest(Name::Routes, now + AGAIN);
    }

    /// A local replica says how it stands; `None`: it is gone.
    pub(crate) fn on_serving(&mut self, now: Time, overlay: OverlayId, serving: Option<Serving>) {
        match serving {
            Some(serving) if self.memberships.contains_key(&overlay) => {
                let known = self.serving.get(&overlay);
                let same = known.is_some_and(|(known, _)| {
                    known.ports == serving.ports && known.slots == serving.slots
                });
                let kept = known.and_then(|&(_, kept)| kept);
                self.serving.insert(overlay, (serving, kept));
                if !same {
                    self.say_serving(now, overlay);
                }
                self.timers.set_earliest(Name::Routes, now + AGAIN);
            }
            Some(_) => {}
            None => self.end_serving(now, overlay),
        }
    }

    /// The local replica is gone: clients are to hear of it at once.
    pub(crate) fn end_serving(&mut self, now: Time, overlay: OverlayId) {
        let Some((_, kept)) = self.serving.remove(&overlay) else {
            return;
        };
        self.drop_replica(now, overlay, self.me.id);
        if let Some(root) = kept {
            if self.is_connected(root) {
                self.say(root, overlay, RouteWord::Serve(None));
            }
            self.unwant(root, overlay, Interest::Serve);
        }
    }

    fn route_root(&self, overlay: OverlayId) -> Option<Contact> {
        let note = self.directory.root(overlay).filter(|note| !note.gone)?;
        Some(note.root.clone())
    }

    /// Tells the root what our replica does.
    pub(crate) fn say_serving(&mut self, now: Time, overlay: OverlayId) {
        let Some((serving, _)) = self.serving.get(&overlay) else {
            return;
        };
        let replica = Replica::new(self.me.clone(), self.place, serving);
        let rate = serving.served;
        let Some(root) = self.route_root(overlay) else {
            return;
        };
        // The connection is the sign of life.
        let keeps = (root.id != self.me.id).then_some(root.id);
        let before = self.serving.get_mut(&overlay);
        let before = before.and_then(|(_, kept)| std::mem::replace(kept, keeps));
        if let Some(before) = before.filter(|&before| before != root.id) {
            self.unwant(before, overlay, Interest::Serve);
        }
        if keeps.is_none() {
            self.enter_replica(now, overlay, replica, rate);
            return;
        }
        self.want(&root, overlay, Interest::Serve);
        if self.is_connected(root.id) {
            self.say(root.id, overlay, RouteWord::Serve(Some((replica, rate))));
        }
    }

    fn say(&mut self, to: NodeId, overlay: OverlayId, word: RouteWord) {
        self.send(to, Lane::Control, Message::Route { overlay, word });
    }

    pub(crate) fn on_route(
        &mut self,
        now: Time,
        from: NodeId,
        overlay: OverlayId,
        word: RouteWord,
    ) {
        match word {
            RouteWord::Serve(replica) => self.on_serve(now, from, overlay, replica),
            RouteWord::Find { place, asks } => self.on_find(now, from, overlay, place, asks),
            RouteWord::Found {
                replicas,
                need,
                settled,
            } => self.on_found(now, from, overlay, replicas, (need, settled)),
            RouteWord::Meet { replica, guest } => {
                self.on_wish(now, from, overlay, replica, guest);
            }
        }
    }

    /// A replica speaks to us as the root.
    fn on_serve(
        &mut self,
        now: Time,
        from: NodeId,
        overlay: OverlayId,
        replica: Option<(Replica, Option<f32>)>,
    ) {
        let membership = self.memberships.get(&overlay);
        let lists = membership.is_some_and(|m| m.is_rooted() && m.roster.lists(from));
        match replica {
            Some((replica, rate)) if lists && replica.contact.id == from => {
                self.enter_replica(now, overlay, replica, rate);
            }
            // It will say so again, once it has joined.
            Some(_) => {}
            None => self.drop_replica(now, overlay, from),
        }
    }

    fn enter_replica(
        &mut self,
        now: Time,
        overlay: OverlayId,
        mut replica: Replica,
        rate: Option<f32>,
    ) {
        let Some(route) = self.route(now, overlay, true) else {
            return;
        };
        let id = replica.contact.id;
        let before = route.table.get(&id).map(|before| before.replica.clone());
        let heard = route.heard.iter().find(|known| known.contact.id == id);
        // What it pulls we say, and not it; a new root goes on from what the last one said. Who
        // comes into a crowd begins low: a pull rises sooner than a queue ends.
        let others = route.table.values().map(|served| served.replica.pull());
        let least = others.fold(1.0, f32::min);
        let pull = before.as_ref().or(heard).map_or(least, Replica::pull);
        replica.set_pull(pull);
        let served = Served {
            replica,
            rate,
            heard: now,
        };
        if route.table.is_empty() {
            route.began = now;
        }
        let is_news = before.is_none_or(|before| before.differs(&served.replica));
        // Overflow as written at the constant.
        let entered = route.table.insert(id, served).is_ok();
        // What another root said counts no more.
        route.heard.retain(|known| known.contact.id != id);
        if is_news && entered {
            self.spread_replicas(now, overlay);
        }
        self.timers.set_earliest(Name::Routes, now + AGAIN);
    }

    fn drop_replica(&mut self, now: Time, overlay: OverlayId, id: NodeId) {
        let route = self.routes.get_mut(&overlay);
        if route.is_some_and(|route| route.table.remove(&id).is_some()) {
            self.spread_replicas(now, overlay);
        }
    }

    /// A connection is gone, and what it stood for.
    pub(crate) fn lose_routes(&mut self, now: Time, peer: NodeId) {
        let overlays: Vec<OverlayId> = self.routes.keys().copied().collect();
        for overlay in overlays {
            self.drop_replica(now, overlay, peer);
            if let Some(route) = self.routes.get_mut(&overlay) {
                route.askers.remove(&peer);
                if route.asked == Some(peer) {
                    route.asked = None;
                    // It may have had a replica itself; if it lives, it will say so.
                    let known = route.heard.len();
                    route.heard.retain(|known| known.contact.id != peer);
                    if route.heard.len() < known {
                        self.spread_replicas(now, overlay);
                    }
                    self.ask_replicas(now, overlay);
                }
            }
        }
    }

    /// A connection is there: what waited for it is said.
    pub(crate) fn continue_routes(&mut self, now: Time, peer: NodeId) {
        let Some(wanted) = self.interests.get(&peer).cloned() else {
            return;
        };
        for (overlay, interest) in wanted {
            match interest {
                Interest::Serve => self.say_serving(now, overlay),
                Interest::Route => self.ask_replicas(now, overlay),
                Interest::Join
                | Interest::Claim
                | Interest::Carrier
                | Interest::Link
                | Interest::Complaint
                | Interest::Meet
                | Interest::Uplink => {}
            }
        }
    }

    /// Asks the agent of our cell, or the root if we are the agent, who serves.
    fn ask_replicas(&mut self, now: Time, overlay: OverlayId) {
        let me = self.me.id;
        let place = self.place;
        let root = self.route_root(overlay);
        let agent = self.cell.agent().filter(|&agent| agent != me);
        let agent = agent.filter(|&agent| self.is_connected(agent));
        let Some(route) = self.routes.get_mut(&overlay) else {
            return;
        };
        let roots = root.as_ref().is_some_and(|root| root.id == me);
        let asked = agent.or(root.as_ref().map(|root| root.id));
        let asked = asked.filter(|_| !roots);
        if let Some(asked) = asked {
            // It counts our clients, so we do not count its own.
            route.askers.remove(&asked);
        }
        if route.used.is_none() && route.askers.is_empty() {
            return;
        }
        let asks = route.asks();
        let find = RouteWord::Find { place, asks };
        // Without a root nobody serves, or the next one is about to come.
        let lasts = if root.is_some() { STALE } else { SETTLES };
        if !route.heard.is_empty() && now.since(route.fresh) >= lasts {
            route.heard.clear();
            self.spread_replicas(now, overlay);
        }
        let (Some(root), Some(route)) = (root, self.routes.get_mut(&overlay)) else {
            return;
        };
        let asked_before = std::mem::replace(&mut route.asked, asked);
        let keeps = (agent.is_none() && !roots).then_some(root.id);
        let before = std::mem::replace(&mut route.kept, keeps);
        if let Some(before) = before.filter(|_| before != keeps) {
            self.unwant(before, overlay, Interest::Route);
        }
        if keeps.is_some() {
            self.want(&root, overlay, Interest::Route);
        }
        let before = asked_before.filter(|_| asked_before != asked);
        if let Some(before) = before.filter(|&before| self.is_connected(before)) {
            // Or our clients would count twice.
            let find = RouteWord::Find { place, asks: 0.0 };
            self.say(before, overlay, find);
        }
        if let Some(asked) = asked.filter(|&asked| self.is_connected(asked)) {
            self.say(asked, overlay, find);
        }
    }

    /// Somebody wants to know who serves, and to hear when that changes.
    fn on_find(
        &mut self,
        now: Time,
        from: NodeId,
        overlay: OverlayId,
        place: Option<Position>,
        asks: f32,
    ) {
        let (roots, settled) = self.roots(now, overlay);
        let spec = self.spec(overlay);
        let is_service = spec.is_some_and(|spec| spec.kind == Kind::Service && !spec.retired);
        if !is_service || !roots && !self.cell.lists(from) {
            if let Some(route) = self.routes.get_mut(&overlay) {
                route.askers.remove(&from);
            }
            return;
        }
        let Some(route) = self.route(now, overlay, false) else {
            return;
        };
        let known = route.askers.get(&from);
        let asker = Asker {
            place,
            asks,
            heard: now,
            wishes_left: known.map_or(WISHES_OF_ONE, |known| known.wishes_left),
        };
        // Overflow as written at the constant.
        route.askers.insert(from, asker).ok();
        if roots || route.asked.is_some() && !route.heard.is_empty() {
            let found = RouteWord::Found {
                replicas: route.best(place),
                need: route.need,
                settled,
            };
            self.say(from, overlay, found);
        } else if route.asked.is_none() {
            self.ask_replicas(now, overlay);
        }
        self.timers.set_earliest(Name::Routes, now + AGAIN);
    }

    /// Whom we asked says who serves.
    fn on_found(
        &mut self,
        now: Time,
        from: NodeId,
        overlay: OverlayId,
        mut replicas: Vec<Replica>,
        (need, settled): (f32, bool),
    ) {
        let Some(route) = self.routes.get_mut(&overlay) else {
            return;
        };
        if route.asked != Some(from) || !route.table.is_empty() {
            return;
        }
        if !settled {
            // A new root does not know all of them yet.
            let known = std::mem::take(&mut route.heard).into_iter();
            let missing = |known: &Replica| {
                let mut told = replicas.iter();
                told.all(|replica| replica.contact.id != known.contact.id)
            };
            let missing: Vec<Replica> = known.filter(missing).collect();
            replicas.extend(missing);
            replicas.truncate(REPLICAS_MAX);
        }
        let is_news = route.heard != replicas || (route.need - need).abs() > f32::EPSILON;
        (route.heard, route.need, route.fresh) = (replicas, need, now);
        if is_news {
            self.spread_replicas(now, overlay);
        }
    }

    /// Tells all who follow a service through us, and our own node.
    fn spread_replicas(&mut self, now: Time, overlay: OverlayId) {
        let (_, settled) = self.roots(now, overlay);
        let Some(route) = self.routes.get_mut(&overlay) else {
            return;
        };
        route.waits = route.spreads_left == 0;
        if route.waits {
            return;
        }
        route.spreads_left -= 1;
        let need = route.need;
        let askers = route.askers.iter();
        let found: Vec<_> = askers.map(|(&to, at)| (to, route.best(at.place))).collect();
        for (to, replicas) in found {
            let found = RouteWord::Found {
                replicas,
                need,
                settled,
            };
            self.say(to, overlay, found);
        }
        self.tell_replicas(overlay);
    }

    fn tell_replicas(&mut self, overlay: OverlayId) {
        let Some(route) = self
            .routes
            .get(&overlay)
            .filter(|route| route.used.is_some())
        else {
            return;
        };
        let (replicas, need) = (route.best(self.place), route.need);
        self.emit(Event::Replicas {
            overlay,
            replicas,
            need,
        });
    }

    pub(crate) fn on_routes_due(&mut self, now: Time) {
        self.end_meetings(now);
        let served: Vec<OverlayId> = self.serving.keys().copied().collect();
        for overlay in served {
            self.say_serving(now, overlay);
        }
        let followed: Vec<OverlayId> = self.routes.keys().copied().collect();
        for overlay in followed {
            self.look_at_route(now, overlay);
        }
        if !self.serving.is_empty() || !self.routes.is_empty() || !self.meetings.is_empty() {
            self.timers.set(Name::Routes, now + AGAIN);
        }
    }

    /// Forgets who is silent, learns from who is not, and asks again.
    fn look_at_route(&mut self, now: Time, overlay: OverlayId) {
        let (roots, settled) = self.roots(now, overlay);
        let Some(route) = self.routes.get_mut(&overlay) else {
            return;
        };
        route.used = route.used.filter(|&(at, _)| now.since(at) < IDLE);
        route
            .askers
            .retain(|_, asker| now.since(asker.heard) < SILENT);
        let mut is_news = route.waits;
        (route.spreads_left, route.waits) = (SPREADS, false);
        route.wishes_left = WISHES;
        for (_, asker) in &mut route.askers {
            asker.wishes_left = WISHES_OF_ONE;
        }
        let before = route.table.len();
        // Who is not the root any more leaves the table to who is.
        let is_here = |served: &Served| roots && now.since(served.heard) < SILENT;
        route.table.retain(|_, served| is_here(served));
        // Who steps down leaves it to its successor to tell who serves.
        is_news |= roots && route.table.len() != before;
        if roots && settled {
            is_news |= !std::mem::take(&mut route.heard).is_empty();
        }
        if roots {
            let (asks, known) = (route.asks(), route.need);
            if settled {
                route.measured.learn(asks, route.table.values());
            }
            balance(route.table.iter_mut().map(|(_, served)| served));
            let need = route.measured.need();
            if (need - known).abs() > 0.05 * known {
                route.need = need;
                is_news = true;
            }
        }
        let is_idle = route.is_idle();
        if is_news {
            self.spread_replicas(now, overlay);
        } else if roots {
            // How busy they are is no news for others, who ask again soon.
            self.tell_replicas(overlay);
        }
        if is_idle {
            self.forget_route(overlay);
        } else {
            self.ask_replicas(now, overlay);
        }
    }
}
