//! Rules 1 to 3: who gossips with whom about whom, and which of those heard of are measured.
//!
//! Gossip costs a message, a measurement of a stranger a few, or a connection. So members talk to
//! those they have measured, and spend their few *tokens* on those that landmarks and triangles
//! call near. A newcomer has some two dozen, then earns one a tick while it learns, and later one
//! now and then: enough to notice who came, and no more than what the overlay's rest is worth.

use std::collections::BTreeSet;

use opus_core::{Contact, NodeId};
use opus_model::Bearings;
use rand::RngExt;

use crate::{
    Exploration,
    clip::Interval,
    landmarks::MEMBERS_MANY,
    local::Local,
    member::Member,
    pool::apart_us,
    view::Ranked,
    wire::{Body, ENTRIES_MAX, Entry, Gossip, Purpose},
};

/// Measurements of a newcomer, whatever comes.
pub(crate) const TOKENS_FIRST: u32 = 24;
/// Tokens that may be saved.
const TOKENS_MAX: u32 = 32;
/// Of the first ones, so many are kept until landmarks say who is near.
const TOKENS_KEPT: u32 = 18;
/// A token comes each tick at rest while this member learns, then each so many ticks, as often for
/// all overlays of a node together.
const LEARNING_TICKS: u32 = 24;
const TOKEN_EACH: u32 = 4;
/// A mesh has more edges to find.
const TOKEN_EACH_OF_MESH: u32 = 2;
/// Measurements of a violator beyond its tokens, each tick.
const VIOLATOR_PROBES: usize = 2;
/// A stranger, whoever it is, is measured each so many ticks; that too is shared.
const RANDOM_EACH: u32 = 10;
/// Own children, and strangers, that a gossip mentions.
const CHILDREN_TOLD: usize = 2;
const STRANGERS_TOLD: usize = 2;
/// After so many ticks without a change of parent or knob gossip is half as frequent, and after
/// twice as many again.
const QUIET_TICKS: u32 = 16;
/// Of those that a gossip mentions, how many are chosen as near to who is told.
const CHOSEN_TOLD: usize = 8;

impl Member {
    /// Rule 3: has the best unmeasured entries of both views measured, and now and then anybody.
    pub(crate) fn explore(&mut self, local: &mut Local, ranked: &[Ranked], early: bool) {
        if self.limits.exploration == Exploration::Off {
            return;
        }
        self.measure_kin(local);
        let busy = local.rtts.open_len() >= local.config.probes_open_max;
        if self.parent.is_none() || busy {
            return;
        }
        self.earn(local, early);
        self.pay_for_gifts(local, ranked);
        self.meet_anybody(local);
        // Who waits for the word of a landmark spends less, who just got it one by one: each gossip
        // names better ones.
        let kept = if self.orients() || early && !self.oriented() {
            TOKENS_KEPT
        } else {
            0
        };
        let most = if early || self.is_frugal() {
            1
        } else {
            local.config.probes_per_tick
        };
        let most = most.min(self.tokens.saturating_sub(kept) as usize);
        let chosen = best_unmeasured(ranked, most);
        self.tokens -= u32::try_from(chosen.len()).unwrap_or(0);
        let feasible = ranked.iter().filter(|it| it.feasible && !it.measured);
        let is_urgent = self.violates() && !self.is_frugal();
        let beyond = if is_urgent { VIOLATOR_PROBES } else { 0 };
        let rescue = feasible.map(|it| it.id).filter(|id| !chosen.contains(id));
        for id in rescue.take(beyond).chain(chosen.iter().copied()) {
            if let Some(peer) = self.view.get(id) {
                local.measure(self.overlay, &peer.contact);
            }
        }
    }

    /// Another knob makes others worth knowing.
    pub(crate) fn learn_anew(&mut self, tokens: u32) {
        self.tokens = (self.tokens + tokens).min(TOKENS_MAX);
    }

    /// The root, parent and grandparent are measured by all; landmarks too.
    fn measure_kin(&self, local: &mut Local) {
        if !self.is_root(local) {
            match self.direct_us {
                Some(_) if self.doubts_direct(local) => {
                    local.measure_again(self.overlay, &self.root);
                }
                Some(_) => {}
                None => local.measure(self.overlay, &self.root),
            }
        }
        if let Some(parent) = &self.parent {
            let grandparent = parent.path.first().map(|hop| &hop.contact);
            for kin in grandparent.into_iter().chain([&parent.contact]) {
                if local.rtt(kin.id).is_none() {
                    local.measure(self.overlay, kin);
                }
            }
        }
        self.measure_landmarks(local);
    }

    fn earn(&mut self, local: &Local, early: bool) {
        if early {
            return;
        }
        self.rested = self.rested.saturating_add(1);
        let each = match &self.mesh {
            Some(_) => TOKEN_EACH_OF_MESH,
            None => TOKEN_EACH,
        };
        let each = each * shares(local);
        let learns = self.rested <= LEARNING_TICKS;
        if learns || self.rested.is_multiple_of(each) {
            // Among many there are more that seem near and are not.
            let many = learns && self.members > MEMBERS_MANY;
            self.tokens = (self.tokens + 1 + u32::from(many)).min(TOKENS_MAX);
        }
    }

    /// Another overlay of the same nodes finds most of those near it measured: it need not spend as
    /// much on others.
    fn pay_for_gifts(&mut self, local: &Local, ranked: &[Ranked]) {
        let gift = |it: &&Ranked| it.measured && local.rtts.is_gift(it.id, self.overlay);
        let gifts = u32::try_from(ranked.iter().filter(gift).count()).unwrap_or(u32::MAX);
        let fresh = gifts.saturating_sub(self.gifts);
        self.gifts = self.gifts.max(gifts);
        self.tokens = self.tokens.saturating_sub(fresh);
    }

    /// Whom nobody would name: parts of the overlay that do not know each other meet so.
    fn meet_anybody(&mut self, local: &mut Local) {
        let each = RANDOM_EACH * shares(local);
        if !self.ticks.is_multiple_of(each) || self.tokens == 0 {
            return;
        }
        let drawn = self.pool.draw(&mut local.rng).cloned();
        if let Some(stranger) = drawn.filter(|stranger| local.rtts.get(stranger.id).is_none()) {
            self.tokens -= 1;
            local.measure(self.overlay, &stranger);
            self.view.heard(local.now, &stranger);
        }
    }

    /// Rule 1: exchanges views with a member of the near view, or with the nearest landmark.
    pub(crate) fn gossip(&mut self, local: &mut Local, ranked: &[Ranked]) {
        let is_off = self.limits.exploration == Exploration::Off;
        if is_off || !self.ticks.is_multiple_of(self.gossip_each()) {
            return;
        }
        let partner = self.visit(local).or_else(|| {
            let capacity = self.view_capacity(local);
            let measured = ranked
                .iter()
                .filter(|it| it.measured && !self.is_closed(it.id));
            let near: Vec<&Ranked> = measured.take(capacity).collect();
            let at = local.rng.random_range(0..near.len().max(1));
            near.get(at).map(|ranked| ranked.id)
        });
        let Some(partner) = partner else {
            return;
        };
        if local.rtts.unreachable(local.now, partner) {
            self.forget(local, partner);
        } else {
            self.send_gossip(local, partner, Purpose::Exchange, ranked);
        }
    }

    /// Gossip is due each so many ticks.
    pub(crate) fn gossip_each(&self) -> u32 {
        1 << (self.idle / QUIET_TICKS).min(2)
    }

    /// News and views from any member.
    pub(crate) fn on_gossip(&mut self, local: &mut Local, from: NodeId, gossip: &Gossip) {
        self.view.on_standing(local, from, &gossip.me);
        if let (Some(rtt_us), Some(peer)) = (gossip.rtt_us, self.view.get_mut(from)) {
            peer.interval = Interval::exactly(rtt_us);
            local.rtts.on_told(local.now, from, rtt_us);
            self.mesh_rtt(local, from, rtt_us);
        }
        if gossip.me.cap.is_some() {
            self.mesh_spare(local, from);
        }
        let near_us = local.rtts.get(from).or(gossip.rtt_us);
        for entry in &gossip.entries {
            if entry.contact.id != local.id {
                self.on_entry(local, entry, near_us);
            }
        }
        let contact = Contact {
            id: from,
            hint: gossip.me.hint.clone(),
        };
        let known = (gossip.me.direct_us, gossip.me.bearings.as_ref());
        self.pool.insert(&mut local.rng, local.now, &contact, known);
        let ranked = self.prune(local);
        match gossip.purpose {
            Purpose::Exchange if !self.is_frugal() => {
                self.send_gossip(local, from, Purpose::Answer, &ranked);
            }
            Purpose::Exchange | Purpose::Ask => self.send_gossip(local, from, Purpose::Answer, &[]),
            Purpose::Answer => self.drift(local),
        }
    }

    fn on_entry(&mut self, local: &mut Local, entry: &Entry, near_us: Option<u32>) {
        if local.rtts.unreachable(local.now, entry.contact.id) {
            return;
        }
        let known = (entry.direct_us, entry.bearings.as_ref());
        self.pool
            .insert(&mut local.rng, local.now, &entry.contact, known);
        let peer = self.view.heard(local.now, &entry.contact);
        peer.direct_us = entry.direct_us.or(peer.direct_us);
        peer.position = entry.position.or(peer.position);
        peer.on_hearsay(local, entry.price);
        if entry.bearings.is_some() {
            peer.bearings.clone_from(&entry.bearings);
        }
        if let Some((near_us, far_us)) = near_us.zip(entry.rtt_us) {
            peer.interval = peer.interval.and(Interval::triangle(near_us, far_us));
        }
    }

    /// Keeps the views at their capacity; gives what is left, by rising cost.
    pub(crate) fn prune(&mut self, local: &Local) -> Vec<Ranked> {
        self.settle_place(local);
        let mut ranked = self.view.ranked(local, &self.place);
        let capacity = self.view_capacity(local);
        let parent = self.parent.as_ref();
        let grandparent = parent.and_then(|parent| parent.path.first());
        let kin: Vec<NodeId> = parent
            .map(|parent| parent.contact.id)
            .into_iter()
            .chain(grandparent.map(|hop| hop.contact.id))
            .chain([self.root.id])
            .collect();
        self.view.prune(&ranked, capacity, &kin);
        ranked.retain(|ranked| self.view.get(ranked.id).is_some());
        ranked
    }

    /// Asks `id` where it stands, and tells it where we do and how far both are.
    pub(crate) fn ask_standing(&mut self, local: &mut Local, id: NodeId) {
        if let Some(peer) = self.view.get_mut(id) {
            peer.ask(local.now);
        }
        self.send_gossip(local, id, Purpose::Ask, &[]);
    }

    fn send_gossip(&self, local: &mut Local, to: NodeId, purpose: Purpose, ranked: &[Ranked]) {
        let entries = if ranked.is_empty() {
            Vec::new()
        } else {
            self.entries(local, to, ranked)
        };
        let gossip = Gossip {
            purpose,
            rtt_us: local.rtts.get(to),
            me: self.standing(local, to),
            entries,
        };
        self.send(local, to, Body::Gossip(Box::new(gossip)));
    }

    /// What `to` is told: relatives and strangers, those near it as bearings have it, then both
    /// views by rising cost, in turn.
    fn entries(&self, local: &mut Local, to: NodeId, ranked: &[Ranked]) -> Vec<Entry> {
        let mut list = List::new([to, local.id]);
        if let Some(parent) = &self.parent {
            list.push(self.entry(local, &parent.contact, Some(parent.rtt_us)));
        }
        for _ in 0..STRANGERS_TOLD {
            if let Some(contact) = self.pool.draw(&mut local.rng) {
                list.push(self.entry(local, contact, None));
            }
        }
        for (_, child) in self.live_children().take(CHILDREN_TOLD) {
            let rtt_us = (child.rtt_us > 0).then_some(child.rtt_us);
            let mut entry = self.entry(local, &child.contact, rtt_us);
            entry.direct_us = entry.direct_us.or(child.direct_us);
            entry.position = entry.position.or(child.position);
            list.push(entry);
        }
        for contact in self.near_to(to) {
            list.push(self.entry(local, contact, None));
        }
        let mut feasible = ranked.iter().filter(|ranked| ranked.feasible);
        let alternating = ranked.iter().flat_map(|near| [Some(near), feasible.next()]);
        for ranked in alternating.flatten() {
            if let Some(peer) = self.view.get(ranked.id) {
                list.push(self.entry(local, &peer.contact, None));
            }
        }
        list.entries
            .retain(|entry| !self.is_closed(entry.contact.id));
        list.entries
    }

    /// The members known that are nearest to `to` by their bearings.
    fn near_to(&self, to: NodeId) -> Vec<&Contact> {
        // Who is far from here is in no view, but was heard a moment ago.
        let of_view = self.view.get(to).and_then(|peer| peer.bearings.as_ref());
        let of_pool = self.pool.get(to).and_then(|it| it.bearings.as_ref());
        let theirs = of_view.or(of_pool);
        let view = self
            .view
            .iter()
            .map(|(_, peer)| (&peer.contact, &peer.bearings));
        let pool = self.pool.iter().map(|it| (&it.contact, &it.bearings));
        let apart = |(contact, bearings): (_, &Option<Bearings>)| {
            Some((apart_us(theirs, bearings.as_ref())?, contact))
        };
        let mut near: Vec<(u32, &Contact)> = view.chain(pool).filter_map(apart).collect();
        near.sort_unstable();
        near.dedup();
        near.truncate(CHOSEN_TOLD);
        near.into_iter().map(|(_, contact)| contact).collect()
    }

    /// What is known of a member, for others. A coordinate is told where there are no bearings.
    fn entry(&self, local: &Local, contact: &Contact, rtt_us: Option<u32>) -> Entry {
        let peer = self.view.get(contact.id);
        let stranger = self.pool.get(contact.id);
        let of_peer = peer.and_then(|peer| peer.bearings.clone());
        let bearings = of_peer.or_else(|| stranger?.bearings.clone());
        let position = peer.and_then(|peer| peer.position);
        let position = position.or_else(|| local.rtts.position(contact.id));
        let direct_us = peer.and_then(|peer| peer.direct_us);
        Entry {
            contact: contact.clone(),
            rtt_us: local.rtts.get(contact.id).or(rtt_us),
            direct_us: direct_us.or_else(|| stranger?.direct_us),
            position: position.filter(|_| bearings.is_none()),
            bearings,
            price: self.price_of(contact.id).hearsay().told(),
        }
    }
}

/// Among how many overlays this node's measurements are shared.
fn shares(local: &Local) -> u32 {
    u32::try_from(local.overlays).unwrap_or(u32::MAX).max(1)
}

/// Entries of one gossip, each member once; at most [`ENTRIES_MAX`], the rest is left out.
struct List {
    told: BTreeSet<NodeId>,
    entries: Vec<Entry>,
}

impl List {
    fn new(without: [NodeId; 2]) -> Self {
        Self {
            told: BTreeSet::from(without),
            entries: Vec::new(),
        }
    }

    fn push(&mut self, entry: Entry) {
        if self.entries.len() < ENTRIES_MAX && self.told.insert(entry.contact.id) {
            self.entries.push(entry);
        }
    }
}

/// The first unmeasured entries of both views, in turn; at most `most`.
fn best_unmeasured(ranked: &[Ranked], most: usize) -> Vec<NodeId> {
    let near = ranked.iter().filter(|ranked| !ranked.measured);
    let mut feasible = near.clone().filter(|ranked| ranked.feasible);
    let alternating = near.flat_map(|near| [Some(near), feasible.next()]);
    let mut chosen = Vec::new();
    for ranked in alternating.flatten() {
        if chosen.len() >= most {
            break;
        }
        if !chosen.contains(&ranked.id) {
            chosen.push(ranked.id);
        }
    }
    chosen
}
