//! The local k-spanner: edges of an overlay in which every member sends to every other.
//!
//! Each pair of members is to be within `k` times its round trip and 5 ms, over few and short
//! edges. The drift tree runs beneath, without a bound: it carries the knob and the sums, names
//! members, and its edges come first, so that the mesh is connected from the start.
//!
//! *A pair needs an edge if no way over shorter edges is within its bound.* That is the greedy
//! algorithm's rule, and it holds for each pair alone: what is right for a pair depends on shorter
//! edges only, so the mesh settles from the shortest edges up, in whatever order members act, and
//! no two edges can each be kept because of the other.
//!
//! - *Table.* Each member says which edges it has, under a rising number; neighbours pass on the
//!   rows of the 256 members nearest over the mesh, as changes. So each member reckons all ways
//!   itself, over a graph that it knows (`table.rs`, `graph.rs`).
//! - *Add.* The shortest measured pair that needs an edge offers itself; the other end looks with
//!   both tables, beyond them with the distances to 16 landmarks, and accepts or tells the detour
//!   (`edges.rs`, `marks.rs`).
//! - *Bar.* At first only very short edges may be added, then longer ones: what would be dropped
//!   again is not added (`rule.rs`).
//! - *Drop.* The longest edge that has a detour over shorter ones goes, once a message has walked
//!   that detour and pinned each of its edges (`drops.rs`).
//! - *Meet.* Whom coordinates make out to need an edge is asked to measure the pair (`meet.rs`).
//!
//! Weaknesses: a pair that nobody measured may be late: coordinates err. Rows of others are taken
//! on trust, so a liar makes ways that are none. Delays that are no metric, or differ by direction,
//! only cost edges.
//!
//! Source: Opus 3.1; Althöfer et al. 1993, "On sparse spanners of weighted graphs".

use std::{collections::BTreeMap, time::Duration};

use opus_core::{NodeId, OverlayId, Time};
use rand::RngExt;

use crate::{
    local::{Local, Timer},
    member::Member,
    view::KNOWN_TICKS,
    wire::{Body, Message},
};

mod alone;
mod drops;
mod edges;
mod graph;
mod marks;
mod meet;
mod rule;
mod sums;
mod table;
pub mod words;

pub use self::sums::MeshSums;
use self::{
    marks::Marks,
    table::Table,
    words::{Far, Mesh as Words, Short},
};

/// Edges of one member. Overflow: offers are refused as full.
pub(crate) const LINKS_MAX: usize = 64;
/// Measured members remembered. Overflow: the one measured first is forgotten.
const KNOWN_MAX: usize = 192;
/// Changes wait so long for others before they are told.
const FLUSH: Duration = Duration::from_millis(200);
/// Offers and drops that a tick may begin, one after the other.
const OFFERS_PER_TICK: u8 = 8;
const DROPS_PER_TICK: u8 = 4;
/// A random member is measured each tick at first, then each tenth.
const SAMPLE_TICKS: u32 = 24;
const SAMPLE_EACH: u32 = 10;
/// A measured member is remembered for so many times the age up to which a move relies on it.
const STALE_AGES: u32 = 3;

/// This member's part of the mesh.
#[derive(Debug)]
pub(crate) struct Mesh {
    /// The knob, thousandths.
    pub(crate) k_milli: u32,
    me: Short,
    /// Since when the bar rises.
    began: Time,
    ticks: u32,
    links: BTreeMap<NodeId, Link>,
    had_edges: bool,
    table: Table,
    marks: Marks,
    pending: Option<Pending>,
    /// Of the last offer, question or walk.
    serial: u32,
    known: BTreeMap<NodeId, Known>,
    /// The parent in the tree: until there is a way to it, its edge needs no bar.
    anchor: Option<NodeId>,
    /// The only members that may be neighbours, while the owner's limits restrict this one.
    only: Option<Vec<NodeId>>,
    offers: u8,
    drops: u8,
    /// Wishes of others to be measured that this tick still grants.
    meets: u8,
    /// Members that were asked to measure this one, or asked for it, and are not measured: those of
    /// ten minutes, two and four a tick. Overflow: the limits of a tick hold them back.
    met: BTreeMap<Short, meet::Asked>,
    /// The table's shape when nobody was left to be met, and the tick.
    met_all: (u64, u32),
    /// What the last tick found of the measured pairs; of edges nothing.
    measured: MeshSums,
}

/// An edge of the mesh.
#[derive(Clone, Debug)]
struct Link {
    rtt_us: u32,
    heard: Time,
    /// A walk has counted on it: it may not be dropped before.
    pinned: Time,
    /// A drop was in vain: no other before.
    rests: Time,
    /// Changes of the own table: told, confirmed, and when last told.
    told: u64,
    confirmed: u64,
    told_at: Time,
    /// When distances to landmarks were last told.
    marks_at: Time,
    /// Changes of the other's table that are known here.
    learned: u64,
}

/// A measured member.
#[derive(Clone, Copy, Debug)]
struct Known {
    rtt_us: u32,
    at: Time,
    /// No offer before.
    not_before: Time,
    /// Refusals in a row.
    vain: u32,
    /// The table's shape in which there was a way within the bound.
    fine: Option<u64>,
}

/// What is under way; one thing at a time.
#[derive(Clone, Copy, Debug)]
struct Pending {
    aim: Aim,
    target: NodeId,
    serial: u32,
    until: Time,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Aim {
    Add,
    Ask,
    Drop,
}

/// How messages of one overlay begin.
#[derive(Clone, Copy, Debug)]
struct Voice {
    overlay: OverlayId,
    epoch: u32,
}

impl Voice {
    /// Changes are told in a moment.
    fn flush_soon(self, local: &mut Local) {
        let at = local.now + local.jittered(FLUSH);
        local.timers.set_earliest(Timer::Mesh(self.overlay), at);
    }

    fn say(self, local: &mut Local, to: NodeId, words: Words) {
        let message = Message {
            overlay: self.overlay,
            epoch: self.epoch,
            body: Body::Mesh(Box::new(words)),
        };
        local.send(to, message);
    }
}

impl Mesh {
    /// A member without edges.
    pub(crate) fn new(local: &Local, k_milli: u32) -> Self {
        let me = local.id.folded();
        Self {
            k_milli,
            me,
            began: local.now,
            ticks: 0,
            links: BTreeMap::new(),
            had_edges: false,
            table: Table::new(me, local.now),
            marks: Marks::new(me),
            pending: None,
            serial: 0,
            known: BTreeMap::new(),
            anchor: None,
            only: None,
            offers: 0,
            drops: 0,
            meets: 0,
            met: BTreeMap::new(),
            met_all: (0, 0),
            measured: MeshSums::default(),
        }
    }

    /// The other ends, rising, with the round trip in microseconds.
    pub(crate) fn links(&self) -> impl Iterator<Item = (NodeId, u32)> {
        self.links.iter().map(|(&id, link)| (id, link.rtt_us))
    }

    /// What the node may see.
    pub(crate) fn status(&self) -> crate::Mesh {
        crate::Mesh {
            edges: self.links().collect(),
            reached: self.table.reached(),
        }
    }

    /// Whether there is an edge to `peer`, or one under way.
    pub(crate) fn has(&self, peer: NodeId) -> bool {
        self.links.contains_key(&peer) || self.pending.is_some_and(|p| p.target == peer)
    }

    /// Whether the owner's limits allow an edge to `peer`.
    fn allows(&self, peer: NodeId) -> bool {
        self.only.as_ref().is_none_or(|only| only.contains(&peer))
    }

    /// The knob has another value. A lowered one needs edges, short ones first.
    pub(crate) fn turn(&mut self, now: Time, k_milli: u32) {
        if k_milli < self.k_milli {
            self.began = now;
        }
        self.k_milli = k_milli;
        for known in self.known.values_mut() {
            known.not_before = Time::ZERO;
            known.vain = 0;
            known.fine = None;
        }
    }

    /// A round trip, measured here or at the other end.
    fn on_rtt(&mut self, local: &mut Local, peer: NodeId, rtt_us: u32) -> bool {
        if self.known.len() >= KNOWN_MAX && !self.known.contains_key(&peer) {
            let oldest = self.known.iter().min_by_key(|(_, known)| known.at);
            if let Some(oldest) = oldest.map(|(&id, _)| id) {
                self.known.remove(&oldest);
            }
        }
        let known = self.known.entry(peer).or_insert(Known {
            rtt_us,
            at: local.now,
            not_before: Time::ZERO,
            vain: 0,
            fine: None,
        });
        known.fine = known.fine.filter(|_| known.rtt_us == rtt_us);
        known.rtt_us = rtt_us;
        known.at = local.now;
        match self.links.get_mut(&peer) {
            Some(link) if link.rtt_us.abs_diff(rtt_us) > link.rtt_us / 20 + 100 => {
                link.rtt_us = rtt_us;
                true
            }
            Some(_) | None => false,
        }
    }

    /// Longest edge that may be added at present, microseconds.
    fn bar_us(&self, local: &Local) -> u32 {
        if self.is_alone() {
            return u32::MAX;
        }
        let diameter = self.known.values().map(|known| known.rtt_us).max();
        let after = local.now.since(self.began);
        rule::bar_us(after, local.config.tick, diameter.unwrap_or(0)).unwrap_or(u32::MAX)
    }

    /// Own edges changed, or must be told anew.
    fn publish(&mut self, local: &mut Local, voice: Voice) {
        let edges = self.links.iter();
        let edges = edges.map(|(id, link)| Far(id.folded(), link.rtt_us));
        let edges = edges.collect();
        if self.table.set_own(local.now, edges, local.position) {
            voice.flush_soon(local);
        }
    }

    fn unlink(&mut self, local: &mut Local, voice: Voice, peer: NodeId) {
        if self.links.remove(&peer).is_some() {
            self.publish(local, voice);
        }
        if self.is_alone() {
            self.forget_refusals();
        }
    }

    /// One thing at a time: adds what is needed, then drops what is not.
    fn step(&mut self, local: &mut Local, voice: Voice) {
        self.pending.take_if(|pending| pending.until <= local.now);
        if self.pending.is_some() || self.add(local, voice) {
            return;
        }
        self.drop_longest(local, voice);
    }

    fn tick(&mut self, local: &mut Local, voice: Voice) {
        self.ticks = self.ticks.saturating_add(1);
        self.offers = OFFERS_PER_TICK;
        self.drops = DROPS_PER_TICK;
        self.meets = meet::GRANTS_PER_TICK;
        self.table.prune(local.now);
        self.marks.tick(local.now);
        let stale = local.config.rtt_age * STALE_AGES;
        self.known.retain(|_, known| known.at + stale > local.now);
        self.publish(local, voice);
        self.look_at_pairs(local.now, local.config.rtt_age);
        self.meet(local, voice);
        self.step(local, voice);
    }

    /// Tells all neighbours what they have not heard; `beat`: even if that is nothing.
    fn flush(&mut self, local: &mut Local, voice: Voice, beat: bool) {
        let version = self.table.version();
        let patience = local.config.beat * 2;
        let mut more = false;
        for (&peer, link) in &mut self.links {
            let lost = link.told > link.confirmed && link.told_at + patience <= local.now;
            if beat && lost {
                link.told = link.confirmed;
            }
            let mut news = self.table.news(peer.folded(), link.told);
            if link.told != news.upto && !news.rows.is_empty() {
                link.told_at = local.now;
            }
            link.told = news.upto;
            more |= news.upto < version;
            if beat || !news.rows.is_empty() {
                news.heard = link.learned;
                news.marks = self.marks.news(link.marks_at);
                link.marks_at = local.now;
                voice.say(local, peer, Words::News(news));
            }
        }
        if more {
            voice.flush_soon(local);
        }
    }

    fn hear(&mut self, local: &mut Local, voice: Voice, from: NodeId, words: Words) {
        match words {
            Words::Offer(offer) => self.on_offer(local, voice, from, &offer),
            Words::Verdict(verdict) => self.on_verdict(local, voice, from, verdict),
            Words::News(news) => self.on_news(local, voice, from, news),
            Words::Ask(ask) => self.on_ask(local, voice, from, &ask),
            Words::Way(way) => self.on_way(local, voice, from, way),
            Words::Drop(walk) => self.on_walk(local, voice, from, walk),
            Words::Clear { serial } => self.on_clear(local, voice, from, serial),
            Words::Meet(meet) => self.on_meet(local, voice, from, meet),
            Words::Gone => self.unlink(local, voice, from),
        }
    }

    #[cfg(test)]
    pub(crate) fn state_len(&self) -> usize {
        self.links.len() + self.known.len() + self.met.len() + self.table.len() + self.marks.len()
    }
}

impl Member {
    fn voice(&self) -> Voice {
        Voice {
            overlay: self.overlay,
            epoch: self.epoch,
        }
    }

    /// Restricts the mesh to the edges of the tree while the capacity is reduced. The number of
    /// children then bounds the copies that this member sends of each frame.
    pub(crate) fn mesh_restrict(&mut self, local: &mut Local) {
        if self.mesh.is_none() {
            return;
        }
        let voice = self.voice();
        let only = self.limited_cap().map(|_| {
            let children = self.live_children().map(|(id, _)| id);
            self.path().take(1).chain(children).collect()
        });
        let Some(mesh) = self.mesh.as_mut().filter(|mesh| mesh.only != only) else {
            return;
        };
        mesh.only = only;
        let barred = mesh.links.keys().filter(|&&peer| !mesh.allows(peer));
        for peer in barred.copied().collect::<Vec<_>>() {
            voice.say(local, peer, Words::Gone);
            mesh.unlink(local, voice, peer);
        }
    }

    /// Sends no offers to `peer` for a while: it announced that it would refuse them.
    pub(crate) fn mesh_spare(&mut self, local: &Local, peer: NodeId) {
        let known = self
            .mesh
            .as_mut()
            .and_then(|mesh| mesh.known.get_mut(&peer));
        if let Some(known) = known {
            known.not_before = local.now + local.config.tick * KNOWN_TICKS;
        }
    }

    /// Beside each tick of the tree.
    pub(crate) fn mesh_tick(&mut self, local: &mut Local) {
        let voice = self.voice();
        if self.mesh.is_some() && self.limited_cap().is_none() {
            self.mesh_probe(local);
        }
        let Some(mesh) = &mut self.mesh else {
            return;
        };
        let parent = self.parent.as_ref();
        // A newcomer's parent changes too often to be followed.
        let settled = parent.filter(|_| self.haste == 0);
        mesh.anchor = settled.map(|parent| parent.contact.id);
        if let Some(parent) = parent.filter(|p| !mesh.known.contains_key(&p.contact.id)) {
            mesh.on_rtt(local, parent.contact.id, parent.rtt_us.max(1));
        }
        mesh.tick(local, voice);
        self.mesh_return(local);
    }

    /// Has members measured that look as if an edge were needed, and now and then any.
    fn mesh_probe(&mut self, local: &mut Local) {
        let Some(mesh) = &mut self.mesh else {
            return;
        };
        if local.rtts.open_len() >= local.config.probes_open_max || self.haste > 0 {
            return;
        }
        let sampling = mesh.ticks < SAMPLE_TICKS || mesh.ticks.is_multiple_of(SAMPLE_EACH);
        if sampling
            && let Some(stranger) = self.pool.draw(&mut local.rng)
            && !mesh.known.contains_key(&stranger.id)
        {
            local.measure(self.overlay, stranger);
        }
        let bar_us = mesh.bar_us(local);
        let ranked = self.view.ranked(local, &self.place);
        let reach = mesh.table.reach();
        let suspect = ranked
            .iter()
            .filter(|ranked| !ranked.measured && !mesh.known.contains_key(&ranked.id))
            .find(|ranked| ranked.rtt_us <= bar_us && reach.us(ranked.id.folded()).is_none());
        if let Some(peer) = suspect.and_then(|ranked| self.view.get(ranked.id)) {
            local.measure(self.overlay, &peer.contact);
        }
    }

    /// Beside each beat of the tree: life signs, silent edges end.
    pub(crate) fn mesh_beat(&mut self, local: &mut Local) {
        let voice = self.voice();
        let Some(mesh) = &mut self.mesh else {
            return;
        };
        let silent = local.config.beat * local.config.beats_missed_max;
        let gone = |link: &Link| link.heard + silent <= local.now;
        let silent: Vec<NodeId> = mesh
            .links
            .iter()
            .filter_map(|(&id, link)| gone(link).then_some(id))
            .collect();
        for peer in silent {
            mesh.unlink(local, voice, peer);
        }
        mesh.flush(local, voice, true);
    }

    /// Changes have waited for long enough.
    pub(crate) fn on_mesh_timer(&mut self, local: &mut Local) {
        let voice = self.voice();
        if let Some(mesh) = &mut self.mesh {
            mesh.table.prune_if_full(local.now);
            mesh.flush(local, voice, false);
        }
    }

    /// A round trip to `peer`, measured here or there.
    pub(crate) fn mesh_rtt(&mut self, local: &mut Local, peer: NodeId, rtt_us: u32) {
        let voice = self.voice();
        if let Some(mesh) = &mut self.mesh
            && mesh.on_rtt(local, peer, rtt_us)
        {
            mesh.publish(local, voice);
        }
        if let Some(mesh) = self.mesh.as_mut().filter(|mesh| mesh.is_alone()) {
            mesh.step(local, voice);
        }
    }

    /// The connection to `peer` is gone: its edge ends, and with it what was measured. Who was
    /// connected for a measurement alone is as far away as before.
    pub(crate) fn mesh_gone(&mut self, local: &mut Local, peer: NodeId) {
        let voice = self.voice();
        if let Some(mesh) = &mut self.mesh {
            let offered = mesh.pending.take_if(|pending| pending.target == peer);
            let dead = local.rtts.unreachable(local.now, peer);
            if dead || offered.is_some() || mesh.links.contains_key(&peer) {
                mesh.known.remove(&peer);
            }
            mesh.unlink(local, voice, peer);
        }
        self.mesh_return(local);
    }

    /// The last words: all edges end.
    pub(crate) fn mesh_goodbye(&self, local: &mut Local) {
        let voice = self.voice();
        if let Some(mesh) = &self.mesh {
            for &peer in mesh.links.keys() {
                voice.say(local, peer, Words::Gone);
            }
        }
    }

    /// What another member of the mesh says.
    pub(crate) fn on_mesh(&mut self, local: &mut Local, from: NodeId, words: Words) {
        let voice = self.voice();
        let Some(mesh) = &mut self.mesh else {
            refuse(local, voice.overlay, voice.epoch, from, &words);
            return;
        };
        mesh.hear(local, voice, from, words);
    }
}

/// After how long a member is offered an edge again that did not need one.
fn patience(local: &mut Local, vain: u32) -> Duration {
    let ticks = local.rng.random_range(10..=14);
    local.config.tick * (ticks << vain.min(4))
}

/// Who is no member answers so.
pub(crate) use self::edges::refuse;

#[cfg(test)]
mod tests;
