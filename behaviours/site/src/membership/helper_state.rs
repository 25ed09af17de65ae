//! State of a member's search for a helper, and of this node's own lease as a helper.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use opus_core::{Contact, NodeId, OverlayId, Time};

use crate::{
    command::Event,
    ctx::Ctx,
    help::{self, HelpRequest, MEMBERS_MAX},
    timer::Timer,
};

/// Maximum number of helpers that a root passes to newcomers. Overflow: the oldest is dropped.
const HELPERS_MAX: usize = 4;
/// Time for which a helper stays without a child.
const LEASE: Duration = Duration::from_secs(60);
/// Time for which a child slot is reserved for a peer that was promised one.
const RESERVATION: Duration = Duration::from_secs(10);
/// Time that a helper has to find a parent, initially and after each loss.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(20);

/// The search for a helper in one overlay.
#[derive(Debug, Default)]
pub(super) struct HelperSearch {
    /// Requests since this node last had a parent.
    requests: u32,
    /// At a member: contacts from the root's welcome, for the helper. At most [`MEMBERS_MAX`].
    members: Vec<Contact>,
    /// At the root: helpers that agreed, at most [`HELPERS_MAX`].
    helpers: Vec<Contact>,
}

impl HelperSearch {
    pub(super) fn request(&mut self, ctx: &mut Ctx, call: HelpRequest) {
        self.requests = self.requests.saturating_add(1);
        ctx.emit(Event::Help(help::Command::Search(Box::new(call))));
    }

    pub(super) fn stop(&mut self, ctx: &mut Ctx, overlay: OverlayId) {
        ctx.timers.clear(Timer::Help(overlay));
        if std::mem::take(&mut self.requests) > 0 {
            ctx.emit(Event::Help(help::Command::Stop(overlay)));
        }
    }

    pub(super) fn set_members(&mut self, members: &[Contact]) {
        self.members = members.iter().take(MEMBERS_MAX).cloned().collect();
    }

    pub(super) fn add_helper(&mut self, helper: Contact) {
        self.helpers.retain(|known| known.id != helper.id);
        if self.helpers.len() >= HELPERS_MAX {
            self.helpers.remove(0);
        }
        self.helpers.push(helper);
    }

    pub(super) const fn requests(&self) -> u32 {
        self.requests
    }

    pub(super) fn members(&self) -> &[Contact] {
        &self.members
    }

    /// Returns the helpers that are among the root's `children`.
    pub(super) fn helpers_among(&self, children: &[NodeId]) -> impl Iterator<Item = &Contact> {
        self.helpers
            .iter()
            .filter(|helper| children.contains(&helper.id))
    }
}

/// This node's commitments to the peers that asked it for help in one overlay.
#[derive(Debug, Default)]
pub(super) struct HelperLease {
    /// End of the lease, while this node is in the overlay only as a helper.
    until: Option<Time>,
    /// When this node last lost its parent, while it has none.
    orphaned_at: Option<Time>,
    /// Requests that wait until this node has a parent, with their arrival times. They share the
    /// child slots with reservations and children. Overflow: refused as full.
    waiting: BTreeMap<NodeId, Time>,
    /// Reserved child slots, with their expiry times.
    reserved: BTreeMap<NodeId, Time>,
    /// Present and expected children that need no slot. The uplink bounds their number.
    guests: BTreeSet<NodeId>,
}

impl HelperLease {
    pub(super) fn renew(&mut self, now: Time) {
        self.until = Some(now + LEASE);
    }

    /// Ends the lease. Returns whether it was active.
    pub(super) fn end(&mut self) -> bool {
        self.until.take().is_some()
    }

    pub(super) fn enqueue(&mut self, now: Time, peer: NodeId) {
        self.waiting.insert(peer, now);
    }

    /// Accepts and returns all waiting peers, and reserves a child slot for each except the root.
    pub(super) fn accept_waiting(&mut self, now: Time, root: Option<NodeId>) -> Vec<NodeId> {
        let peers: Vec<NodeId> = std::mem::take(&mut self.waiting).into_keys().collect();
        for &peer in peers.iter().filter(|&&peer| Some(peer) != root) {
            self.reserved.insert(peer, now + RESERVATION);
        }
        peers
    }

    /// Expires reservations and requests, and renews the lease while other members depend on it.
    ///
    /// Returns the peers whose requests timed out, and whether the lease is over.
    pub(super) fn review(
        &mut self,
        now: Time,
        is_attached: bool,
        has_children: bool,
    ) -> (Vec<NodeId>, bool) {
        self.reserved.retain(|_, until| *until > now);
        if is_attached || !self.is_active() {
            self.orphaned_at = None;
        } else {
            self.orphaned_at.get_or_insert(now);
        }
        let has_timed_out = |since: Time| now.since(since) >= ATTACH_TIMEOUT;
        let is_cut_off = self.orphaned_at.is_some_and(has_timed_out);
        let late = self
            .waiting
            .iter()
            .filter(|(_, since)| is_cut_off || has_timed_out(**since));
        let late: Vec<NodeId> = late.map(|(&peer, _)| peer).collect();
        self.waiting.retain(|peer, _| !late.contains(peer));
        let is_used = has_children || !self.waiting.is_empty() || !self.reserved.is_empty();
        if is_used && self.is_active() {
            self.renew(now);
        }
        let is_over = is_cut_off || self.until.is_some_and(|until| until <= now);
        (late, is_over)
    }

    pub(super) fn add_guest(&mut self, peer: NodeId) {
        self.guests.insert(peer);
    }

    /// Forgets the guests that have left or never came. Returns whether there were any.
    pub(super) fn expire_guests(&mut self, children: &[NodeId]) -> bool {
        let before = self.guests.len();
        self.guests.retain(|guest| {
            children.contains(guest)
                || self.reserved.contains_key(guest)
                || self.waiting.contains_key(guest)
        });
        self.guests.len() < before
    }

    pub(super) fn guests(&self) -> impl Iterator<Item = NodeId> {
        self.guests.iter().copied()
    }

    pub(super) const fn is_active(&self) -> bool {
        self.until.is_some()
    }

    /// Returns the number of child slots that are occupied, reserved or requested.
    pub(super) fn slots_taken(&self, children: &[NodeId]) -> usize {
        let expected = self.reserved.keys().chain(self.waiting.keys());
        children.len() + expected.filter(|peer| !children.contains(peer)).count()
    }
}
