//! What a node does for the plans of overlays that others root, or this node itself.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use opus_core::{Bucket, Contact, Lane, NodeId, OverlayId, Time};
use opus_model::Class;
use opus_probe::{
    outage::Prior,
    state::{Chance, LinkStates},
};
use opus_relay::{FlowId, InstallError};

use crate::{
    command::Event,
    machine::{Interest, Name, Site},
    membership::Phase,
    plans::PEERS_MAX,
    wire::{Enlistment, Message, NAMED_MAX},
};

/// Overlays whose plans a node takes part in. Overflow: refused.
const DUTIES_MAX: usize = 64;
/// Of these, such as it is no member of.
const HELPED_MAX: usize = 16;
/// A root that has not asked again for so long has forgotten us.
const LEASE: Duration = Duration::from_secs(60);
/// Peers that roots can make a node look at, and so dial, at once: ten plans.
const LOOKS: u32 = 256;
/// And a second, over long. Overflow: not looked at until the root names it again.
const LOOKS_PER_S: u32 = 8;
/// What a root may make us believe of links that were little tried: all roots hear of it.
const PRIOR_MAX: f64 = 0.05;
/// Links that we look at for an overlay that we are no member of: the probe follows 64 in all.
const HELP_LINKS_MAX: usize = 8;
/// A slot of links lasts so long (docs/probe.md).
const SLOT: Duration = Duration::from_millis(100);

/// The duties of one node.
#[derive(Debug)]
pub(crate) struct Duties {
    pub(super) of: BTreeMap<OverlayId, Assignment>,
    /// How many overlays look at the link to each peer.
    followed: BTreeMap<NodeId, u32>,
    /// How many more it may come to look at.
    looks: Bucket,
    /// The newest slot that our probe told of, and when.
    slot: Option<(u64, Time)>,
}

#[derive(Debug)]
pub(super) struct Assignment {
    pub(super) root: NodeId,
    pub(super) until: Time,
    /// Bytes per second of one copy of the frames, as the root reports them; see
    /// [`Enlistment::rate`].
    pub(super) rate: Option<u64>,
    /// Links on which this node sends first copies by its latest part.
    pub(super) hot_links: usize,
    /// Whether this node has sent a refusal, and only waits for `until`.
    pub(super) resigned: bool,
    peers: BTreeSet<NodeId>,
    /// The relay carries the overlay for this only.
    helps: bool,
}

impl Default for Duties {
    fn default() -> Self {
        Self {
            of: BTreeMap::new(),
            followed: BTreeMap::new(),
            looks: Bucket::new(LOOKS_PER_S, LOOKS),
            slot: None,
        }
    }
}

impl Duties {
    /// The present slot of links, if our probe has told of any.
    pub(crate) fn slot(&self, now: Time) -> Option<u64> {
        let (slot, at) = self.slot?;
        let passed = now.since(at).as_micros() / SLOT.as_micros();
        Some(slot + u64::try_from(passed).unwrap_or(0))
    }

    /// Whether this node takes part in a plan of `overlay`.
    pub(crate) fn has(&self, overlay: OverlayId) -> bool {
        self.of.contains_key(&overlay)
    }

    /// Overlays that this node carries for others.
    fn helped(&self) -> usize {
        self.of.values().filter(|duty| duty.helps).count()
    }
}

impl Site {
    /// The root of an overlay, perhaps this node, wants us to carry its frames.
    pub(crate) fn on_enlist(
        &mut self,
        now: Time,
        from: NodeId,
        overlay: OverlayId,
        enlistment: &Enlistment,
    ) {
        let note = self.directory.root(overlay);
        let is_root = note.is_some_and(|note| !note.gone && note.root.id == from);
        let Some(spec) = self.spec(overlay).filter(|_| is_root && !self.draining) else {
            return;
        };
        let class = spec.class();
        let is_member = |membership: &crate::membership::Membership| membership.carried.is_some();
        let helps = !self.memberships.get(&overlay).is_some_and(is_member);
        let helped = self.duties.helped();
        let is_new = !self.duties.of.contains_key(&overlay);
        let is_full = self.duties.of.len() >= DUTIES_MAX || (helps && helped >= HELPED_MAX);
        let rate = enlistment.rate.map(u64::from);
        let links = self.plan_links(overlay, from, rate);
        if (is_new && is_full) || links == 0 {
            self.refuse_plan(now, overlay, from, rate.is_some());
            return;
        }
        if helps {
            self.help(overlay, from, class, *enlistment.key);
        }
        if let Some([loss, outage]) = enlistment.prior {
            let chance = |billionths| Chance::of_billionths(billionths).get().min(PRIOR_MAX);
            let prior = Prior {
                loss: chance(loss),
                outage: chance(outage),
            };
            self.emit(Event::Probe(opus_probe::Command::Prior(prior)));
        }
        let most = if helps { HELP_LINKS_MAX } else { PEERS_MAX };
        let peers = &enlistment.peers[..most.min(links).min(enlistment.peers.len())];
        let peers = self.look_at(now, overlay, peers);
        let duty = Assignment {
            root: from,
            until: now + LEASE,
            rate,
            hot_links: self
                .duties
                .of
                .get(&overlay)
                .map_or(0, |duty| duty.hot_links),
            resigned: false,
            peers,
            helps,
        };
        self.duties.of.insert(overlay, duty);
        self.timers.set_earliest(Name::Duties, now + LEASE);
        let (place, mates) = (self.place, self.near_mates(overlay));
        if from == self.me.id {
            self.on_enlisted(from, overlay, place, mates);
        } else {
            let message = Message::Enlisted {
                overlay,
                place,
                mates,
                refused: false,
            };
            self.send(from, Lane::Control, message);
        }
    }

    /// Has the relay carry an overlay that this node is no member of.
    fn help(&mut self, overlay: OverlayId, source: NodeId, class: Class, key: [u8; 32]) {
        let open = opus_relay::Command::Open {
            overlay,
            class,
            key,
        };
        self.emit(Event::Relay(open));
        self.emit(Event::Relay(opus_relay::Command::Root { overlay, source }));
    }

    /// Some of our cell, if we are a member: the root finds out which of them are members too.
    fn near_mates(&self, overlay: OverlayId) -> Vec<Contact> {
        let is_member = self.memberships.contains_key(&overlay);
        let mates = self.cell.contacts().into_iter().take(NAMED_MAX);
        if is_member {
            mates.collect()
        } else {
            Vec::new()
        }
    }

    /// Follows the links to `peers` and no others for this overlay. Gives those that it follows.
    fn look_at(&mut self, now: Time, overlay: OverlayId, peers: &[Contact]) -> BTreeSet<NodeId> {
        let before = self.duties.of.get(&overlay);
        let before = before.map(|duty| duty.peers.clone()).unwrap_or_default();
        let (me, mut after) = (self.me.id, BTreeSet::new());
        for peer in peers.iter().filter(|peer| peer.id != me) {
            let is_old = before.contains(&peer.id) || after.contains(&peer.id);
            if !is_old && !self.duties.looks.take(now) {
                continue;
            }
            after.insert(peer.id);
            if !is_old {
                self.want(peer, overlay, Interest::Link);
                let count = self.duties.followed.entry(peer.id).or_default();
                *count += 1;
                if *count == 1 {
                    self.emit(Event::Probe(opus_probe::Command::Follow(peer.id)));
                }
            }
        }
        for &peer in before.difference(&after) {
            self.look_away(overlay, peer);
        }
        after
    }

    fn look_away(&mut self, overlay: OverlayId, peer: NodeId) {
        self.unwant(peer, overlay, Interest::Link);
        if let Some(count) = self.duties.followed.get_mut(&peer) {
            *count -= 1;
            if *count == 0 {
                self.duties.followed.remove(&peer);
                self.emit(Event::Probe(opus_probe::Command::Unfollow(peer)));
            }
        }
    }

    /// Lets go of overlays whose roots have forgotten us.
    pub(crate) fn on_duties_due(&mut self, now: Time) {
        let over = self.duties.of.iter().filter(|(_, duty)| duty.until <= now);
        let over: Vec<OverlayId> = over.map(|(&overlay, _)| overlay).collect();
        for overlay in over {
            self.end_duty(overlay);
        }
        let next = self.duties.of.values().map(|duty| duty.until).min();
        if let Some(next) = next {
            self.timers.set(Name::Duties, next);
        }
    }

    /// This node is about to stop.
    pub(crate) fn end_duties(&mut self) {
        let overlays: Vec<OverlayId> = self.duties.of.keys().copied().collect();
        for overlay in overlays {
            self.end_duty(overlay);
        }
    }

    pub(crate) fn end_duty(&mut self, overlay: OverlayId) {
        let Some(duty) = self.duties.of.remove(&overlay) else {
            return;
        };
        for peer in duty.peers {
            self.look_away(overlay, peer);
        }
        let is_member = self.memberships.get(&overlay);
        if duty.helps && is_member.is_none_or(|membership| membership.carried.is_none()) {
            self.emit(Event::Relay(opus_relay::Command::Close { overlay }));
        } else if duty.resigned {
            self.emit(Event::Relay(opus_relay::Command::StopRelaying { overlay }));
        }
    }

    /// Our probe tells of the links that we look at: the relay reckons with their delays, and the
    /// roots plan by them.
    pub(crate) fn on_link_states(&mut self, now: Time, states: &LinkStates) {
        self.duties.slot = Some((states.slot, now));
        for link in &states.links.0 {
            let (peer, one_way) = (link.to, Duration::from_micros(link.delay.mean_us.into()));
            self.emit(Event::Relay(opus_relay::Command::Delay { peer, one_way }));
        }
        let roots: BTreeSet<NodeId> = self.duties.of.values().map(|duty| duty.root).collect();
        for root in roots {
            if root == self.me.id {
                self.on_links(now, root, states);
            } else if self.is_connected(root) {
                let states = Box::new(states.clone());
                self.send(root, Lane::Control, Message::Links { states });
            }
        }
    }

    /// Our relay has a part of a plan, or refused it.
    pub(crate) fn on_part(&mut self, flow: FlowId, epoch: u64, refused: Option<&InstallError>) {
        if let Some(why) = refused {
            let what = format!("does not follow its plan here: {why}");
            self.tell_of(flow.overlay, "warn", &what);
            if flow.source == self.me.id {
                self.on_part_lost(flow, epoch);
            }
        } else if flow.source == self.me.id {
            self.on_installed(flow.source, flow, epoch);
        } else {
            let installed = Message::Installed { flow, epoch };
            self.send(flow.source, Lane::Control, installed);
        }
    }

    /// The root of an overlay that this node is a member of.
    fn root_of(&self, overlay: OverlayId) -> Option<Contact> {
        match &self.memberships.get(&overlay)?.phase {
            Phase::Member { root, .. } => Some(root.clone()),
            Phase::Waiting | Phase::Joining { .. } | Phase::Rooted { .. } => None,
        }
    }

    /// Our local sinks got frames. The root hears of it if it plans, or if they lack too many.
    pub(crate) fn on_got(&mut self, now: Time, overlay: OverlayId, due: u64, on_time: u64) {
        let Some(root) = self.root_of(overlay) else {
            return;
        };
        self.membership(overlay).service.note(now, due, on_time);
        let Some((target, _)) = self.promise(overlay) else {
            return;
        };
        let is_planned = self.duties.of.contains_key(&overlay);
        let membership = self.membership(overlay);
        let lacks = !is_planned && membership.service.lacks(target);
        let before = std::mem::replace(&mut membership.complains, lacks.then_some(root.id));
        if let Some(before) = before.filter(|&before| !lacks || before != root.id) {
            self.unwant(before, overlay, Interest::Complaint);
        }
        if lacks && before != Some(root.id) {
            self.want(&root, overlay, Interest::Complaint);
        }
        if (is_planned || lacks) && self.is_connected(root.id) {
            let message = Message::Served {
                overlay,
                due,
                on_time,
            };
            self.send(root.id, Lane::Control, message);
        }
    }

    /// Frames have ended: nobody is to hear a complaint.
    pub(crate) fn end_complaint(&mut self, now: Time, overlay: OverlayId) {
        let membership = self.membership(overlay);
        if membership.service.is_over(now)
            && let Some(root) = membership.complains.take()
        {
            self.unwant(root, overlay, Interest::Complaint);
        }
    }
}
