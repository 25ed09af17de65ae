//! The join search: ask for the root, descend to the nearest child on each level, and request
//! admission.

use std::{collections::BTreeSet, time::Duration};

use opus_core::{ClusterRef, Contact, NodeId, Time};
use opus_model::Place;
use rand::RngExt;

use super::{Dicast, Timer};
use crate::{
    Event, Message, Name, Refusal,
    cluster::{Path, Roster, Seat, View},
    state::{Doubt, Measurement, Membership, Purpose, SEEK_MAX, Seek, Vacated},
    track::DOUBLE_JOINED,
    wire::{HOPS_MAX, Join, Leave, Places, Sides, Welcome},
};

/// Retransmissions of a leave message to the previous agent.
const LEAVES_AGAIN: u8 = 2;

/// How long an unsolicited offer is remembered.
const DECLINED: Duration = Duration::from_secs(20);

/// Maximum random pause before a search restarts, in microseconds.
const PAUSE_US_MAX: u64 = 3_000_000;

/// Time for which a labelled node waits for the directory before it joins the nearest cluster.
const LABEL_WAIT: Duration = Duration::from_millis(1_500);

/// Maximum number of times that external hints extend a search.
pub(super) const NAMED_MAX: u8 = 4;

impl Dicast {
    /// Starts a join search for a cluster of level `target`, unless one is in progress.
    pub(super) fn seek(&mut self, now: Time, target: u8) {
        if self.seeks.contains_key(&target) {
            return;
        }
        self.seeks.insert(target, Seek::new(now, Vec::new()));
        self.tell(Event::WantSeeds);
        self.refill(target);
        // The directory may know the location of this node's label.
        let label = self.me.label.filter(|_| target == 1).map(Name::Label);
        let waits = label.is_some_and(|label| self.want(now, label));
        let wait = if waits { LABEL_WAIT } else { Duration::ZERO };
        self.timers.set(Timer::Seek(target), now + wait);
    }

    /// Refills the contacts to ask: this node's own roles and its ancestors first, then seeds and
    /// remote contacts.
    pub(super) fn refill(&mut self, target: u8) {
        let id = self.id();
        let ancestors = self.leaf.iter().flat_map(|leaf| leaf.path.0.iter());
        let above = ancestors.filter(|ancestor| ancestor.level >= target);
        let posts = above.flat_map(|ancestor| {
            let posts = ancestor.posts();
            posts.map(|contact| (contact.clone(), ancestor.level))
        });
        let known = self.seeds.iter().chain(&self.far);
        let seeds = known.map(|seed| (seed.clone(), 0));
        let all = posts.chain(seeds).filter(|(contact, _)| contact.id != id);
        let ours = self.posts.range(target..);
        let ours = ours.map(|(&level, _)| (self.me.contact.clone(), level));
        let mut next: Vec<_> = ours.chain(all).collect();
        next.reverse();
        if let Some(seek) = self.seeks.get_mut(&target) {
            seek.next = next;
            seek.rest.clear();
            seek.hops = 0;
        }
    }

    /// Asks the next contact, or pauses after the last one.
    pub(super) fn on_seek_due(&mut self, now: Time, target: u8) {
        let Some(seek) = self.seeks.get_mut(&target) else {
            return;
        };
        let failed = seek.give_up(now);
        let silent = now.since(seek.silent_since);
        let spent = silent >= self.config.seek_max;
        // A cluster becomes a root on timeout and announces itself from there; a node asks all
        // contacts first.
        let goes_on = target == 1 || !spent;
        let links = &self.links;
        let next = seek.take_next(now, failed.is_some(), |peer| links.is_connected(peer));
        if let Some(peer) = failed {
            self.report_unresponsive(now, peer);
        }
        if let Some((contact, at)) = next.filter(|_| goes_on) {
            self.ask_for_seat(now, target, &contact, at);
            return;
        }
        // Wait for a new directory query, but only once. A round of silent contacts can take as
        // long as the interval between queries.
        let waits = self.want(now, Name::Root) && self.wait_once(target);
        if spent && !waits {
            self.seeks.remove(&target);
            if target == 1 {
                self.found_tree(now);
            }
            return;
        }
        self.tell(Event::WantSeeds);
        self.refill(target);
        self.pause_seek(now, target, self.config.heartbeat);
    }

    /// Returns true only the first time that a search asks to wait for the directory.
    fn wait_once(&mut self, target: u8) -> bool {
        let seek = self.seeks.get_mut(&target);
        seek.is_some_and(|seek| !std::mem::replace(&mut seek.waited, true))
    }

    /// Whether the search is pausing between rounds, with no reply pending.
    pub(super) fn is_paused(&self, target: u8) -> bool {
        let seek = self.seeks.get(&target);
        seek.is_some_and(|seek| seek.asked.is_none())
            && self.timers.get(Timer::Seek(target)).is_some()
    }

    /// Resumes a paused search.
    pub(super) fn resume_seek(&mut self, now: Time, target: u8) {
        self.timers.set_earliest(Timer::Seek(target), now);
    }

    /// Puts contacts at the front of the search. `at` is the level of their cluster, or 0 if
    /// unknown. This extends the search a limited number of times, because the contacts may be
    /// bogus.
    pub(super) fn ask_first(&mut self, now: Time, target: u8, contacts: &[Contact], at: u8) {
        let seek = self.seeks.get_mut(&target);
        if let Some(seek) = seek.filter(|seek| seek.next.len() < SEEK_MAX) {
            if seek.named < NAMED_MAX {
                seek.named += 1;
                seek.silent_since = now;
            }
            let first = contacts.iter().rev().map(|contact| (contact.clone(), at));
            seek.next.extend(first);
        }
    }

    /// Pauses the search for `least` plus a random time.
    fn pause_seek(&mut self, now: Time, target: u8, least: Duration) {
        let more = self.rng.random_range(0..PAUSE_US_MAX);
        let at = now + least + Duration::from_micros(more);
        self.timers.set(Timer::Seek(target), at);
    }

    fn ask_for_seat(&mut self, now: Time, target: u8, contact: &Contact, at: u8) {
        let seat = if target == 1 {
            Some(self.seat(now, None, 1))
        } else {
            self.seat_of_post(now, target - 1)
        };
        let Some(seat) = seat else {
            self.seeks.remove(&target);
            return;
        };
        let blind = target == 1 && !self.me.place.is_known();
        if let Some(seek) = self.seeks.get_mut(&target) {
            seek.asked = Some(contact.id);
            seek.blindly = blind.then(|| (contact.clone(), at));
        }
        self.timers
            .set(Timer::Seek(target), now + self.config.join_wait);
        let alone = self.posts.get(&(target - 1)).map(|post| post.alone_since);
        let join = Join {
            target,
            at,
            moves: false,
            // An earlier incarnation may still be counted, except by the agent that evicted this
            // node.
            counted: self.freed_by != Some(contact.id)
                && alone.is_none_or(|since| now.since(since) < DOUBLE_JOINED),
            seat,
        };
        self.send_to(now, contact, Message::Join(join));
    }

    /// Returns the level of the search that awaits a reply from this peer.
    pub(super) fn sought_from(&self, from: NodeId) -> Option<u8> {
        let mut seeks = self.seeks.iter();
        let (&target, _) = seeks.find(|(_, seek)| seek.asked == Some(from))?;
        Some(target)
    }

    pub(super) fn on_places(&mut self, now: Time, from: NodeId, places: Places) {
        let Some(target) = self.sought_from(from) else {
            if !self.on_scout_places(now, from, &places) {
                self.on_claim_redirected(now, from, &places);
            }
            return;
        };
        let id = self.id();
        let mut agents = places.agents.0;
        agents.retain(|(contact, _)| contact.id != id);
        let Some(seek) = self.seeks.get_mut(&target) else {
            return;
        };
        if agents
            .iter()
            .any(|(contact, _)| !seek.was_silent(contact.id))
        {
            // Otherwise the tree has no usable cluster: all may be dedicated, or their agents
            // unreachable.
            seek.silent_since = now;
        }
        seek.led_at = Some(now);
        seek.asked = None;
        seek.hops += 1;
        let named = agents.len();
        agents.retain(|(contact, _)| !seek.passes_over(now, contact.id));
        if seek.next.is_empty() {
            seek.next = std::mem::take(&mut seek.rest);
        }
        if agents.is_empty() && named > 0 && !seek.next.is_empty() {
            // The next contact may know another way.
            self.on_seek_due(now, target);
            return;
        }
        if seek.hops > HOPS_MAX || agents.is_empty() {
            seek.next.clear();
            self.refill(target);
            self.pause_seek(now, target, self.config.heartbeat);
            return;
        }
        if places.same || agents.len() == 1 {
            let chosen = self.rng.random_range(0..agents.len());
            agents.swap(0, chosen);
            let whom = agents
                .into_iter()
                .map(|(contact, _)| (contact, places.level));
            self.go_on(now, target, whom.collect());
        } else {
            self.measure_places(now, target, places.level, agents);
        }
    }

    fn measure_places(
        &mut self,
        now: Time,
        target: u8,
        level: u8,
        mut agents: Vec<(Contact, Place)>,
    ) {
        agents.truncate(self.config.measured_max);
        for (contact, _) in agents.iter().take(1) {
            self.remember(contact.clone());
        }
        let targets = agents.iter().map(|(contact, _)| contact.clone()).collect();
        self.timers.clear(Timer::Seek(target));
        let purpose = Purpose::Seek {
            target,
            level,
            agents,
        };
        self.measure(now, targets, purpose);
    }

    /// Asks the first contact, and keeps the others in order in case it is busy or silent.
    fn go_on(&mut self, now: Time, target: u8, mut whom: Vec<(Contact, u8)>) {
        whom.reverse();
        if let Some(seek) = self.seeks.get_mut(&target) {
            seek.follow(whom);
        }
        self.on_seek_due(now, target);
    }

    /// Asks the node to measure the delays to `targets`.
    pub(super) fn measure(&mut self, now: Time, targets: Vec<Contact>, purpose: Purpose) {
        if self.measures.len() >= super::ASKED_MAX
            && let Some((id, _)) = self.measures.pop_first()
        {
            self.timers.clear(Timer::Measure(id));
        }
        let id = self.next_number();
        let measurement = Measurement {
            purpose,
            left: targets.iter().map(|target| target.id).collect(),
            rtts: Vec::new(),
        };
        self.measures.insert(id, measurement);
        self.timers
            .set(Timer::Measure(id), now + self.config.measure_wait);
        self.tell(Event::Measure { id, targets });
    }

    pub(super) fn on_measured(&mut self, now: Time, id: u64, peer: NodeId, rtt_us: Option<u32>) {
        let Some(measurement) = self.measures.get_mut(&id) else {
            self.refuse(id, Refusal::UnknownMeasurement);
            return;
        };
        measurement.left.retain(|target| *target != peer);
        measurement.rtts.extend(rtt_us.map(|rtt| (peer, rtt)));
        if measurement.left.is_empty() {
            self.end_measure(now, id);
        }
    }

    /// Dispatches the results of a measurement.
    pub(super) fn end_measure(&mut self, now: Time, id: u64) {
        self.timers.clear(Timer::Measure(id));
        let Some(Measurement { purpose, rtts, .. }) = self.measures.remove(&id) else {
            return;
        };
        let rtt = |peer: NodeId| {
            let found = rtts.iter().find(|(of, _)| *of == peer);
            found.map(|&(_, rtt)| rtt)
        };
        match purpose {
            Purpose::Seek {
                target,
                level,
                agents,
            } => {
                let here = self.me.place;
                let mut ranked: Vec<_> = agents
                    .into_iter()
                    .map(|(contact, place)| {
                        let us = rtt(contact.id);
                        // Unmeasured agents come last, ordered by estimate.
                        (
                            us.is_none(),
                            us.unwrap_or_else(|| here.estimate_us(place)),
                            contact,
                        )
                    })
                    .collect();
                ranked.sort();
                let whom = ranked.into_iter().map(|(_, _, contact)| (contact, level));
                let seek = self.seeks.get_mut(&target);
                let again = seek.and_then(|seek| seek.blindly.take());
                let again = again.filter(|_| here.is_known());
                self.go_on(now, target, again.into_iter().chain(whom).collect());
            }
            Purpose::Scout { level, agents } => self.on_scouted(now, level, &agents, &rtts),
            Purpose::Poles {
                agent,
                tag,
                slot,
                one,
                other,
            } => {
                let us = |pole| {
                    if pole == self.id() {
                        Some(0)
                    } else {
                        rtt(pole)
                    }
                };
                if let (Some(one_us), Some(other_us)) = (us(one), us(other)) {
                    let sides = Sides {
                        tag,
                        slot,
                        one_us,
                        other_us,
                    };
                    self.send(now, agent, Message::Sides(sides));
                }
            }
        }
    }

    pub(super) fn on_busy(&mut self, now: Time, from: NodeId, level: u8, retry: Duration) {
        let asked = self.seeks.get_mut(&level);
        if let Some(seek) = asked.filter(|seek| seek.asked == Some(from)) {
            seek.asked = None;
            if retry == super::admit::NEVER {
                self.timers.set(Timer::Seek(level), now);
                return;
            }
            seek.silent_since = now;
            if seek.next.is_empty() {
                self.refill(level);
                self.pause_seek(now, level, retry.min(self.config.seek_max));
            } else {
                self.timers.set(Timer::Seek(level), now);
            }
            return;
        }
        self.on_scout_refused(now, from);
        self.on_merge_busy(now, from, level);
    }

    /// Handles a new membership, or a newer view of an existing one.
    pub(super) fn on_welcome(&mut self, now: Time, from: NodeId, welcome: Welcome) {
        let level = welcome.view.level;
        let mine = welcome.view.roster.get(welcome.slot);
        if welcome.view.agent.id != from || mine.is_none_or(|seat| seat.id() != self.id()) {
            return;
        }
        let cluster = welcome.view.cluster;
        // This node may have missed the takeover by a known member.
        let ours = self.membership(level).is_some_and(|membership| {
            let known = membership.view.cluster;
            let newer = known.epoch < cluster.epoch && membership.knows(from);
            known.id == cluster.id && (known.epoch == cluster.epoch || newer)
        });
        if ours {
            self.refresh(now, level, welcome);
            return;
        }
        if let Some(grant) = self.as_grant(from, &welcome) {
            self.on_grant(now, from, grant);
            return;
        }
        let seek = self.seeks.get(&level);
        let sought = seek.is_some_and(|seek| seek.asked == Some(from))
            || self.scout.wants_seat_of(from) && self.may_take(level);
        if self.is_seat_for_us(&welcome) && (sought || self.is_adrift(now, level)) {
            self.take_seat(now, welcome);
        } else if !sought {
            // The sender leads to a tree, possibly another one.
            self.remember(welcome.view.agent.clone());
            self.decline(now, from, (cluster, welcome.slot));
        }
    }

    /// Declines an unsolicited membership on its second offer. After a merge, the first offer may
    /// arrive before the old agent's notice.
    fn decline(&mut self, now: Time, from: NodeId, (cluster, slot): (ClusterRef, u8)) {
        if self.is_offered_again(now, (cluster.id, slot)) {
            let leave = Leave {
                tag: cluster.tag(),
                slot,
                known: false,
            };
            self.send(now, from, Message::Leave(leave));
        }
    }

    /// Records that a cluster considers this node the member in a slot, given as (cluster id,
    /// slot). Returns whether the same offer came at least one heartbeat ago and has not expired.
    /// Another slot is a new offer: this node's cluster may have merged into one that it just left.
    pub(super) fn is_offered_again(&mut self, now: Time, seat: (u64, u8)) -> bool {
        let mut offers = self.offers.iter().rev();
        let last = offers.find(|(offered, _)| *offered == seat);
        let before = last.map(|(_, first)| now.since(*first));
        if let Some(before) = before.filter(|before| *before < DECLINED) {
            return before >= self.config.heartbeat;
        }
        self.offers.push((seat, now));
        false
    }

    /// Retransmits the leave message to the previous agent.
    pub(super) fn repeat_leave(&mut self, now: Time) {
        let Some(left) = &mut self.vacated else {
            return;
        };
        let (agent, leave) = (left.agent, left.leave);
        // The two clusters may have merged since.
        let back = self.leaf.as_ref().is_some_and(|leaf| leaf.knows(agent));
        if left.repeats > 0 && !back && self.links.is_connected(agent) {
            left.repeats -= 1;
            self.send(now, agent, Message::Leave(leave));
        }
    }

    /// Whether the offered entry represents this node or a cluster that it leads.
    fn is_seat_for_us(&self, welcome: &Welcome) -> bool {
        let seat = welcome.view.roster.get(welcome.slot);
        let child = seat.and_then(Seat::child);
        match welcome.view.level {
            1 => child.is_none(),
            level => self
                .posts
                .get(&(level - 1))
                .is_some_and(|post| child.is_some_and(|child| child.id == post.view.cluster.id)),
        }
    }

    /// Whether this node lacks a membership at `level` whose agent is known to be alive.
    fn is_adrift(&self, now: Time, level: u8) -> bool {
        let patience = self.config.often();
        match self.membership(level) {
            None => !self.is_root(level - 1),
            Some(membership) => {
                let silent = now.since(membership.heard) > patience;
                membership.doubt != Doubt::None || (level > 1 && silent)
            }
        }
    }

    fn take_seat(&mut self, now: Time, welcome: Welcome) {
        let level = welcome.view.level;
        self.seeks.remove(&level);
        self.timers.clear(Timer::Seek(level));
        self.timers.clear(Timer::Doubt(level));
        self.note_far(&welcome.path);
        let before = self.membership(level).cloned();
        let agent = welcome.view.agent.id;
        let mut membership = Membership::new(now, welcome, self.id());
        let again = before.as_ref().filter(|before| {
            let (old, new) = (&before.view, &membership.view);
            old.cluster == new.cluster && before.slot == membership.slot
        });
        if let Some(before) = again {
            // The agent may not have noticed the absence, so the report numbers continue.
            membership.link = before.link.clone();
        } else if let Some(before) = before.as_ref().filter(|it| it.view.agent.id == agent) {
            // The same agent ignores reports with numbers below those that it has seen.
            membership.link.words = before.link.words.clone();
        }
        let moved = again.is_none();
        if level == 1 {
            self.freed_by = None;
            self.tell(Event::Joined(membership.view.cluster));
            let had = before.as_ref().map(|before| before.view.roster.clone());
            self.tell_members(&had.unwrap_or_default(), &membership.view.roster);
            self.tell(Event::AgentChanged(membership.view.agent.clone()));
            self.leaf = Some(membership);
            self.plan_scout(now, moved);
            if moved && before.is_some() {
                self.look_again(now);
            }
        } else if let Some(post) = self.posts.get_mut(&(level - 1)) {
            post.up = Some(membership);
            post.lost = None;
            self.scout.give_up(agent);
            self.on_path_changed(level - 1);
        }
        // A node has only one entry per agent, even if the cluster was renamed.
        let elsewhere = |before: &Membership| before.view.agent.id != agent;
        if let Some(before) = before.filter(|before| moved && elsewhere(before)) {
            let root = |path: &Path| path.0.last().map(|top| top.cluster.id);
            let leave = Leave {
                tag: before.view.cluster.tag(),
                slot: before.slot,
                known: root(&before.path).is_some_and(|old| self.is_below(level, old)),
            };
            self.vacated = Some(Box::new(Vacated {
                agent: before.view.agent.id,
                leave,
                repeats: LEAVES_AGAIN,
            }));
            self.send(now, before.view.agent.id, Message::Leave(leave));
        }
        self.beat(now, level);
    }

    /// Whether the path of the membership at `level` ends in the root with this id.
    fn is_below(&self, level: u8, root: u64) -> bool {
        let path = self.membership(level).map(|it| &it.path.0);
        let top = path.and_then(|path| path.last());
        top.is_some_and(|top| top.cluster.id == root)
    }

    /// Founds a tree of one cluster with this node as its only member.
    pub(super) fn found_tree(&mut self, now: Time) {
        let whole = self.whole(now);
        self.freed_by = None;
        if let Some(leaf) = self.leaf.take() {
            self.tell_members(&leaf.view.roster, &Roster::default());
        }
        let mut roster = Roster::default();
        let slot = roster
            .add(self.seat(now, None, 1))
            .expect("the roster is empty");
        let view = View {
            cluster: self.new_name(),
            level: 1,
            agent: self.me.contact.clone(),
            deputies: opus_core::pack::Few(Vec::new()),
            roster,
        };
        let welcome = Welcome {
            view: view.clone(),
            slot,
            path: opus_core::pack::Few(Vec::new()),
        };
        self.tell(Event::Joined(view.cluster));
        self.leaf = Some(Membership::new(now, welcome, self.id()));
        self.plan_scout(now, true);
        self.take_post(now, view, None);
        if let Some(post) = self.posts.get_mut(&1) {
            post.lost = whole;
        }
    }

    /// Emits the events for the differences between two rosters.
    pub(super) fn tell_members(&mut self, before: &Roster, after: &Roster) {
        let me = self.id();
        let others = |roster: &Roster| {
            let seats = roster.iter().map(|(_, seat)| seat.contact.clone());
            seats.filter(|contact| contact.id != me).collect::<Vec<_>>()
        };
        let ids = |roster: &Roster| {
            let ids = roster.iter().map(|(_, seat)| seat.id());
            ids.collect::<BTreeSet<NodeId>>()
        };
        let (had, has) = (ids(before), ids(after));
        for contact in others(after) {
            if !had.contains(&contact.id) {
                self.tell(Event::MemberUp(contact));
            }
        }
        for contact in others(before) {
            if !has.contains(&contact.id) {
                self.tell(Event::MemberDown(contact.id));
            }
        }
    }
}
