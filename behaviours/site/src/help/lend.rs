//! This node as a helper: overlays that it forwards without a program of its own.
//!
//! A helper has a lease of one minute. It renews the lease while other members depend on it, and
//! leaves the overlay when the lease ends. The root does not list it: a helper is in the tree, but
//! never joins as a sink, so released roots accept it too.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{NodeId, OverlayId, Time};

use super::{Call, Command, Why};
use crate::{
    command,
    lending::Restraint,
    machine::Site,
    membership::{Membership, Phase},
    wire::RootNote,
};

/// Time for which a helper stays without a child.
const LEASE: Duration = Duration::from_secs(60);
/// Time for which a slot is kept for the peer that was promised one.
const PROMISE: Duration = Duration::from_secs(10);
/// Time that a helper has to find its own place in the tree, at first and whenever it loses it.
const ATTACH: Duration = Duration::from_secs(20);

/// State of this node as a helper of one overlay.
#[derive(Debug, Default)]
pub(crate) struct Lending {
    /// End of the lease, while this node is a member only as a helper.
    until: Option<Time>,
    /// Since when this node has had no parent.
    lost_since: Option<Time>,
    /// Peers whose answer waits until this node has a parent, and when they asked. Together with
    /// the promises and the children at most as many as the overlay has slots. Overflow: refused
    /// as full.
    waiting: BTreeMap<NodeId, Time>,
    /// Peers for which a slot is kept, and until when.
    promised: BTreeMap<NodeId, Time>,
}

impl Lending {
    /// Whether this node is a member only as a helper.
    pub(crate) const fn is_on(&self) -> bool {
        self.until.is_some()
    }
}

impl Membership {
    /// Slots that are taken or promised.
    fn slots_taken(&self) -> usize {
        let children = &self.edges.children;
        let awaited = self
            .lending
            .promised
            .keys()
            .chain(self.lending.waiting.keys());
        children.len() + awaited.filter(|peer| !children.contains(peer)).count()
    }
}

impl Site {
    /// A peer asks this node to forward an overlay.
    pub(super) fn on_asked(&mut self, now: Time, from: NodeId, call: &Call, overlays_max: usize) {
        let overlay = call.overlay;
        if let Err(why) = self.lend(now, from, call, overlays_max) {
            self.answer_call(from, overlay, Some(why));
            return;
        }
        self.membership(overlay).lending.waiting.insert(from, now);
        self.answer_waiting(now, overlay);
    }

    /// Joins the overlay as a helper, unless this node is in it already. Errors: it is not.
    fn lend(
        &mut self,
        now: Time,
        from: NodeId,
        call: &Call,
        overlays_max: usize,
    ) -> Result<(), Why> {
        let overlay = call.overlay;
        if self.draining {
            return Err(Why::Draining);
        }
        if self.spec(overlay).is_none_or(|spec| spec.retired) {
            return Err(Why::Unknown);
        }
        if !self.feeds_own_tree(overlay) {
            if self.lending.restraint != Restraint::None {
                return Err(Why::Busy);
            }
            if !self.carries(overlay) {
                return Err(Why::Private);
            }
        }
        let known = self.directory.root(overlay).map_or(0, |note| note.epoch);
        if call.epoch > known {
            let note = RootNote {
                overlay,
                root: call.root.clone(),
                epoch: call.epoch,
                gone: false,
                revision: 0,
            };
            self.on_note(now, Some(from), &note);
        }
        let note = self.directory.root(overlay).filter(|note| !note.gone);
        let root = note.map(|note| note.root.clone());
        let root = root.filter(|root| root.id == call.root.id);
        let root = root.ok_or(Why::OtherRoot)?;
        if let Some(membership) = self.memberships.get(&overlay) {
            let slots = usize::from(membership.share.cap(self.config.cap));
            // The root itself needs no slot.
            let has_room = from == root.id || membership.slots_taken() < slots;
            return has_room.then_some(()).ok_or(Why::Full);
        }
        let helped = self.memberships.values().filter(|m| m.lending.is_on());
        if helped.count() >= overlays_max {
            return Err(Why::Busy);
        }
        let app = self
            .directory
            .get(overlay)
            .map(|known| known.app.app.clone());
        let mut membership = Membership::new(app.ok_or(Why::Unknown)?, self.config.members_max);
        membership.phase = Phase::Member {
            root: root.clone(),
            epoch: call.epoch,
        };
        membership.lending.until = Some(now + LEASE);
        let entered = self.memberships.insert(overlay, membership);
        entered.map_err(|_| Why::Busy)?;
        self.lend_overlay(overlay, true);
        self.carry(overlay, call.key.into_array(), root.id);
        self.enter_tree(now, overlay, &root);
        self.introduce(overlay, call.members.clone(), false);
        self.tell_of(overlay, "info", "is forwarded here for others");
        self.arm_sweep(now);
        Ok(())
    }

    fn lend_overlay(&mut self, overlay: OverlayId, lends: bool) {
        let lend = opus_overlay::Command::Lend { overlay, lends };
        self.emit(command::Event::Overlay(lend));
    }

    fn answer_call(&mut self, to: NodeId, overlay: OverlayId, refusal: Option<Why>) {
        let answer = Command::Answer {
            to,
            overlay,
            refusal,
        };
        self.emit(command::Event::Help(answer));
    }

    /// Agrees to help the peers that wait, once this node has a place in the tree.
    pub(crate) fn answer_waiting(&mut self, now: Time, overlay: OverlayId) {
        let Some(membership) = self.memberships.get_mut(&overlay) else {
            return;
        };
        if !membership.is_attached() {
            return;
        }
        let waiting = std::mem::take(&mut membership.lending.waiting);
        let root = membership.edges.path.last().copied();
        let root = root.or(membership.edges.parent);
        for &peer in waiting.keys().filter(|&&peer| Some(peer) != root) {
            membership.lending.promised.insert(peer, now + PROMISE);
        }
        for peer in waiting.into_keys() {
            self.answer_call(peer, overlay, None);
        }
    }

    /// Renews the lease while members depend on this node, and leaves the overlay at its end. Also
    /// leaves if it has lost the root: its members look for another helper then.
    pub(crate) fn review_lending(&mut self, now: Time, overlay: OverlayId) {
        let Some(membership) = self.memberships.get_mut(&overlay) else {
            return;
        };
        let has_parent = membership.is_attached();
        let lending = &mut membership.lending;
        lending.promised.retain(|_, until| *until > now);
        if has_parent || !lending.is_on() {
            lending.lost_since = None;
        } else {
            lending.lost_since.get_or_insert(now);
        }
        let is_lost = lending
            .lost_since
            .is_some_and(|since| now.since(since) >= ATTACH);
        let late = lending.waiting.iter();
        let late = late.filter(|(_, since)| is_lost || now.since(**since) >= ATTACH);
        let late: Vec<NodeId> = late.map(|(&peer, _)| peer).collect();
        lending.waiting.retain(|peer, _| !late.contains(peer));
        let is_used = !(membership.edges.children.is_empty()
            && lending.waiting.is_empty()
            && lending.promised.is_empty());
        if is_used && lending.is_on() {
            lending.until = Some(now + LEASE);
        }
        let is_over = is_lost || lending.until.is_some_and(|until| until <= now);
        for peer in late {
            self.answer_call(peer, overlay, Some(Why::NoWay));
        }
        if is_over {
            self.end_lending(now, overlay);
        }
    }

    /// Leaves an overlay that this node only forwards for others.
    pub(crate) fn end_lending(&mut self, now: Time, overlay: OverlayId) {
        if self.stop_lending(overlay) {
            self.leave_if_unneeded(now, overlay);
        }
    }

    /// A local program attaches to the overlay: this node asks the root to be taken in. Meanwhile
    /// it goes on to forward.
    pub(crate) fn join_as_helper(&mut self, overlay: OverlayId) {
        if self.stop_lending(overlay) {
            self.membership(overlay).phase = Phase::Waiting;
        }
    }

    /// Whether this node was a helper until now.
    fn stop_lending(&mut self, overlay: OverlayId) -> bool {
        let membership = self.memberships.get_mut(&overlay);
        let was_on = membership.is_some_and(|m| m.lending.until.take().is_some());
        if was_on {
            self.lend_overlay(overlay, false);
        }
        was_on
    }

    /// The root note of an overlay that this node helps has changed. Under another root the key is
    /// another: its members ask again.
    pub(crate) fn follow_as_helper(&mut self, now: Time, overlay: OverlayId) {
        let note = self
            .directory
            .root(overlay)
            .filter(|note| !note.gone)
            .cloned();
        let membership = self.membership(overlay);
        let Phase::Member { root, epoch } = &mut membership.phase else {
            return;
        };
        match note.filter(|note| note.root.id == root.id) {
            Some(note) if note.epoch != *epoch || note.root != *root => {
                (*root, *epoch) = (note.root.clone(), note.epoch);
                // It has restarted or has another address: the search for it starts at once.
                self.enter_tree(now, overlay, &note.root);
            }
            Some(_) => {}
            None => self.end_lending(now, overlay),
        }
    }
}
