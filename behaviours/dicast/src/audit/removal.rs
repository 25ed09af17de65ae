//! Removal of an agent that misreports. It loses its role and is barred from agent roles for an
//! hour.
//!
//! Removal takes two accusers that compared the agent's statements to different receivers. A member
//! that only saw its own value misreported may have sent that value itself. Such accusers must
//! therefore be a quarter of the cluster, and at least three. An agent that misreports fewer values
//! shifts the result no further than those members could.
//!
//! The parent does not know the members of its children. It accepts any accuser that knows the
//! child's name and epoch and is not one of its own members. It grants the next epoch to the first
//! fit accuser in deputy order, as for a silent agent. Without a parent, the deputies exchange
//! their accusations, and the first fit one takes the role under a new name.

use std::time::Duration;

use opus_core::{ClusterRef, NodeId, Time};

use super::{Audits, Evidence, Finding, StoredAccusation, barred::BarredNodes};
use crate::{
    Event, Message,
    agent::{fitness, grant},
    cluster::{DEPUTIES, MemberEntry},
    ctx::Ctx,
    membership::{relocation::Relocation, takeover},
    wire::Accusation,
};

/// Maximum number of stored accusations, in total and per cluster. Overflow: the oldest is dropped.
const ACCUSATIONS_MAX: usize = 64;
const OF_CLUSTER_MAX: usize = 16;

/// Required accusers that compared statements to different receivers.
const ACCUSERS: usize = 2;

/// Required accusers otherwise: this minimum, and one in `OWN_SHARE` members.
const OWN_ACCUSERS: usize = 3;
const OWN_SHARE: usize = 4;

/// Transmissions of an accusation, one per heartbeat, to tolerate loss.
const TRANSMISSIONS: u8 = 3;

/// Delay between the takeovers of consecutive deputies in a root cluster.
const TAKEOVER_INTERVAL: Duration = Duration::from_secs(2);

impl StoredAccusation {
    fn of(now: Time, accusation: Accusation) -> Self {
        Self {
            cluster: accusation.cluster,
            agent: accusation.agent,
            rank: accusation.rank,
            own: accusation.own,
            entry: accusation.entry,
            at: now,
        }
    }
}

impl Audits {
    fn note_accusation(&mut self, accusation: StoredAccusation) {
        let (cluster, by) = (accusation.cluster, accusation.entry.id());
        self.accusations
            .retain(|it| it.cluster != cluster || it.entry.id() != by);
        let mut of_cluster = self.accusations.iter().filter(|it| it.cluster == cluster);
        let oldest = if of_cluster.clone().count() >= OF_CLUSTER_MAX {
            let oldest = of_cluster.next().map(|it| it.entry.id());
            let is_it =
                |it: &StoredAccusation| it.cluster == cluster && Some(it.entry.id()) == oldest;
            self.accusations.iter().position(is_it)
        } else {
            (self.accusations.len() >= ACCUSATIONS_MAX).then_some(0)
        };
        if let Some(oldest) = oldest {
            self.accusations.remove(oldest);
        }
        self.accusations.push(accusation);
    }

    /// Returns the successor of the agent of a cluster of `size` nodes, if there are enough
    /// accusations. With `unfit_too`, an unfit accuser is eligible when none is fit.
    fn successor(
        &self,
        (cluster, agent): (ClusterRef, NodeId),
        size: usize,
        unfit_too: bool,
        barred: &BarredNodes,
    ) -> Option<&MemberEntry> {
        let all = || {
            let accusations = self.accusations.iter();
            accusations.filter(move |it| it.cluster == cluster && it.agent == agent)
        };
        let compared = all().filter(|it| !it.own).count();
        let enough = compared >= ACCUSERS || all().count() >= OWN_ACCUSERS.max(size / OWN_SHARE);
        let unfit = |it: &StoredAccusation| !it.entry.flags().fit;
        let able = all().filter(|it| (unfit_too || !unfit(it)) && !barred.contains(it.entry.id()));
        let first = able.min_by_key(|it| (unfit(it), it.rank, it.own, it.entry.id()))?;
        enough.then_some(&first.entry)
    }

    /// Records a confirmed misreport and accuses the agent.
    pub(super) fn on_misreport(&mut self, ctx: &mut Ctx, now: Time, evidence: Evidence) {
        let Some(agent) = ctx.tree.leaf.as_ref().map(|leaf| leaf.view.agent.id) else {
            return;
        };
        if agent == ctx.id() {
            return;
        }
        let known = self.found.map(|found| found.evidence);
        let known = known.filter(|known| evidence == Evidence::Own && *known != Evidence::Own);
        self.found = Some(Finding {
            at: now,
            evidence: known.unwrap_or(evidence),
            transmissions: 0,
        });
        ctx.barred.insert(now, agent);
        self.send_accusation(ctx, now);
    }

    /// Sends the accusation, unless it has been sent often enough.
    pub(super) fn send_accusation(&mut self, ctx: &mut Ctx, now: Time) {
        let found = self.found.as_mut();
        let Some(found) = found.filter(|found| found.transmissions < TRANSMISSIONS) else {
            return;
        };
        found.transmissions += 1;
        let evidence = found.evidence;
        let Some(accusation) = build_accusation(ctx, now, evidence, true) else {
            return;
        };
        let parent = ctx.tree.leaf.as_ref().and_then(|leaf| leaf.path.0.first());
        match parent.map(|parent| parent.agent.clone()) {
            Some(parent) => ctx.send_to(now, &parent, Message::Accusation(accusation.clone())),
            None => self.note_local_accusation(ctx, now, &accusation),
        }
        send_to_deputies(ctx, now, &accusation);
    }

    pub(crate) fn on_accusation(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        from: NodeId,
        accusation: Accusation,
    ) {
        if accusation.entry.id() != from || accusation.agent == from {
            return;
        }
        if let Some((2, slot)) = ctx
            .tree
            .child_of(accusation.cluster)
            .filter(|_| accusation.sure)
        {
            self.on_child_accused(ctx, now, slot, accusation);
            return;
        }
        let leaf = ctx.tree.leaf.as_ref().map(|leaf| &leaf.view);
        let is_fellow_member = leaf.is_some_and(|view| {
            let ours = view.cluster == accusation.cluster && view.agent.id == accusation.agent;
            ours && view.roster.find(from).is_some()
        });
        if is_fellow_member {
            self.audit_soon(now, accusation.others);
            if accusation.sure {
                self.note_local_accusation(ctx, now, &accusation);
            }
        }
    }

    /// Handles an accusation against the agent of the child in `slot`.
    fn on_child_accused(&mut self, ctx: &mut Ctx, now: Time, slot: u8, accusation: Accusation) {
        let level = 2;
        let from = accusation.entry.id();
        let Some(role) = ctx.tree.roles.get(&level) else {
            return;
        };
        let Some(entry) = role.view.roster.get(slot) else {
            return;
        };
        if entry.child() != Some(accusation.cluster) {
            // The agent was already replaced, but the grant may have been lost.
            if entry.id() != accusation.agent {
                let to = entry.id();
                grant::send_grant(ctx, now, to, level, slot, accusation.cluster);
            }
            return;
        }
        let outsider = role.view.roster.find(from).is_some() || ctx.barred.contains(from);
        if outsider || entry.id() != accusation.agent || ctx.tree.is_role_ending(level) {
            return;
        }
        let size = usize::try_from(entry.size).unwrap_or(usize::MAX);
        let unfit_too = !entry.flags().fit;
        let (cluster, agent) = (accusation.cluster, accusation.agent);
        self.note_accusation(StoredAccusation::of(now, accusation));
        let successor = self.successor((cluster, agent), size, unfit_too, &ctx.barred);
        let successor = successor.cloned();
        if let Some(successor) = successor {
            ctx.barred.insert(now, agent);
            let to = successor.id();
            grant::install(ctx, now, to, (level, slot), cluster, successor);
            ctx.emit(Event::AgentRemoved(agent));
        }
    }

    /// Stores a fellow member's accusation in a cluster without a parent.
    fn note_local_accusation(&mut self, ctx: &mut Ctx, now: Time, accusation: &Accusation) {
        let Some(leaf) = ctx.tree.leaf.as_ref().filter(|leaf| leaf.path.0.is_empty()) else {
            return;
        };
        let (cluster, size) = (leaf.view.cluster, leaf.view.roster.len());
        let rank = leaf.view.rank(leaf.slot).filter(|rank| *rank < DEPUTIES);
        self.note_accusation(StoredAccusation::of(now, accusation.clone()));
        let peer = (cluster, accusation.agent);
        let enough = self.successor(peer, size, true, &ctx.barred).is_some();
        let (true, Some(rank)) = (enough && fitness::may_succeed(ctx, 1), rank) else {
            return;
        };
        let turn = TAKEOVER_INTERVAL * u32::try_from(rank).unwrap_or(u32::MAX);
        self.takeover_at.get_or_insert(now + turn);
    }

    /// Takes over a root cluster from its accused agent, once this deputy's turn has come.
    pub(super) fn take_over_if_due(
        &mut self,
        ctx: &mut Ctx,
        relocation: &mut Relocation,
        now: Time,
    ) {
        let due = self.takeover_at.take_if(|at| *at <= now).is_some();
        let leaf = ctx.tree.leaf.as_ref().filter(|leaf| leaf.path.0.is_empty());
        let agent = leaf.map(|leaf| leaf.view.agent.id);
        let Some(agent) = agent.filter(|agent| due && *agent != ctx.id()) else {
            return;
        };
        ctx.barred.insert(now, agent);
        takeover::take_over_without_grant(ctx, relocation, now, 1);
        ctx.emit(Event::AgentRemoved(agent));
    }
}

/// Prompts the other deputies to audit too.
pub(super) fn warn_deputies(ctx: &mut Ctx, now: Time) {
    if let Some(accusation) = build_accusation(ctx, now, Evidence::Parent, false) {
        send_to_deputies(ctx, now, &accusation);
    }
}

fn build_accusation(ctx: &Ctx, now: Time, evidence: Evidence, sure: bool) -> Option<Accusation> {
    let view = &ctx.tree.leaf.as_ref()?.view;
    let rank = ctx.tree.leaf.as_ref().and_then(|leaf| view.rank(leaf.slot));
    let rank = rank.filter(|rank| *rank < DEPUTIES);
    Some(Accusation {
        cluster: view.cluster,
        agent: view.agent.id,
        rank: rank.map_or(u8::MAX, |rank| u8::try_from(rank).unwrap_or(u8::MAX)),
        own: evidence == Evidence::Own,
        others: evidence == Evidence::Members,
        sure,
        entry: ctx.own_entry(now, Some(view.cluster), 0),
    })
}

fn send_to_deputies(ctx: &mut Ctx, now: Time, accusation: &Accusation) {
    let me = ctx.id();
    let Some(view) = ctx.tree.leaf.as_ref().map(|leaf| &leaf.view) else {
        return;
    };
    let deputies = view.deputies.0.iter().take(DEPUTIES);
    let deputies = deputies.filter_map(|slot| view.roster.get(*slot));
    let others = deputies.filter(|entry| entry.id() != me && entry.id() != accusation.agent);
    let others: Vec<_> = others.map(|entry| entry.contact.clone()).collect();
    for to in others {
        ctx.send_to(now, &to, Message::Accusation(accusation.clone()));
    }
}
