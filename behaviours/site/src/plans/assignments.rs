//! This node's assignments as a relay node, and the links that it monitors for them.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use opus_core::{Bucket, Contact, NodeId, OverlayId, Time};
use opus_probe::{TransportSample, state::LinkStates};

use super::repairs::{LinkTransport, TransportBits};
use crate::{
    ctx::{Ctx, Interest},
    timer::Timer,
};

/// Maximum number of assignments. Overflow: refused.
const ASSIGNMENTS_MAX: usize = 64;
/// Maximum number of assignments in overlays that this node is not a member of.
const EXTERNAL_MAX: usize = 16;
/// Time after which an assignment ends unless the root renews it.
const LEASE: Duration = Duration::from_secs(60);
/// Time for which a node keeps forwarding after it resigns, while the root returns to the tree.
const NOTICE: Duration = Duration::from_secs(1);
/// Burst of new peers that roots can make this node dial and monitor: enough for ten plans.
const NEW_PEERS_BURST: u32 = 256;
/// Sustained rate of such peers. Overflow: the peer is skipped until the root names it again.
const NEW_PEERS_PER_S: u32 = 8;
/// The probe repeats its report of a silent link within this time.
const UNANSWERED_FOR: Duration = Duration::from_secs(2);

/// Length of a time slot in the probe's link history.
const SLOT: Duration = Duration::from_millis(100);

/// The plans in which this node is a relay node.
#[derive(Debug)]
pub(crate) struct Assignments {
    by_overlay: BTreeMap<OverlayId, Assignment>,
    monitored: BTreeMap<NodeId, MonitoredPeer>,
    /// Rate limit on newly monitored peers.
    new_peers: Bucket,
    /// The latest time slot that the probe reported, and when.
    slot: Option<(u64, Time)>,
}

#[derive(Debug)]
struct MonitoredPeer {
    contact: Contact,
    /// Number of assignments that monitor the link.
    assignments: u32,
    transport: Option<LinkTransport>,
    has_circuit: bool,
    unanswered_at: Option<Time>,
}

/// This node's role in the plan of one overlay.
#[derive(Debug)]
pub(super) struct Assignment {
    pub(super) root: NodeId,
    /// Bytes per second of one copy of the frames, as the root reports them.
    pub(super) rate: u64,
    /// Links on which this node sends first copies according to its latest part.
    pub(super) primary_links: usize,
    until: Time,
    /// Whether this node has resigned, and only waits for `until`.
    resigned: bool,
    /// Peers whose links it monitors.
    peers: BTreeSet<NodeId>,
    /// Whether the relay has the overlay open only for this assignment.
    is_external: bool,
}

impl Default for Assignments {
    fn default() -> Self {
        Self {
            by_overlay: BTreeMap::new(),
            monitored: BTreeMap::new(),
            new_peers: Bucket::new(NEW_PEERS_PER_S, NEW_PEERS_BURST),
            slot: None,
        }
    }
}

impl Assignments {
    /// Creates or renews an assignment from `root`.
    pub(super) fn renew(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        overlay: OverlayId,
        root: NodeId,
        rate: u64,
        is_external: bool,
    ) {
        let before = self.by_overlay.remove(&overlay);
        let (primary_links, peers) = before.map_or_default(|it| (it.primary_links, it.peers));
        let assignment = Assignment {
            root,
            rate,
            primary_links,
            until: now + LEASE,
            resigned: false,
            peers,
            is_external,
        };
        self.by_overlay.insert(overlay, assignment);
        ctx.timers.set_earliest(Timer::Assignments, now + LEASE);
    }

    /// Makes an assignment monitor the links to `peers`, as far as the rate limit allows, and no
    /// others.
    pub(super) fn monitor(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        overlay: OverlayId,
        peers: &[Contact],
    ) {
        let Some(assignment) = self.by_overlay.get_mut(&overlay) else {
            return;
        };
        let before = std::mem::take(&mut assignment.peers);
        for peer in peers {
            let is_known = before.contains(&peer.id) || assignment.peers.contains(&peer.id);
            if peer.id == ctx.me.id || (!is_known && !self.new_peers.take(now)) {
                continue;
            }
            assignment.peers.insert(peer.id);
            if !is_known {
                ctx.want(peer, overlay, Interest::Link);
                let link = self
                    .monitored
                    .entry(peer.id)
                    .or_insert_with(|| MonitoredPeer {
                        contact: peer.clone(),
                        assignments: 0,
                        transport: None,
                        has_circuit: false,
                        unanswered_at: None,
                    });
                link.assignments += 1;
                if link.assignments == 1 {
                    ctx.probe(opus_probe::Command::Monitor(peer.id));
                }
            }
        }
        let dropped: Vec<NodeId> = before.difference(&assignment.peers).copied().collect();
        for peer in dropped {
            self.release(ctx, overlay, peer);
        }
    }

    fn release(&mut self, ctx: &mut Ctx, overlay: OverlayId, peer: NodeId) {
        ctx.unwant(peer, overlay, Interest::Link);
        if let Some(link) = self.monitored.get_mut(&peer) {
            link.assignments -= 1;
            if link.assignments == 0 {
                self.monitored.remove(&peer);
                ctx.probe(opus_probe::Command::Unmonitor(peer));
            }
        }
    }

    pub(crate) fn on_path(
        &mut self,
        ctx: &mut Ctx,
        peer: NodeId,
        sample: Option<(LinkTransport, TransportSample)>,
        has_circuit: bool,
    ) {
        if let Some(link) = self.monitored.get_mut(&peer) {
            let (transport, sample) = sample.unzip();
            // A new connection starts a new history.
            if std::mem::replace(&mut link.transport, transport)
                .is_some_and(|it| Some(it) != transport)
            {
                ctx.probe(opus_probe::Command::Transport { peer, sample: None });
            }
            link.has_circuit = has_circuit;
            ctx.probe(opus_probe::Command::Transport { peer, sample });
        }
    }

    pub(super) fn on_unanswered(&mut self, now: Time, peer: NodeId) {
        if let Some(link) = self.monitored.get_mut(&peer) {
            link.unanswered_at = Some(now);
        }
    }

    /// Dials a monitored peer whose connection has ended.
    pub(super) fn redial(&self, ctx: &mut Ctx, peer: NodeId) {
        let mut assignments = self.by_overlay.iter();
        if let Some((&overlay, _)) =
            assignments.find(|(_, assignment)| assignment.peers.contains(&peer))
            && let Some(link) = self.monitored.get(&peer)
        {
            ctx.want(&link.contact, overlay, Interest::Link);
        }
    }

    /// Whether only the direct path to `peer` is dead, as a circuit shows.
    pub(crate) fn is_detoured(&self, now: Time, peer: NodeId) -> bool {
        self.is_unanswered(now, peer)
            && self
                .monitored
                .get(&peer)
                .is_some_and(|link| link.has_circuit)
    }

    pub(crate) fn is_unanswered(&self, now: Time, peer: NodeId) -> bool {
        let reported_at = self
            .monitored
            .get(&peer)
            .and_then(|link| link.unanswered_at);

        reported_at.is_some_and(|at| now.since(at) < UNANSWERED_FOR)
    }

    pub(crate) fn monitored(&self) -> impl Iterator<Item = NodeId> {
        self.monitored.keys().copied()
    }

    /// The transports of the links in `states`.
    pub(super) fn transports(&self, states: &LinkStates) -> TransportBits {
        let links = states.links.0.iter();
        links
            .map(|link| self.monitored.get(&link.to)?.transport)
            .collect()
    }

    pub(super) fn set_primary_links(&mut self, overlay: OverlayId, links: usize) {
        if let Some(assignment) = self.by_overlay.get_mut(&overlay) {
            assignment.primary_links = links;
        }
    }

    /// Ends the assignment from `root` after [`NOTICE`].
    pub(super) fn resign(&mut self, ctx: &mut Ctx, now: Time, overlay: OverlayId, root: NodeId) {
        let assignment = self.by_overlay.get_mut(&overlay);
        if let Some(assignment) = assignment.filter(|it| it.root == root && !it.resigned) {
            (assignment.resigned, assignment.until) = (true, now + NOTICE);
            ctx.timers.set_earliest(Timer::Assignments, now + NOTICE);
        }
    }

    /// Ends an assignment immediately. With `is_member`, the overlay stays open in the relay.
    pub(super) fn end(&mut self, ctx: &mut Ctx, overlay: OverlayId, is_member: bool) {
        let Some(assignment) = self.by_overlay.remove(&overlay) else {
            return;
        };
        for peer in assignment.peers {
            self.release(ctx, overlay, peer);
        }
        if assignment.is_external && !is_member {
            ctx.relay(opus_relay::Command::Close { overlay });
        } else if assignment.resigned {
            ctx.relay(opus_relay::Command::StopRelaying { overlay });
        }
    }

    pub(super) fn schedule_expiry(&self, ctx: &mut Ctx) {
        if let Some(next) = self.by_overlay.values().map(|it| it.until).min() {
            ctx.timers.set(Timer::Assignments, next);
        }
    }

    pub(super) fn set_slot(&mut self, now: Time, slot: u64) {
        self.slot = Some((slot, now));
    }

    /// Returns the current time slot of the link history, once the probe has reported one.
    pub(super) fn slot(&self, now: Time) -> Option<u64> {
        let (slot, at) = self.slot?;
        let passed = now.since(at).as_micros() / SLOT.as_micros();
        Some(slot + u64::try_from(passed).unwrap_or(0))
    }

    pub(crate) fn contains(&self, overlay: OverlayId) -> bool {
        self.by_overlay.contains_key(&overlay)
    }

    /// Returns whether an assignment in `overlay` exists or fits within the limits.
    pub(super) fn accepts(&self, overlay: OverlayId, is_external: bool) -> bool {
        let external = self.by_overlay.values().filter(|it| it.is_external).count();
        let is_full =
            self.by_overlay.len() >= ASSIGNMENTS_MAX || (is_external && external >= EXTERNAL_MAX);
        self.contains(overlay) || !is_full
    }

    pub(super) fn rate(&self, overlay: OverlayId) -> Option<u64> {
        Some(self.by_overlay.get(&overlay)?.rate)
    }

    /// Returns the assignments from which this node has not resigned.
    pub(super) fn active(&self) -> impl Iterator<Item = (OverlayId, &Assignment)> {
        let active = self.by_overlay.iter().filter(|(_, it)| !it.resigned);
        active.map(|(&overlay, it)| (overlay, it))
    }

    pub(super) fn expired(&self, now: Time) -> Vec<OverlayId> {
        let expired = self.by_overlay.iter().filter(|(_, it)| it.until <= now);
        expired.map(|(&overlay, _)| overlay).collect()
    }

    pub(super) fn overlays(&self) -> Vec<OverlayId> {
        self.by_overlay.keys().copied().collect()
    }

    pub(super) fn roots(&self) -> BTreeSet<NodeId> {
        self.by_overlay.values().map(|it| it.root).collect()
    }
}
