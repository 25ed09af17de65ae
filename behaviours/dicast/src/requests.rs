//! Requests that await a reply: direct pings, indirect pings and delay measurements.
//!
//! Each request carries its purpose. When it ends, the purpose returns to the machine, which passes
//! the result to the right part.

use std::collections::BTreeMap;

use opus_core::{Contact, LEVELS_MAX, NodeId, Time};
use opus_model::Place;

use crate::{
    Event, Message, Refusal,
    ctx::Ctx,
    timer::{ASKED_MAX, CHECKS_MAX, Timer},
    tree::release_if_empty,
    wire::{Accuse, Verdict},
};

/// Maximum number of pings in progress at which requests from other members are still served.
const OBSERVED_MAX: usize = 32;

/// Pings before a suspect counts as silent.
const TRIES: u8 = 2;

/// The requests in progress, by number.
#[derive(Clone, Debug, Default)]
pub(crate) struct Requests {
    checks: BTreeMap<u64, Check>,
    questions: BTreeMap<u64, Asked>,
    measures: BTreeMap<u64, Measurement>,
    /// The last number assigned. Numbers increase, so the smallest key is the oldest request.
    number: u64,
}

/// Purpose of a ping.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Why {
    /// Checks the agent of this node's cluster at this level.
    Agent(u8),
    /// Checks a member, given by level and slot.
    Member(u8, u8),
    /// Serves another member's indirect ping.
    Observe { asker: NodeId, nonce: u64 },
}

/// A ping in progress.
#[derive(Clone, Debug)]
pub(crate) struct Check {
    pub(crate) of: Contact,
    pub(crate) why: Why,
    pub(crate) tries: u8,
}

/// An indirect ping in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Asked {
    whom: NodeId,
    what: Question,
}

/// Purpose of an indirect ping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Question {
    /// Confirms that the agent at this level is silent.
    Agent(u8),
    /// Checks a member, given by level and slot.
    Member(u8, u8),
    /// Tests whether members can reach the first deputy at this level.
    Deputy(u8),
}

/// A delay measurement in progress.
#[derive(Clone, Debug)]
pub(crate) struct Measurement {
    pub(crate) purpose: Purpose,
    /// Targets without a result yet.
    left: Vec<NodeId>,
    /// Round-trip times of the reached targets, in microseconds.
    pub(crate) rtts: Vec<(NodeId, u32)>,
}

/// Purpose of a measurement.
#[derive(Clone, Debug)]
pub(crate) enum Purpose {
    /// Selects the child cluster in which a join search for level `target` continues.
    Seek {
        target: u8,
        level: u8,
        agents: Vec<(Contact, Place)>,
    },
    /// Compares clusters of this level during relocation.
    Scout {
        level: u8,
        agents: Vec<(Contact, Place)>,
    },
    /// Selects this node's side in a split.
    Poles {
        agent: NodeId,
        tag: u16,
        slot: u8,
        one: NodeId,
        other: NodeId,
    },
}

impl Requests {
    /// Abandons all requests. Numbering continues, so late replies match no new request.
    pub(crate) fn clear(&mut self) {
        self.checks.clear();
        self.questions.clear();
        self.measures.clear();
    }

    /// Frees the empty maps.
    pub(crate) fn release_memory(&mut self) {
        release_if_empty(&mut self.checks);
        release_if_empty(&mut self.questions);
        release_if_empty(&mut self.measures);
    }

    #[cfg(test)]
    pub(crate) fn pings(&self) -> impl Iterator<Item = &Check> {
        self.checks.values()
    }

    #[cfg(test)]
    pub(crate) fn indirect_ping_count(&self) -> usize {
        self.questions.len()
    }

    #[cfg(test)]
    pub(crate) fn measurement_count(&self) -> usize {
        self.measures.len()
    }

    #[cfg(test)]
    pub(crate) fn in_progress(&self) -> impl std::fmt::Debug {
        (&self.checks, &self.questions, &self.measures)
    }

    /// Pings `of` for the purpose `why`. Overflow: the ping is dropped. Pings of this node's agents
    /// always fit, and requests from other members cannot displace pings of its own members.
    pub(crate) fn ping(&mut self, ctx: &mut Ctx, now: Time, of: Contact, why: Why) {
        let room = match why {
            Why::Agent(_) => CHECKS_MAX,
            Why::Member(..) => CHECKS_MAX - usize::from(LEVELS_MAX),
            Why::Observe { .. } => OBSERVED_MAX,
        };
        if self.checks.len() >= room {
            return;
        }
        let nonce = self.next_number();
        ctx.send_to(now, &of, Message::Check(nonce));
        let check = Check { of, why, tries: 1 };
        self.checks.insert(nonce, check);
        let apart = ctx.health.patience(ctx.config.liveness.ping_interval);
        ctx.timers.set(Timer::Check(nonce), now + apart);
    }

    /// Repeats a ping that timed out. Returns its purpose if that was the last attempt.
    pub(crate) fn retry_ping(&mut self, ctx: &mut Ctx, now: Time, nonce: u64) -> Option<Why> {
        let check = self.checks.get_mut(&nonce)?;
        // An unconnected peer needs a dial of three round trips first. Members get more attempts
        // too, so that distance does not cause an eviction.
        let near = matches!(check.why, Why::Agent(_)) && ctx.links.is_connected(check.of.id);
        let tries = if near { TRIES } else { 2 * TRIES };
        if check.tries >= tries {
            return self.checks.remove(&nonce).map(|check| check.why);
        }
        check.tries += 1;
        let to = check.of.id;
        let suspected = match check.why {
            Why::Agent(_) => true,
            Why::Member(level, slot) => ctx.tree.is_suspected(level, slot),
            Why::Observe { .. } => false,
        };
        if suspected {
            ctx.report_unresponsive(now, to);
        }
        ctx.send(now, to, Message::Check(nonce));
        let apart = ctx.health.patience(ctx.config.liveness.ping_interval);
        ctx.timers.set(Timer::Check(nonce), now + apart);
        None
    }

    /// Asks member `to` to ping `about`.
    pub(crate) fn ping_indirectly(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        to: &Contact,
        about: Contact,
        what: Question,
    ) {
        if self.questions.len() >= ASKED_MAX
            && let Some((oldest, _)) = self.questions.pop_first()
        {
            ctx.timers.clear(Timer::Question(oldest));
        }
        let nonce = self.next_number();
        let whom = to.id;
        self.questions.insert(nonce, Asked { whom, what });
        let patience = ctx.config.liveness.ping_interval * u32::from(3 * TRIES);
        ctx.timers.set(Timer::Question(nonce), now + patience);
        ctx.send_to(now, to, Message::Accuse(Accuse { nonce, about }));
    }

    /// Whether an indirect ping for this purpose is in progress.
    pub(crate) fn has_indirect_ping(&self, what: Question) -> bool {
        self.questions.values().any(|asked| asked.what == what)
    }

    pub(crate) fn serve_indirect_ping(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        from: NodeId,
        accuse: Accuse,
    ) {
        let why = Why::Observe {
            asker: from,
            nonce: accuse.nonce,
        };
        if !ctx.tree.shares_cluster_with(from) {
            // Unknown peers must not make this node dial arbitrary addresses.
            return;
        }
        let ours = accuse.about.id == ctx.id();
        if ours || ctx.tree.is_silent_agent(accuse.about.id) {
            let verdict = Verdict {
                nonce: accuse.nonce,
                alive: ours,
            };
            ctx.send(now, from, Message::Verdict(verdict));
            return;
        }
        self.ping(ctx, now, accuse.about, why);
    }

    /// Ends the ping that a reply from `from` answers, and returns its purpose.
    pub(crate) fn finish_ping(&mut self, ctx: &mut Ctx, from: NodeId, nonce: u64) -> Option<Why> {
        self.checks
            .get(&nonce)
            .filter(|check| check.of.id == from)?;
        self.cancel_ping(ctx, nonce)
    }

    /// Ends a ping and returns its purpose.
    pub(crate) fn cancel_ping(&mut self, ctx: &mut Ctx, nonce: u64) -> Option<Why> {
        ctx.timers.clear(Timer::Check(nonce));
        self.checks.remove(&nonce).map(|check| check.why)
    }

    /// Returns the nonces of the pings to `peer`.
    pub(crate) fn pings_to(&self, peer: NodeId) -> Vec<u64> {
        let pings = self.checks.iter().filter(|(_, check)| check.of.id == peer);
        pings.map(|(&nonce, _)| nonce).collect()
    }

    /// Ends the indirect ping that a reply from `from` answers, and returns its purpose.
    pub(crate) fn finish_indirect_ping(
        &mut self,
        ctx: &mut Ctx,
        from: NodeId,
        nonce: u64,
    ) -> Option<Question> {
        let purpose = self
            .questions
            .get(&nonce)
            .filter(|it| it.whom == from)?
            .what;
        self.questions.remove(&nonce);
        ctx.timers.clear(Timer::Question(nonce));
        Some(purpose)
    }

    /// Ends an indirect ping that timed out, and returns its purpose.
    pub(crate) fn expire_indirect_ping(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        nonce: u64,
    ) -> Option<Question> {
        let asked = self.questions.remove(&nonce)?;
        ctx.report_unresponsive(now, asked.whom);
        Some(asked.what)
    }

    /// Records the result for one target. Returns whether the measurement is complete.
    pub(crate) fn record_rtt(
        &mut self,
        ctx: &mut Ctx,
        id: u64,
        peer: NodeId,
        rtt_us: Option<u32>,
    ) -> bool {
        let Some(measurement) = self.measures.get_mut(&id) else {
            ctx.refuse(id, Refusal::UnknownMeasurement);
            return false;
        };
        measurement.left.retain(|target| *target != peer);
        measurement.rtts.extend(rtt_us.map(|rtt| (peer, rtt)));
        measurement.left.is_empty()
    }

    /// Ends a measurement and returns its results so far.
    pub(crate) fn finish_measurement(&mut self, ctx: &mut Ctx, id: u64) -> Option<Measurement> {
        ctx.timers.clear(Timer::Measure(id));
        self.measures.remove(&id)
    }

    /// Asks the node to measure the delays to `targets`.
    pub(crate) fn measure(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        targets: Vec<Contact>,
        purpose: Purpose,
    ) {
        if self.measures.len() >= ASKED_MAX
            && let Some((id, _)) = self.measures.pop_first()
        {
            ctx.timers.clear(Timer::Measure(id));
        }
        let id = self.next_number();
        let measurement = Measurement {
            purpose,
            left: targets.iter().map(|target| target.id).collect(),
            rtts: Vec::new(),
        };
        self.measures.insert(id, measurement);
        ctx.timers.set(
            Timer::Measure(id),
            now + ctx.config.membership.measure_timeout,
        );
        ctx.emit(Event::Measure { id, targets });
    }

    /// Returns an unused request number. It need not be secret, because replies count only from the
    /// asked peer.
    fn next_number(&mut self) -> u64 {
        self.number += 1;
        self.number
    }
}
