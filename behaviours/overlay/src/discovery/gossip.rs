//! Gossip: members exchange their tree positions and samples of their views.
//!
//! A member gossips only with peers that it has measured. Each entry that it receives then comes
//! with two sides of a triangle, which bound the RTT to the third member.

use std::collections::BTreeSet;

use opus_core::{Contact, NodeId};
use opus_model::Bearings;
use rand::RngExt;

use super::{Discovery, Ranked, pool::distance_us, triangle::Interval, view_capacity};
use crate::{
    ctx::Ctx,
    local::Local,
    tree::TreeState,
    wire::{Body, ENTRIES_MAX, Gossip, GossipEntry, Purpose},
};

/// Entries per message for the sender's children.
const CHILD_ENTRIES: usize = 2;

/// Entries per message for random members.
const RANDOM_ENTRIES: usize = 2;

/// Entries per message for the members closest to the receiver.
const CLOSE_ENTRIES: usize = 8;

impl Discovery {
    /// Starts an exchange with a landmark if a visit is due, or else with a random close member.
    pub(crate) fn gossip(&mut self, cx: &mut Ctx<'_>, ranked: &[Ranked]) {
        if !cx.tree.explores() {
            return;
        }
        let partner = self.visits.take_due(cx).or_else(|| {
            let measured = ranked
                .iter()
                .filter(|entry| entry.measured && !self.is_leaf(cx.tree, entry.id))
                .filter(|entry| {
                    !self
                        .peer(entry.id)
                        .is_some_and(|peer| cx.local.needs_punch(&peer.contact))
                });
            let near: Vec<&Ranked> = measured.take(view_capacity(cx.tree)).collect();
            let at = cx.local.rng.random_range(0..near.len().max(1));
            near.get(at).map(|ranked| ranked.id)
        });
        let Some(partner) = partner else {
            return;
        };
        if cx.local.rtts.unreachable(cx.local.now, partner) {
            self.forget(cx, partner);
        } else {
            self.send_gossip(cx, partner, Purpose::Exchange, ranked);
        }
    }

    /// Queries the tree position of a candidate, within the limit per tick.
    pub(crate) fn query_candidate(&mut self, cx: &mut Ctx<'_>, id: NodeId) {
        if self.queries_left > 0 {
            self.queries_left -= 1;
            self.query(cx, id);
        }
    }

    /// Queries the tree position of `id`. The query carries this member's position and the RTT.
    pub(crate) fn query(&mut self, cx: &mut Ctx<'_>, id: NodeId) {
        if let Some(peer) = self.view.get_mut(id) {
            peer.on_query(cx.local.now);
        }
        self.send_gossip(cx, id, Purpose::Ask, &[]);
    }

    /// Stores the part of `gossip` that describes its sender.
    pub(crate) fn on_gossip_sender(&mut self, local: &mut Local, from: NodeId, gossip: &Gossip) {
        self.view.on_position(local, from, &gossip.me);
        if let (Some(rtt_us), Some(peer)) = (gossip.rtt_us, self.view.get_mut(from)) {
            peer.interval = Interval::exactly(rtt_us);
            local.rtts.on_reported(local.now, from, rtt_us);
        }
    }

    /// Merges the entries of `gossip` into the view, and replies if the sender expects it.
    pub(crate) fn on_gossip_entries(&mut self, cx: &mut Ctx<'_>, from: NodeId, gossip: &Gossip) {
        let sender_us = cx.local.rtts.get(from).or(gossip.rtt_us);
        for entry in &gossip.entries {
            if entry.contact.id != cx.local.id {
                self.on_entry(cx.local, entry, sender_us);
            }
        }
        let contact = Contact {
            id: from,
            hint: gossip.me.hint.clone(),
        };
        let known = (gossip.me.direct_us, gossip.me.bearings.as_ref());
        self.pool
            .insert(&mut cx.local.rng, cx.local.now, &contact, known);
        let ranked = self.prune(cx);
        match gossip.purpose {
            Purpose::Exchange if !cx.tree.is_frugal() => {
                self.send_gossip(cx, from, Purpose::Answer, &ranked);
            }
            Purpose::Exchange | Purpose::Ask => self.send_gossip(cx, from, Purpose::Answer, &[]),
            Purpose::Answer => {}
        }
    }

    /// Stores an entry from a sender that is `sender_us` away.
    fn on_entry(&mut self, local: &mut Local, entry: &GossipEntry, sender_us: Option<u32>) {
        if local.rtts.unreachable(local.now, entry.contact.id) {
            return;
        }
        let known = (entry.direct_us, entry.bearings.as_ref());
        self.pool
            .insert(&mut local.rng, local.now, &entry.contact, known);
        let peer = self.view.refresh(local.now, &entry.contact);
        peer.direct_us = entry.direct_us.or(peer.direct_us);
        peer.position = entry.position.or(peer.position);
        peer.on_relayed_price(local, entry.price);
        if entry.bearings.is_some() {
            peer.bearings.clone_from(&entry.bearings);
        }
        if let Some((near_us, far_us)) = sender_us.zip(entry.rtt_us) {
            peer.interval = peer.interval.and(Interval::triangle(near_us, far_us));
        }
    }

    /// Sends this member's position, and view entries unless `ranked` is empty.
    fn send_gossip(&self, cx: &mut Ctx<'_>, to: NodeId, purpose: Purpose, ranked: &[Ranked]) {
        let entries = if ranked.is_empty() {
            Vec::new()
        } else {
            self.entries(cx, to, ranked)
        };
        let gossip = Gossip {
            purpose,
            rtt_us: cx.local.rtts.get(to),
            me: cx.tree.position(cx.local, to),
            entries,
        };
        cx.send(to, Body::Gossip(Box::new(gossip)));
    }

    /// The entries for `to`: the parent, random members, children, members close to `to`, and then
    /// the near and feasible sets alternately.
    fn entries(&self, cx: &mut Ctx<'_>, to: NodeId, ranked: &[Ranked]) -> Vec<GossipEntry> {
        let mut list = EntryList::new([to, cx.local.id]);
        if let Some(parent) = cx.tree.parent() {
            list.push(self.entry(cx, &parent.contact, Some(parent.rtt_us)));
        }
        for _ in 0..RANDOM_ENTRIES {
            if let Some(contact) = self.pool.draw(&mut cx.local.rng) {
                list.push(self.entry(cx, contact, None));
            }
        }
        for (_, child) in cx.tree.live_children().take(CHILD_ENTRIES) {
            let rtt_us = (child.rtt_us > 0).then_some(child.rtt_us);
            let mut entry = self.entry(cx, &child.contact, rtt_us);
            entry.direct_us = entry.direct_us.or(child.direct_us);
            entry.position = entry.position.or(child.position);
            list.push(entry);
        }
        for contact in self.closest_to(to) {
            list.push(self.entry(cx, contact, None));
        }
        let mut feasible = ranked.iter().filter(|ranked| ranked.feasible);
        let alternating = ranked.iter().flat_map(|near| [Some(near), feasible.next()]);
        for ranked in alternating.flatten() {
            if let Some(peer) = self.view.get(ranked.id) {
                list.push(self.entry(cx, &peer.contact, None));
            }
        }
        list.entries
            .retain(|entry| !self.is_leaf(cx.tree, entry.contact.id));
        list.entries
    }

    /// The known members closest to `to`, judging by their bearings.
    fn closest_to(&self, to: NodeId) -> Vec<&Contact> {
        // A distant sender has been pruned from the view, but has just entered the pool.
        let in_view = self.view.get(to).and_then(|peer| peer.bearings.as_ref());
        let in_pool = self.pool.get(to).and_then(|it| it.bearings.as_ref());
        let target = in_view.or(in_pool);
        let view = self
            .view
            .iter()
            .map(|(_, peer)| (&peer.contact, &peer.bearings));
        let pool = self.pool.iter().map(|it| (&it.contact, &it.bearings));
        let with_distance = |(contact, bearings): (_, &Option<Bearings>)| {
            Some((distance_us(target, bearings.as_ref())?, contact))
        };
        let mut close: Vec<(u32, &Contact)> = view.chain(pool).filter_map(with_distance).collect();
        close.sort_unstable();
        close.dedup();
        close.truncate(CLOSE_ENTRIES);
        close.into_iter().map(|(_, contact)| contact).collect()
    }

    /// The entry for `contact`. It has a coordinate only if the bearings are unknown.
    fn entry(&self, cx: &Ctx<'_>, contact: &Contact, rtt_us: Option<u32>) -> GossipEntry {
        let peer = self.view.get(contact.id);
        let pooled = self.pool.get(contact.id);
        let bearings = peer.and_then(|peer| peer.bearings.clone());
        let bearings = bearings.or_else(|| pooled?.bearings.clone());
        let position = peer.and_then(|peer| peer.position);
        let position = position.or_else(|| cx.local.rtts.position(contact.id));
        let direct_us = peer.and_then(|peer| peer.direct_us);
        let parent = cx.tree.parent().filter(|p| p.contact.id == contact.id);
        let price = parent.map(|p| p.price).or(peer.map(|peer| peer.price));
        GossipEntry {
            contact: contact.clone(),
            rtt_us: cx.local.rtts.get(contact.id).or(rtt_us),
            direct_us: direct_us.or_else(|| pooled?.direct_us),
            position: position.filter(|_| bearings.is_none()),
            bearings,
            price: price.unwrap_or_default().relayed().announced(),
        }
    }

    /// Whether `id` is known to take no children. Probing or dialling it would be wasted.
    fn is_leaf(&self, tree: &TreeState, id: NodeId) -> bool {
        let reported = self.view.get(id).and_then(|peer| peer.reported);
        let as_child = tree.child(id).map(|child| child.slots.cap);
        as_child.or(reported.map(|reported| reported.cap)) == Some(Some(0))
    }
}

/// The entries of one message, without duplicates. Overflow: entries beyond [`ENTRIES_MAX`] are
/// omitted.
struct EntryList {
    ids: BTreeSet<NodeId>,
    entries: Vec<GossipEntry>,
}

impl EntryList {
    fn new(excluded: [NodeId; 2]) -> Self {
        Self {
            ids: BTreeSet::from(excluded),
            entries: Vec::new(),
        }
    }

    fn push(&mut self, entry: GossipEntry) {
        if self.entries.len() < ENTRIES_MAX && self.ids.insert(entry.contact.id) {
            self.entries.push(entry);
        }
    }
}
