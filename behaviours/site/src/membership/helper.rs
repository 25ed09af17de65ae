//! Requesting a [helper](crate::help), and acting as one.
//!
//! A member without a parent needs a helper, and so does a root that is not publicly reachable.
//!
//! A helper holds a lease of one minute. It renews the lease while other members depend on it, and
//! leaves the overlay when the lease ends. A helper is in the tree but never sends a join, so the
//! root does not list it.

use std::time::Duration;

use opus_core::{Backoff, Contact, NodeId, OverlayId, Time};

use super::{Membership, Phase};
use crate::{
    command::Event,
    ctx::Ctx,
    help::{self, HelpRequest, MEMBERS_MAX},
    timer::Timer,
};

/// Time without a parent before a member requests a helper. By then its parent search has tried the
/// root and several members.
const REQUEST_DELAY: Duration = Duration::from_secs(5);

/// The same for the first request of a member behind a router, whose first punches are over by
/// then.
const REQUEST_DELAY_AT_HOME: Duration = Duration::from_secs(3);
/// The same for a former child of the root, which has tried its siblings by then.
const REQUEST_DELAY_BELOW_ROOT: Duration = Duration::from_secs(1);

/// Maximum delay between two requests of a member.
const REQUEST_DELAY_MAX: Duration = Duration::from_secs(60);

impl Membership {
    /// Keeps some members from the root's welcome, for a future helper to attach to.
    pub(crate) fn remember_members(&mut self, members: &[Contact]) {
        self.helper_search.set_members(members);
    }

    /// Schedules a request for a helper while this member lacks a parent, and stops the search
    /// otherwise.
    pub(crate) fn review_helper_search(&mut self, ctx: &mut Ctx, now: Time) {
        if self.is_rooted() {
            return;
        }
        let timer = Timer::Help(self.overlay);
        if !self.lacks_parent() {
            self.helper_search.stop(ctx, self.overlay);
        } else if ctx.timers.get(timer).is_none() {
            let delay = if ctx.me.is_behind_router() {
                REQUEST_DELAY_AT_HOME
            } else {
                REQUEST_DELAY
            };
            ctx.timers.set(timer, now + delay);
        }
    }

    /// Shortens the wait of a timed overlay after the edge to the root has ended. If that path is
    /// dead, a single receiver has no other parent to find.
    pub(crate) fn hasten_helper_search(&self, ctx: &mut Ctx, now: Time) {
        if self.lacks_parent() && ctx.directory.is_timed(self.overlay) {
            ctx.timers
                .set_earliest(Timer::Help(self.overlay), now + REQUEST_DELAY_BELOW_ROOT);
        }
    }

    /// Restarts the search without its backoff, which grew while the root was unreachable.
    pub(crate) fn restart_helper_search(&mut self, ctx: &mut Ctx, now: Time) {
        self.helper_search.stop(ctx, self.overlay);
        self.review_helper_search(ctx, now);
    }

    /// Requests a helper if this member still lacks a parent, and schedules the next request.
    pub(crate) fn on_help_timer(&mut self, ctx: &mut Ctx, now: Time) {
        if !self.lacks_parent() {
            return;
        }
        let delay =
            Backoff::new(REQUEST_DELAY, REQUEST_DELAY_MAX).nth(self.helper_search.requests());
        self.request_helper(ctx);
        ctx.timers.set(Timer::Help(self.overlay), now + delay);
    }

    /// At the root: requests a helper unless one is in the tree. A public node ignores the request.
    pub(crate) fn request_root_helper(&mut self, ctx: &mut Ctx) {
        let has_helper = self
            .helper_search
            .helpers_among(&self.edges.children)
            .next()
            .is_some();
        if self.is_rooted() && !has_helper {
            self.request_helper(ctx);
        }
    }

    fn request_helper(&mut self, ctx: &mut Ctx) {
        let Some(key) = self.key() else {
            return;
        };
        let (root, epoch, members) = match &self.phase {
            Phase::Rooted { epoch, .. } => {
                let members = self
                    .root
                    .roster
                    .iter()
                    .map(|(_, member)| member.contact.clone());
                (ctx.me.clone(), *epoch, members.take(MEMBERS_MAX).collect())
            }
            Phase::Member { root, epoch } => {
                (root.clone(), *epoch, self.helper_search.members().to_vec())
            }
            Phase::Waiting | Phase::Joining { .. } => return,
        };
        let call = HelpRequest {
            overlay: self.overlay,
            root,
            epoch,
            key: key.into(),
            members,
            is_dialable: !ctx.me.is_behind_router(),
        };
        self.helper_search.request(ctx, call);
    }

    /// Handles a helper's agreement. A member tries it as a parent, and a root keeps it for
    /// newcomers.
    pub(crate) fn on_helper_found(&mut self, ctx: &mut Ctx, now: Time, helper: Contact) {
        let overlay = self.overlay;
        if self.is_rooted() {
            self.helper_search.add_helper(helper);
            self.helper_search.stop(ctx, overlay);
        } else if self.lacks_parent() {
            // Another request follows unless the helper has become the parent by then.
            ctx.timers.set(Timer::Help(overlay), now + REQUEST_DELAY);
            ctx.emit(Event::Contact(helper.clone()));
            ctx.overlay(opus_overlay::Command::Try {
                overlay,
                parent: helper,
            });
        }
    }

    /// Returns whether this node is an admitted member without a parent.
    fn lacks_parent(&self) -> bool {
        self.admitted_by().is_some() && self.edges.parent.is_none() && !self.is_helper()
    }

    /// Initialises a new membership as a helper under `root`.
    pub(crate) fn start_helping(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        root: &Contact,
        call: &HelpRequest,
    ) {
        // The root may have announced a later epoch, and only its lists of that epoch will come.
        let known = ctx.directory.root(self.overlay);
        self.phase = Phase::Member {
            root: root.clone(),
            epoch: known.map_or(call.epoch, |it| it.epoch),
        };
        self.helper_lease.renew(now);
        ctx.overlay(opus_overlay::Command::Lend {
            overlay: self.overlay,
            lends: true,
        });
        self.open_relay(ctx, call.key.into_array(), root.id);
    }

    /// Ends the helper role. Returns whether this node had it.
    pub(crate) fn stop_helping(&mut self, ctx: &mut Ctx) -> bool {
        let was_helper = self.helper_lease.end();
        if was_helper {
            ctx.overlay(opus_overlay::Command::Lend {
                overlay: self.overlay,
                lends: false,
            });
        }
        was_helper
    }

    /// Returns whether a child slot is free for a further peer that asks for help.
    pub(crate) fn has_free_child_slot(&self, ctx: &Ctx) -> bool {
        let slots = usize::from(self.share.cap(ctx.config.cap));
        self.helper_lease.slots_taken(&self.edges.children) < slots
    }

    /// Returns whether `peer` may become a child beyond the slots, because it is behind a router.
    pub(crate) fn has_room_for_guest(&self, peer: NodeId, call: &HelpRequest) -> bool {
        let others = self.helper_lease.guests().filter(|&guest| guest != peer);
        !call.is_dialable && peer != call.root.id && others.count() < self.share.guests_max.into()
    }

    pub(crate) fn guests(&self) -> impl Iterator<Item = NodeId> {
        self.helper_lease.guests()
    }

    fn announce_guests(&self, ctx: &mut Ctx) {
        ctx.overlay(opus_overlay::Command::Guests {
            overlay: self.overlay,
            guests: self.helper_lease.guests().collect(),
        });
    }

    /// Accepts a request for help. The reply waits until this node is attached to the tree.
    pub(crate) fn accept_help_request(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        peer: NodeId,
        call: &HelpRequest,
    ) {
        if self.has_room_for_guest(peer, call) {
            self.helper_lease.add_guest(peer);
            self.announce_guests(ctx);
        }

        self.helper_lease.enqueue(now, peer);
        self.answer_help_requests(ctx, now);
    }

    /// Confirms the waiting requests for help if this node is attached to the tree.
    pub(crate) fn answer_help_requests(&mut self, ctx: &mut Ctx, now: Time) {
        if !self.is_attached() {
            return;
        }
        let root = self.edges.path.last().copied().or(self.edges.parent);
        for peer in self.helper_lease.accept_waiting(now, root) {
            reply(ctx, peer, self.overlay, None);
        }
    }

    /// Refuses requests that timed out, and returns whether the helper lease is over.
    ///
    /// The lease also ends if this node stays without a parent, so that its members find another
    /// helper.
    pub(crate) fn review_helper_lease(&mut self, ctx: &mut Ctx, now: Time) -> bool {
        let (is_attached, has_children) = (self.is_attached(), !self.edges.children.is_empty());
        let (late, is_over) = self.helper_lease.review(now, is_attached, has_children);
        for peer in late {
            reply(ctx, peer, self.overlay, Some(help::Refusal::NoWay));
        }
        if self.helper_lease.expire_guests(&self.edges.children) {
            self.announce_guests(ctx);
        }
        is_over
    }
}

fn reply(ctx: &mut Ctx, to: NodeId, overlay: OverlayId, refusal: Option<help::Refusal>) {
    ctx.emit(Event::Help(help::Command::Answer {
        to,
        overlay,
        refusal,
    }));
}
