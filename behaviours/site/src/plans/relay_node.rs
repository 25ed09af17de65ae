//! The inputs of a relay node, which may be the root itself, and of a sink.
//!
//! A node takes part in a plan only as far as its owner's policy and limits allow. It reports only
//! as many links as it can feed, so no plan gives it more. A node that can feed none replies with a
//! refusal, unless it is a sink.

use std::time::Duration;

use opus_core::{NodeId, Offence, OverlayId, Time};
use opus_probe::{
    outage::Prior,
    state::{LinkStates, Probability},
};
use opus_relay::{Command, FlowId, Install, InstallError, Policy};

use super::handle::Plans;
use crate::{
    command::Event,
    help,
    wire::{Enlistment, Message, NAMED_MAX, PEERS_MAX},
};

/// Maximum prior loss and outage probability that a root may set. The probe applies the prior to
/// the links that it reports to all roots.
const PRIOR_MAX: f64 = 0.05;
/// Maximum number of monitored links for an overlay that this node is not a member of. The probe
/// monitors 64 in total.
const EXTERNAL_LINKS_MAX: usize = 8;

impl Plans<'_> {
    /// Handles a root's request to relay its frames.
    pub(crate) fn on_enlist(
        &mut self,
        now: Time,
        from: NodeId,
        overlay: OverlayId,
        enlistment: &Enlistment,
    ) {
        let directory = &self.ctx.directory;
        let is_root = directory
            .live_root(overlay)
            .is_some_and(|it| it.root.id == from);
        let Some(spec) = directory
            .spec(overlay)
            .filter(|_| is_root && !self.ctx.draining)
        else {
            return;
        };
        let class = spec.class();
        let is_signed = spec.is_signed();
        let is_external = !self.is_open_as_member(overlay);
        let rate = u64::from(enlistment.rate);
        if !self.assignments.accepts(overlay, is_external) || !self.can_feed(overlay, from, rate, 0)
        {
            self.refuse(now, overlay, from);
            return;
        }
        if is_external {
            self.ctx.relay(Command::Open {
                overlay,
                class,
                key: *enlistment.key,
            });
            if is_signed {
                let policy = Policy::implied(class).with_signatures();
                self.ctx.relay(Command::Policy { overlay, policy });
            }
            let source = from;
            self.ctx.relay(Command::Root { overlay, source });
        }
        if let Some(prior) = enlistment.prior {
            self.ctx
                .probe(opus_probe::Command::Prior(bounded_prior(prior)));
        }
        let links_max = if is_external {
            EXTERNAL_LINKS_MAX
        } else {
            PEERS_MAX
        };
        // The job keeps such a source within its budget, and can choose among all its links.
        let links = if self.single_receiver(overlay).is_some() {
            links_max
        } else {
            // A sink's first link leads to the root. No plan uses it, but it shows a dead path.
            self.link_budget(overlay, from, rate).max(1)
        };
        let peers = &enlistment.peers[..links_max.min(links).min(enlistment.peers.len())];
        self.assignments
            .renew(self.ctx, now, overlay, from, rate, is_external);
        self.assignments.monitor(self.ctx, now, overlay, peers);

        // Only a member suggests nodes of its cell. The root knows which of them are members too.
        let is_member = self.memberships.get(overlay).is_some();
        let mut mates = self.cell.contacts();
        mates.truncate(if is_member { NAMED_MAX } else { 0 });
        let place = self.ctx.position;
        if from == self.ctx.me.id {
            self.on_enlisted(from, overlay, place, mates);
        } else {
            let reply = Message::Enlisted {
                overlay,
                place,
                mates,
                refused: false,
            };
            self.ctx.send(from, reply);
        }
    }

    /// Installs this node's part of a plan, or sends a refusal if it exceeds the link budget.
    pub(crate) fn on_install(&mut self, now: Time, from: NodeId, part: Box<Install>) {
        if part.flow.source != from {
            // The relay would refuse it too, but would fill the log with warnings.
            self.ctx.penalise(from, Offence::Forged);
            return;
        }
        let (overlay, primary_links) = (part.flow.overlay, part.primary.0.len());
        let rate = self.assignments.rate(overlay);
        if !self.can_feed(overlay, from, rate.unwrap_or(0), primary_links) {
            // Without an assignment, there is nothing to resign from.
            if rate.is_some() {
                self.refuse(now, overlay, from);
            }
            return;
        }
        self.assignments.set_primary_links(overlay, primary_links);
        if self.is_open_as_member(overlay)
            && let Some(link) = part.inbound.0.iter().find(|link| link.peer != from)
        {
            self.ctx.emit(Event::Help(help::Command::Prefer(link.peer)));
        }
        self.ctx.relay(Command::Install { signer: from, part });
    }

    /// Handles the local relay's result of installing a part.
    pub(crate) fn on_own_install(
        &mut self,
        flow: FlowId,
        epoch: u64,
        refused: Option<&InstallError>,
    ) {
        let is_own = flow.source == self.ctx.me.id;
        if let Some(why) = refused {
            if let Some(membership) = self.memberships.get(flow.overlay) {
                membership.log(
                    self.ctx,
                    "warn",
                    &format!("does not follow its plan here: {why}"),
                );
            }
            if is_own {
                self.if_planning(flow.overlay, |it, _| it.on_own_part_lost(epoch));
            }
        } else if is_own {
            self.on_installed(flow.source, flow, epoch);
        } else {
            self.ctx
                .send(flow.source, Message::Installed { flow, epoch });
        }
    }

    /// Passes the probe's link states to the relay, which needs the delays, and to the roots.
    pub(crate) fn on_own_links(&mut self, now: Time, states: &LinkStates) {
        self.assignments.set_slot(now, states.slot);
        for link in &states.links.0 {
            let (peer, one_way) = (link.to, Duration::from_micros(link.delay.mean_us.into()));
            self.ctx.relay(Command::Delay { peer, one_way });
        }
        let transports = self.assignments.transports(states);
        for root in self.assignments.roots() {
            if root == self.ctx.me.id {
                self.on_links(now, root, states, transports);
            } else if self.ctx.is_connected(root) {
                let states = Box::new(states.clone());
                self.ctx.send(
                    root,
                    Message::Links {
                        states,
                        quic: transports.quic,
                        tcp: transports.tcp,
                    },
                );
            }
        }
    }

    /// Records the delivery to local sinks. The root receives the counts if this node is in its
    /// plan, or misses too many frames.
    pub(super) fn on_received(&mut self, now: Time, overlay: OverlayId, due: u64, on_time: u64) {
        let promise = self.promise(overlay);
        let Some(membership) = self.memberships.get_mut(overlay) else {
            return;
        };
        let Some(root) = membership.admitted_by().cloned() else {
            return;
        };
        let delivery = &mut membership.delivery;
        delivery.record(now, due, on_time);
        let Some((target, _)) = promise else {
            return;
        };
        let is_planned = self.assignments.contains(overlay);
        let complains = !is_planned && delivery.is_below(target);
        let dials = complains && delivery.may_dial(self.ctx, &root, on_time < due);
        delivery.set_complaint(self.ctx, overlay, dials.then_some(&root));
        if (is_planned || complains) && self.ctx.is_connected(root.id) {
            self.ctx.send(
                root.id,
                Message::Served {
                    overlay,
                    due,
                    on_time,
                },
            );
        }
    }

    /// Resigns from the plans that the policy or the limits no longer allow.
    pub(crate) fn review_assignments(&mut self, now: Time) {
        let others = self
            .assignments
            .active()
            .filter(|(_, it)| it.root != self.ctx.me.id);
        let others: Vec<_> = others
            .map(|(overlay, it)| (overlay, it.root, it.rate, it.primary_links))
            .collect();
        for (overlay, root, rate, primary_links) in others {
            if !self.can_feed(overlay, root, rate, primary_links) {
                self.refuse(now, overlay, root);
            }
        }
    }

    /// Resigns from an assignment, and sends a refusal.
    fn refuse(&mut self, now: Time, overlay: OverlayId, root: NodeId) {
        self.assignments.resign(self.ctx, now, overlay, root);
        if self.ctx.is_connected(root) {
            let refusal = Message::Enlisted {
                overlay,
                place: None,
                mates: Vec::new(),
                refused: true,
            };
            self.ctx.send(root, refusal);
        }
    }

    /// Ends the assignments whose lease has expired.
    pub(crate) fn expire_assignments(&mut self, now: Time) {
        for overlay in self.assignments.expired(now) {
            self.end_assignment(overlay);
        }
        self.assignments.schedule_expiry(self.ctx);
    }

    /// Ends all assignments, because the node is about to stop.
    pub(crate) fn end_assignments(&mut self) {
        for overlay in self.assignments.overlays() {
            self.end_assignment(overlay);
        }
    }

    pub(crate) fn end_assignment(&mut self, overlay: OverlayId) {
        let is_member = self.is_open_as_member(overlay);
        self.assignments.end(self.ctx, overlay, is_member);
    }

    /// Returns whether a membership keeps the overlay open in the relay.
    fn is_open_as_member(&self, overlay: OverlayId) -> bool {
        self.memberships
            .get(overlay)
            .is_some_and(|it| it.key().is_some())
    }
}

/// Reads a root's loss and outage, in billionths.
fn bounded_prior([loss, outage]: [u32; 2]) -> Prior {
    let chance = |billionths| {
        Probability::from_billionths(billionths)
            .get()
            .min(PRIOR_MAX)
    };

    Prior {
        loss: chance(loss),
        outage: chance(outage),
    }
}
