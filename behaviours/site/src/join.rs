//! Joining: how a node with local sinks is taken into the tree by its root, and how it leaves.

use std::time::Duration;

use opus_apps::{KNOB_MILLI_DEFAULT, Kind};
use opus_core::{Contact, Lane, NodeId, Offence, OverlayId, Time};
use rand::RngExt;

use crate::{
    command::{Event, MemberState, Role},
    machine::{Interest, Name, Site},
    membership::Phase,
    plans::Service,
    sync::jitter,
    uplink::{Share, Uplink},
    wire::{Message, ROWS_MAX, RootNote, SAMPLE_MAX, Why},
};

/// What a root says to whom it takes in.
#[derive(Debug)]
pub(crate) struct Welcome {
    /// Of the join that it answers.
    pub(crate) generation: u64,
    pub(crate) epoch: u64,
    pub(crate) key: [u8; 32],
    pub(crate) members: Vec<Contact>,
    pub(crate) rate: Option<opus_overlay::Rate>,
}

/// A node that asks to be taken in; see [`Message::Join`].
#[derive(Debug)]
pub(crate) struct Joiner {
    pub(crate) role: Role,
    pub(crate) contact: Contact,
    pub(crate) generation: u64,
    pub(crate) uplink: Option<Uplink>,
    pub(crate) stranded: bool,
}

/// A root that leaves more joins unanswered may be dead: a sender asks whether it is, and takes its
/// place then.
const UNANSWERED: u32 = 2;

/// Doublings of the wait between two joins: beyond, the longest wait holds anyway.
const DOUBLINGS_MAX: u32 = 16;

impl Site {
    /// Brings a membership that is not the root in line with the known root note.
    pub(crate) fn follow(&mut self, now: Time, overlay: OverlayId) {
        let me = self.me.id;
        let Some(membership) = self.memberships.get(&overlay).filter(|m| !m.is_rooted()) else {
            return;
        };
        if membership.lending.is_on() {
            self.follow_as_helper(now, overlay);
            return;
        }
        let is_member = !membership.sinks.is_empty() || membership.sender.is_some();
        let (follows, sinks) = (membership.follows(me), is_member);
        let note = self
            .directory
            .root(overlay)
            .filter(|note| !note.gone && note.root.id != me)
            .cloned();
        match note {
            Some(note) if sinks && follows != Some((note.root.id, note.epoch)) => {
                self.stop_joining(overlay);
                self.membership(overlay).phase = Phase::Joining {
                    root: note.root,
                    epoch: note.epoch,
                    tries: 0,
                };
                self.ask_root(now, overlay);
            }
            Some(_) => {}
            None => {
                self.stop_joining(overlay);
                self.leave_tree(now, overlay);
                self.membership(overlay).phase = Phase::Waiting;
                self.succeed(now, overlay);
            }
        }
    }

    /// Asks the root to take us in; again after a wait that doubles.
    pub(crate) fn ask_root(&mut self, now: Time, overlay: OverlayId) {
        let note = self.directory.root(overlay).map(|note| note.root.clone());
        let unit = self.rng.random();
        let (min, max) = (self.config.join_retry_min, self.config.join_retry_max);
        let membership = self.membership(overlay);
        let Phase::Joining { root, tries, .. } = &mut membership.phase else {
            return;
        };
        // A newer address of the same root does not change its epoch.
        if let Some(newer) = note.filter(|newer| newer.id == root.id) {
            *root = newer;
        }
        let wait = backoff(min, max, *tries);
        *tries = tries.saturating_add(1);
        let root = root.clone();
        let is_unanswered = *tries > UNANSWERED && !membership.has_overridden(now, root.id);
        self.timers
            .set(Name::Join(overlay), now + jitter(wait, unit));
        self.want(&root, overlay, Interest::Join);
        if self.is_connected(root.id) {
            self.send_join(root.id, overlay);
        }
        if is_unanswered {
            self.succeed(now, overlay);
        }
    }

    pub(crate) fn send_join(&mut self, root: NodeId, overlay: OverlayId) {
        let generation = self.fresh_generation();
        self.send_join_as(root, overlay, generation);
    }

    pub(crate) fn send_join_as(&mut self, root: NodeId, overlay: OverlayId, generation: u64) {
        let (uplink, stranded) = self.uplink_for_join(overlay);
        let membership = self.membership(overlay);
        membership.generation = generation;
        let role = membership.role();
        let join = Message::Join {
            overlay,
            role,
            contact: self.me.clone(),
            generation,
            uplink,
            stranded,
        };
        self.send(root, Lane::Control, join);
    }

    /// Generations rise over restarts and over attachments to the tree.
    pub(crate) fn fresh_generation(&mut self) -> u64 {
        self.counter += 1;
        (self.boots << 32) | self.counter
    }

    pub(crate) fn continue_joins(&mut self, peer: NodeId) {
        let joining: Vec<OverlayId> = self
            .memberships
            .iter()
            .filter(|(_, membership)| match &membership.phase {
                Phase::Joining { root, .. } => root.id == peer,
                Phase::Waiting | Phase::Member { .. } | Phase::Rooted { .. } => false,
            })
            .map(|(&overlay, _)| overlay)
            .collect();
        for overlay in joining {
            self.send_join(peer, overlay);
        }
    }

    /// A join is repeated by its timer; a claim against an unreachable root is won.
    pub(crate) fn on_dial_failed(&mut self, now: Time, peer: NodeId) {
        for overlay in self.claims_against(peer) {
            self.settle_claim(now, overlay, false);
        }
    }

    /// Loses the interest in the root as far as joining goes.
    pub(crate) fn stop_joining(&mut self, overlay: OverlayId) {
        self.timers.clear(Name::Join(overlay));
        if let Some(Phase::Joining { root, .. }) = self.memberships.get(&overlay).map(|m| &m.phase)
        {
            let root = root.id;
            self.unwant(root, overlay, Interest::Join);
        }
    }

    /// A node wants to be a member of an overlay that we root, or that it thinks we root.
    pub(crate) fn on_join(&mut self, now: Time, from: NodeId, overlay: OverlayId, joiner: Joiner) {
        if joiner.contact.id != from {
            self.penalise(from, Offence::Forged);
            return;
        }
        match self.take_in(now, overlay, joiner) {
            Ok(welcome) => {
                self.send(from, Lane::Control, welcome);
                self.on_carrier_back(now, from);
            }
            Err(why) => {
                let root = self.directory.root(overlay).cloned();
                self.send(from, Lane::Control, Message::Refuse { overlay, why, root });
            }
        }
    }

    fn take_in(&mut self, now: Time, overlay: OverlayId, joiner: Joiner) -> Result<Message, Why> {
        let (role, generation) = (joiner.role, joiner.generation);
        let single = self
            .spec(overlay)
            .is_some_and(|spec| spec.kind == Kind::Unicast);
        let membership = self.memberships.get_mut(&overlay).ok_or(Why::NotRoot)?;
        let (Phase::Rooted { epoch, .. }, Some((key, _))) = (&membership.phase, membership.carried)
        else {
            return Err(Why::NotRoot);
        };
        let (id, epoch) = (joiner.contact.id, *epoch);
        if single && membership.roster.iter().any(|(other, _)| other != id) {
            return Err(Why::Taken);
        }
        let entered = membership
            .roster
            .enter(joiner.contact, role, generation, now);
        let changed = entered.ok_or(Why::Full)?;
        (membership.roster).note_uplink(now, id, joiner.uplink, joiner.stranded);
        if single {
            // The one place is taken: who had it before comes back by joining only.
            membership.roster.forget_missing();
        }
        let mut members = membership.roster.sample(id, &mut self.rng);
        let helpers: Vec<Contact> = membership.helpers().cloned().collect();
        // First, since a newcomer behind a router may reach nobody else.
        members.splice(0..0, helpers);
        members.truncate(SAMPLE_MAX);
        self.seek_root_helper(overlay);
        if changed {
            self.announce_member(overlay, id, role, MemberState::Joining);
        }
        // Also one who was joining already may have begun or ceased to send.
        self.list_senders(overlay);
        self.on_member_uplink(now, overlay);
        let membership = self.membership(overlay);
        let rate = membership.share.rate;
        if let Some(rate) = rate {
            // The newcomer would dial these in vain.
            members.retain(|it| !membership.roster.is_leaf(it.id, rate.bytes_per_s.into()));
        }
        Ok(Message::Welcome {
            overlay,
            generation,
            epoch,
            key: key.into(),
            members,
            rate,
        })
    }

    pub(crate) fn on_welcome(
        &mut self,
        now: Time,
        from: NodeId,
        overlay: OverlayId,
        welcome: Welcome,
    ) {
        let Some(membership) = self.memberships.get(&overlay) else {
            return;
        };
        let Phase::Joining { root, .. } = &membership.phase else {
            self.on_welcome_again(from, overlay, welcome.rate);
            return;
        };
        // One that answers a join in another role leaves the newer join unanswered.
        if root.id != from || welcome.generation < membership.role_since {
            return;
        }
        let Welcome {
            epoch,
            key,
            members,
            rate,
            ..
        } = welcome;
        let root = root.clone();
        if self.has_many(overlay) {
            // It lives, whatever became of our question.
            self.drop_claim(overlay);
        }
        self.stop_joining(overlay);
        self.membership(overlay).phase = Phase::Member {
            root: root.clone(),
            epoch,
        };
        self.membership(overlay).share.rate = rate;
        self.carry(overlay, key, from);
        self.enter_tree(now, overlay, &root);
        self.remember_members(overlay, &members);
        self.introduce(overlay, members, false);
        // While the root was away, the time between two requests has grown.
        self.end_need(overlay);
        self.review_need(now, overlay);
        // The root may have restarted under a standing tree: it hears of us again at once.
        if self.membership(overlay).edges.parent.is_some() {
            self.report_self_soon(now, overlay);
        }
    }

    pub(crate) fn on_refuse(
        &mut self,
        now: Time,
        from: NodeId,
        overlay: OverlayId,
        why: Why,
        root: Option<RootNote>,
    ) {
        let Some(Phase::Joining { root: asked, .. }) =
            self.memberships.get(&overlay).map(|m| &m.phase)
        else {
            return;
        };
        if asked.id != from {
            return;
        }
        match why {
            // The timer asks again; a note that is news leads elsewhere.
            Why::NotRoot => {
                if let Some(note) = root.filter(|note| note.overlay == overlay) {
                    self.on_note(now, Some(from), &note);
                }
            }
            Why::Full => {
                let why = "the root has as many members as it may";
                let role = (!self.has_many(overlay)).then_some(Role::Sink);
                self.end_all(now, overlay, role, why);
            }
            Why::Taken => {
                let why = "this unicast application has a sink already";
                self.end_all(now, overlay, Some(Role::Sink), why);
            }
        }
    }

    /// Makes the relay carry the overlay under this key, for the source at `root`.
    pub(crate) fn carry(&mut self, overlay: OverlayId, key: [u8; 32], root: NodeId) {
        let Some(class) = self.spec(overlay).map(opus_apps::Spec::class) else {
            return;
        };
        let membership = self.membership(overlay);
        let before = membership.carried.replace((key, class));
        let sinks: Vec<u32> = membership.sinks.iter().copied().collect();
        // A key can change under what is carried, a class cannot.
        let kept = before.is_some_and(|(_, before)| before == class);
        if before.is_some() && !kept {
            self.emit(Event::Relay(opus_relay::Command::Close { overlay }));
        }
        if before != Some((key, class)) {
            self.emit(Event::Relay(opus_relay::Command::Open {
                overlay,
                class,
                key,
            }));
        }
        if self.has_many(overlay) {
            self.carry_senders(overlay);
        } else if root != self.me.id {
            let source = root;
            self.emit(Event::Relay(opus_relay::Command::Root { overlay, source }));
        }
        if !kept {
            self.carry_edges(overlay);
            for att in sinks {
                self.carry_sink(att, overlay);
            }
        }
    }

    /// The newest spec promises another class: what is carried in the old one is opened anew.
    pub(crate) fn reopen(&mut self, now: Time, overlay: OverlayId) {
        self.end_duty(overlay);
        let Some(membership) = self.memberships.get(&overlay) else {
            return;
        };
        let (sender, source) = (membership.sender, membership.source);
        let root = membership.follows(self.me.id);
        let (Some((key, _)), Some((root, _))) = (membership.carried, root) else {
            return;
        };
        self.disband(overlay);
        self.carry(overlay, key, root);
        if source.is_some() {
            self.carry_source(overlay);
        }
        self.list_senders(overlay);
        if let Some(att) = sender.filter(|_| !self.has_many(overlay)) {
            self.end_attachment(now, att, "the application takes one source");
        }
    }

    /// Tells the relay of a local sink, which continues where its program said if the source is
    /// the same.
    pub(crate) fn carry_sink(&mut self, att: u32, overlay: OverlayId) {
        let me = self.me.id;
        let root = self.membership(overlay).follows(me).map(|(root, _)| root);
        let resume = self
            .attachments
            .get(&att)
            .and_then(|attachment| attachment.resume)
            .filter(|&(source, _)| Some(source) == root)
            .map(|(_, seq)| seq);
        self.emit(Event::Relay(opus_relay::Command::Sink {
            overlay,
            att,
            resume,
        }));
    }

    /// Makes the overlay machine a member, or points it to another root.
    pub(crate) fn enter_tree(&mut self, now: Time, overlay: OverlayId, root: &Contact) {
        let id = self.fresh_id();
        let kind = edges_of(self.spec(overlay));
        let cap = self.config.cap;
        let me = self.me.id;
        let membership = self.membership(overlay);
        let before = membership.told_root.replace(root.clone());
        // A member of another root's tree has that one's knob, which may be an older spec's.
        let succeeds = before.is_some() && root.id == me;
        let command = if before.is_none() {
            membership.join_id = id;
            opus_overlay::Command::Join {
                id,
                overlay,
                root: root.clone(),
                kind,
                cap,
            }
        } else {
            opus_overlay::Command::Reroot {
                overlay,
                root: root.clone(),
            }
        };
        self.emit(Event::Contact(root.clone()));
        // Before `Join`, whose first offer already carries the capacity.
        self.divide_uplink();
        self.emit(Event::Overlay(command));
        self.review_rate(now, overlay);
        if succeeds {
            // Where the network turns it, the knob stays until this root has looked itself.
            if let Some(knob_milli) = self.owned_knob(overlay) {
                self.turn_knob(overlay, knob_milli);
            }
        }
        self.plan_cell(now);
    }

    /// Leaves the tree but keeps the membership: its programs wait for the next root.
    pub(crate) fn leave_tree(&mut self, now: Time, overlay: OverlayId) {
        self.say_goodbye(overlay);
        self.disband(overlay);
        self.end_need(overlay);
        self.end_uplink_report(overlay);
        let membership = self.membership(overlay);
        membership.share = Share::default();
        membership.service = Service::default();
        if let Some(root) = membership.complains.take() {
            self.unwant(root, overlay, Interest::Complaint);
        }
        let id = self.fresh_id();
        let membership = self.membership(overlay);
        let told = membership.told_root.take().is_some();
        let carried = membership.carried.take().is_some();
        let edges = std::mem::take(&mut membership.edges);
        membership.pending = opus_core::BoundedMap::new(membership.pending.capacity());
        membership.below = opus_core::BoundedMap::new(membership.below.capacity());
        self.timers.clear(Name::Report(overlay));
        self.timers.clear(Name::Flush(overlay));
        if told {
            self.emit(Event::Overlay(opus_overlay::Command::Leave { id, overlay }));
            self.plan_cell(now);
        }
        if carried {
            self.emit(Event::Relay(opus_relay::Command::Close { overlay }));
        }
        self.unwatch_all(&edges);
    }

    /// Sends what waits to be reported, and that we are leaving, to the parent. The parent may be
    /// leaving too: then the root would hold frames for its branch, so it hears of us directly if
    /// it is connected.
    fn say_goodbye(&mut self, overlay: OverlayId) {
        let me = self.me.id;
        let membership = self.membership(overlay);
        let root = match &membership.phase {
            Phase::Member { root, .. } => Some(root.id),
            Phase::Waiting | Phase::Joining { .. } | Phase::Rooted { .. } => None,
        };
        let parent = membership.edges.parent;
        let farewell = crate::wire::Row {
            member: me,
            role: membership.role(),
            state: MemberState::Leaving,
            generation: membership.generation,
            place: None,
            missed: 0,
        };
        let senders = membership.senders.edition;
        let others = membership.pending.values().take(ROWS_MAX - 1).copied();
        let all = std::iter::once(farewell).chain(others).collect();
        let report = |rows| Message::Report {
            overlay,
            senders,
            rows,
        };
        if let Some(parent) = parent {
            self.send(parent, Lane::Control, report(all));
        }
        if let Some(root) = root.filter(|&root| Some(root) != parent && self.is_connected(root)) {
            self.send(root, Lane::Control, report(vec![farewell]));
        }
    }

    /// Leaves the overlay when no local program needs it and it is not rooted here.
    pub(crate) fn leave_if_unneeded(&mut self, now: Time, overlay: OverlayId) {
        let unneeded = self
            .memberships
            .get(&overlay)
            .is_some_and(|membership| !membership.is_needed() && !membership.is_rooted());
        if unneeded {
            self.stop_joining(overlay);
            self.leave_tree(now, overlay);
            self.memberships.remove(&overlay);
        } else {
            self.arm_sweep(now);
        }
    }
}

/// Which edges the overlay of an application needs; of one whose spec is not known yet, a tree's.
fn edges_of(spec: Option<&opus_apps::Spec>) -> opus_overlay::Kind {
    let alpha_milli = spec.map_or(KNOB_MILLI_DEFAULT, opus_apps::Spec::knob_milli);
    match spec.map(|spec| spec.kind) {
        Some(Kind::MultiSender | Kind::Service) => opus_overlay::Kind::Spanner {
            k_milli: alpha_milli,
        },
        Some(Kind::Multicast | Kind::Unicast) | None => opus_overlay::Kind::Last { alpha_milli },
    }
}

/// `min` doubled `tries` times, at most `max`.
pub(crate) fn backoff(min: Duration, max: Duration, tries: u32) -> Duration {
    min.saturating_mul(1 << tries.min(DOUBLINGS_MAX)).min(max)
}
