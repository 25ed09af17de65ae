//! The reasons for being in an overlay: local programs, and peers that ask this node for help.

use opus_apps::{AppKind, AppRef, Spec};
use opus_core::{NodeId, OverlayId, Time};
use opus_relay::SinkStart;

use super::{Site, claims, holding, senders, watch};
use crate::{
    apps::{
        Attachment,
        sync::{self, SpecChange},
    },
    command::{AttachOptions, Ending, Event, Refusal},
    help::{self, HelpRequest},
    membership::{Membership, Phase, census},
    policy::Restraint,
    routes::holders,
    timer::Timer,
    wire::{Role, RootAnnouncement, SENDERS_MAX, is_valid_name},
};

impl Site {
    pub(super) fn on_attach(
        &mut self,
        now: Time,
        att: u32,
        app: &AppRef,
        role: Role,
        options: AttachOptions,
    ) {
        let standby = options.standby;
        match self.admit_attachment(now, att, app, role, options) {
            Ok(overlay) if self.memberships.get(overlay).is_none() => {
                self.confirm_attachment(att, overlay, self.ctx.me.id);
                holders::set_holding(&mut self.router(), now, overlay, true);
            }
            Ok(overlay) => {
                // A helper becomes a regular member, and keeps forwarding until it is admitted.
                let (membership, ctx) = self.membership(overlay);
                if membership.stop_helping(ctx) {
                    membership.phase = Phase::Waiting;
                }
                match role {
                    Role::Sink => self.attach_sink(now, att, overlay),
                    Role::Source | Role::Peer if standby => {
                        membership.programs.standbys.push_back(att);
                        watch::review_standbys(self, now, overlay);
                    }
                    Role::Source | Role::Peer => senders::attach(self, now, overlay, att),
                }
            }
            Err(reason) => {
                if self.ctx.attachments.get(att).is_none() {
                    self.ctx.access.release(att);
                }
                let id = u64::from(att);
                self.ctx.emit(Event::Refused { id, reason });
            }
        }
        self.schedule_sweep(now);
    }

    /// Validates an attachment, and creates its entry and membership. On error, state is unchanged.
    fn admit_attachment(
        &mut self,
        now: Time,
        att: u32,
        app: &AppRef,
        role: Role,
        options: AttachOptions,
    ) -> Result<OverlayId, Refusal> {
        if self.ctx.draining {
            return Err(Refusal::Draining);
        }
        sync::use_name(&mut self.ctx, app);
        let known = &self.ctx.directory.find(app)?.app;
        let (app, overlay) = (known.app.clone(), known.overlay);
        if known.spec.retired {
            return Err(Refusal::Retired(app.to_string()));
        }
        if !supports(&known.spec, role) {
            return Err(Refusal::Role(known.spec.kind.name()));
        }
        if !options.name.as_deref().is_none_or(is_valid_name) {
            return Err(Refusal::Name);
        }
        if !self.ctx.attachments.accepts(att) {
            return Err(Refusal::Full("attachments"));
        }
        let has_many_senders = known.spec.has_many_senders();
        self.ctx
            .access
            .admit(&self.ctx.directory, att, overlay, role, &options)?;
        let programs = self.memberships.get(overlay).map(|it| &it.programs);
        let senders = programs.map_or(0, |it| {
            it.senders.len() + usize::from(it.claimant.is_some())
        });
        if role != Role::Sink && !options.standby {
            if senders > 0 && !has_many_senders {
                return Err(Refusal::Busy(app.to_string()));
            }
            if senders >= SENDERS_MAX {
                return Err(Refusal::Senders(app.to_string()));
            }
        }
        if !(options.holder && self.ctx.directory.is_site(overlay)) {
            holding::move_into_tree(self, now, overlay);
            let members_max = self.ctx.config.members_max;
            self.memberships
                .get_or_insert_with(overlay, || {
                    Membership::new(overlay, app.clone(), members_max)
                })
                .ok_or(Refusal::Full("overlays"))?;
        }
        let attachment = Attachment {
            app,
            overlay,
            role,
            start: SinkStart {
                since: now,
                earlier: options.since,
                last: options.last,
                whole: options.whole,
                confirms: options.confirms && !has_many_senders,
                resume: options
                    .resume
                    .into_iter()
                    .chain(options.positions)
                    .collect(),
            },
            name: options.name,
            in_slot: false,
        };
        self.ctx.attachments.insert(att, attachment);
        self.ctx.directory.reserve(overlay);
        Ok(overlay)
    }

    fn attach_sink(&mut self, now: Time, att: u32, overlay: OverlayId) {
        self.confirm_attachment(att, overlay, self.ctx.me.id);
        let (membership, ctx) = self.membership(overlay);
        let programs = &membership.programs;
        // The root counts the nodes with a program that only receives.
        let is_news = programs.needs_tree() && !programs.listens();
        membership.add_sink(ctx, now, att);
        if membership.is_rooted() {
            census::update(membership, ctx, now);
        } else if is_news {
            self.rejoin(now, overlay);
        } else {
            self.follow_root(now, overlay);
        }
    }

    /// Replies to a program whose frames have the source id `id`.
    pub(super) fn confirm_attachment(&mut self, att: u32, overlay: OverlayId, id: NodeId) {
        let Some(spec) = self.spec(overlay).cloned() else {
            return;
        };
        let attachment = self
            .ctx
            .attachments
            .get(att)
            .expect("the attachment was admitted");
        let app = attachment.app.clone();
        self.ctx.emit(Event::Attached {
            att,
            app,
            overlay,
            spec: Box::new(spec),
            id,
        });
    }

    pub(super) fn on_detach(&mut self, now: Time, att: u32) {
        let Some(Attachment { overlay, .. }) = self.ctx.attachments.remove(att) else {
            return;
        };
        self.ctx.access.release(att);
        if self.services.held.contains(overlay) {
            let is_attached = !holding::holders_of(self, overlay).is_empty();
            return holders::set_holding(&mut self.router(), now, overlay, is_attached);
        }

        let (membership, ctx) = self.membership(overlay);
        let before = membership.programs.declare();
        membership.remove_sink(ctx, now, att);
        senders::detach(self, now, overlay, att);
        let (membership, ctx) = self.membership(overlay);
        if membership.is_rooted() {
            census::update(membership, ctx, now);
        } else if membership.programs.needs_tree() {
            if membership.programs.declare() != before && !ctx.draining {
                self.rejoin(now, overlay);
            }
        } else if !membership.programs.standbys.is_empty() {
            membership.stop_joining(ctx);
            self.leave_tree(now, overlay);
            self.memberships.existing(overlay).phase = Phase::Waiting;
        }
        watch::review_standbys(self, now, overlay);
        self.leave_if_unneeded(now, overlay);
    }

    /// Refuses an attachment that was admitted, but not yet confirmed.
    pub(super) fn refuse_attachment(&mut self, now: Time, att: u32, reason: Refusal) {
        let id = u64::from(att);
        self.ctx.emit(Event::Refused { id, reason });
        self.on_detach(now, att);
    }

    /// Ends an attachment without its program's request.
    pub(super) fn end_attachment(&mut self, now: Time, att: u32, why: Ending) {
        if self.ctx.attachments.get(att).is_some() {
            self.ctx.emit(Event::Ended { att, why });
            self.on_detach(now, att);
        }
    }

    /// Ends the attachments of an overlay, optionally restricted to one role.
    pub(super) fn end_attachments(
        &mut self,
        now: Time,
        overlay: OverlayId,
        role: Option<Role>,
        why: &Ending,
    ) {
        let mut ended: Vec<u32> = self
            .ctx
            .attachments
            .iter()
            .filter(|(_, it)| it.overlay == overlay && role.is_none_or(|role| role == it.role))
            .map(|(att, _)| att)
            .collect();
        // Standby sources end first, or they would take over from the others.
        let programs = self.memberships.get(overlay).map(|it| &it.programs);
        ended.sort_by_key(|att| programs.is_none_or(|it| !it.standbys.contains(att)));
        for att in ended {
            self.end_attachment(now, att, why.clone());
        }
    }

    /// Leaves every overlay, because the node is about to stop.
    pub(super) fn on_drain(&mut self, now: Time) {
        self.ctx.draining = true;
        self.plans().end_assignments();
        for overlay in [self.memberships.overlays(), self.services.held.overlays()].concat() {
            self.abandon(now, overlay, &Ending::Other("this node is draining"));
        }
    }

    pub(super) fn on_spec_change(&mut self, now: Time, change: SpecChange) {
        let overlay = change.overlay;
        self.ctx.access.on_spec(&self.ctx.directory, overlay);
        if change.retired {
            self.abandon(now, overlay, &Ending::Retired);
            return;
        }
        if !self.ctx.directory.is_site(overlay) {
            holding::move_into_tree(self, now, overlay);
        }
        if let Some(knob_milli) = change.knob_milli {
            self.if_member(overlay, |membership, ctx| {
                membership.root.reset_knob();
                membership.set_knob(ctx, knob_milli);
            });
        }
        if change.class_changed {
            self.plans().end_assignment(overlay);
        }
        let Some(membership) = self.memberships.get_mut(overlay) else {
            return;
        };
        let ctx = &mut self.ctx;
        if !membership.apply_spec(ctx, now) {
            return;
        }
        let is_rooted = membership.is_rooted();
        if !ctx.directory.has_many_senders(overlay) {
            let surplus = membership
                .programs
                .select(|it| !is_rooted || it.program.index != 0);
            for att in surplus {
                let why = Ending::Other("the application allows only one source");
                self.end_attachment(now, att, why);
            }
        }
    }

    /// Ends all roles of this node in an overlay.
    fn abandon(&mut self, now: Time, overlay: OverlayId, why: &Ending) {
        self.end_attachments(now, overlay, None, why);
        holders::release_site(&mut self.router(), overlay, true);
        self.withdraw(now, overlay);
        self.if_member(overlay, |membership, _| {
            membership.programs.keeps_frames = false;
            membership.programs.serves_file = false;
        });
        self.stop_helping(now, overlay);
        self.leave_if_unneeded(now, overlay);
    }

    /// Handles a peer's request to forward an overlay for it.
    pub(super) fn on_help_request(
        &mut self,
        now: Time,
        from: NodeId,
        call: &HelpRequest,
        overlays_max: usize,
    ) {
        let overlay = call.overlay;
        match self.join_as_helper(now, from, call, overlays_max) {
            Ok(()) => self.if_member(overlay, |membership, ctx| {
                membership.accept_help_request(ctx, now, from, call);
            }),
            Err(why) => {
                let is_stranded = !call.is_dialable && from != call.root.id;
                if is_stranded && matches!(why, help::Refusal::Full | help::Refusal::Busy) {
                    self.turned_away = Some(help::TurnedAway {
                        at: now,
                        overlay,
                        why,
                    });
                }
                self.ctx.emit(Event::Help(help::Command::Answer {
                    to: from,
                    overlay,
                    refusal: Some(why),
                }));
            }
        }
    }

    /// Checks that this node can help, and joins the overlay unless it is already a member.
    fn join_as_helper(
        &mut self,
        now: Time,
        from: NodeId,
        call: &HelpRequest,
        overlays_max: usize,
    ) -> Result<(), help::Refusal> {
        let overlay = call.overlay;
        self.may_help(overlay)?;
        if call.epoch > self.ctx.directory.root(overlay).map_or(0, |it| it.epoch) {
            let announcement = RootAnnouncement::new(overlay, call.root.clone(), call.epoch);
            self.on_announcement(now, from, &announcement);
        }
        let root = self
            .ctx
            .directory
            .live_root(overlay)
            .map(|it| it.root.clone());
        let root = root
            .filter(|root| root.id == call.root.id)
            .ok_or(help::Refusal::OtherRoot)?;
        holding::move_into_tree(self, now, overlay);
        if let Some(membership) = self.memberships.get(overlay) {
            // The root needs no child slot.
            let fits = from == root.id
                || membership.has_free_child_slot(&self.ctx)
                || membership.has_room_for_guest(from, call);
            return fits.then_some(()).ok_or(help::Refusal::Full);
        }
        if self.memberships.iter().filter(|it| it.is_helper()).count() >= overlays_max {
            return Err(help::Refusal::Busy);
        }
        let known = self
            .ctx
            .directory
            .get(overlay)
            .ok_or(help::Refusal::Unknown)?;
        let members_max = self.ctx.config.members_max;
        let create = || Membership::new(overlay, known.app.app.clone(), members_max);
        let membership = self
            .memberships
            .get_or_insert_with(overlay, create)
            .ok_or(help::Refusal::Busy)?;
        membership.start_helping(&mut self.ctx, now, &root, call);
        self.enter_tree(now, overlay, &root);
        let (membership, ctx) = self.membership(overlay);
        membership.introduce(ctx, call.members.clone(), false);
        membership.log(ctx, "info", "is forwarded here for other nodes");
        self.schedule_sweep(now);
        Ok(())
    }

    /// Checks that the node's state and its owner's policy allow helping in `overlay`.
    fn may_help(&self, overlay: OverlayId) -> Result<(), help::Refusal> {
        let membership = self.memberships.get(overlay);
        if self.ctx.draining {
            Err(help::Refusal::Draining)
        } else if self.spec(overlay).is_none_or(|spec| spec.retired) {
            Err(help::Refusal::Unknown)
        } else if membership.is_some_and(|it| it.feeds_own_tree(&self.ctx)) {
            Ok(())
        } else if self.ctx.policy.restraint != Restraint::None {
            Err(help::Refusal::Busy)
        } else if self.ctx.carries(overlay) {
            Ok(())
        } else {
            Err(help::Refusal::Private)
        }
    }

    /// Leaves an overlay if this node is in it only as a helper.
    pub(super) fn stop_helping(&mut self, now: Time, overlay: OverlayId) {
        let membership = self.memberships.get_mut(overlay);
        if membership.is_some_and(|it| it.stop_helping(&mut self.ctx)) {
            self.leave_if_unneeded(now, overlay);
        }
    }

    /// Leaves an overlay unless this node is its root or still needs it.
    pub(super) fn leave_if_unneeded(&mut self, now: Time, overlay: OverlayId) {
        let membership = self.memberships.get(overlay);
        if let Some(membership) = membership.filter(|it| !it.is_needed() && !it.is_rooted()) {
            membership.stop_joining(&mut self.ctx);
            self.leave_tree(now, overlay);
            let (membership, ctx) = self.membership(overlay);
            claims::end(ctx, overlay);
            ctx.elections.leave(overlay);
            membership.root_watch.stop_watching(ctx, overlay);
            for timer in Timer::of_overlay(overlay) {
                ctx.timers.clear(timer);
            }
            self.memberships.remove(overlay);
        } else {
            self.schedule_sweep(now);
        }
    }
}

/// Returns whether programs may attach to the application in `role`.
fn supports(spec: &Spec, role: Role) -> bool {
    match role {
        Role::Peer => spec.has_many_senders(),
        Role::Source | Role::Sink => spec.kind != AppKind::Service,
    }
}
