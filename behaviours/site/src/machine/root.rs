//! Following, becoming and replacing the root of an overlay.
//!
//! A source makes its own node the root, and publishes a [`RootAnnouncement`]. The announcement
//! with the highest rank wins. Before a source overrides another root, it starts a *claim*, which
//! asks that node whether its source is alive. A positive reply refuses the new source as busy. A
//! negative reply, a failed dial or a timeout lets it take over with a higher epoch. A root that
//! learns of a higher announcement also starts a claim before it yields, so a dead node's
//! announcement never displaces a live source.
//!
//! In a timed application with many senders, the first source's node is the root, and further
//! sources join as members. The root stays after its own source has left, for as long as it has
//! members. If it fails, one of the senders replaces it. The complete class always has one source.
//!
//! Source: Opus 3.1 and 3.4.

use opus_core::{Contact, Hint, NodeId, Offence, OverlayId, Time};
use opus_overlay::Rate;

use super::{SWEEP_INTERVAL, Site};
use crate::{
    apps::sync,
    command::{Event, Refusal},
    membership::{JoinRequest, Phase, Welcome},
    root::Roster,
    timer::Timer,
    wire::{JoinRefusal, Message, Role, RootAnnouncement},
};

/// Maximum roster size at which each join updates the announced rate immediately. Larger trees wait
/// for the next policy update, within a second.
const RATE_PER_JOIN_MEMBERS_MAX: usize = 256;

impl Site {
    /// Handles a root announcement from a peer.
    pub(super) fn on_announcement(
        &mut self,
        now: Time,
        from: NodeId,
        announcement: &RootAnnouncement,
    ) {
        let (ctx, overlay, root) = (&mut self.ctx, announcement.overlay, &announcement.root);
        if !sync::spread_root(ctx, Some(from), announcement) {
            return;
        }
        let Some(membership) = self.memberships.get_mut(overlay) else {
            return;
        };
        let (is_rooted, takeover) = (membership.is_rooted(), &mut membership.takeover);
        if !is_rooted {
            if let Some(claim) = takeover.claim()
                && !announcement.gone
                && root.id != claim.against
            {
                takeover.end_claim(ctx, overlay);
                takeover.start_claim(ctx, now, overlay, claim.att, root);
            }
            self.follow_root(now, overlay);
            return;
        }
        let is_alive =
            takeover.has_overridden(now, root.id) && ctx.directory.has_many_senders(overlay);
        match membership.programs.source {
            _ if root.id == ctx.me.id => membership.announce_root(ctx),
            Some(_) if announcement.gone => membership.announce_root(ctx),
            Some(_) if is_alive => self.yield_root(now, overlay),
            // Two nodes have a source. The lower-ranked one checks that the other is alive.
            Some(att) => takeover.start_claim(ctx, now, overlay, att, root),
            None => self.step_down(now, overlay),
        }
    }

    /// Returns the announcement of a live root other than this node.
    pub(super) fn other_root(&self, overlay: OverlayId) -> Option<&RootAnnouncement> {
        let announcement = self.ctx.directory.live_root(overlay);
        announcement.filter(|it| it.root.id != self.ctx.me.id)
    }

    /// Aligns a membership with the latest root announcement, unless this node is the root.
    pub(super) fn follow_root(&mut self, now: Time, overlay: OverlayId) {
        let announcement = self.other_root(overlay).cloned();
        let Some(membership) = self
            .memberships
            .get_mut(overlay)
            .filter(|it| !it.is_rooted())
        else {
            return;
        };
        if membership.is_helper() {
            self.follow_root_as_helper(now, overlay);
            return;
        }
        let Some(RootAnnouncement { root, epoch, .. }) = announcement else {
            membership.stop_joining(&mut self.ctx);
            self.leave_tree(now, overlay);
            self.memberships.existing(overlay).phase = Phase::Waiting;
            self.replace_root(now, overlay);
            return;
        };
        let programs = &membership.programs;
        let needs_root = !programs.sinks.is_empty() || programs.sender.is_some();
        if needs_root && membership.current_root(self.ctx.me.id) != Some((root.id, epoch)) {
            membership.stop_joining(&mut self.ctx);
            membership.phase = Phase::Joining {
                root,
                epoch,
                tries: 0,
            };
            self.request_admission(now, overlay);
        }
    }

    /// A helper follows only its current root. Another root has another tag key, so the members
    /// must request help again.
    fn follow_root_as_helper(&mut self, now: Time, overlay: OverlayId) {
        let announcement = self.ctx.directory.live_root(overlay).cloned();
        let Phase::Member { root, epoch } = &mut self.memberships.existing(overlay).phase else {
            return;
        };
        match announcement.filter(|it| it.root.id == root.id) {
            Some(new) if new.epoch != *epoch || new.root != *root => {
                (*root, *epoch) = (new.root.clone(), new.epoch);
                // The root has restarted or changed its address, so search for it immediately.
                self.enter_tree(now, overlay, &new.root);
            }
            Some(_) => {}
            None => self.stop_helping(now, overlay),
        }
    }

    pub(super) fn request_admission(&mut self, now: Time, overlay: OverlayId) {
        let (membership, ctx) = self.membership(overlay);
        let root_may_be_dead = membership.request_admission(ctx, now);
        if root_may_be_dead {
            self.replace_root(now, overlay);
        }
    }

    /// Notifies the root that this node has started or stopped sending.
    pub(super) fn rejoin(&mut self, now: Time, overlay: OverlayId) {
        let (membership, ctx) = self.membership(overlay);
        if membership.restart_join(ctx) {
            self.request_admission(now, overlay);
        } else {
            self.follow_root(now, overlay);
        }
    }

    /// Handles a join from a node that believes this node to be the root.
    pub(super) fn on_join(
        &mut self,
        now: Time,
        from: NodeId,
        overlay: OverlayId,
        join: JoinRequest,
    ) {
        if join.contact.id != from {
            self.ctx.penalise(from, Offence::Forged);
            return;
        }
        match self.admit(now, overlay, join) {
            Ok(welcome) => {
                self.ctx.send(from, welcome);
                self.plans().on_reconnect(now, from);
            }
            Err(why) => {
                let root = self.ctx.directory.root(overlay).cloned();
                self.ctx.send(from, Message::Refuse { overlay, why, root });
            }
        }
    }

    fn admit(
        &mut self,
        now: Time,
        overlay: OverlayId,
        join: JoinRequest,
    ) -> Result<Message, JoinRefusal> {
        let membership = self
            .memberships
            .get_mut(overlay)
            .ok_or(JoinRefusal::NotRoot)?;
        let mut welcome = membership.admit(&mut self.ctx, now, join)?;
        if membership.root.roster.len() <= RATE_PER_JOIN_MEMBERS_MAX {
            self.upload.review_rate(&mut self.ctx, now, membership);
            self.divide_uplink();
        }
        let membership = self.memberships.existing(overlay);
        let (roster, rate) = (&membership.root.roster, membership.share.rate);
        if let Some(rate) = rate {
            // Omit members that cannot feed a child, so that the newcomer does not dial them.
            welcome
                .members
                .retain(|it| !roster.is_leaf(it.id, rate.bytes_per_s.into()));
        }
        Ok(Message::Welcome {
            overlay,
            generation: welcome.generation,
            epoch: welcome.epoch,
            key: welcome.key.into(),
            members: welcome.members,
            rate,
        })
    }

    pub(super) fn on_welcome(
        &mut self,
        now: Time,
        from: NodeId,
        overlay: OverlayId,
        welcome: Welcome,
    ) {
        let Some(membership) = self.memberships.get_mut(overlay) else {
            return;
        };
        let Some(root) = membership.joining_at().cloned() else {
            self.on_repeated_welcome(from, overlay, welcome.rate);
            return;
        };
        // A welcome for a join in our previous role does not answer the current join.
        if root.id != from || !membership.is_current_join(welcome.generation) {
            return;
        }
        let ctx = &mut self.ctx;
        if ctx.directory.has_many_senders(overlay) {
            // The welcome proves that the root is alive.
            membership.takeover.end_claim(ctx, overlay);
        }
        membership.stop_joining(ctx);
        membership.phase = Phase::Member {
            root: root.clone(),
            epoch: welcome.epoch,
        };
        membership.share.rate = welcome.rate;
        membership.open_relay(ctx, welcome.key, from);
        self.enter_tree(now, overlay, &root);

        let (membership, ctx) = self.membership(overlay);
        membership.remember_members(&welcome.members);
        membership.introduce(ctx, welcome.members, false);
        membership.restart_helper_search(ctx, now);
        // The root may have restarted while the tree stayed intact, so report immediately.
        if membership.edges().parent.is_some() {
            membership.report_attachment(ctx, now);
        }
    }

    /// Handles the reply to a join that an admitted member sent because it finds no parent.
    fn on_repeated_welcome(&mut self, from: NodeId, overlay: OverlayId, rate: Option<Rate>) {
        let membership = self.memberships.existing(overlay);
        let root = membership.admitted_by().filter(|root| root.id == from);
        let (Some(parent), None) = (root.cloned(), membership.edges().parent) else {
            return;
        };
        // Try the root only once. Each refusal would otherwise trigger the next join immediately.
        let may_have_slot = membership.share.reports.is_newly_stranded();
        self.on_rate(overlay, rate);
        if may_have_slot {
            self.ctx
                .overlay(opus_overlay::Command::Try { overlay, parent });
        }
    }

    pub(super) fn on_join_refused(
        &mut self,
        now: Time,
        from: NodeId,
        overlay: OverlayId,
        why: JoinRefusal,
        root: Option<RootAnnouncement>,
    ) {
        let asked = self.memberships.get(overlay).and_then(|it| it.joining_at());
        if asked.is_none_or(|asked| asked.id != from) {
            return;
        }
        match why {
            // A newer announcement redirects the join. Otherwise the timer retries it.
            JoinRefusal::NotRoot => {
                if let Some(announcement) = root.filter(|it| it.overlay == overlay) {
                    self.on_announcement(now, from, &announcement);
                }
            }
            JoinRefusal::Full => {
                let why = "the root has reached its member limit";
                let role = (!self.ctx.directory.has_many_senders(overlay)).then_some(Role::Sink);
                self.end_attachments(now, overlay, role, why);
            }
            JoinRefusal::Taken => {
                let why = "this unicast application has a sink already";
                self.end_attachments(now, overlay, Some(Role::Sink), why);
            }
        }
    }

    /// Makes the overlay machine join the tree of `root`, or switch to that root.
    pub(super) fn enter_tree(&mut self, now: Time, overlay: OverlayId, root: &Contact) {
        let (membership, ctx) = self.membership(overlay);
        let takes_over = membership.is_in_tree() && root.id == ctx.me.id;
        let command = membership.set_tree_root(ctx, root);
        ctx.emit(Event::Contact(root.clone()));
        // The capacity must be set before `Join`, whose first offer carries it.
        self.divide_uplink();
        let (membership, ctx) = (self.memberships.existing(overlay), &mut self.ctx);
        ctx.overlay(command);
        self.upload.review_rate(ctx, now, membership);
        // The tree still has the previous root's knob, which may come from an older spec. An
        // automatically chosen knob stays until this root has evaluated it.
        if takes_over && let Some(spec) = ctx.directory.spec(overlay) {
            let is_automatic = spec.sla.knob_milli.is_none() && ctx.config.cost_price > 0.0;
            let knob_milli = spec.knob_milli();
            if !is_automatic {
                membership.set_knob(ctx, knob_milli);
            }
        }
        self.cell.schedule_update(ctx, now);
    }

    /// Leaves the tree, but keeps the membership.
    pub(super) fn leave_tree(&mut self, now: Time, overlay: OverlayId) {
        let (membership, ctx) = (self.memberships.existing(overlay), &mut self.ctx);
        if membership.is_in_tree() {
            self.cell.schedule_update(ctx, now);
        }
        for peer in membership.leave_tree(ctx).neighbours() {
            self.measurements.unwatch(ctx, peer);
        }
    }

    /// Makes this node the root for the local source `att`.
    pub(super) fn become_root(&mut self, now: Time, overlay: OverlayId, att: u32) {
        let me = self.ctx.me.clone();
        let (membership, ctx) = self.membership(overlay);
        let key = membership
            .inherit(ctx, now)
            .unwrap_or_else(|| tag_key(&ctx.config.secret, overlay));
        membership.programs.source = Some(att);
        membership.programs.sender = None;
        membership.root.roster = Roster::new(ctx.config.members.members_max);
        membership.stop_joining(ctx);
        membership.announce_root(ctx);
        membership.open_relay(ctx, key, me.id);
        membership.start_source(ctx);
        self.enter_tree(now, overlay, &me);
        self.confirm_source(att, overlay);

        let (membership, ctx) = self.membership(overlay);
        membership.list_own_sinks(ctx, now);
        membership.update_senders(ctx);
        self.router().register(now, overlay);
        let (membership, ctx) = self.membership(overlay);
        membership.request_root_helper(ctx);
    }

    /// Attaches a source at a root that outlived its previous source.
    pub(super) fn resume_root(&mut self, overlay: OverlayId, att: u32) {
        let (membership, ctx) = self.membership(overlay);
        ctx.timers.clear(Timer::Drain(overlay));
        membership.programs.source = Some(att);
        if let Phase::Rooted { draining, .. } = &mut membership.phase {
            *draining = false;
        }
        membership.start_source(ctx);
        self.confirm_source(att, overlay);
        let (membership, ctx) = self.membership(overlay);
        membership.update_senders(ctx);
    }

    /// Updates this node's address, and announces it for the overlays rooted here.
    pub(super) fn on_hint(&mut self, hint: Hint) {
        let ctx = &mut self.ctx;
        if ctx.me.hint == hint {
            return;
        }
        ctx.me.hint = hint.clone();
        ctx.overlay(opus_overlay::Command::Hint(hint));
        for membership in self.memberships.iter().filter(|it| it.is_rooted()) {
            membership.announce_address(ctx);
        }
    }

    /// Withdraws a root whose source has drained, unless other members still need it.
    pub(super) fn on_drained(&mut self, now: Time, overlay: OverlayId) {
        let membership = self.memberships.get(overlay);
        if membership.is_some_and(|it| it.stays_for_members(&self.ctx)) {
            self.ctx
                .timers
                .set(Timer::Drain(overlay), now + SWEEP_INTERVAL);
        } else {
            self.withdraw(now, overlay);
        }
    }

    /// Gives up the root role and announces that. Does nothing unless this node is the root.
    pub(super) fn withdraw(&mut self, now: Time, overlay: OverlayId) {
        let membership = self.memberships.get(overlay);
        if membership.is_some_and(|it| it.announce_withdrawal(&mut self.ctx)) {
            self.step_down(now, overlay);
        }
    }

    /// Leaves the tree as its root, and joins the next root if local sinks remain.
    fn step_down(&mut self, now: Time, overlay: OverlayId) {
        self.ctx.timers.clear(Timer::Drain(overlay));
        self.leave_tree(now, overlay);
        self.memberships.existing(overlay).phase = Phase::Waiting;
        self.follow_root(now, overlay);
        self.leave_if_unneeded(now, overlay);
    }

    /// With many senders: turns the lower-ranked of two roots into a sending member. It keeps its
    /// edges until the other root admits it.
    fn yield_root(&mut self, now: Time, overlay: OverlayId) {
        let (membership, ctx) = self.membership(overlay);
        ctx.timers.clear(Timer::Drain(overlay));
        membership.programs.sender = membership.programs.source.take();
        membership.phase = Phase::Waiting;
        self.follow_root(now, overlay);
    }

    pub(super) fn on_loss_notice(&mut self, now: Time, from: NodeId, overlay: OverlayId) {
        let membership = self.memberships.get(overlay);
        if membership.is_some_and(|it| it.edges().parent == Some(from)) {
            self.on_root_lost(now, overlay);
        }
    }

    /// With many senders: handles the loss of all paths to the root.
    ///
    /// A sender here or further down may replace the root. The children are notified because they
    /// still have their parent, and would not notice the loss.
    pub(super) fn on_root_lost(&mut self, now: Time, overlay: OverlayId) {
        if self.ctx.directory.has_many_senders(overlay)
            && let Some(membership) = self.memberships.get_mut(overlay)
            && !membership.is_rooted()
            && membership.takeover.record_loss(now)
        {
            for &child in &membership.edges().children {
                self.ctx.send(child, Message::Lost { overlay });
            }
            self.replace_root(now, overlay);
        }
    }

    /// Tries to replace a lost root, if this node is one of many senders.
    fn replace_root(&mut self, now: Time, overlay: OverlayId) {
        let other_root = self.other_root(overlay).map(|it| it.root.clone());
        let (membership, ctx) = self.membership(overlay);
        let (Some(att), None) = (membership.programs.sender, membership.takeover.claim()) else {
            return;
        };
        match other_root {
            Some(root) => membership
                .takeover
                .start_claim(ctx, now, overlay, att, &root),
            None => self.become_root(now, overlay, att),
        }
    }

    /// Replies to another node's claim.
    pub(super) fn on_claim(&mut self, from: NodeId, overlay: OverlayId) {
        let membership = self.memberships.rooted(overlay);
        let held = membership
            .is_some_and(|it| it.programs.source.is_some() || it.stays_for_members(&self.ctx));
        self.ctx.send(from, Message::Answer { overlay, held });
    }

    pub(super) fn on_claim_reply(
        &mut self,
        now: Time,
        from: NodeId,
        overlay: OverlayId,
        held: bool,
    ) {
        let membership = self.memberships.get(overlay);
        if membership.is_some_and(|it| it.takeover.is_against(from)) {
            self.settle_claim(now, overlay, held);
        }
    }

    /// Wins the claims against an unreachable root. Joins are retried by their timers.
    pub(super) fn on_dial_failed(&mut self, now: Time, peer: NodeId) {
        for overlay in self.memberships.select(|it| it.takeover.is_against(peer)) {
            self.settle_claim(now, overlay, false);
        }
    }

    /// Concludes the pending claim. `held` is whether the other root confirmed that it stays.
    pub(super) fn settle_claim(&mut self, now: Time, overlay: OverlayId, held: bool) {
        let ctx = &mut self.ctx;
        let Some(membership) = self.memberships.get_mut(overlay) else {
            return;
        };
        let Some(claim) = membership.takeover.end_claim(ctx, overlay) else {
            return;
        };
        let is_root = membership.programs.source == Some(claim.att);
        let is_sender = membership.programs.sender == Some(claim.att);
        match (is_root, held) {
            (true, true) if ctx.directory.has_many_senders(overlay) => {
                self.yield_root(now, overlay);
            }
            (true, true) => {
                let why = "another node has a source with a higher epoch";
                self.end_attachment(now, claim.att, why);
                if self.memberships.get(overlay).is_some() {
                    self.step_down(now, overlay);
                }
            }
            (true, false) => membership.announce_root(ctx),
            (false, true) if is_sender => self.follow_root(now, overlay),
            (false, true) => {
                ctx.emit(Event::Refused {
                    id: u64::from(claim.att),
                    reason: Refusal::Busy(membership.app.to_string()),
                });
                ctx.attachments.remove(claim.att);
                self.leave_if_unneeded(now, overlay);
            }
            (false, false) => {
                membership.takeover.record_override(now, claim.against);
                self.become_root(now, overlay, claim.att);
            }
        }
    }
}

/// Derives the tag key of an overlay from the root's secret, so that it survives a restart.
fn tag_key(secret: &[u8; 32], overlay: OverlayId) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new_keyed(secret);
    hasher.update(b"opus/site/1 tag key");
    hasher.update(&overlay.0.to_le_bytes());
    *hasher.finalize().as_bytes()
}
