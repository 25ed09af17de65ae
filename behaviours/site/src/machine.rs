//! The site manager's state, and the dispatch of its inputs.
//!
//! An input that concerns one part goes directly to that part. Operations on several parts are in
//! the submodules:
//!
//! - `attach.rs`: local programs, spec changes and requests for help.
//! - `root.rs`: following, becoming and replacing the root of an overlay.
//! - `joins.rs`, `proxy.rs`: both ends of a join, and a public node between them.
//! - `senders.rs`: local programs that send.
//! - `claims.rs`, `watch.rs`: both ends of claims and heartbeats; standby sources.
//! - `holding.rs`: holders of sites that must enter a tree.
//! - `permits.rs`: consequences of changed permits.
//! - `events.rs`: events of the other machines.
//! - `queries.rs`: read-only access for the node and the simulator.

use std::time::Duration;

use opus_core::{
    Contact, Deadline, Input, Machine, NodeId, Offence, Output, OverlayId, Seed, Time,
};

use crate::{
    apps::sync,
    cell::Cell,
    command::{Command, Event},
    config::{self, Config},
    ctx::Ctx,
    help::TurnedAway,
    measurements::Measurements,
    membership::{Membership, Memberships, SenderList, census},
    plans::{Assignments, Plans, TransportBits},
    routes::holders,
    routes::{Router, Services},
    timer::Timer,
    uplink::Upload,
    wire::Message,
};

mod attach;
mod claims;
mod events;
mod holding;
mod joins;
mod permits;
mod proxy;
mod queries;
mod root;
mod senders;
mod watch;

/// Interval between two sweeps for lost children and silent members.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// The site manager of one node. See the [crate documentation](crate) for its responsibilities.
#[derive(Debug)]
pub struct Site {
    ctx: Ctx,
    memberships: Memberships,
    assignments: Assignments,
    upload: Upload,
    services: Services,
    measurements: Measurements,
    cell: Cell,
    proxy: proxy::JoinProxy,
    /// The last request for help from a home that this node had no room for.
    turned_away: Option<TurnedAway>,
}

impl Site {
    /// Creates a site manager that knows no application.
    ///
    /// `boots` is the number of times that this node has started. It makes epochs and sequence
    /// numbers increase across restarts.
    pub fn new(config: Config, me: Contact, boots: u64, seed: Seed) -> Self {
        Self {
            memberships: Memberships::new(config.overlays_max),
            assignments: Assignments::default(),
            upload: Upload::default(),
            services: Services::new(config::ROUTES_MAX),
            measurements: Measurements::new(config.cell.suspects_max),
            cell: Cell::new(config::CELL_MEMBERS_MAX),
            proxy: proxy::JoinProxy::new(),
            turned_away: None,
            ctx: Ctx::new(config, me, boots, seed),
        }
    }

    fn on_command(&mut self, now: Time, command: Command) {
        match command {
            Command::Hint(hint) => self.on_hint(now, hint),
            Command::Helpers(helpers) => self.ctx.set_helpers(helpers),
            Command::Path {
                peer,
                sample,
                has_circuit,
            } => {
                // The circuit has kept this peer from counting as dead.
                if !has_circuit && self.assignments.is_detoured(now, peer) {
                    self.measurements.check(&mut self.ctx, peer);
                }
                self.assignments
                    .on_path(&mut self.ctx, peer, sample, has_circuit);
            }
            Command::Deploy {
                id,
                signed,
                dry_run,
            } => {
                if let Some(change) = sync::deploy(&mut self.ctx, id, &signed, dry_run) {
                    self.on_spec_change(now, change);
                }
            }
            Command::Directory(command) => {
                for change in sync::on_command(&mut self.ctx, now, command) {
                    self.on_spec_change(now, change);
                }
            }
            Command::Utility { overlay, curve } => self.ctx.directory.set_utility(overlay, *curve),
            Command::Attach {
                att,
                app,
                role,
                options,
            } => self.on_attach(now, att, &app, role, options),
            Command::InSlot { att } => self.ctx.attachments.mark_in_slot(att),
            Command::Detach { att } => self.on_detach(now, att),
            Command::Subscribe { overlay, asks } => self.router().subscribe(now, overlay, asks),
            Command::Unsubscribe(overlay) => self.router().unsubscribe(overlay),
            Command::Unserved(overlay) => self.router().on_unserved(now, overlay),
            Command::Entries { overlay, entries } => {
                self.router().on_entries(now, overlay, &entries);
            }
            Command::Unanswered { overlay, root } => {
                holders::on_report_unanswered(&mut self.router(), now, overlay, root);
            }
            Command::ListReplicas { overlay, after } => {
                self.router().request_page(now, overlay, after);
            }
            Command::Serving { overlay, serving } => {
                let serving = serving.map(|it| permits::published(self, overlay, it));
                self.router().on_serving(now, overlay, serving);
            }
            Command::DialBack { overlay, replica } => {
                self.router().request_dial_back(now, overlay, replica);
            }
            Command::Lend { lending, traffic } => self.on_policy(now, *lending, &traffic),
            Command::Cell(event) => self.on_cell(now, event),
            Command::Drain => self.on_drain(now),
            Command::Probe(event) => self.on_probe(now, &event),
            Command::Overlay(event) => self.on_overlay(now, event),
            Command::Relay(event) => self.on_relay(now, &event),
            Command::Help(event) => self.on_help(now, event),
            Command::Access(input) => self.ctx.access.handle(&self.ctx.directory, input),
            Command::Planned { overlay, planned } => self.plans().on_planned(now, overlay, planned),
        }
    }

    #[expect(clippy::too_many_lines, reason = "one arm for each message")]
    fn on_message(&mut self, now: Time, from: NodeId, message: Message) {
        let ctx = &mut self.ctx;
        match message {
            Message::Digest {
                entries,
                more,
                hash,
            } => {
                let differs = more && hash.is_none_or(|hash| hash != ctx.directory.hash());
                sync::on_digest(ctx, from, &entries, differs);
            }
            Message::Pull { items, after } => sync::on_pull(ctx, from, &items, after),
            Message::Refresh { overlay } => sync::on_refresh(ctx, from, overlay),
            Message::Refreshed => ctx.directory.refreshes.on_reply(now, from),
            Message::Have { signed, root } => {
                if let Some(change) = sync::on_spec(ctx, from, signed.as_ref(), root.as_ref()) {
                    self.on_spec_change(now, change);
                }
                if let Some(announcement) = root {
                    self.on_announcement(now, from, &announcement);
                }
            }
            Message::Ask {
                overlay,
                holder: true,
                ..
            } => holders::answer_holder(&mut self.router(), from, overlay),
            Message::Ask {
                overlay,
                standby,
                edition,
                ..
            } => holding::on_inquiry(
                self,
                now,
                overlay,
                claims::Inquiry {
                    from,
                    standby,
                    edition,
                },
            ),
            Message::Answer { overlay, held, .. }
                if self.services.held.is_rooted_at(overlay, from) =>
            {
                holders::on_root_answer(&mut self.router(), from, overlay, held);
            }
            Message::Answer {
                overlay,
                held,
                former,
                ..
            } => self.on_answer(now, from, overlay, held, former),
            Message::Join(join) | Message::JoinVia(join) if join.contact.id != from => {
                ctx.penalise(from, Offence::Forged);
            }
            Message::Join(join) => joins::on_join(self, now, join),
            Message::JoinVia(join) => proxy::pass_join(self, now, join),
            Message::JoinFor(join) => joins::on_proxied_join(self, now, from, join),
            Message::Welcome(welcome) => joins::on_welcome(self, now, from, welcome),
            Message::Refuse {
                overlay,
                why,
                member: Some(member),
                ..
            } => {
                let refusal = Message::Refuse {
                    overlay,
                    why,
                    root: None,
                    member: None,
                };
                proxy::pass_reply(self, now, from, overlay, member, refusal);
            }
            Message::Refuse {
                overlay,
                why,
                root,
                member: None,
            } => {
                joins::on_join_refused(self, now, from, overlay, why, root);
            }
            Message::Carry { place, overlays } => {
                self.cell
                    .on_carry(ctx, &self.memberships, from, place, overlays);
            }
            Message::Mates { overlay, members } => {
                self.cell
                    .on_cell_members(ctx, &self.memberships, from, overlay, members);
            }
            Message::Report {
                overlay,
                senders,
                rows,
            } => self.if_member(overlay, |it, ctx| {
                it.on_report(ctx, now, from, senders, &rows);
            }),
            Message::Senders {
                overlay,
                edition,
                twice,
                census,
                permits,
            } => {
                if self.memberships.get(overlay).is_some() {
                    ctx.access.offer(&ctx.directory, overlay, &permits);
                }
                let list = SenderList::new(edition, twice, census);
                self.if_member(overlay, |it, ctx| census::on_list(it, ctx, now, from, list));
            }
            Message::Lost { overlay, root } => self.on_loss_notice(now, from, overlay, root),
            Message::Enlist {
                overlay,
                enlistment,
            } => self.plans().on_enlist(now, from, overlay, &enlistment),
            Message::Enlisted {
                overlay,
                refused: true,
                ..
            } => self.plans().on_refusal(now, from, overlay),
            Message::Enlisted {
                overlay,
                place,
                mates,
                ..
            } => self.plans().on_enlisted(from, overlay, place, mates),
            Message::Links { states, quic, tcp } => {
                self.plans()
                    .on_links(now, from, &states, TransportBits { quic, tcp });
            }
            Message::Install { part } => self.plans().on_install(now, from, part),
            Message::Installed { flow, epoch } => self.plans().on_installed(from, flow, epoch),
            Message::Served {
                overlay,
                due,
                on_time,
            } => self.plans().on_served(now, from, overlay, due, on_time),
            Message::Route { overlay, word } => self.router().on_message(now, from, overlay, word),
        }
    }

    /// Sends the messages that were waiting for a connection to `peer`.
    fn on_connected(&mut self, now: Time, peer: NodeId) {
        let ctx = &mut self.ctx;
        if !ctx.connect(peer) {
            return;
        }
        ctx.timers
            .set_earliest(Timer::Sync, now + config::SYNC_INTERVAL);
        sync::send_digest(ctx, peer);
        self.measurements.mark_alive(peer);
        for membership in self.memberships.iter_mut() {
            if membership.root_watch.on_alive(peer) {
                census::distribute(membership, ctx);
            }
            if membership.joining_at().is_some_and(|root| root.id == peer) {
                membership.send_join(ctx, peer);
            }
        }
        for overlay in ctx.elections.claims_against(peer) {
            ctx.send(peer, Message::claim(overlay));
        }
        if self.cell.agent() == Some(peer) {
            self.cell.schedule_update(ctx, now);
        }
        self.plans().on_reconnect(now, peer);
        self.router().on_connected(now, peer);
    }

    fn on_timer(&mut self, now: Time, timer: Timer) {
        match timer {
            Timer::Sync => sync::on_timer(&mut self.ctx, now),
            Timer::Sweep => self.sweep(now),
            Timer::Cell => self.cell.on_timer(&mut self.ctx, now, &self.memberships),
            Timer::Measure => self.measurements.on_timer(&mut self.ctx),
            Timer::Join(overlay) => self.request_admission(now, overlay),
            Timer::Claim(overlay) => self.on_claim_unanswered(now, overlay),
            Timer::Report(overlay) => self.if_member(overlay, |it, ctx| it.report_self(ctx, now)),
            Timer::Flush(overlay) => self.if_member(overlay, Membership::flush_reports),
            Timer::Drain(overlay) => self.on_drained(now, overlay),
            Timer::Served(overlay) => senders::on_served(self, now, overlay),
            Timer::Help(overlay) => self.if_member(overlay, |it, ctx| it.on_help_timer(ctx, now)),
            Timer::Plan(overlay) => self.plans().on_timer(now, overlay),
            Timer::Assignments => self.plans().expire_assignments(now),
            Timer::Bypass => self.router().on_bypass_timer(now),
            Timer::Holders => holders::on_holders_timer(&mut self.router(), now),
            Timer::Routes => self.router().on_timer(now),
            Timer::Census(overlay) => {
                self.if_member(overlay, |it, ctx| census::update(it, ctx, now));
            }
            Timer::Watch(overlay) => watch::on_timer(self, now, overlay),
            Timer::Settle(overlay) => watch::on_settled(self, now, overlay),
            Timer::Confirm(overlay) => senders::answer(self, now, overlay, &[]),
            Timer::Handover(overlay) => {
                self.if_member(overlay, |it, ctx| claims::on_handover_timer(it, ctx, now));
            }
        }
    }

    fn sweep(&mut self, now: Time) {
        for overlay in self.memberships.overlays() {
            let (membership, ctx) = self.membership(overlay);
            membership.sweep(ctx, now);
            if membership.review_helper_lease(ctx, now) {
                self.stop_helping(now, overlay);
            }
        }
        self.schedule_sweep(now);
    }

    /// Keeps the sweep running while this node is in any overlay.
    fn schedule_sweep(&mut self, now: Time) {
        if !self.memberships.is_empty() {
            self.ctx
                .timers
                .set_earliest(Timer::Sweep, now + SWEEP_INTERVAL);
        }
    }

    /// Borrows a membership that is known to exist, together with the context.
    fn membership(&mut self, overlay: OverlayId) -> (&mut Membership, &mut Ctx) {
        (self.memberships.existing(overlay), &mut self.ctx)
    }

    /// Runs `action` if this node is a member of `overlay`.
    fn if_member(&mut self, overlay: OverlayId, action: impl FnOnce(&mut Membership, &mut Ctx)) {
        if let Some(membership) = self.memberships.get_mut(overlay) {
            action(membership, &mut self.ctx);
        }
    }

    fn plans(&mut self) -> Plans<'_> {
        Plans::new(
            &mut self.ctx,
            &mut self.memberships,
            &mut self.assignments,
            &self.upload,
            &self.cell,
        )
    }

    fn router(&mut self) -> Router<'_> {
        Router::new(
            &mut self.ctx,
            &mut self.services,
            &self.memberships,
            &self.cell,
        )
    }

    fn divide_uplink(&mut self) {
        self.upload
            .divide(&mut self.ctx, &mut self.memberships, &self.assignments);
    }
}

impl Machine for Site {
    const PROTOCOL: &'static str = opus_core::protocol!("site");

    type Command = Command;
    type Message = Message;
    type Event = Event;

    fn handle(&mut self, now: Time, input: Input<Command, Message>) {
        self.ctx.access.advance(&self.ctx.directory, now);
        match input {
            Input::Command(command) => self.on_command(now, command),
            Input::Connected(peer) => self.on_connected(now, peer),
            Input::Disconnected(peer) => {
                self.ctx.disconnect(peer);
                watch::on_disconnected(self, now, peer);
                self.router().on_disconnected(now, peer);
            }
            Input::DialFailed(peer) => self.on_dial_failed(now, peer),
            Input::Received { from, message } => {
                if self.ctx.admit(now, from, &message) {
                    self.measurements.mark_alive(from);
                    self.on_message(now, from, message);
                }
            }
        }
        permits::apply_effects(self, now);
    }

    fn handle_timeout(&mut self, now: Time) {
        self.ctx.access.advance(&self.ctx.directory, now);
        while let Some(timer) = self.ctx.timers.pop_due(now) {
            self.on_timer(now, timer);
        }
        permits::apply_effects(self, now);
    }

    fn poll_timeout(&self) -> Option<Deadline> {
        let deadlines = [
            self.ctx.timers.next(Timer::label),
            self.ctx.access.deadline(),
        ];
        deadlines.into_iter().flatten().min_by_key(|it| it.at)
    }

    fn poll_output(&mut self) -> Option<Output<Message, Event>> {
        self.ctx.poll_output()
    }
}

#[cfg(test)]
pub(crate) mod tests;
