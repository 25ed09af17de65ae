//! Following, becoming and replacing the root of an overlay.
//!
//! A source makes its own node the root, and publishes a [`RootAnnouncement`]. The
//! [election](crate::election) decides between rivals, and this file carries out its verdicts.
//!
//! In an application with many senders, the first source's node is the root, and further
//! sources join as members. The root stays after its own source has left, for as long as it has
//! members. If it fails, one of the senders replaces it.
//!
//! Source: Opus 3.1 and 3.4.

use opus_apps::Spec;
use opus_core::{Contact, Hint, NodeId, OverlayId, Time};

use super::{SWEEP_INTERVAL, Site, claims, senders, watch};
use crate::{
    apps::sync,
    command::{Ending, Event, Refusal},
    config,
    ctx::Ctx,
    election::Verdict,
    membership::{Phase, Stage, census},
    root::{Handover, Roster},
    routes::holders,
    timer::Timer,
    wire::{FormerSource, Message, RootAnnouncement},
};

impl Site {
    /// Handles a root announcement from a peer.
    pub(super) fn on_announcement(
        &mut self,
        now: Time,
        from: NodeId,
        announcement: &RootAnnouncement,
    ) {
        let (ctx, overlay, root) = (&mut self.ctx, announcement.overlay, &announcement.root);
        if !ctx.access.verify_root(&ctx.directory, announcement)
            || !sync::spread_root(ctx, Some(from), announcement)
        {
            return;
        }
        self.router().on_root_announced(now, overlay);
        let ctx = &mut self.ctx;
        let Some(membership) = self.memberships.get_mut(overlay) else {
            return;
        };
        let (candidate, me) = (membership.candidate(ctx), ctx.me.id);
        let verdict = ctx
            .elections
            .of(overlay)
            .on_announcement(now, me, candidate, announcement);
        if candidate.is_root {
            return self.carry_out(now, overlay, verdict);
        }

        if verdict == Verdict::Claim {
            claims::end(ctx, overlay);
            self.start_claim(now, overlay, root);
        }
        self.follow_root(now, overlay);
        watch::review_standbys(self, now, overlay);
    }

    /// Asks `root` whether it keeps its role. The timeout is short if it is known to be dead.
    pub(super) fn start_claim(&mut self, now: Time, overlay: OverlayId, root: &Contact) {
        claims::start(&mut self.ctx, now, overlay, root);
        if self.measurements.is_dead(root.id) {
            self.ctx
                .timers
                .set_earliest(Timer::Claim(overlay), now + watch::LAST_CHANCE);
        } else if !self.measurements.is_checking(root.id) && !self.ctx.needs_circuit(root) {
            // The probe uses no circuit, so it would take a live home for dead.
            self.measurements.check(&mut self.ctx, root.id);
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
            let ctx = &mut self.ctx;
            membership.stop_joining(ctx);
            if ctx.directory.has_many_senders(overlay) && membership.is_in_tree() {
                // The edges and the kept frames stay while one of the senders takes over.
                ctx.timers
                    .set(Timer::Watch(overlay), now + config::CLAIM_TIMEOUT);
            } else {
                self.leave_tree(now, overlay);
            }
            self.memberships.existing(overlay).phase = Phase::Waiting;
            self.ctx.emit(Event::Members { overlay });
            self.replace_root(now, overlay);
            return;
        };
        let needs_root = membership.programs.needs_tree();
        if needs_root && membership.current_root(self.ctx.me.id) != Some((root.id, epoch)) {
            membership.stop_joining(&mut self.ctx);
            membership.phase = Phase::Joining {
                root,
                epoch,
                tries: 0,
            };
            self.request_admission(now, overlay);
        } else {
            membership.on_root_address(&mut self.ctx, &root);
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
            membership.root_watch.lost = membership.joining_at().map(|root| root.id);
            ctx.emit(Event::Members { overlay });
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

    /// Makes this node the root for its senders.
    pub(super) fn become_root(&mut self, now: Time, overlay: OverlayId) {
        let me = self.ctx.me.clone();
        let (membership, ctx) = self.membership(overlay);
        let inherited = census::inherit(membership, ctx, now);
        let key = inherited.unwrap_or_else(|| tag_key(ctx, overlay));
        if inherited.is_none()
            && ctx
                .directory
                .spec(overlay)
                .is_some_and(Spec::is_reliable_group)
        {
            // The first members may start together. No frame may carry the loser's tag key.
            ctx.timers
                .set(Timer::Settle(overlay), now + watch::SETTLE_TIME);
        }
        ctx.timers.clear(Timer::Drain(overlay));
        if let Some(att) = membership.programs.claimant.take() {
            membership.programs.add_sender(ctx, att, Stage::Pending);
        }
        claims::end(ctx, overlay);
        membership.root_watch.stop_watching(ctx, overlay);
        membership.root_watch.lost = None;
        let previous = ctx.directory.root(overlay).map(|it| it.root.id);
        let former = membership
            .root_watch
            .former
            .take()
            .filter(|it| Some(it.source) == previous);
        membership.open_former(ctx, former);
        let keep = ctx
            .directory
            .spec(overlay)
            .map_or_default(census::keep_time);
        membership.root.handover = Handover::new(now, former.map(|it| (it, now + keep)));
        membership.root.roster = Roster::new(ctx.config.members_max);
        membership.stop_joining(ctx);
        membership.announce_root(ctx);
        membership.open_relay(ctx, key, me.id);
        membership.start_source(ctx);
        self.enter_tree(now, overlay, &me);
        senders::answer_at_root(self, now, overlay);

        let (membership, ctx) = self.membership(overlay);
        membership.list_own_sinks(ctx, now);
        self.router().register(now, overlay);
        let (membership, ctx) = self.membership(overlay);
        membership.request_root_helper(ctx);
    }

    /// Updates this node's address, and announces it for the overlays rooted here.
    pub(super) fn on_hint(&mut self, now: Time, hint: Hint) {
        let ctx = &mut self.ctx;
        if ctx.me.hint == hint {
            return;
        }
        ctx.me.hint = hint.clone();
        ctx.overlay(opus_overlay::Command::Hint(hint));
        for membership in self.memberships.iter_mut() {
            if membership.is_rooted() {
                sync::spread_own_address(ctx, membership.overlay);
            } else if let Some(root) = membership.admitted_by().map(|root| root.id)
                && membership.has_source()
                && ctx.is_connected(root)
            {
                // The census carries the addresses of senders.
                membership.repeat_join(ctx, root);
            }
        }
        for overlay in self.services.held.overlays() {
            self.router().register(now, overlay);
        }
    }

    /// Releases the frames of ended senders. A root withdraws, unless other members still need it.
    pub(super) fn on_drained(&mut self, now: Time, overlay: OverlayId) {
        self.if_member(overlay, |it, _| {
            it.programs.keeps_frames = false;
            it.programs.ended.clear();
        });
        let membership = self.memberships.get(overlay);
        if membership.is_some_and(|it| it.is_rooted() && it.stays_for_members(&self.ctx)) {
            self.ctx
                .timers
                .set(Timer::Drain(overlay), now + SWEEP_INTERVAL);
        } else {
            self.withdraw(now, overlay);
            self.leave_if_unneeded(now, overlay);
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
        let has_successor = self.other_root(overlay).is_some();
        if !(has_successor && self.memberships.existing(overlay).programs.keeps_frames) {
            self.ctx.timers.clear(Timer::Drain(overlay));
            self.leave_tree(now, overlay);
        }
        self.memberships.existing(overlay).phase = Phase::Waiting;
        self.follow_root(now, overlay);
        watch::review_standbys(self, now, overlay);
        self.leave_if_unneeded(now, overlay);
    }

    pub(super) fn on_loss_notice(
        &mut self,
        now: Time,
        from: NodeId,
        overlay: OverlayId,
        root: NodeId,
    ) {
        let membership = self.memberships.get(overlay);
        if membership.is_some_and(|it| it.edges().parent == Some(from)) {
            self.on_root_lost(now, overlay, Some(root));
        }
    }

    /// Handles the loss of all paths to `root`, which defaults to the root of the tree. The loss of
    /// a root that has been replaced is ignored.
    ///
    /// With many senders, one here or further down may replace the root. The children are notified
    /// because they still have their parent, and would not notice the loss.
    pub(super) fn on_root_lost(&mut self, now: Time, overlay: OverlayId, root: Option<NodeId>) {
        let Some(membership) = self.memberships.get_mut(overlay) else {
            return;
        };
        let current = membership.current_root(self.ctx.me.id).map(|(id, _)| id);
        let root = root.or_else(|| membership.tree_root()).or(current);
        if root == current && !membership.is_rooted() && membership.root_watch.record_loss(now) {
            membership.root_watch.lost = root;
            self.ctx.emit(Event::Members { overlay });
            if let Some(root) = root {
                for &child in &membership.edges().children {
                    self.ctx.send(child, Message::Lost { overlay, root });
                }
            }
            self.replace_root(now, overlay);
        }
    }

    /// Tries to replace a lost root, if this node is one of many senders.
    pub(super) fn replace_root(&mut self, now: Time, overlay: OverlayId) {
        let membership = self.memberships.existing(overlay);
        if !membership.has_source() || self.ctx.elections.get(overlay).claim().is_some() {
            return;
        }
        match self.other_root(overlay).map(|it| it.root.clone()) {
            Some(root) => self.start_claim(now, overlay, &root),
            None => self.become_root(now, overlay),
        }
    }

    /// Handles the reply to a claim or a heartbeat.
    pub(super) fn on_answer(
        &mut self,
        now: Time,
        from: NodeId,
        overlay: OverlayId,
        held: bool,
        former: Option<FormerSource>,
    ) {
        let Some(membership) = self.memberships.get_mut(overlay) else {
            return;
        };
        let (ctx, watch) = (&mut self.ctx, &mut membership.root_watch);
        if ctx.elections.get(overlay).claim() == Some(from) || watch.is_watching(from) {
            watch.former = former.filter(|it| it.source == from);
        }
        if watch.on_alive(from) {
            census::distribute(membership, ctx);
        }

        let candidate = membership.candidate(ctx);
        ctx.elections.on_reached(from);
        match ctx
            .elections
            .of(overlay)
            .on_answer(now, candidate, from, held)
        {
            Some(verdict) => {
                claims::release(ctx, overlay, from);
                self.measurements.cancel_check(from);
                self.carry_out(now, overlay, verdict);
            }
            None => watch::on_answer(self, now, from, overlay, held),
        }
    }

    /// Wins the claims against an unreachable root. Joins and heartbeats are repeated by timers.
    pub(super) fn on_dial_failed(&mut self, now: Time, peer: NodeId) {
        holders::suspect_root(&mut self.router(), now, peer);
        if self
            .memberships
            .iter()
            .any(|it| it.root_watch.is_watching(peer))
        {
            self.measurements.mark_dead(peer);
        }
        for overlay in self.ctx.elections.claims_against(peer) {
            self.on_claim_unanswered(now, overlay);
        }
    }

    pub(super) fn on_claim_unanswered(&mut self, now: Time, overlay: OverlayId) {
        let (ctx, membership) = (&mut self.ctx, self.memberships.get_mut(overlay));
        let before = ctx.elections.get(overlay);
        let (Some(membership), Some(rival)) = (membership, before.claim()) else {
            return;
        };

        if !before.has_new_root(now) && !membership.is_rooted() {
            membership.root_watch.lost = Some(rival);
        } else if before.has_new_root(now) && membership.joining_at().is_some() {
            // The next claim follows a join, whose backoff could far outlast the grace period.
            ctx.timers
                .set_earliest(Timer::Join(overlay), now + config::CLAIM_TIMEOUT);
        }

        let candidate = membership.candidate(ctx);
        if let Some(verdict) = ctx
            .elections
            .of(overlay)
            .on_claim_unanswered(now, candidate)
        {
            claims::release(ctx, overlay, rival);
            self.carry_out(now, overlay, verdict);
        }
    }

    fn carry_out(&mut self, now: Time, overlay: OverlayId, verdict: Verdict) {
        let (membership, ctx) = self.membership(overlay);
        match verdict {
            Verdict::Defer => match membership.programs.claimant {
                Some(att) => {
                    let reason = Refusal::Busy(membership.app.to_string());
                    self.refuse_attachment(now, att, reason);
                }
                None => self.follow_root(now, overlay),
            },
            Verdict::Claim => {
                if let Some(root) = ctx.directory.root(overlay).map(|it| it.root.clone()) {
                    self.start_claim(now, overlay, &root);
                }
            }
            Verdict::TakeOver => self.become_root(now, overlay),
            Verdict::Reassert => {
                membership.announce_root(ctx);
                census::update(membership, ctx, now);
            }
            Verdict::Yield => {
                // The edges stay until the other root admits this node.
                ctx.timers.clear(Timer::Drain(overlay));
                membership.phase = Phase::Waiting;
                self.follow_root(now, overlay);
            }
            Verdict::StepDown => {
                if membership.programs.is_tentative() {
                    watch::resume_waiting(self, overlay);
                }
                self.step_down(now, overlay);
            }
            Verdict::Resign => {
                // The node gives up its role first, so that no local standby source takes over.
                membership.phase = Phase::Waiting;
                for att in membership.programs.select(|_| true) {
                    let why = Ending::Other("another node has a source with a higher epoch");
                    self.end_attachment(now, att, why);
                }
                if self.memberships.get(overlay).is_some() {
                    self.step_down(now, overlay);
                }
            }
        }
    }
}

/// Derives the tag key of an overlay from the root's secret, so that it survives a restart.
///
/// Many senders can have rival roots, whose members would take each other's frames for forgeries.
/// With wide audiences any member may request the key, so all roots then derive the same one.
fn tag_key(ctx: &Ctx, overlay: OverlayId) -> [u8; 32] {
    let spec = ctx.directory.spec(overlay);
    let is_open_group = spec.is_some_and(|spec| {
        spec.has_many_senders()
            && !spec.requires(spec.sending_role())
            && !spec.users().is_narrow()
            && spec.revoked.is_empty()
    });
    let secret = if is_open_group {
        &[0; 32]
    } else {
        &ctx.config.secret
    };
    let mut hasher = blake3::Hasher::new_keyed(secret);
    hasher.update(b"opus/site/1 tag key");
    hasher.update(&overlay.0.to_le_bytes());
    *hasher.finalize().as_bytes()
}
