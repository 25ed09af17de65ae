//! Applications in which many send: each program that attaches as source is one of the senders.
//!
//! The first source's node roots the overlay, as in others. Further ones join it as members that
//! send. The root lists the senders (`senders.rs`); their frames go over the edges of the spanner.
//! A root whose own source has left stays for as long as it has members. When it dies, a sender
//! takes its place.
//!
//! Only timed applications: of the complete class one source is heard by all sinks, as elsewhere.
//!
//! Source: Opus 3.1, 3.4 (applications with many senders).

use std::time::Duration;

use opus_apps::Spec;
use opus_core::{Lane, NodeId, OverlayId, Time};

use crate::{
    command::Event,
    machine::{Name, Site},
    membership::{Membership, Phase},
    plans::is_demanding,
    root::SEQUENCE_SHIFT,
    wire::Message,
};

/// The senders of a dead root are heard for so long by its successor: the news of it is everywhere
/// by then, and who follows it has joined.
const INHERITS: Duration = Duration::from_secs(60);

/// Nobody takes the place of the same root again within this time, unless all ways to it are gone:
/// two roots of which one does not hear the other would take turns for ever.
const OVERRIDES: Duration = Duration::from_secs(600);

/// The loss of a root is told at most once in this time.
const LOST_AGAIN: Duration = Duration::from_secs(5);

impl Membership {
    /// Whether we took the place of `root` lately. If it is the root nevertheless, others reach it,
    /// and only we do not.
    pub(crate) fn has_overridden(&self, now: Time, root: NodeId) -> bool {
        let overrode = self.overrode;
        overrode.is_some_and(|(whom, at)| whom == root && now.since(at) < OVERRIDES)
    }
}

impl Site {
    pub(crate) fn has_many(&self, overlay: OverlayId) -> bool {
        self.spec(overlay).is_some_and(Spec::has_many)
    }

    /// A program wants to send where another node is the root already.
    pub(crate) fn attach_sender(&mut self, now: Time, att: u32, overlay: OverlayId) {
        self.report_attached(overlay, att);
        self.membership(overlay).sender = Some(att);
        self.rejoin(now, overlay);
    }

    /// The root is to hear whether we send; a member stays one meanwhile.
    fn rejoin(&mut self, now: Time, overlay: OverlayId) {
        let role_since = self.fresh_generation();
        let membership = self.membership(overlay);
        membership.role_since = role_since;
        match &membership.phase {
            Phase::Member { root, epoch } | Phase::Joining { root, epoch, .. } => {
                let (root, epoch) = (root.clone(), *epoch);
                let tries = 0;
                membership.phase = Phase::Joining { root, epoch, tries };
                self.ask_root(now, overlay);
            }
            Phase::Waiting | Phase::Rooted { .. } => self.follow(now, overlay),
        }
    }

    /// Our sender is gone.
    pub(crate) fn detach_sender(&mut self, now: Time, overlay: OverlayId) {
        self.membership(overlay).sender = None;
        self.emit(Event::Relay(opus_relay::Command::SourceGone { overlay }));
        if !self.membership(overlay).sinks.is_empty() {
            self.rejoin(now, overlay);
        }
    }

    /// Tells the relay over which edges frames go, and whose. Our own source begins when it is
    /// listed.
    pub(crate) fn carry_senders(&mut self, overlay: OverlayId) {
        let target = self.spec(overlay).map_or(0.0, |spec| spec.sla.reliability);
        let (me, boots) = (self.me.id, self.boots);
        let membership = self.membership(overlay);
        if membership.carried.is_none() {
            return;
        }
        // The tree holds all members together while the spanner forms; where it is the slower way,
        // the relay soon leaves it.
        let neighbours = membership.edges.neighbours().into_iter().collect();
        let senders = membership.senders.list.clone();
        let twice = membership.senders.twice || is_demanding(target);
        let sends = membership.sender.or(membership.source).is_some() && senders.contains(&me);
        let mesh = opus_relay::Command::Mesh {
            overlay,
            neighbours,
        };
        self.emit(Event::Relay(mesh));
        let senders = opus_relay::Command::Senders {
            overlay,
            senders,
            copies: if twice { 2 } else { 1 },
        };
        self.emit(Event::Relay(senders));
        if sends {
            let seq_first = (boots << SEQUENCE_SHIFT) | 1;
            let source = opus_relay::Command::Source { overlay, seq_first };
            self.emit(Event::Relay(source));
        }
    }

    /// No way leads to the root any more. A sender may take its place, here or below: with their
    /// parent those below have lost nothing, and would not notice.
    pub(crate) fn lose_root(&mut self, now: Time, overlay: OverlayId) {
        if !self.has_many(overlay) {
            return;
        }
        let Some(membership) = self.memberships.get_mut(&overlay) else {
            return;
        };
        // In a tree that changes the news could come round.
        let is_told = membership
            .lost_told
            .is_some_and(|told| now - told < LOST_AGAIN);
        if is_told || membership.is_rooted() {
            return;
        }
        membership.lost_told = Some(now);
        for child in membership.edges.children.clone() {
            self.send(child, Lane::Control, Message::Lost { overlay });
        }
        self.succeed(now, overlay);
    }

    pub(crate) fn on_lost(&mut self, now: Time, from: NodeId, overlay: OverlayId) {
        let membership = self.memberships.get(&overlay);
        if membership.is_some_and(|membership| membership.edges.parent == Some(from)) {
            self.lose_root(now, overlay);
        }
    }

    /// The root is gone: one of the senders takes its place.
    pub(crate) fn succeed(&mut self, now: Time, overlay: OverlayId) {
        let Some(membership) = self.memberships.get(&overlay) else {
            return;
        };
        let (Some(att), None) = (membership.sender, membership.claim) else {
            return;
        };
        match self.directory.root(overlay).cloned() {
            Some(note) if !note.gone && note.root.id != self.me.id => {
                self.start_claim(now, overlay, att, &note.root);
            }
            Some(_) | None => self.take_root(now, overlay, att),
        }
    }

    /// A member that becomes the root: the others go on meanwhile, under the key that they know.
    /// Gives that key. `None`: there is nothing to go on with.
    pub(crate) fn inherit(&mut self, now: Time, overlay: OverlayId) -> Option<[u8; 32]> {
        let (me, has_many) = (self.me.id, self.has_many(overlay));
        let membership = self.membership(overlay);
        let before = membership.follows(me).map(|(root, _)| root);
        let (key, _) = membership.carried.filter(|_| has_many)?;
        let mut list = membership.senders.list.clone();
        list.retain(|&id| Some(id) != before);
        membership.inherited = Some((now + INHERITS, list));
        Some(key)
    }

    /// Who sent before and has not joined by now is heard no more.
    pub(crate) fn end_inheritance(&mut self, now: Time, overlay: OverlayId) {
        let membership = self.membership(overlay);
        let is_over = |(until, _): &mut (Time, Vec<NodeId>)| *until <= now;
        if membership.inherited.take_if(is_over).is_some() {
            self.list_senders(overlay);
        }
    }

    /// Of two roots the lower goes on as a member that sends, over the edges that it has until the
    /// other one takes it in.
    pub(crate) fn yield_root(&mut self, now: Time, overlay: OverlayId) {
        self.timers.clear(Name::Drain(overlay));
        let membership = self.membership(overlay);
        membership.sender = membership.source.take();
        membership.phase = Phase::Waiting;
        self.follow(now, overlay);
    }

    /// Whether a root without a source has to stay for others.
    pub(crate) fn holds_for_others(&self, overlay: OverlayId) -> bool {
        let me = self.me.id;
        let membership = self.memberships.get(&overlay);
        let others = membership.is_some_and(|m| m.roster.iter().any(|(id, _)| id != me));
        others && self.has_many(overlay) && !self.draining && self.carries(overlay)
    }
}
