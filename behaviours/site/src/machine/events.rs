//! Reactions to the events of the other machines, and to the owner's policy.

use std::time::Duration;

use opus_apps::PeerName;
use opus_core::{NodeId, OverlayId, Time};
use opus_overlay::Rate;
use opus_probe::{Frames, outage::Acks};

use super::{Site, senders, watch};
use crate::{
    command::{CellEvent, Ending},
    ctx::Interest,
    help,
    membership::{Edges, Membership, crowd::offer_partners},
    policy::Lending,
    routes::holders,
    timer::Timer,
    uplink::Traffic,
    wire::{Role, RootAnnouncement},
};

impl Site {
    pub(super) fn on_probe(&mut self, now: Time, event: &opus_probe::Event) {
        match event {
            opus_probe::Event::Measured {
                id,
                peer,
                path,
                coordinate,
            } => {
                let (peer, coordinate) = (*peer, *coordinate);
                let was_suspect = self.measurements.on_result(*id, peer);
                if was_suspect && path.is_none() && !self.assignments.is_detoured(now, peer) {
                    self.on_peer_dead(now, peer);
                }
                if let Some(path) = path
                    && self.measurements.watches().contains_key(&peer)
                {
                    let one_way = Duration::from_micros(u64::from(path.rtt_smoothed_us)) / 2;
                    self.ctx.relay(opus_relay::Command::Delay { peer, one_way });
                }
                let rtt_us = path.as_ref().map(|path| path.rtt_min_us);
                let floor_us = path.as_ref().map_or(0, |path| path.rtt_floor_us);
                self.ctx.overlay(opus_overlay::Command::Measured {
                    peer,
                    rtt_us,
                    floor_us,
                    coordinate,
                });
            }
            opus_probe::Event::Moved(coordinate) => {
                self.ctx.position = Some((*coordinate).into());
                self.ctx
                    .overlay(opus_overlay::Command::Coordinate(*coordinate));
            }
            opus_probe::Event::Refused { id, .. } => {
                self.measurements.on_refused(&mut self.ctx, now, *id);
            }
            // The relay detects outages itself, from missing acknowledgements.
            opus_probe::Event::Liveness { .. } => {}
            &opus_probe::Event::Unanswered { peer, seconds } => {
                self.plans().on_unanswered(now, peer, seconds);
            }
            opus_probe::Event::LinkStates(states) => self.plans().on_own_links(now, states),
        }
    }

    pub(super) fn on_cell(&mut self, now: Time, event: CellEvent) {
        match &event {
            CellEvent::Up(contact) if contact.id != self.ctx.me.id => {
                self.measurements.cancel_check(contact.id);
            }
            CellEvent::Gone(peer) => self.suspect(*peer),
            CellEvent::Up(_) | CellEvent::Agent(_) | CellEvent::Apart(_) | CellEvent::Alone => {}
        }
        self.cell.on_event(&mut self.ctx, now, event);
    }

    /// Handles a node that left our cell and may have crashed. See [`crate::measurements`].
    fn suspect(&mut self, peer: NodeId) {
        if !self.memberships.is_empty() {
            self.ctx.overlay(opus_overlay::Command::Suspect(peer));
        }
        // The next source need not wait for a root that is known to be dead.
        // The probe cannot reach one behind a router, and would report it as dead.
        let is_peer = |known: &RootAnnouncement| {
            !known.gone && known.root.id == peer && !known.root.is_behind_router()
        };
        let is_root = self
            .ctx
            .directory
            .iter()
            .filter_map(|it| it.root.as_ref())
            .any(is_peer);
        if is_root || self.memberships.iter().any(|it| it.depends_on(peer)) {
            self.measurements.check(&mut self.ctx, peer);
        }
    }

    /// Removes a suspect that failed its liveness check from all overlays.
    fn on_peer_dead(&mut self, now: Time, peer: NodeId) {
        self.measurements.mark_dead(peer);
        holders::suspect_root(&mut self.router(), now, peer);
        for overlay in self.ctx.elections.claims_against(peer) {
            self.ctx
                .timers
                .set_earliest(Timer::Claim(overlay), now + watch::LAST_CHANCE);
        }
        // Members that still have a parent may merely have no direct path to the root.
        let is_cut_off = |it: &Membership| {
            it.admitted_by().is_some_and(|root| root.id == peer)
                && it.edges().parent.is_none_or(|parent| parent == peer)
        };
        for overlay in self.memberships.select(is_cut_off) {
            self.on_root_lost(now, overlay, Some(peer));
        }
        let mut count = 0;
        for membership in self.memberships.iter_mut().filter(|it| it.depends_on(peer)) {
            membership.remove_dead(&mut self.ctx, now, peer);
            count += 1;
        }
        self.ctx.overlay(opus_overlay::Command::Retire(peer));
        if count > 0 {
            let msg = format!("{} is dead; overlays affected: {count}", PeerName(peer));
            self.ctx.log("info", "member", msg);
        }
    }

    pub(super) fn on_overlay(&mut self, now: Time, event: opus_overlay::Event) {
        match event {
            opus_overlay::Event::Measure { targets, age_max } => {
                self.measurements.measure(&mut self.ctx, &targets, age_max);
            }
            opus_overlay::Event::Edges {
                overlay,
                parent,
                children,
                path,
                mesh,
            } => {
                let edges = Edges {
                    parent,
                    children,
                    path,
                    mesh,
                };
                self.on_edges(now, overlay, edges);
            }
            opus_overlay::Event::Sample { overlay, members } => {
                self.if_member(overlay, |_, ctx| offer_partners(ctx, overlay, members));
            }
            opus_overlay::Event::Unattached { overlay } => {
                self.log_overlay(overlay, "info", "is searching for a parent");
            }
            opus_overlay::Event::BoundMissed { overlay } => {
                let what = "has no parent within the delay bound; using the best available one";
                self.log_overlay(overlay, "info", what);
            }
            opus_overlay::Event::ChildMoved { overlay, child } => {
                self.if_member(overlay, |it, ctx| it.on_child_moved(ctx, child));
            }
            opus_overlay::Event::Starved {
                overlay,
                is_starved,
            } => {
                self.if_member(overlay, |it, _| {
                    it.delivery.target.set_starved(now, is_starved);
                });
                if is_starved {
                    self.log_overlay(overlay, "info", "is starved by its parent");
                }
            }
            opus_overlay::Event::NoRoom { overlay } => {
                self.if_member(overlay, Membership::on_no_child_slot);
            }
            opus_overlay::Event::Rate { overlay, rate } => self.on_rate(overlay, rate),
            opus_overlay::Event::RootLost { overlay } => {
                self.log_overlay(overlay, "warn", "has lost its root");
                self.on_root_lost(now, overlay, None);
            }
            opus_overlay::Event::Refused { id, reason } => self.on_overlay_refused(now, id, reason),
        }
    }

    /// Updates forwarding, measurements and reports after this node's edges changed.
    fn on_edges(&mut self, now: Time, overlay: OverlayId, edges: Edges) {
        let ctx = &mut self.ctx;
        let Some(membership) = self
            .memberships
            .get_mut(overlay)
            .filter(|it| it.is_in_tree())
        else {
            return;
        };
        let before = membership.set_edges(ctx, now, edges);
        let (old, new) = (before.neighbours(), membership.edges().neighbours());
        for &peer in new.difference(&old) {
            self.measurements.watch(ctx, peer);
        }
        for &peer in old.difference(&new) {
            self.measurements.unwatch(ctx, peer);
        }
        let parent = membership.edges().parent;
        // A crash shows in the member list long before the hold time ends.
        let root = membership.admitted_by().map(|root| root.id);
        let lost_root = before
            .parent
            .filter(|&it| parent.is_none() && Some(it) == root);
        let lost_children = before.children.iter().copied();
        for peer in lost_children
            .filter(|&it| membership.misses_child(it))
            .chain(lost_root)
        {
            self.measurements.check(ctx, peer);
        }
        if parent.is_some() && parent != before.parent {
            membership.report_attachment(ctx, now);
        }
        if membership.is_attached() {
            membership.share.reports.on_attached();
        }
        self.divide_uplink();
        let (membership, ctx) = self.membership(overlay);
        membership.review_helper_search(ctx, now);
        if lost_root.is_some() {
            membership.hasten_helper_search(ctx, now);
        }
        membership.answer_help_requests(ctx, now);
    }

    /// Applies a new stream rate that the root announced.
    pub(super) fn on_rate(&mut self, overlay: OverlayId, rate: Option<Rate>) {
        if let Some(membership) = self.memberships.get_mut(overlay) {
            membership.share.rate = rate;
            self.divide_uplink();
        }
    }

    fn on_overlay_refused(&mut self, now: Time, id: u64, reason: opus_overlay::Refusal) {
        let joining = self
            .memberships
            .iter()
            .find(|it| it.joined_with(id))
            .map(|it| it.overlay);
        if let (opus_overlay::Refusal::TooMany, Some(overlay)) = (reason, joining) {
            let why = Ending::Other("this node has reached its limit of overlays");
            self.end_attachments(now, overlay, None, &why);
            self.stop_helping(now, overlay);
        } else {
            let msg = format!("the overlay machine refused: {reason}");
            self.ctx.log("warn", "overlay", msg);
        }
    }

    #[expect(clippy::too_many_lines, reason = "one arm for each event")]
    pub(super) fn on_relay(&mut self, now: Time, event: &opus_relay::Event) {
        match event {
            // The node passes these on to its clients.
            opus_relay::Event::Stable { .. } | opus_relay::Event::WindowOpen { .. } => {}
            opus_relay::Event::SlowSink { att, .. } => {
                let msg = format!("sink {att} is too slow and was detached");
                self.ctx.log("warn", "relay", msg);
                if self
                    .ctx
                    .attachments
                    .get(*att)
                    .is_some_and(|it| it.role != Role::Source)
                {
                    self.end_attachment(now, *att, Ending::Slow);
                }
            }
            opus_relay::Event::SlowBranch { overlay, child } => {
                let what = format!("no longer waits for the branch of {}", PeerName(*child));
                self.log_overlay(*overlay, "warn", &what);
            }
            &opus_relay::Event::Liveness {
                overlay,
                peer,
                is_silent,
            } => self.ctx.overlay(opus_overlay::Command::Liveness {
                overlay,
                peer,
                is_silent,
            }),
            &opus_relay::Event::Progress {
                overlay,
                flow,
                top,
                in_time,
                bytes,
            } => {
                let progress = opus_overlay::FlowProgress {
                    flow,
                    top,
                    in_time,
                    bytes,
                };
                let deadline = self.ctx.directory.deadline(overlay);
                self.ctx.overlay(opus_overlay::Command::Progress {
                    overlay,
                    progress,
                    deadline,
                });
            }
            &opus_relay::Event::Forged { overlay, peer } => {
                self.ctx
                    .overlay(opus_overlay::Command::Forged { overlay, peer });
            }
            &opus_relay::Event::Sample { overlay } => {
                self.ctx.overlay(opus_overlay::Command::Sample { overlay });
            }
            opus_relay::Event::Hold { overlay, contact } => {
                if self
                    .memberships
                    .get(*overlay)
                    .is_some_and(|member| member.key().is_some())
                {
                    self.ctx.want(contact, *overlay, Interest::Partner);
                }
            }
            &opus_relay::Event::Release { overlay, peer } => {
                self.ctx.unwant(peer, overlay, Interest::Partner);
            }
            &opus_relay::Event::Shed { overlay, is_shed } => self.on_shed(now, overlay, is_shed),
            &opus_relay::Event::FileRequested { overlay } => {
                senders::on_file_requested(self, now, overlay);
            }
            opus_relay::Event::Lost { overlay, seq } => {
                let what = format!("lost frames before sequence {seq}");
                self.log_overlay(*overlay, "warn", &what);
            }
            opus_relay::Event::Refused { overlay, reason } => {
                let what = format!("is not carried in full: {reason}");
                self.log_overlay(*overlay, "warn", &what);
            }
            opus_relay::Event::FlowCounts {
                flow,
                offered,
                on_time,
            } => self.plans().on_frames(now, *flow, *offered, *on_time),
            &opus_relay::Event::LinkOutcomes {
                peer,
                sent_at,
                first,
                sent,
                lost,
            } => {
                // If other frames arrived, a retransmission would too, so the loss was no outage.
                let again = if lost < sent { lost } else { 0 };
                let acks = Acks {
                    sent,
                    lost,
                    again,
                    lost_again: 0,
                };
                let frames = Frames {
                    sent_at,
                    first,
                    acks,
                    rtt: None,
                };
                self.ctx.probe(opus_probe::Command::Frames { peer, frames });
            }
            opus_relay::Event::Installed {
                flow,
                epoch,
                refused,
            } => self.plans().on_own_install(*flow, *epoch, refused.as_ref()),
            opus_relay::Event::Seal { overlay, event } => {
                self.if_member(*overlay, |member, ctx| {
                    member.sealing(ctx).on_event(ctx, now, event);
                });
            }
            opus_relay::Event::Offence { peer, offence } => self.ctx.penalise(*peer, *offence),
        }
    }

    fn on_shed(&mut self, now: Time, overlay: OverlayId, is_shed: bool) {
        self.if_member(overlay, |member, _| {
            member.delivery.target.set_shed(now, is_shed);
        });
        if is_shed {
            let what = "loses frames: the members' uplinks cannot feed everyone";
            self.log_overlay(overlay, "warn", what);
        }
    }

    pub(super) fn on_help(&mut self, now: Time, event: help::Event) {
        match event {
            help::Event::Asked {
                from,
                call,
                overlays_max,
            } => self.on_help_request(now, from, &call, overlays_max),
            help::Event::Found { overlay, helper } => {
                self.if_member(overlay, |it, ctx| it.on_helper_found(ctx, now, helper));
            }
            help::Event::Refused {
                overlay,
                helper,
                why,
            } => {
                let what = format!("was refused help by {}: {why}", PeerName(helper));
                self.log_overlay(overlay, "info", &what);
            }
        }
    }

    /// Applies the owner's policy and the latest traffic counters.
    pub(super) fn on_policy(&mut self, now: Time, policy: Lending, traffic: &Traffic) {
        let ctx = &mut self.ctx;
        ctx.policy = policy;
        self.upload.update(ctx, now, &mut self.memberships, traffic);
        for membership in self.memberships.iter_mut() {
            self.upload.review_rate(ctx, now, membership);
            membership.report_uplink(ctx);
            membership.configure_crowd(ctx);
            let target = ctx
                .directory
                .spec(membership.overlay)
                .map_or(0.0, |it| it.sla.reliability);
            if membership.delivery.target.review(now, target) {
                membership.report_self(ctx, now);
            }
        }
        self.divide_uplink();
        self.plans().review_assignments(now);
        // A helper leaves an overlay that the policy excludes, once its children have moved.
        let idle = self
            .memberships
            .select(|it| it.is_helper() && it.edges().children.is_empty());
        for overlay in idle {
            if !self.ctx.carries(overlay) {
                self.stop_helping(now, overlay);
            }
        }
    }

    fn log_overlay(&mut self, overlay: OverlayId, level: &'static str, what: &str) {
        self.if_member(overlay, |it, ctx| it.log(ctx, level, what));
    }
}
