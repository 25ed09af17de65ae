//! Member reports, which travel up the tree to the root.
//!
//! A member reports itself to its parent when it attaches, a few more times shortly after, and then
//! every 30 seconds. Parents batch rows briefly and forward them. A parent accepts `Joined` rows
//! only from its children, so every member that the root lists as joined receives frames. A lost
//! child that does not return is reported as gone by its last parent. The root removes members that
//! miss three reports.

use opus_core::{NodeId, Time};
use rand::RngExt;

use super::{Membership, census};
use crate::{
    command::Event,
    config,
    ctx::Ctx,
    root::RosterEntry,
    timer::{Timer, jitter},
    wire::{Edition, MemberRow, MemberState, Message, Programs, ROWS_MAX, Role},
};

impl Membership {
    /// Reports a new attachment to the tree, immediately and a few more times shortly after.
    pub(crate) fn report_attachment(&mut self, ctx: &mut Ctx, now: Time) {
        self.reports.restart(ctx.next_generation());
        self.report_self(ctx, now);
    }

    /// Sends this node's own row to the parent, and schedules the next report.
    pub(crate) fn report_self(&mut self, ctx: &mut Ctx, now: Time) {
        let interval = jitter(config::REPORT_INTERVAL, ctx.rng.random());
        if !self.is_attached() || self.is_rooted() {
            return;
        }
        // The root does not list helpers.
        if !self.is_helper() {
            self.reports.push_own(MemberRow {
                member: ctx.me.id,
                role: self.role(),
                state: MemberState::Joined,
                generation: self.reports.generation(),
                place: ctx.position,
                missed: self.delivery.missed(now),
                is_failing: self.delivery.target.is_failing(),
            });
        }
        let delay = self.reports.next_delay(interval);
        ctx.timers.set(Timer::Report(self.overlay), now + delay);
        self.flush_reports(ctx);
    }

    /// Sends the queued rows to the parent. Without a parent they stay queued.
    pub(crate) fn flush_reports(&mut self, ctx: &mut Ctx) {
        ctx.timers.clear(Timer::Flush(self.overlay));
        let Some(parent) = self.edges.parent else {
            return;
        };
        let rows = self.reports.take_pending();
        // A helper has no row of its own, but its parent must learn its edition of the senders.
        if rows.is_empty() && self.is_helper() {
            self.send_report(ctx, parent, Vec::new());
        }
        for chunk in rows.chunks(ROWS_MAX) {
            self.send_report(ctx, parent, chunk.to_vec());
        }
    }

    /// Reports to the parent that this node is leaving, together with the queued rows.
    ///
    /// A connected root is also notified directly. If the parent were leaving too, the root would
    /// otherwise keep frames for this branch.
    pub(super) fn report_leaving(&self, ctx: &mut Ctx) {
        let leaving = MemberRow::new(
            ctx.me.id,
            self.role(),
            MemberState::Leaving,
            self.reports.generation(),
        );
        let parent = self.edges.parent;
        if let Some(parent) = parent {
            let rows = std::iter::once(leaving).chain(self.reports.pending());
            self.send_report(ctx, parent, rows.take(ROWS_MAX).collect());
        }
        if let Some(root) = self.admitted_by()
            && Some(root.id) != parent
            && ctx.is_connected(root.id)
        {
            self.send_report(ctx, root.id, vec![leaving]);
        }
    }

    fn send_report(&self, ctx: &mut Ctx, to: NodeId, rows: Vec<MemberRow>) {
        let report = Message::Report {
            overlay: self.overlay,
            senders: self.senders.list().edition(),
            rows,
        };
        ctx.send(to, report);
    }

    /// Handles a report. `edition` identifies the sender list that the reporting node holds.
    pub(crate) fn on_report(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        from: NodeId,
        edition: Edition,
        rows: &[MemberRow],
    ) {
        let is_child = self.edges.children.contains(&from);
        let was_child = self.reports.knows_child(from);
        if is_child && edition != self.senders.list().edition() {
            census::send(self, ctx, from);
        }
        for row in rows {
            let has_left = match row.state {
                MemberState::Leaving | MemberState::Gone => true,
                MemberState::Joining | MemberState::Joined => false,
            };
            // A node that joined and left at once may be neither a child nor tracked. Its own
            // departure is still accepted, or the relay would keep frames for it.
            let is_own = row.member == from;
            if !(is_child || (has_left && (was_child || is_own))) {
                continue;
            }
            if is_own && has_left {
                self.reports.remove_child(from);
                ctx.relay(opus_relay::Command::ChildLeft {
                    overlay: self.overlay,
                    child: from,
                });
            } else if is_own {
                self.reports.record_child(*row);
            }
            self.forward_row(ctx, now, row);
        }
    }

    /// Applies a row at the root. Other members queue it for their parent.
    fn forward_row(&mut self, ctx: &mut Ctx, now: Time, row: &MemberRow) {
        if row.member == ctx.me.id {
            return;
        }
        if !self.is_rooted() {
            self.reports.push(*row);
            let flush = now + config::FLUSH_DELAY;
            ctx.timers.set_earliest(Timer::Flush(self.overlay), flush);
        } else if let Some(state) = self.root.roster.apply(row, now) {
            self.emit_member(ctx, now, row.member, row.role, state);
        }
    }

    fn report_gone(&mut self, ctx: &mut Ctx, now: Time, last: MemberRow) {
        let gone = MemberRow {
            state: MemberState::Gone,
            ..last
        };
        self.forward_row(ctx, now, &gone);
    }

    /// Returns whether `peer` was a child, and has neither left nor switched to another parent.
    pub(crate) fn misses_child(&self, peer: NodeId) -> bool {
        self.reports.misses_child(peer)
    }

    pub(crate) fn on_child_moved(&mut self, ctx: &mut Ctx, child: NodeId) {
        self.reports.mark_moved(child);
        let overlay = self.overlay;
        ctx.relay(opus_relay::Command::ChildMoved { overlay, child });
    }

    /// Removes a dead peer. The root updates its roster, and a parent reports the peer as gone.
    pub(crate) fn remove_dead(&mut self, ctx: &mut Ctx, now: Time, peer: NodeId) {
        let last = self.reports.remove_child(peer);
        if self.is_rooted() {
            if let Some(role) = self.root.roster.mark_missing(peer, now) {
                self.emit_member(ctx, now, peer, role, MemberState::Gone);
            }
        } else if let Some(last) = last {
            self.report_gone(ctx, now, last);
        }
    }

    /// At the root: emits a member's new state, and updates the sender list.
    pub(super) fn emit_member(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        member: NodeId,
        role: Role,
        state: MemberState,
    ) {
        let is_idle = self
            .root
            .roster
            .get(member)
            .is_some_and(RosterEntry::is_idle);
        ctx.emit(Event::Member {
            overlay: self.overlay,
            member,
            role,
            state: if is_idle { MemberState::Gone } else { state },
        });
        if state == MemberState::Joined && member != ctx.me.id {
            self.root.handover.on_member_joined(now);
        }
        census::on_member_change(self, ctx, now);
    }

    /// At the root: lists this node in its own roster while it has local sinks.
    pub(crate) fn list_own_sinks(&mut self, ctx: &mut Ctx, now: Time) {
        let me = ctx.me.id;
        let roster = &mut self.root.roster;
        if self.programs.sinks.is_empty() {
            if roster.remove(me).is_some() {
                self.emit_member(ctx, now, me, Role::Sink, MemberState::Gone);
            }
            return;
        }
        let row = MemberRow::new(me, Role::Sink, MemberState::Joined, 0);
        let entered = roster.enter(ctx.me.clone(), Role::Sink, 0, now);
        let sinks = Programs {
            listens: true,
            ..Programs::default()
        };
        roster.set_programs(me, 0, sinks);
        if entered.is_some()
            && let Some(state) = roster.apply(&row, now)
        {
            self.emit_member(ctx, now, me, Role::Sink, state);
        }
    }

    /// Runs the periodic maintenance: expires lost children and, at the root, silent members.
    pub(crate) fn sweep(&mut self, ctx: &mut Ctx, now: Time) {
        let hold_us = u64::try_from(config::CHILD_HOLD.as_micros()).unwrap_or(u64::MAX);
        if let Some(before) = now.0.checked_sub(hold_us) {
            for last in self.reports.take_lost(Time(before)) {
                self.report_gone(ctx, now, last);
            }
        }
        self.delivery.expire_complaint(ctx, now, self.overlay);
        if !self.is_rooted() {
            return;
        }
        self.list_own_sinks(ctx, now);
        self.root.tune(ctx, now, self.overlay, &self.app);
        census::update(self, ctx, now);
        for (member, role) in self.root.roster.expire(now, config::REPORT_AGE_MAX) {
            self.emit_member(ctx, now, member, role, MemberState::Gone);
        }
    }
}
