//! Refusals: a node takes part in a plan only as far as its owner's policy and limits allow.
//!
//! A relay node reports only as many links as it can feed, so no plan gives it more. A node that
//! can feed none replies with a refusal. A released root would read any reply as consent, and
//! have all its relay nodes probe this one. It gets no reply, and gives up after 5 s.

use std::time::Duration;

use opus_core::{Lane, NodeId, OverlayId, Time};
use opus_relay::{FlowId, Install};

use crate::{
    command::Event,
    lending::Restraint,
    machine::{Name, Site},
    wire::Message,
};

/// Time for which a node still forwards after it has resigned: the root returns to the tree first.
const NOTICE: Duration = Duration::from_secs(1);

impl Site {
    /// Links on which this node may send the frames of a plan of `overlay`. `rate`: the stream's
    /// bytes per second as the root reports them.
    pub(super) fn plan_links(&self, overlay: OverlayId, root: NodeId, rate: Option<u64>) -> usize {
        let is_new = !self.duties.has(overlay) && self.lending.restraint == Restraint::NoNewWork;
        if root != self.me.id && (is_new || !self.carries(overlay)) {
            return 0;
        }
        let Some(spare) = self
            .upload
            .spare()
            .filter(|_| self.meters_plan(overlay, root))
        else {
            return usize::MAX;
        };
        let others = self.duties.of.iter();
        let others = others.filter(|&(&other, duty)| {
            other != overlay && !duty.resigned && self.meters_plan(other, duty.root)
        });
        let taken = others.map(|(&other, duty)| {
            duty.rate.unwrap_or(0).max(self.upload.rate(other)) * duty.hot_links as u64
        });
        let spare = spare.saturating_sub(taken.sum());
        let links = spare.checked_div(rate.unwrap_or(0).max(self.upload.rate(overlay)));
        links.map_or(usize::MAX, |links| {
            usize::try_from(links).unwrap_or(usize::MAX)
        })
    }

    /// Whether the upload limit counts the frames of a plan.
    fn meters_plan(&self, overlay: OverlayId, root: NodeId) -> bool {
        match self.memberships.get(&overlay) {
            Some(membership) => self.is_metered(membership),
            None => !self.lending.exempt.contains(&root),
        }
    }

    /// Whether this node follows its part of a plan. If not, the root receives a refusal.
    pub(crate) fn accepts_part(&mut self, now: Time, part: &Install) -> bool {
        let (overlay, root) = (part.flow.overlay, part.flow.source);
        let rate = self.duties.of.get(&overlay).and_then(|duty| duty.rate);
        let hot_links = part.hot.0.len();
        if self.plan_links(overlay, root, rate) < hot_links.max(1) {
            self.refuse_plan(now, overlay, root, rate.is_some());
            return false;
        }
        if let Some(duty) = self.duties.of.get_mut(&overlay) {
            duty.hot_links = hot_links;
        }
        true
    }

    /// Resigns from the plans that the policy or the limits no longer allow.
    pub(crate) fn review_duties(&mut self, now: Time) {
        let overlays: Vec<OverlayId> = self.duties.of.keys().copied().collect();
        for overlay in overlays {
            let duty = &self.duties.of[&overlay];
            let (root, rate) = (duty.root, duty.rate);
            let fits = self.plan_links(overlay, root, rate) >= duty.hot_links.max(1);
            if !fits && !duty.resigned && root != self.me.id {
                self.refuse_plan(now, overlay, root, rate.is_some());
            }
        }
    }

    /// Ends this node's assignment after [`NOTICE`]. Sends a refusal if the root `understands` it.
    pub(super) fn refuse_plan(
        &mut self,
        now: Time,
        overlay: OverlayId,
        root: NodeId,
        understands: bool,
    ) {
        let duty = self.duties.of.get_mut(&overlay);
        if let Some(duty) = duty.filter(|duty| duty.root == root && !duty.resigned) {
            (duty.resigned, duty.until) = (true, now + NOTICE);
            self.timers.set_earliest(Name::Duties, now + NOTICE);
        }
        let refusal = Message::Enlisted {
            overlay,
            place: None,
            mates: Vec::new(),
            refused: true,
        };
        if understands && self.is_connected(root) {
            self.send(root, Lane::Control, refusal);
        }
    }

    /// At the root: a node refuses. If frames depend on it, they use the tree until the next plan.
    pub(crate) fn on_plan_refused(&mut self, now: Time, from: NodeId, overlay: OverlayId) {
        let membership = self.memberships.get_mut(&overlay);
        let planner = membership.and_then(|membership| membership.planner.as_mut());
        let Some(planner) = planner.filter(|planner| planner.carriers.contains_key(&from)) else {
            return;
        };
        planner.next.take_if(|next| next.parts.contains_key(&from));
        let broken = (planner.current).take_if(|current| current.parts.contains_key(&from));
        // A plan that is being computed may route over the node.
        planner.job = None;
        self.do_without(now, overlay, [from]);
        let source = self.me.id;
        for flow in broken.into_iter().flat_map(|told| told.flows) {
            let flow = FlowId {
                overlay,
                source,
                flow,
            };
            self.emit(Event::Relay(opus_relay::Command::Follow { flow, epoch: 0 }));
        }
    }
}
