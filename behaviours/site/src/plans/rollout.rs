//! Distribution of a plan to its relay nodes.
//!
//! Frames switch to a new plan only after every node has acknowledged its part.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use opus_core::{NodeId, OverlayId, Time};
use opus_probe::state::LinkState;
use opus_relay::{Command, FlowId, InboundLink, Install, OutboundLink};

use super::job::{Planned, PlannedPaths};
use crate::{ctx::Ctx, wire::Message};

/// Interval at which assignments and parts are renewed: a third of their lease.
pub(super) const RENEW_INTERVAL: Duration = Duration::from_secs(20);
/// Interval at which unanswered assignments and parts are resent.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which a relay node that has not replied is excluded.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// Relative change of a plan's delays that is tolerated without sending new parts.
const DELAY_TOLERANCE: f64 = 0.25;

/// A shorter delay never counts as a slow link.
const SLOW_US_MIN: u32 = 10_000;

/// The plan in force, and its successor during distribution.
#[derive(Debug, Default)]
pub(super) struct Rollout {
    current: Option<SentPlan>,
    next: Option<SentPlan>,
}

/// A plan whose parts were sent to its nodes.
#[derive(Clone, Debug)]
pub(super) struct SentPlan {
    pub(super) epoch: u64,
    pub(super) parts: BTreeMap<NodeId, Install>,
    pub(super) paths: PlannedPaths,
    flows: BTreeSet<u8>,
    /// Pending acknowledgements, by node and flow.
    unacknowledged: BTreeSet<(NodeId, u8)>,
    first_sent: Time,
    last_sent: Time,
}

impl Rollout {
    /// Starts distributing a plan for `flows`, unless it is empty or equivalent to the current one.
    pub(super) fn offer(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        epoch: u64,
        planned: Planned,
        flows: BTreeSet<u8>,
    ) {
        let Planned {
            mut parts, paths, ..
        } = planned;
        if let Some(current) = &mut self.current
            && current.is_equivalent(&parts, &flows)
        {
            current.paths = paths;
            return;
        }
        for part in parts.values_mut() {
            part.epoch = epoch;
        }
        let unacknowledged: BTreeSet<_> = parts
            .keys()
            .flat_map(|&id| flows.iter().map(move |&flow| (id, flow)))
            .collect();
        // No acknowledgement would end its distribution, which holds up the next job.
        if unacknowledged.is_empty() {
            return;
        }
        let next = SentPlan {
            epoch,
            parts,
            paths,
            flows,
            unacknowledged,
            first_sent: now,
            last_sent: now,
        };
        next.send(ctx, |_, _| true);
        self.next = Some(next);
    }

    /// Resends the unacknowledged parts of the next plan. After the timeout, abandons that plan and
    /// returns the nodes that did not reply.
    pub(super) fn retry(&mut self, ctx: &mut Ctx, now: Time) -> BTreeSet<NodeId> {
        if let Some(next) = self
            .next
            .take_if(|next| now.since(next.first_sent) > REPLY_TIMEOUT)
        {
            return next.unacknowledged.iter().map(|&(id, _)| id).collect();
        }
        if let Some(next) = &mut self.next
            && now.since(next.last_sent) >= RETRY_INTERVAL
        {
            next.last_sent = now;
            next.send(ctx, |id, flow| next.unacknowledged.contains(&(id, flow)));
        }
        BTreeSet::new()
    }

    /// Gives the next plan more time if it waits for `peer` alone.
    pub(super) fn extend_timeout(&mut self, now: Time, peer: NodeId) {
        if let Some(next) = &mut self.next
            && next.unacknowledged.iter().all(|&(id, _)| id == peer)
        {
            next.first_sent = now;
        }
    }

    /// Resends the parts of the current plan before their lease ends.
    pub(super) fn renew(&mut self, ctx: &mut Ctx, now: Time) {
        if let Some(current) = &mut self.current
            && now.since(current.last_sent) >= RENEW_INTERVAL
        {
            current.last_sent = now;
            current.send(ctx, |_, _| true);
        }
    }

    /// Resends one node's part of the current plan.
    pub(super) fn resend_to(&self, ctx: &mut Ctx, node: NodeId) {
        if let Some(current) = &self.current {
            current.send(ctx, |id, _| id == node);
        }
    }

    /// Records an acknowledgement. After the last one, frames switch to the next plan.
    pub(super) fn on_installed(&mut self, ctx: &mut Ctx, from: NodeId, flow: FlowId, epoch: u64) {
        let Some(next) = self.next.as_mut().filter(|next| next.epoch == epoch) else {
            return;
        };
        next.unacknowledged.remove(&(from, flow.flow));
        if next.unacknowledged.is_empty() {
            next.direct_frames(ctx, flow.overlay, epoch);
            self.current = self.next.take();
        }
    }

    /// Forgets the current plan if it has `epoch`, because the local relay no longer follows it.
    pub(super) fn forget(&mut self, epoch: u64) {
        self.current.take_if(|current| current.epoch == epoch);
    }

    /// Abandons the plans that use `node`. If frames followed one, they return to the tree.
    pub(super) fn abandon_using(&mut self, ctx: &mut Ctx, overlay: OverlayId, node: NodeId) {
        let uses_node = |plan: &SentPlan| plan.parts.contains_key(&node);
        self.next.take_if(|next| uses_node(next));
        if self.current.as_ref().is_some_and(uses_node) {
            self.return_to_tree(ctx, overlay);
        }
    }

    /// Abandons the current plan, so that frames use the tree.
    pub(super) fn return_to_tree(&mut self, ctx: &mut Ctx, overlay: OverlayId) {
        if let Some(current) = self.current.take() {
            current.direct_frames(ctx, overlay, 0);
        }
    }

    pub(super) const fn current(&self) -> Option<&SentPlan> {
        self.current.as_ref()
    }

    pub(super) const fn next(&self) -> Option<&SentPlan> {
        self.next.as_ref()
    }

    /// Returns the peers to which `node` may send under the current or the next plan.
    pub(super) fn successors(&self, node: NodeId) -> BTreeSet<NodeId> {
        let plans = self.current.iter().chain(&self.next);
        let parts = plans.filter_map(|plan| plan.parts.get(&node));
        parts
            .flat_map(|part| part.outbound.0.iter().map(|after| after.peer))
            .collect()
    }
}

impl SentPlan {
    /// Whether a link of this plan takes much longer than the plan assumed.
    pub(super) fn has_slowed(&self, from: NodeId, link: &LinkState) -> bool {
        let Some(part) = self.parts.get(&from) else {
            return false;
        };

        // Each burst queues for a while, which matters only near the deadline.
        let delay_us = link.delay.p95_us;
        let matters = 4 * u128::from(delay_us) > part.deadline.as_micros();

        matters
            && part.outbound.0.iter().any(|assumed| {
                assumed.peer == link.to
                    && delay_us > assumed.delay_us.saturating_mul(2).max(SLOW_US_MIN)
            })
    }

    /// Sends the parts for the pairs of node and flow that `select` accepts.
    fn send(&self, ctx: &mut Ctx, select: impl Fn(NodeId, u8) -> bool) {
        for (&id, part) in &self.parts {
            for &flow in self.flows.iter().filter(|&&flow| select(id, flow)) {
                let mut part = Box::new(part.clone());
                part.flow.flow = flow;
                if id == ctx.me.id {
                    ctx.relay(Command::Install { signer: id, part });
                } else {
                    ctx.send(id, Message::Install { part });
                }
            }
        }
    }

    /// Makes the relay send this plan's flows under `epoch`, where 0 selects the tree.
    fn direct_frames(&self, ctx: &mut Ctx, overlay: OverlayId, epoch: u64) {
        for &flow in &self.flows {
            let flow = FlowId {
                overlay,
                source: ctx.me.id,
                flow,
            };
            ctx.relay(Command::Follow { flow, epoch });
        }
    }

    /// Returns whether `parts` have the same shape and flows as this plan, and similar delays.
    fn is_equivalent(&self, parts: &BTreeMap<NodeId, Install>, flows: &BTreeSet<u8>) -> bool {
        self.flows == *flows
            && self.parts.len() == parts.len()
            && parts
                .iter()
                .all(|(id, part)| self.parts.get(id).is_some_and(|sent| is_same(sent, part)))
    }
}

/// Returns whether `part` is equivalent to `sent`. The order of neighbours matters only for lazy
/// and standby links.
fn is_same(sent: &Install, part: &Install) -> bool {
    let near = |a: u32, b: u32| {
        let (a, b) = (f64::from(a), f64::from(b));
        (a - b).abs() <= 1_000.0_f64.max(a.max(b) * DELAY_TOLERANCE)
    };
    let (sent_after, part_after) = (after(sent), after(part));
    let mut links = sent_after.iter().zip(&part_after);
    before(sent) == before(part)
        && sent_after.len() == part_after.len()
        && links.all(|(sent, part)| {
            sent.peer == part.peer
                && near(sent.timeout_us, part.timeout_us)
                && near(sent.remaining_us, part.remaining_us)
        })
        && hot(sent) == hot(part)
        && heads(sent, sent.standby.0.iter()) == heads(part, part.standby.0.iter())
        && sent.retransmits == part.retransmits
        && sent.serves == part.serves
}

fn before(part: &Install) -> Vec<InboundLink> {
    let mut before = part.inbound.0.clone();
    before.sort_by_key(|before| before.peer);
    before
}

fn after(part: &Install) -> Vec<OutboundLink> {
    let mut after = part.outbound.0.clone();
    after.sort_by_key(|after| after.peer);
    after
}

/// Returns the target of each primary link, and whether the link is lazy.
fn hot(part: &Install) -> Vec<(Option<NodeId>, bool)> {
    let hot = || part.primary.0.iter();
    let heads = heads(part, hot().map(|hot| &hot.link));
    let mut all: Vec<_> = heads.into_iter().zip(hot().map(|hot| hot.lazy)).collect();
    if hot().all(|hot| !hot.lazy) {
        all.sort_unstable();
    }
    all
}

fn heads<'a>(part: &Install, links: impl Iterator<Item = &'a u8>) -> Vec<Option<NodeId>> {
    let head = |&link: &u8| Some(part.outbound.0.get(usize::from(link))?.peer);
    links.map(head).collect()
}

#[cfg(test)]
mod tests {
    use opus_core::{Contact, OverlayId, Seed, pack::Few};
    use opus_relay::{FlowId, PrimaryLink};

    use super::*;
    use crate::Config;

    /// Returns a part that sends to `peers`, with the last one as standby.
    fn part(peers: &[u32], lazy: bool) -> Install {
        let node = NodeId::from_index;
        let after = |&peer: &u32| OutboundLink {
            peer: node(peer),
            delay_us: 10_000,
            timeout_us: 21_000 + peer,
            remaining_us: 5_000,
        };
        let links = 0..u8::try_from(peers.len()).unwrap();
        let before = peers.iter().map(|&peer| InboundLink {
            peer: node(100 + peer),
            awaits: true,
        });
        Install {
            flow: FlowId {
                overlay: OverlayId(1),
                source: node(0),
                flow: 0,
            },
            epoch: 1,
            rate: 1,
            burst: 1,
            deadline: Duration::from_millis(100),
            retransmits: true,
            inbound: Few(before.collect()),
            outbound: Few(peers.iter().map(after).collect()),
            primary: Few(links
                .clone()
                .map(|link| PrimaryLink { link, lazy })
                .collect()),
            standby: Few(links.rev().take(1).collect()),
            serves: true,
        }
    }

    #[test]
    fn only_a_plan_that_awaits_the_peer_gets_more_time() {
        let (node, now) = (NodeId::from_index, Time::from_secs(4));
        for (awaited, since) in [(&[1][..], now), (&[1, 2], Time::ZERO)] {
            let next = SentPlan {
                epoch: 1,
                parts: BTreeMap::new(),
                paths: PlannedPaths::default(),
                flows: BTreeSet::from([0]),
                unacknowledged: awaited.iter().map(|&id| (node(id), 0)).collect(),
                first_sent: Time::ZERO,
                last_sent: Time::ZERO,
            };
            let mut rollout = Rollout {
                current: None,
                next: Some(next),
            };

            rollout.extend_timeout(now, node(1));
            assert_eq!(rollout.next().unwrap().first_sent, since, "{awaited:?}");
        }
    }

    #[test]
    fn plan_without_a_path_is_not_distributed() {
        let me = NodeId::from_index(0);
        let mut ctx = Ctx::new(Config::default(), Contact::bare(me), 1, Seed::new(1));
        let mut rollout = Rollout::default();
        for (parts, is_distributed) in [(vec![], false), (vec![(me, part(&[1], false))], true)] {
            let planned = Planned {
                number: 1,
                parts: parts.into_iter().collect(),
                paths: PlannedPaths::default(),
                forecasts: Vec::new(),
                aim: None,
            };

            rollout.offer(&mut ctx, Time::ZERO, 1, planned, BTreeSet::from([0]));
            assert_eq!(rollout.next().is_some(), is_distributed);
        }
    }

    #[test]
    fn reordered_neighbours_are_equivalent() {
        let eager = |peers: &[u32]| part(peers, false);
        assert!(is_same(&eager(&[1, 2, 3]), &eager(&[2, 1, 3])));
        assert!(!is_same(&eager(&[1, 2, 3]), &eager(&[1, 2, 4])));
        assert!(!is_same(&eager(&[1, 2, 3]), &eager(&[1, 2])));
        let stands_by = (eager(&[1, 2, 3]), eager(&[1, 3, 2]));
        assert!(
            !is_same(&stands_by.0, &stands_by.1),
            "the standby link differs"
        );
        // A lazy link waits for its predecessor, so their order matters.
        assert!(!is_same(&part(&[1, 2, 3], true), &part(&[2, 1, 3], true)));
    }
}
