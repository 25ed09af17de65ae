//! The three checks of a level-1 agent.
//!
//! - Every member compares each snapshot with the history of its own values.
//!
//! - A deputy asks the parent for its record of the cluster, and compares it with the snapshots
//!   before and after.
//!
//! - A deputy asks other members for their values and compares them with the snapshots, because an
//!   agent may send each member a different one.
//!
//! A single discrepancy proves nothing. It must recur in a second snapshot, in a second reply of
//! the parent, or with three members. The first deputy audits at the interval
//! [`Config::audit`](crate::Config::audit), over a permanent connection. The others must dial, so
//! they audit [`SLOWDOWN`] times less often, or immediately after a warning.

use std::time::Duration;

use opus_core::{Contact, NodeId, Time, pack::Few};
use rand::{RngExt, seq::SliceRandom};

use super::{
    Audits, Evidence, removal,
    round::{AuditResult, AuditRound, Discrepancy, slot_bit},
};
use crate::{
    Message,
    aggregate::{AuditRow, KeyId, ObservedRanges, is_in_snapshots},
    cluster::DEPUTIES,
    ctx::Ctx,
    membership::relocation::Relocation,
    wire::{AUDIT_KEYS_MAX, Audit, AuditReply},
};

/// Factor by which the other deputies audit less often than the first. The first also dials a
/// member only once in this many rounds. A dial costs about 5 kB.
const SLOWDOWN: u32 = 24;

/// Time for which a cluster and its agent must be unchanged before an audit.
const STABLE_MIN: Duration = Duration::from_secs(15);

/// Timeout of an audit round, which needs two snapshots and may lose messages.
const ROUND_TIMEOUT: Duration = Duration::from_secs(30);

/// Delay between a snapshot and the request to the parent, so that the parent's record is newer.
const PARENT_DELAY: Duration = Duration::from_secs(4);

/// Retransmission interval and maximum attempts of a request.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const ATTEMPTS_MAX: u8 = 4;

/// Consecutive snapshots that must misreport this node's value.
const WRONG_SNAPSHOTS: u8 = 2;

/// Consecutive members that must contradict the snapshots.
const WRONG_MEMBERS: u32 = 3;

/// Requests answered per heartbeat interval. Overflow: the request is ignored.
const ANSWERS_MAX: u8 = 64;

impl Audits {
    /// Runs once per heartbeat.
    pub(crate) fn on_heartbeat_tick(
        &mut self,
        ctx: &mut Ctx,
        relocation: &mut Relocation,
        now: Time,
    ) {
        ctx.values.advance_history(now);
        ctx.barred.sweep(now);
        self.sweep(now);
        self.sync(now, ctx.tree.leaf.as_ref());
        if ctx.config.audit.is_none() {
            return;
        }
        self.send_accusation(ctx, now);
        self.take_over_if_due(ctx, relocation, now);
        self.send_request(ctx, now);
        self.begin_round(ctx, now);
    }

    /// Checks a new snapshot from the agent.
    pub(crate) fn on_snapshot(&mut self, ctx: &mut Ctx, now: Time) {
        let (leaf, keys, config) = (&ctx.tree.leaf, &ctx.keys, &ctx.config);
        self.sync(now, leaf.as_ref());
        let Some(leaf) = leaf.as_ref().filter(|_| config.audit.is_some()) else {
            return;
        };
        let received = &leaf.uplink.snapshot;
        let (last, times) = self.wrong;
        let Some(from) = received.from().filter(|_| received.number() != last) else {
            return;
        };
        if let Some(round) = &mut self.round {
            round.take(received);
        }
        let mut wrong = None;
        if self.since <= from {
            for key in received.keys() {
                let Some(spec) = keys.spec(key).filter(|spec| is_in_snapshots(spec)) else {
                    continue;
                };
                let entry = received.entry(key, leaf.slot, spec);
                let refuted =
                    entry.and_then(|entry| ctx.values.history().refutes(key, from, entry, spec));
                if let Some(refuted) = refuted {
                    wrong = Some(wrong.unwrap_or(false) || refuted);
                }
            }
        }
        let times = match wrong {
            Some(true) => times.saturating_add(1),
            Some(false) => 0,
            None => times,
        };
        self.wrong = (received.number(), times);
        if wrong == Some(true) && times >= WRONG_SNAPSHOTS {
            self.on_misreport(ctx, now, Evidence::Own);
        }
        self.end_round(ctx, now);
    }

    /// Starts an audit round if one is due.
    fn begin_round(&mut self, ctx: &mut Ctx, now: Time) {
        let (Some(period), Some(leaf)) = (ctx.config.audit, &ctx.tree.leaf) else {
            return;
        };
        let rank = leaf.view.rank(leaf.slot).filter(|rank| *rank < DEPUTIES);
        let silent = leaf.uplink.snapshot.keys().next().is_none();
        let Some(rank) = rank.filter(|_| !silent && leaf.view.agent.id != ctx.id()) else {
            (self.next_at, self.round) = (None, None);
            return;
        };
        let every = if rank == 0 { period } else { period * SLOWDOWN };
        let Some(next_at) = self.next_at else {
            let phase = ctx.rng.random_range(0.0..1.0);
            self.next_at = Some(now + every.mul_f64(phase));
            return;
        };
        let rested = now.since(self.since) >= STABLE_MIN;
        // This node may have become the first deputy since it set the time.
        let next_at = next_at.min(now + every * 2);
        self.next_at = Some(next_at);
        if self.round.is_some() || !rested || now < next_at {
            return;
        }
        let wait = every.mul_f64(ctx.rng.random_range(0.75..1.25));
        self.next_at = Some(now + wait);
        self.rounds_started = self.rounds_started.wrapping_add(1);
        let slot = self.member_to_ask(ctx);
        self.open_round(ctx, now, slot);
    }

    /// Selects the slot of a member to ask, or `None` for the parent.
    fn member_to_ask(&mut self, ctx: &mut Ctx) -> Option<u8> {
        let rounds_started = self.rounds_started;
        let asked = match self.discrepancy {
            Some((Discrepancy::Parent(..), _)) => return None,
            Some((Discrepancy::Members(slots), _)) => slots,
            None => 0,
        };
        let leaf = ctx.tree.leaf.as_ref()?;
        let agent = leaf.view.agent.id;
        let others = leaf
            .siblings()
            .filter(|(slot, entry)| entry.id() != agent && asked & slot_bit(*slot) == 0);
        let (mut near, mut far) = (Vec::new(), Vec::new());
        for (slot, entry) in others {
            // A discrepancy is checked against a fair sample. Members that misreport their own
            // values accuse the agent, and so are connected to all deputies.
            let connected = asked == 0 && ctx.links.is_connected(entry.id());
            if connected { &mut near } else { &mut far }.push(slot);
        }
        let hinted = std::mem::take(&mut self.ask_members);
        let may_dial = hinted || asked != 0 || rounds_started % SLOWDOWN == SLOWDOWN / 2;
        let mut slots = match () {
            () if !near.is_empty() && (may_dial || rounds_started % 2 == 1) => near,
            () if may_dial => far,
            () => return None,
        };
        let (some, _) = slots.partial_shuffle(&mut ctx.rng, 1);
        some.first().copied()
    }

    fn open_round(&mut self, ctx: &mut Ctx, now: Time, slot: Option<u8>) {
        let Some(leaf) = &ctx.tree.leaf else {
            return;
        };
        let member = slot.and_then(|slot| leaf.view.roster.get(slot));
        let peer = match slot {
            Some(_) => member.map(|entry| entry.contact.clone()),
            None => parent_to_ask(ctx),
        };
        let received = &leaf.uplink.snapshot;
        let (Some(peer), Some(from)) = (peer, received.from()) else {
            return;
        };
        let mut keys: Vec<KeyId> = received.keys().collect();
        let upper = AUDIT_KEYS_MAX - usize::from(slot.is_none());
        let (keys, _) = keys.partial_shuffle(&mut ctx.rng, upper);
        let mut seen: Vec<ObservedRanges> =
            keys.iter().map(|key| ObservedRanges::new(*key)).collect();
        for seen in &mut seen {
            seen.take(received);
        }
        let members = leaf.view.roster.len() as u64;
        self.round = Some(Box::new(AuditRound {
            slot,
            peer,
            began: now,
            // The parent's record must be newer than a snapshot; a member's history reaches further
            // back.
            from: if slot.is_some() { from } else { received.at() },
            seen,
            snapshot: received.number(),
            members: (members, members),
            asked: None,
            asks: 0,
            answer: None,
            closed: false,
        }));
        self.send_request(ctx, now);
    }

    /// Sends the request when it is due, and retransmits it until a reply arrives.
    fn send_request(&mut self, ctx: &mut Ctx, now: Time) {
        let (Some(leaf), Some(round)) = (&ctx.tree.leaf, &mut self.round) else {
            return;
        };
        let members = leaf.view.roster.len() as u64;
        let (lower, upper) = round.members;
        round.members = (lower.min(members), upper.max(members));
        if now.since(round.began) > ROUND_TIMEOUT {
            self.round = None;
            self.retry_if_suspicious(now);
            return;
        }
        let waits = round
            .asked
            .is_some_and(|(_, last)| now.since(last) < RETRY_INTERVAL);
        let early = round.slot.is_none() && now.since(round.from) < PARENT_DELAY;
        if round.answer.is_some() || waits || early || round.asks >= ATTEMPTS_MAX {
            return;
        }
        round.asks += 1;
        let first = round.asked.map_or(now, |(first, _)| first);
        round.asked = Some((first, now));
        let mut keys: Vec<KeyId> = round.seen.iter().map(|seen| seen.key).collect();
        if round.slot.is_none() {
            keys.push(KeyId::MEMBERS);
        }
        let audit = Audit {
            cluster: leaf.view.cluster,
            member: round.slot.is_some(),
            keys: Few(keys),
        };
        let peer = round.peer.clone();
        ctx.send_to(now, &peer, Message::Audit(audit));
    }

    /// Answers an audit request with a child's record or with this node's own values.
    pub(crate) fn on_audit(&mut self, ctx: &mut Ctx, now: Time, from: NodeId, audit: &Audit) {
        if self.answered >= ANSWERS_MAX {
            return;
        }
        let rows = if audit.member {
            self.own_rows(ctx, now, from, audit)
        } else {
            rows_of_child(ctx, now, audit)
        };
        if let Some(rows) = rows {
            self.answered += 1;
            let reply = AuditReply {
                cluster: audit.cluster,
                member: audit.member,
                rows: Few(rows),
            };
            ctx.send(now, from, Message::AuditReply(reply));
        }
    }

    fn own_rows(&self, ctx: &Ctx, now: Time, from: NodeId, audit: &Audit) -> Option<Vec<AuditRow>> {
        let leaf = ctx.tree.leaf.as_ref()?;
        let fits = leaf.view.cluster == audit.cluster && leaf.view.roster.find(from).is_some();
        let is_current = self
            .membership
            .is_some_and(|(cluster, _, slot)| cluster == audit.cluster && slot == leaf.slot);
        (fits && is_current).then_some(())?;
        let row = |key: &KeyId| {
            let spec = ctx.keys.spec(*key).filter(|spec| is_in_snapshots(spec))?;
            ctx.values.history().row(now, *key, self.since, spec)
        };
        Some(audit.keys.0.iter().filter_map(row).collect())
    }

    pub(crate) fn on_audit_reply(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        from: NodeId,
        reply: AuditReply,
    ) {
        let cluster = ctx.tree.leaf.as_ref().map(|leaf| leaf.view.cluster);
        let Some(round) = &mut self.round else {
            return;
        };
        let asked = round.peer.id == from && round.slot.is_some() == reply.member;
        let open = round.asked.is_some() && round.answer.is_none();
        if !asked || !open || cluster != Some(reply.cluster) {
            return;
        }
        round.answer = Some((now, reply.rows.0));
        self.end_round(ctx, now);
    }

    /// Evaluates the round once it is complete.
    fn end_round(&mut self, ctx: &mut Ctx, now: Time) {
        let done = self.round.take_if(|round| round.is_complete());
        let Some(round) = done else {
            return;
        };
        let before = self.discrepancy.map(|(discrepancy, _)| discrepancy);
        let keys = &ctx.keys;
        let spec = |key| {
            let spec = keys.spec(key)?;
            Some((spec, ctx.values.history().moved(key, spec)))
        };
        match round.evaluate(before, spec) {
            AuditResult::Open => self.retry_if_suspicious(now),
            AuditResult::Honest => self.discrepancy = None,
            AuditResult::Wrong(discrepancy) => {
                self.discrepancy = Some((discrepancy, now));
                // Start the next round immediately.
                self.next_at = Some(now);
                match discrepancy {
                    Discrepancy::Parent(..) if before == Some(discrepancy) => {
                        self.on_misreport(ctx, now, Evidence::Parent);
                    }
                    Discrepancy::Parent(..) => removal::warn_deputies(ctx, now),
                    Discrepancy::Members(slots) if slots.count_ones() >= WRONG_MEMBERS => {
                        self.on_misreport(ctx, now, Evidence::Members);
                    }
                    // The member itself may have misreported its value to the agent.
                    Discrepancy::Members(_) => {}
                }
            }
        }
    }
}

/// Returns the parent's agent if this node keeps a connection to it for self.audits. Only the first
/// deputy does.
pub(crate) fn kept_connection(ctx: &Ctx) -> Option<NodeId> {
    let leaf = ctx
        .tree
        .leaf
        .as_ref()
        .filter(|_| ctx.config.audit.is_some())?;
    (leaf.view.deputies.0.first() == Some(&leaf.slot)).then_some(())?;
    leaf.uplink.snapshot.keys().next()?;
    parent_to_ask(ctx).map(|parent| parent.id)
}

/// Returns the parent's agent, unless that is the audited agent or this node.
fn parent_to_ask(ctx: &Ctx) -> Option<Contact> {
    let leaf = ctx.tree.leaf.as_ref()?;
    let (agent, me) = (leaf.view.agent.id, ctx.id());
    let parent = &leaf.path.0.first()?.agent;
    (agent != me && parent.id != agent && parent.id != me).then(|| parent.clone())
}

fn rows_of_child(ctx: &Ctx, now: Time, audit: &Audit) -> Option<Vec<AuditRow>> {
    let role = ctx.tree.roles.get(&2)?;
    let slot = role.view.roster.find_child(audit.cluster)?;
    let row = |key: &KeyId| {
        let spec = ctx.keys.spec(*key)?;
        AuditRow::of_record(*key, &role.record_of(now, slot, *key, spec)?)
    };
    Some(audit.keys.0.iter().filter_map(row).collect())
}
