//! The inputs of a root that plans for its source's frames.

use std::time::Duration;

use opus_core::{Contact, NodeId, OverlayId, Time};
use opus_model::Position;
use opus_probe::state::LinkStates;
use opus_relay::FlowId;

use super::{
    delivery::needs_redundancy,
    handle::Plans,
    job::{Job, Planned},
    planner::{Planner, frame_rate_max},
    repairs::TransportBits,
};
use crate::{
    command::Event,
    ctx::Ctx,
    timer::Timer,
    wire::{Enlistment, Message},
};

/// Interval between two maintenance steps of a plan.
const TICK: Duration = Duration::from_secs(1);
/// Log message for a suspended plan.
const SUSPENDED: &str = "suspends its redundant paths, because sinks miss more frames with them \
                         than without; if an uplink is overloaded, set limits.up at that node";

impl Plans<'_> {
    /// Handles the relay's frame counts, for our own source or at our sinks.
    pub(crate) fn on_frames(&mut self, now: Time, flow: FlowId, due: u64, on_time: u64) {
        if flow.source == self.ctx.me.id {
            self.on_sent(now, flow, due);
        } else {
            self.on_received(now, flow.overlay, due, on_time);
        }
    }

    fn on_sent(&mut self, now: Time, flow: FlowId, frames: u64) {
        let overlay = flow.overlay;
        let (Some((target, deadline)), Some(membership)) =
            (self.promise(overlay), self.memberships.rooted_mut(overlay))
        else {
            return;
        };
        if needs_redundancy(target) {
            // A planner that no complaint started needs no grace period before its first frames.
            membership.root.start_plan(Time::ZERO);
        }
        let Some(planner) = &mut membership.root.planner else {
            return;
        };
        // The flow is too fast for a plan's deduplication window. The tree has no such limit.
        if frames > u64::from(frame_rate_max(deadline)) / 2 {
            membership.root.end_plan(self.ctx, overlay);
            return;
        }
        planner.on_sent(now, flow.flow);
        self.ctx
            .timers
            .set_earliest(Timer::Plan(overlay), now + TICK);
    }

    /// Handles a sink's delivery report. An unsolicited report is a complaint, and starts a plan.
    pub(crate) fn on_served(
        &mut self,
        now: Time,
        from: NodeId,
        overlay: OverlayId,
        due: u64,
        on_time: u64,
    ) {
        if let Some((target, _)) = self.promise(overlay)
            && let Some(membership) = self.memberships.rooted_mut(overlay)
            && membership.root.roster.contains(from)
        {
            let planner = membership.root.start_plan(now);
            planner.on_served(now, from, target, due, on_time);
            self.ctx
                .timers
                .set_earliest(Timer::Plan(overlay), now + TICK);
        }
    }

    /// Runs one maintenance step of the plan of an overlay rooted here.
    pub(crate) fn on_timer(&mut self, now: Time, overlay: OverlayId) {
        let (promise, single_receiver) = (self.promise(overlay), self.single_receiver(overlay));
        let Some(root) = self.memberships.get_mut(overlay).map(|it| &mut it.root) else {
            return;
        };
        let Some(planner) = &mut root.planner else {
            return;
        };
        planner.expire_flows(now);
        let Some((target, deadline)) = promise.filter(|_| !planner.is_abandoned(now)) else {
            root.end_plan(self.ctx, overlay);
            return;
        };
        self.ctx.timers.set(Timer::Plan(overlay), now + TICK);
        if planner.review_overload(self.ctx, now, overlay, deadline) {
            if let Some(membership) = self.memberships.get(overlay) {
                membership.log(self.ctx, "warn", SUSPENDED);
            }
            return;
        }
        if planner.is_idle() || planner.is_suspended(now) {
            return;
        }
        // On a bad path, requests wait for seconds behind the frames. This delays no other sink.
        if let Some(receiver) = single_receiver {
            planner.extend_timeouts(now, receiver);
        }
        let (nearby, rate) = (self.cell.contacts(), self.upload.rate(overlay));
        let candidates = planner.candidates(self.ctx.me.id, &root.roster, target, nearby, rate);
        planner.select_nodes(self.ctx, now, overlay, candidates);
        self.enlist(now, overlay);

        let source_links_max = self.link_budget(overlay, self.ctx.me.id, 0);
        let replaces_tree = self.replaces_tree(overlay);
        let (slot, number) = (self.assignments.slot(now), self.ctx.next_id());
        self.if_planning(overlay, |planner, ctx| {
            planner.resend_parts(ctx, now, overlay);
            let job = slot.and_then(|slot| {
                planner.next_job(ctx, now, overlay, number, slot, (target, deadline))
            });
            if let Some(job) = job {
                ctx.emit(Event::Plan(Box::new(Job {
                    source_links_max,
                    replaces_tree,
                    ..job
                })));
            }
        });
    }

    /// Sends the assignments that are due, and excludes the relay nodes that do not reply.
    fn enlist(&mut self, now: Time, overlay: OverlayId) {
        let me = self.ctx.me.id;
        let Some(membership) = self.memberships.get_mut(overlay) else {
            return;
        };
        let (Some(key), Some(planner)) = (membership.key(), &mut membership.root.planner) else {
            return;
        };
        let (prior, due) = (planner.prior(), planner.due_assignments(now, me));
        let rate = u32::try_from(self.upload.rate(overlay)).unwrap_or(u32::MAX);
        for (id, peers) in due.assignments {
            let enlistment = Enlistment {
                key: key.into(),
                prior,
                peers,
                rate,
            };
            if id == me {
                self.on_enlist(now, me, overlay, &enlistment);
            } else if self.ctx.is_connected(id) {
                self.ctx.send(
                    id,
                    Message::Enlist {
                        overlay,
                        enlistment,
                    },
                );
            }
        }
        self.if_planning(overlay, |it, ctx| {
            it.exclude(ctx, now, overlay, due.unresponsive);
        });
    }

    /// Handles a peer that connected or joined. As a relay node it may have restarted and lost its
    /// part, so it is enlisted again immediately and receives its part when it replies.
    pub(crate) fn on_reconnect(&mut self, now: Time, peer: NodeId) {
        let mut overlays = Vec::new();
        for membership in self.memberships.iter_mut() {
            let planner = membership.root.planner.as_mut();
            if planner.is_some_and(|planner| planner.on_reconnect(now, peer)) {
                overlays.push(membership.overlay);
            }
        }
        for overlay in overlays {
            self.enlist(now, overlay);
        }
    }

    /// Handles a relay node's acceptance of its assignment.
    pub(crate) fn on_enlisted(
        &mut self,
        from: NodeId,
        overlay: OverlayId,
        position: Option<Position>,
        nearby: Vec<Contact>,
    ) {
        self.if_planning(overlay, |it, ctx| {
            it.on_enlisted(ctx, from, position, nearby);
        });
    }

    /// Handles a relay node's refusal or resignation.
    pub(crate) fn on_refusal(&mut self, now: Time, from: NodeId, overlay: OverlayId) {
        self.if_planning(overlay, |it, ctx| it.on_refusal(ctx, now, overlay, from));
    }

    /// Handles the link states of a relay node, which may be this node.
    pub(crate) fn on_links(
        &mut self,
        now: Time,
        from: NodeId,
        states: &LinkStates,
        transports: TransportBits,
    ) {
        let Some(slot) = self.assignments.slot(now) else {
            return;
        };
        for membership in self.memberships.iter_mut() {
            if let Some(planner) = &mut membership.root.planner {
                planner.on_links(now, slot, from, states, transports);
            }
        }
    }

    /// Handles the result of a planning job.
    pub(crate) fn on_planned(
        &mut self,
        now: Time,
        overlay: OverlayId,
        result: Option<Box<Planned>>,
    ) {
        let epoch = self.ctx.next_plan_epoch();
        self.if_planning(overlay, |it, ctx| it.on_planned(ctx, now, epoch, result));
    }

    /// Handles the acknowledgement of a part, which may come from this node.
    pub(crate) fn on_installed(&mut self, from: NodeId, flow: FlowId, epoch: u64) {
        if flow.source == self.ctx.me.id {
            self.if_planning(flow.overlay, |it, ctx| {
                it.on_installed(ctx, from, flow, epoch);
            });
        }
    }

    /// Runs `action` if `overlay` has a planner at this node.
    pub(super) fn if_planning(
        &mut self,
        overlay: OverlayId,
        action: impl FnOnce(&mut Planner, &mut Ctx),
    ) {
        let membership = self.memberships.get_mut(overlay);
        if let Some(planner) = membership.and_then(|it| it.root.planner.as_mut()) {
            action(planner, self.ctx);
        }
    }
}
