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
//! they audit [`SELDOM`] times less often, or immediately after a warning.

use std::time::Duration;

use opus_core::{Contact, NodeId, Time, pack::Few};
use rand::{RngExt, seq::SliceRandom};

use super::{
    Audits, Ground, removal,
    round::{Doubt, Round, Verdict, seat_bit},
};
use crate::{
    Message,
    aggregate::{KeyId, Row, Seen, is_told},
    cluster::DEPUTIES,
    ctx::Ctx,
    membership::relocation::Scout,
    wire::{AUDIT_KEYS_MAX, Audit, Audited},
};

/// Factor by which the other deputies audit less often than the first. The first also dials a
/// member only once in this many rounds. A dial costs about 5 kB.
const SELDOM: u32 = 24;

/// Time for which a cluster and its agent must be unchanged before an audit.
const AT_REST: Duration = Duration::from_secs(15);

/// Timeout of an audit round, which needs two snapshots and may lose messages.
const ROUND: Duration = Duration::from_secs(30);

/// Delay between a snapshot and the request to the parent, so that the parent's record is newer.
const ASK_AFTER: Duration = Duration::from_secs(4);

/// Retransmission interval and maximum attempts of a request.
const ASK_AGAIN: Duration = Duration::from_secs(2);

const ASKS: u8 = 4;

/// Consecutive snapshots that must misreport this node's value.
const WRONG_ROLLS: u8 = 2;

/// Consecutive members that must contradict the snapshots.
const WRONG_MEMBERS: u32 = 3;

/// Requests answered per heartbeat interval. Overflow: the request is ignored.
const ANSWERS_MAX: u8 = 64;

impl Audits {
    /// Runs once per heartbeat.
    pub(crate) fn on_heartbeat_tick(&mut self, ctx: &mut Ctx, relocation: &mut Scout, now: Time) {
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
        let told = &leaf.link.roll;
        let (last, times) = self.wrong;
        let Some(from) = told.from().filter(|_| told.number() != last) else {
            return;
        };
        if let Some(round) = &mut self.round {
            round.take(told);
        }
        let mut wrong = None;
        if self.since <= from {
            for key in told.keys() {
                let Some(spec) = keys.spec(key).filter(|spec| is_told(spec)) else {
                    continue;
                };
                let entry = told.entry(key, leaf.slot, spec);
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
        self.wrong = (told.number(), times);
        if wrong == Some(true) && times >= WRONG_ROLLS {
            self.on_misreport(ctx, now, Ground::Own);
        }
        self.end_round(ctx, now);
    }

    /// Starts an audit round if one is due.
    fn begin_round(&mut self, ctx: &mut Ctx, now: Time) {
        let (Some(period), Some(leaf)) = (ctx.config.audit, &ctx.tree.leaf) else {
            return;
        };
        let rank = leaf.view.rank(leaf.slot).filter(|rank| *rank < DEPUTIES);
        let silent = leaf.link.roll.keys().next().is_none();
        let Some(rank) = rank.filter(|_| !silent && leaf.view.agent.id != ctx.id()) else {
            (self.next_at, self.round) = (None, None);
            return;
        };
        let every = if rank == 0 { period } else { period * SELDOM };
        let Some(next_at) = self.next_at else {
            let phase = ctx.rng.random_range(0.0..1.0);
            self.next_at = Some(now + every.mul_f64(phase));
            return;
        };
        let rested = now.since(self.since) >= AT_REST;
        // This node may have become the first deputy since it set the time.
        let next_at = next_at.min(now + every * 2);
        self.next_at = Some(next_at);
        if self.round.is_some() || !rested || now < next_at {
            return;
        }
        let wait = every.mul_f64(ctx.rng.random_range(0.75..1.25));
        self.next_at = Some(now + wait);
        self.turns = self.turns.wrapping_add(1);
        let slot = self.member_to_ask(ctx);
        self.open_round(ctx, now, slot);
    }

    /// Selects the slot of a member to ask, or `None` for the parent.
    fn member_to_ask(&mut self, ctx: &mut Ctx) -> Option<u8> {
        let turns = self.turns;
        let asked = match self.doubt {
            Some((Doubt::Parent(..), _)) => return None,
            Some((Doubt::Members(seats), _)) => seats,
            None => 0,
        };
        let leaf = ctx.tree.leaf.as_ref()?;
        let agent = leaf.view.agent.id;
        let others = leaf
            .siblings()
            .filter(|(slot, seat)| seat.id() != agent && asked & seat_bit(*slot) == 0);
        let (mut near, mut far) = (Vec::new(), Vec::new());
        for (slot, seat) in others {
            let connected = ctx.links.is_connected(seat.id());
            if connected { &mut near } else { &mut far }.push(slot);
        }
        let hinted = std::mem::take(&mut self.ask_members);
        let seldom = hinted || asked != 0 || turns % SELDOM == SELDOM / 2;
        let mut slots = match () {
            () if !near.is_empty() && (seldom || turns % 2 == 1) => near,
            () if seldom => far,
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
        let whom = match slot {
            Some(_) => member.map(|seat| seat.contact.clone()),
            None => parent_to_ask(ctx),
        };
        let told = &leaf.link.roll;
        let (Some(whom), Some(from)) = (whom, told.from()) else {
            return;
        };
        let mut keys: Vec<KeyId> = told.keys().collect();
        let most = AUDIT_KEYS_MAX - usize::from(slot.is_none());
        let (keys, _) = keys.partial_shuffle(&mut ctx.rng, most);
        let mut seen: Vec<Seen> = keys.iter().map(|key| Seen::new(*key)).collect();
        for seen in &mut seen {
            seen.take(told);
        }
        let members = leaf.view.roster.len() as u64;
        self.round = Some(Box::new(Round {
            slot,
            whom,
            began: now,
            // The parent's record must be newer than a snapshot; a member's history reaches further
            // back.
            from: if slot.is_some() { from } else { told.at() },
            seen,
            roll: told.number(),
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
        let (least, most) = round.members;
        round.members = (least.min(members), most.max(members));
        if now.since(round.began) > ROUND {
            self.round = None;
            self.go_on(now);
            return;
        }
        let waits = round
            .asked
            .is_some_and(|(_, last)| now.since(last) < ASK_AGAIN);
        let early = round.slot.is_none() && now.since(round.from) < ASK_AFTER;
        if round.answer.is_some() || waits || early || round.asks >= ASKS {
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
        let whom = round.whom.clone();
        ctx.send_to(now, &whom, Message::Audit(audit));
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
            let audited = Audited {
                cluster: audit.cluster,
                member: audit.member,
                rows: Few(rows),
            };
            ctx.send(now, from, Message::Audited(audited));
        }
    }

    fn own_rows(&self, ctx: &Ctx, now: Time, from: NodeId, audit: &Audit) -> Option<Vec<Row>> {
        let leaf = ctx.tree.leaf.as_ref()?;
        let fits = leaf.view.cluster == audit.cluster && leaf.view.roster.find(from).is_some();
        let seated = self
            .seat
            .is_some_and(|(cluster, _, slot)| cluster == audit.cluster && slot == leaf.slot);
        (fits && seated).then_some(())?;
        let row = |key: &KeyId| {
            let spec = ctx.keys.spec(*key).filter(|spec| is_told(spec))?;
            ctx.values.history().row(now, *key, self.since, spec)
        };
        Some(audit.keys.0.iter().filter_map(row).collect())
    }

    pub(crate) fn on_audit_reply(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        from: NodeId,
        audited: Audited,
    ) {
        let cluster = ctx.tree.leaf.as_ref().map(|leaf| leaf.view.cluster);
        let Some(round) = &mut self.round else {
            return;
        };
        let asked = round.whom.id == from && round.slot.is_some() == audited.member;
        let open = round.asked.is_some() && round.answer.is_none();
        if !asked || !open || cluster != Some(audited.cluster) {
            return;
        }
        round.answer = Some((now, audited.rows.0));
        self.end_round(ctx, now);
    }

    /// Evaluates the round once it is complete.
    fn end_round(&mut self, ctx: &mut Ctx, now: Time) {
        let done = self.round.take_if(|round| round.is_complete());
        let Some(round) = done else {
            return;
        };
        let before = self.doubt.map(|(doubt, _)| doubt);
        let keys = &ctx.keys;
        let spec = |key| {
            let spec = keys.spec(key)?;
            Some((spec, ctx.values.history().moved(key, spec)))
        };
        match round.judge(before, spec) {
            Verdict::Open => self.go_on(now),
            Verdict::Honest => self.doubt = None,
            Verdict::Wrong(doubt) => {
                self.doubt = Some((doubt, now));
                // Start the next round immediately.
                self.next_at = Some(now);
                match doubt {
                    Doubt::Parent(..) if before == Some(doubt) => {
                        self.on_misreport(ctx, now, Ground::Parent);
                    }
                    Doubt::Parent(..) => removal::warn_deputies(ctx, now),
                    Doubt::Members(seats) if seats.count_ones() >= WRONG_MEMBERS => {
                        self.on_misreport(ctx, now, Ground::Members);
                    }
                    // The member itself may have misreported its value to the agent.
                    Doubt::Members(_) => {}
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
    leaf.link.roll.keys().next()?;
    (leaf.view.rank(leaf.slot) == Some(0)).then_some(())?;
    parent_to_ask(ctx).map(|parent| parent.id)
}

/// Returns the parent's agent, unless that is the audited agent or this node.
fn parent_to_ask(ctx: &Ctx) -> Option<Contact> {
    let leaf = ctx.tree.leaf.as_ref()?;
    let (agent, me) = (leaf.view.agent.id, ctx.id());
    let parent = &leaf.path.0.first()?.agent;
    (agent != me && parent.id != agent && parent.id != me).then(|| parent.clone())
}

fn rows_of_child(ctx: &Ctx, now: Time, audit: &Audit) -> Option<Vec<Row>> {
    let post = ctx.tree.posts.get(&2)?;
    let slot = post.view.roster.find_child(audit.cluster)?;
    let row = |key: &KeyId| {
        let spec = ctx.keys.spec(*key)?;
        Row::of_record(*key, &post.record_of(now, slot, *key, spec)?)
    };
    Some(audit.keys.0.iter().filter_map(row).collect())
}
