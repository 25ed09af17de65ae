//! Plans: how a timed overlay gives its sinks the share of frames that its application is promised.
//!
//! Most overlays need none: their tree brings enough. Where the target is high, or a sink says that
//! it lacks frames, the root of the overlay plans (Opus 3.4, restricted flooding):
//!
//! 1. It *gathers* carriers: the sinks, and where these are few, near nodes that lend a hand. It
//!    stays connected to each, so that what they say to each other is proven by the connection.
//! 2. Each carrier is told to which others it looks (`mesh.rs`). Its probe follows these links, and
//!    it tells the root what it finds.
//! 3. From all links the root has a plan reckoned (`job.rs`), two seconds after something happened
//!    and ever more rarely while nothing does: which links carry first copies, which stand by. A
//!    plan that still does is kept.
//! 4. Each node is told its part and answers. When all have, the source's frames follow the plan.
//!    Parts are leases of a minute, told again every 20 s.
//! 5. Sinks tell what they get. When more is missed than was promised, the next plan is made for a
//!    higher target; and also where that pays (`aim.rs`).
//!
//! Whom a plan leaves out, or has not reached, is served by the tree all the while. After 30 s
//! without frames everybody is let go.
//!
//! **Weaknesses.** A carrier's word on its links is believed; what sinks get corrects it, late. One
//! root plans for 63 sinks at most: of more, for those that say they lack frames. The source alone
//! plans, so a source that is cut off from a part of the overlay cannot mend it.
//!
//! Source: Opus 3.4; relay.md sections 5 to 8.

use std::{collections::BTreeSet, time::Duration};

use opus_core::{Contact, Lane, NodeId, OverlayId, Time};
use opus_model::Class;
use opus_probe::state::{Chance, LinkStates};
use opus_relay::{FlowId, Install};

use crate::{
    command::{Event, MemberState},
    machine::{Interest, Name, Site},
    wire::{Enlistment, Message},
};

mod aim;
mod back;
mod carrier;
mod job;
mod mesh;
mod need;
mod planner;
mod refusal;
mod view;

pub use self::{
    aim::Aim,
    job::{Forecast, Job, Planned},
    view::PlanView,
};
use self::{
    aim::Stake,
    planner::{PACE_MAX, Told, Wanted},
};
pub(crate) use self::{
    carrier::Duties,
    need::{Service, is_demanding},
    planner::{CARRIERS_MAX, PEERS_MAX, Planner},
};

/// Between two looks at an overlay that has plans.
const TICK: Duration = Duration::from_secs(1);
/// Carriers are asked again, and told their parts again, after this: a third of the lease.
const RENEW: Duration = Duration::from_secs(20);
/// A carrier that has not answered is asked again after this.
const AGAIN: Duration = Duration::from_secs(1);
/// A carrier that has not answered by then is done without.
const PATIENCE: Duration = Duration::from_secs(5);
/// The first plan waits so long for all links to be told of.
const FIRST: Duration = Duration::from_secs(4);
/// How far a plan goes beyond the promise is weighed again after this.
const WEIGH: Duration = Duration::from_secs(60);
/// A flow without frames for so long needs no plan.
const IDLE: Duration = Duration::from_secs(30);
/// Frames of a flow at once.
const BURST: u32 = 1_024;
/// Frames that may be on their way: as many as a dedup window tells apart.
const ON_WAY: u64 = 65_536 - BURST as u64;

impl Site {
    /// Share of the frames that are due to each sink, and by when, where a plan can help.
    fn promise(&self, overlay: OverlayId) -> Option<(f64, Duration)> {
        // Where many send, each node chooses by whom it is fed.
        let spec = self.spec(overlay).filter(|spec| !spec.has_many())?;
        let Class::Timed { deadline } = spec.class() else {
            return None;
        };
        // A source whose tree takes its whole uplink has none left for a plan.
        let is_spent =
            self.feeds_own_tree(overlay) && self.plan_links(overlay, self.me.id, None) == 0;
        (spec.sla.reliability > 0.0 && !is_spent).then_some((spec.sla.reliability, deadline))
    }

    /// What became of frames here: of our own source's, or at our sinks.
    pub(crate) fn on_flowed(&mut self, now: Time, flow: FlowId, due: u64, on_time: u64) {
        if flow.source == self.me.id {
            self.on_sent(now, flow, due);
        } else {
            self.on_got(now, flow.overlay, due, on_time);
        }
    }

    fn on_sent(&mut self, now: Time, flow: FlowId, frames: u64) {
        let overlay = flow.overlay;
        let Some((target, deadline)) = self.promise(overlay) else {
            return;
        };
        let Some(membership) = self.memberships.get_mut(&overlay).filter(|m| m.is_rooted()) else {
            return;
        };
        if is_demanding(target) {
            membership.planner.get_or_insert_with(Box::default);
        }
        let Some(planner) = &mut membership.planner else {
            return;
        };
        // Faster than its dedup windows could tell apart: the tree has no such limit.
        if frames > u64::from(rate(deadline)) / 2 {
            self.disband(overlay);
            return;
        }
        planner.flows.insert(flow.flow, now);
        self.timers.set_earliest(Name::Plan(overlay), now + TICK);
    }

    /// A sink says what it got; one that says so unasked lacks frames.
    pub(crate) fn on_served(
        &mut self,
        now: Time,
        from: NodeId,
        overlay: OverlayId,
        due: u64,
        on_time: u64,
    ) {
        let Some((target, _)) = self.promise(overlay) else {
            return;
        };
        let Some(membership) = self.memberships.get_mut(&overlay).filter(|m| m.is_rooted()) else {
            return;
        };
        if !membership.roster.lists(from) {
            return;
        }
        let planner = membership.begin_plan(now);
        if planner.on_served(now, from, target, (due, on_time)) {
            planner.hurry();
        }
        self.timers.set_earliest(Name::Plan(overlay), now + TICK);
    }

    /// Looks after the plan of an overlay that this node roots.
    pub(crate) fn on_plan_due(&mut self, now: Time, overlay: OverlayId) {
        let Some((target, deadline)) = self.promise(overlay) else {
            self.disband(overlay);
            return;
        };
        let membership = self.memberships.get_mut(&overlay);
        let Some(planner) = membership.and_then(|m| m.planner.as_mut()) else {
            return;
        };
        planner.flows.retain(|_, sent| now.since(*sent) < IDLE);
        // Who complains may do so before we hear of the next frames of a slow flow.
        let is_idle = planner.flows.is_empty();
        if is_idle && now.since(planner.begun_at) >= IDLE {
            self.disband(overlay);
            return;
        }
        self.timers.set(Name::Plan(overlay), now + TICK);
        if is_idle {
            return;
        }
        self.gather(now, overlay, target);
        self.enlist(now, overlay);
        self.renew(now, overlay);
        self.reckon(now, overlay, target, deadline);
    }

    /// Chooses who takes part.
    fn gather(&mut self, now: Time, overlay: OverlayId, target: f64) {
        let me = self.me.clone();
        let (own_mates, rate) = (self.cell.contacts(), self.upload.rate(overlay));
        let membership = self.memberships.get_mut(&overlay);
        let Some((planner, roster)) =
            membership.and_then(|m| Some((m.planner.as_mut()?, &m.roster)))
        else {
            return;
        };
        let joined = || {
            let members = roster.iter();
            members.filter(|(id, at)| *id != me.id && at.state == MemberState::Joined)
        };
        planner.services.retain(|&id, _| roster.lists(id));
        let lacks = |id: NodeId| {
            let reported = planner.services.get(&id);
            reported.is_some_and(|reported| reported.service.lacks(target))
        };
        let is_small = joined().count() < CARRIERS_MAX;
        let was_sink = |id: NodeId| planner.carriers.get(&id).is_some_and(|at| at.is_sink);
        let is_valued = |id: NodeId| planner.valued.contains(&id);
        let (sinks, others): (Vec<_>, Vec<_>) =
            joined().partition(|&(id, _)| is_small || was_sink(id) || lacks(id) || is_valued(id));
        let contacts = |members: Vec<(NodeId, &crate::roster::Member)>| {
            let contacts = members.into_iter().map(|(_, at)| at.contact.clone());
            contacts.collect::<Vec<Contact>>()
        };
        let named = planner.carriers.values().flat_map(|at| at.mates.clone());
        let mut helpers = contacts(others);
        // Those who help already go first: a change costs a minute of looking at links.
        let helps = planner.carriers.values().filter(|at| !at.is_sink);
        let helping: Vec<Contact> = helps.map(|at| at.contact.clone()).collect();
        helpers.splice(0..0, helping);
        helpers.extend(named.chain(own_mates));
        let mut sinks = contacts(sinks);
        // These would refuse; the tree serves them.
        sinks.retain(|sink| !roster.is_leaf(sink.id, rate));
        helpers.retain(|helper| !roster.is_leaf(helper.id, rate));
        let wanted = Wanted { sinks, helpers };
        let (come, gone) = planner.gather(now, &me, wanted);
        for contact in come.iter().filter(|contact| contact.id != me.id) {
            self.want(contact, overlay, Interest::Carrier);
        }
        for id in gone {
            self.unwant(id, overlay, Interest::Carrier);
        }
    }

    /// Asks carriers to take part, and tells them to whom they look.
    fn enlist(&mut self, now: Time, overlay: OverlayId) {
        let me = self.me.id;
        let rate = u32::try_from(self.upload.rate(overlay)).unwrap_or(u32::MAX);
        let Some(membership) = self.memberships.get_mut(&overlay) else {
            return;
        };
        let (Some(planner), Some((key, _))) = (&mut membership.planner, membership.carried) else {
            return;
        };
        let billionths = |chance| Chance::new(chance).billionths();
        let prior = planner.map.prior();
        let prior = prior.map(|prior| [billionths(prior.loss), billionths(prior.outage)]);
        let mut asked = Vec::new();
        let mut deaf = Vec::new();
        for (id, peers) in planner.peers(now, me) {
            let Some(carrier) = planner.carriers.get_mut(&id) else {
                continue;
            };
            let is_deaf = |since| now.since(since) > PATIENCE;
            if carrier.silent.is_some_and(is_deaf) {
                deaf.push(id);
                continue;
            }
            let names: BTreeSet<NodeId> = peers.iter().map(|peer| peer.id).collect();
            let wait = carrier.silent.map_or(RENEW, |_| AGAIN);
            let is_known =
                |(at, told): &(Time, BTreeSet<NodeId>)| now.since(*at) < wait && *told == names;
            if !carrier.asked.as_ref().is_some_and(is_known) {
                carrier.asked = Some((now, names));
                carrier.silent.get_or_insert(now);
                asked.push((id, peers));
            }
        }
        for (id, peers) in asked {
            let enlistment = Enlistment {
                key: key.into(),
                prior,
                peers,
                rate: Some(rate),
            };
            if id == me {
                self.on_enlist(now, me, overlay, &enlistment);
            } else if self.is_connected(id) {
                let message = Message::Enlist {
                    overlay,
                    enlistment,
                };
                self.send(id, Lane::Control, message);
            }
        }
        self.do_without(now, overlay, deaf);
    }

    /// Carriers do not answer: the others have to do without them for a while.
    fn do_without(
        &mut self,
        now: Time,
        overlay: OverlayId,
        deaf: impl IntoIterator<Item = NodeId>,
    ) {
        for id in deaf {
            let membership = self.memberships.get_mut(&overlay);
            if let Some(planner) = membership.and_then(|m| m.planner.as_mut()) {
                planner.give_up(now, id);
            }
            self.unwant(id, overlay, Interest::Carrier);
        }
    }

    /// A carrier, perhaps this node, tells of its links.
    pub(crate) fn on_links(&mut self, now: Time, from: NodeId, states: &LinkStates) {
        let Some(slot) = self.duties.slot(now) else {
            return;
        };
        for (_, membership) in &mut self.memberships {
            let Some(planner) = &mut membership.planner else {
                continue;
            };
            if planner.carriers.contains_key(&from) {
                planner.map.take(now, slot, from, states);
                if planner.is_worse(from, states) {
                    planner.hurry();
                }
            }
        }
    }

    /// Has a plan reckoned, if it is time.
    fn reckon(&mut self, now: Time, overlay: OverlayId, target: f64, deadline: Duration) {
        let (me, slot, number) = (self.me.id, self.duties.slot(now), self.fresh_id());
        let (price, audience) = (self.config.cost_price, self.audience(overlay));
        let membership = self.memberships.get_mut(&overlay);
        let (Some(planner), Some(slot)) = (membership.and_then(|m| m.planner.as_mut()), slot)
        else {
            return;
        };
        let is_first = planner.current.is_none();
        let gathered = planner.present().map(|(_, at)| at.since).min();
        let is_early = is_first && gathered.is_none_or(|since| now.since(since) < FIRST);
        let is_busy = planner.job.is_some() || planner.next.is_some();
        if is_early || is_busy || now.since(planner.reckoned_at) < planner.pace {
            return;
        }
        let sinks: Vec<NodeId> = planner
            .present()
            .filter(|(_, at)| at.is_sink)
            .map(|(id, _)| id)
            .collect();
        if sinks.is_empty() {
            return;
        }
        planner.map.forget(now);
        let carriers: BTreeSet<NodeId> = planner.present().map(|(id, _)| id).collect();
        planner.map.keep(|id| carriers.contains(&id));
        planner.reckoned_at = now;
        planner.pace = (2 * planner.pace).min(PACE_MAX);
        planner.job = Some(number);
        let is_due = planner.aimed_at.is_none_or(|at| now.since(at) >= WEIGH);
        let stake = audience.filter(|_| price > 0.0).map(|audience| Stake {
            audience,
            price,
            present: planner.aim.map(|aim| aim.target),
            is_due,
        });
        if is_due {
            planner.aimed_at = Some(now);
        }
        let job = Job {
            overlay,
            number,
            map: planner.map.clone(),
            slot,
            source: me,
            sinks,
            deadline,
            target: planner.target(target),
            stake,
            ways: planner.current.as_ref().map(|told| told.ways.clone()),
            rate: (rate(deadline), BURST),
        };
        self.emit(Event::Plan(Box::new(job)));
    }

    /// A plan is reckoned; `None`: none could be.
    pub(crate) fn on_planned(
        &mut self,
        now: Time,
        overlay: OverlayId,
        found: Option<Box<Planned>>,
    ) {
        let epoch = self.fresh_epoch();
        let membership = self.memberships.get_mut(&overlay);
        let Some(planner) = membership.and_then(|m| m.planner.as_mut()) else {
            return;
        };
        let Some(found) = found else {
            planner.job = None;
            return;
        };
        // Of a planner before this one: the answer to our own job is still to come.
        if planner.job != Some(found.number) {
            return;
        }
        planner.job = None;
        planner.forecasts.clone_from(&found.forecasts);
        planner.aim = found.aim;
        let flows: BTreeSet<u8> = planner.flows.keys().copied().collect();
        if !planner.is_news(&found, &flows) {
            if let Some(current) = &mut planner.current {
                current.ways = found.ways;
            }
            return;
        }
        let mut parts = found.parts;
        for part in parts.values_mut() {
            part.epoch = epoch;
        }
        let waiting = parts
            .keys()
            .flat_map(|&id| flows.iter().map(move |&flow| (id, flow)));
        planner.next = Some(Told {
            epoch,
            waiting: waiting.collect(),
            parts,
            ways: found.ways,
            flows,
            begun_at: now,
            said_at: now,
        });
        self.tell_parts(overlay, true, None);
    }

    /// Tells the nodes of a plan, or `only` one of them, their parts: of the next one those who
    /// have not answered, of the current one all.
    fn tell_parts(&mut self, overlay: OverlayId, is_next: bool, only: Option<NodeId>) {
        let membership = self.memberships.get(&overlay);
        let Some(planner) = membership.and_then(|m| m.planner.as_ref()) else {
            return;
        };
        let told = if is_next {
            &planner.next
        } else {
            &planner.current
        };
        let Some(told) = told else { return };
        let of = |(&id, part): (&NodeId, &Install)| {
            let part = part.clone();
            let flows = told.flows.iter();
            let due = flows.filter(move |&&flow| !is_next || told.waiting.contains(&(id, flow)));
            due.map(move |&flow| {
                let mut part = part.clone();
                part.flow.flow = flow;
                (id, part)
            })
            .collect::<Vec<_>>()
        };
        let is_meant = |(id, _): &(&NodeId, &Install)| only.is_none_or(|only| only == **id);
        let parts = told.parts.iter().filter(is_meant).flat_map(of);
        let parts: Vec<(NodeId, Install)> = parts.collect();
        let signer = self.me.id;
        for (id, part) in parts {
            if id == signer {
                let part = Box::new(part);
                self.emit(Event::Relay(opus_relay::Command::Install { signer, part }));
            } else {
                let part = Box::new(part);
                self.send(id, Lane::Control, Message::Install { part });
            }
        }
    }

    /// Tells parts again: those of the next plan to who has not answered, those of the current one
    /// before its lease ends.
    fn renew(&mut self, now: Time, overlay: OverlayId) {
        let membership = self.memberships.get_mut(&overlay);
        let Some(planner) = membership.and_then(|m| m.planner.as_mut()) else {
            return;
        };
        if let Some(next) = &mut planner.next {
            if now.since(next.begun_at) > PATIENCE {
                let silent: BTreeSet<NodeId> = next.waiting.iter().map(|&(id, _)| id).collect();
                planner.next = None;
                self.do_without(now, overlay, silent);
            } else if now.since(next.said_at) >= AGAIN {
                next.said_at = now;
                self.tell_parts(overlay, true, None);
            }
        }
        let membership = self.memberships.get_mut(&overlay);
        let planner = membership.and_then(|m| m.planner.as_mut());
        if let Some(current) = planner.and_then(|planner| planner.current.as_mut())
            && now.since(current.said_at) >= RENEW
        {
            current.said_at = now;
            self.tell_parts(overlay, false, None);
        }
    }

    /// A node of a plan, perhaps this one, has its part. When all have, frames follow it.
    pub(crate) fn on_installed(&mut self, from: NodeId, flow: FlowId, epoch: u64) {
        if flow.source != self.me.id {
            return;
        }
        let membership = self.memberships.get_mut(&flow.overlay);
        let Some(planner) = membership.and_then(|m| m.planner.as_mut()) else {
            return;
        };
        let Some(next) = planner.next.as_mut().filter(|next| next.epoch == epoch) else {
            return;
        };
        next.waiting.remove(&(from, flow.flow));
        if !next.waiting.is_empty() {
            return;
        }
        let Some(next) = planner.next.take() else {
            return;
        };
        let flows = next.flows.clone();
        planner.current = Some(next);
        for number in flows {
            let flow = FlowId {
                flow: number,
                ..flow
            };
            self.emit(Event::Relay(opus_relay::Command::Follow { flow, epoch }));
        }
    }

    /// Our own relay does not know the plan that frames were to follow: they go over the tree until
    /// the next one is told.
    fn on_part_lost(&mut self, flow: FlowId, epoch: u64) {
        let membership = self.memberships.get_mut(&flow.overlay);
        if let Some(planner) = membership.and_then(|m| m.planner.as_mut()) {
            planner.current.take_if(|current| current.epoch == epoch);
        }
    }

    /// Frames need no plan any more: the carriers are let go.
    pub(crate) fn disband(&mut self, overlay: OverlayId) {
        self.timers.clear(Name::Plan(overlay));
        let membership = self.memberships.get_mut(&overlay);
        let Some(planner) = membership.and_then(|m| m.planner.take()) else {
            return;
        };
        for &id in planner.carriers.keys() {
            self.unwant(id, overlay, Interest::Carrier);
        }
        for flow in planner.current.into_iter().flat_map(|told| told.flows) {
            let source = self.me.id;
            let flow = FlowId {
                overlay,
                source,
                flow,
            };
            // 0 is no plan: over the tree.
            self.emit(Event::Relay(opus_relay::Command::Follow { flow, epoch: 0 }));
        }
    }

    /// Rises over restarts; frames can name its low 16 bits, which are not 0. In each life they
    /// begin elsewhere: nodes still know the plans of the last one.
    pub(crate) fn fresh_epoch(&mut self) -> u64 {
        let first = self.boots.wrapping_mul(0x9e37) & 0xffff;
        loop {
            let epoch = self.fresh_generation() + first;
            if epoch & 0xffff != 0 {
                return epoch;
            }
        }
    }
}

/// Frames a second that a plan can carry.
fn rate(deadline: Duration) -> u32 {
    let ms = u64::try_from(deadline.as_millis())
        .unwrap_or(u64::MAX)
        .max(1);
    u32::try_from((ON_WAY * 1_000 / ms).min(100_000)).expect("at most 100,000")
}
