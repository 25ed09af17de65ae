//! Requests that await a reply: direct pings, indirect pings and delay measurements.
//!
//! Each request carries its purpose. When it ends, the purpose returns to the machine, which passes
//! the result to the right part.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{Contact, FlatMap, LEVELS_MAX, NodeId, Time};
use opus_model::OptionalPosition;

use crate::{
    Event, Message, Refusal, config,
    ctx::Ctx,
    timer::{PINGS_MAX, REQUESTS_MAX, Timer},
    tree::release_if_empty,
    wire::{IndirectPing, PingResult},
};

/// Maximum number of pings in progress at which requests from other members are still served.
const SERVED_MAX: usize = 32;

/// Pings before a suspect counts as silent.
const TRIES: u8 = 2;

/// The requests in progress, by number.
#[derive(Clone, Debug, Default)]
pub(crate) struct Requests {
    pings: BTreeMap<u64, PendingPing>,
    indirect_pings: BTreeMap<u64, PendingIndirectPing>,
    measurements: FlatMap<u64, Measurement>,
    /// The last number assigned. Numbers increase, so the smallest key is the oldest request.
    number: u64,
}

/// Purpose of a ping.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PingPurpose {
    /// Checks the agent of this node's cluster at this level.
    Agent(u8),
    /// Asks this member at this level to renew its lease.
    Member(u8, NodeId),
    /// Serves another member's indirect ping.
    Indirect { asker: NodeId, nonce: u64 },
}

/// A ping in progress.
#[derive(Clone, Debug)]
pub(crate) struct PendingPing {
    pub(crate) of: Contact,
    pub(crate) purpose: PingPurpose,
    pub(crate) tries: u8,
}

/// An indirect ping in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PendingIndirectPing {
    peer: NodeId,
    purpose: IndirectPingPurpose,
}

/// Purpose of an indirect ping.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IndirectPingPurpose {
    /// Confirms that the agent at this level is silent.
    Agent(u8),
    /// Asks this member to renew its leases.
    Member(NodeId),
    /// Tests whether members can reach the first deputy at this level.
    Deputy(u8),
}

/// A delay measurement in progress.
#[derive(Clone, Debug)]
pub(crate) struct Measurement {
    pub(crate) purpose: MeasurementPurpose,
    /// Targets without a result yet.
    left: Vec<NodeId>,
    /// Round-trip times of the reached targets, in microseconds.
    pub(crate) rtts: Vec<(NodeId, u32)>,
}

/// Purpose of a measurement.
#[derive(Clone, Debug)]
pub(crate) enum MeasurementPurpose {
    /// Selects the child cluster in which a join search for level `target` continues.
    JoinSearch {
        target: u8,
        level: u8,
        agents: Vec<(Contact, OptionalPosition)>,
    },
    /// Compares clusters of this level during relocation.
    Relocation {
        level: u8,
        agents: Vec<(Contact, OptionalPosition)>,
    },
    /// Selects this node's side in a split.
    SplitProbe {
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
        self.pings.clear();
        self.indirect_pings.clear();
        self.measurements.clear();
    }

    /// Frees the empty maps.
    pub(crate) fn release_memory(&mut self) {
        release_if_empty(&mut self.pings);
        release_if_empty(&mut self.indirect_pings);
    }

    #[cfg(test)]
    pub(crate) fn pings(&self) -> impl Iterator<Item = &PendingPing> {
        self.pings.values()
    }

    #[cfg(test)]
    pub(crate) fn indirect_ping_count(&self) -> usize {
        self.indirect_pings.len()
    }

    #[cfg(test)]
    pub(crate) fn measurement_count(&self) -> usize {
        self.measurements.len()
    }

    #[cfg(test)]
    pub(crate) fn in_progress(&self) -> impl std::fmt::Debug {
        (&self.pings, &self.indirect_pings, &self.measurements)
    }

    /// Pings `of` for the given purpose. Overflow: the ping is dropped. Pings of this node's agents
    /// always fit, and requests from other members cannot displace pings of its own members.
    pub(crate) fn ping(&mut self, ctx: &mut Ctx, now: Time, of: Contact, purpose: PingPurpose) {
        let capacity = match purpose {
            PingPurpose::Agent(_) => PINGS_MAX,
            PingPurpose::Member(..) => PINGS_MAX - usize::from(LEVELS_MAX),
            PingPurpose::Indirect { .. } => SERVED_MAX,
        };
        if self.pings.len() >= capacity {
            return;
        }
        let nonce = self.next_number();
        ctx.send_to(now, &of, Message::Ping(nonce));
        let ping = PendingPing {
            of,
            purpose,
            tries: 1,
        };
        self.pings.insert(nonce, ping);
        let apart = ctx.health.stretch(config::PING_INTERVAL);
        ctx.timers.set(Timer::Ping(nonce), now + apart);
    }

    /// Repeats a ping that timed out. Returns its purpose if that was the last attempt.
    pub(crate) fn retry_ping(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        nonce: u64,
    ) -> Option<PingPurpose> {
        let ping = self.pings.get_mut(&nonce)?;
        // An unconnected peer needs a dial of three round trips first. Members get more attempts
        // too, so that distance does not cause an eviction.
        let near =
            matches!(ping.purpose, PingPurpose::Agent(_)) && ctx.links.is_connected(ping.of.id);
        let tries = if near { TRIES } else { 2 * TRIES };
        if ping.tries >= tries {
            return self.pings.remove(&nonce).map(|ping| ping.purpose);
        }
        ping.tries += 1;
        let to = ping.of.id;
        let suspected = match ping.purpose {
            PingPurpose::Agent(_) => true,
            PingPurpose::Member(level, member) => ctx.is_suspected(now, level, member),
            PingPurpose::Indirect { .. } => false,
        };
        if suspected {
            ctx.report_unresponsive(now, to);
        }
        ctx.send(now, to, Message::Ping(nonce));
        let apart = ctx.health.stretch(config::PING_INTERVAL);
        ctx.timers.set(Timer::Ping(nonce), now + apart);
        None
    }

    /// Asks member `to` to ping `about`.
    pub(crate) fn ping_indirectly(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        to: &Contact,
        about: Contact,
        purpose: IndirectPingPurpose,
    ) {
        if self.indirect_pings.len() >= REQUESTS_MAX
            && let Some((oldest, _)) = self.indirect_pings.pop_first()
        {
            ctx.timers.clear(Timer::IndirectPing(oldest));
        }
        let nonce = self.next_number();
        let peer = to.id;
        self.indirect_pings
            .insert(nonce, PendingIndirectPing { peer, purpose });
        let timeout = config::PING_INTERVAL * u32::from(3 * TRIES);
        ctx.timers.set(Timer::IndirectPing(nonce), now + timeout);
        ctx.send_to(
            now,
            to,
            Message::IndirectPing(IndirectPing { nonce, about }),
        );
    }

    /// Whether an indirect ping for this purpose is in progress.
    pub(crate) fn has_indirect_ping(&self, purpose: IndirectPingPurpose) -> bool {
        self.indirect_pings
            .values()
            .any(|asked| asked.purpose == purpose)
    }

    pub(crate) fn serve_indirect_ping(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        from: NodeId,
        request: IndirectPing,
    ) {
        let purpose = PingPurpose::Indirect {
            asker: from,
            nonce: request.nonce,
        };
        if !ctx.tree.shares_cluster_with(from) {
            // Unknown peers must not make this node dial arbitrary addresses.
            return;
        }
        let ours = request.about.id == ctx.id();
        if ours || ctx.tree.is_silent_agent(request.about.id) {
            let result = PingResult {
                nonce: request.nonce,
                clusters: ours.then(|| ctx.tree.cluster_tags()),
            };
            ctx.send(now, from, Message::PingResult(result));
            return;
        }
        self.ping(ctx, now, request.about, purpose);
    }

    /// Ends the ping that a reply from `from` answers, and returns its purpose.
    pub(crate) fn finish_ping(
        &mut self,
        ctx: &mut Ctx,
        from: NodeId,
        nonce: u64,
    ) -> Option<PingPurpose> {
        self.pings.get(&nonce).filter(|ping| ping.of.id == from)?;
        self.cancel_ping(ctx, nonce)
    }

    /// Ends a ping and returns its purpose.
    pub(crate) fn cancel_ping(&mut self, ctx: &mut Ctx, nonce: u64) -> Option<PingPurpose> {
        ctx.timers.clear(Timer::Ping(nonce));
        self.pings.remove(&nonce).map(|ping| ping.purpose)
    }

    /// Returns the nonces of the pings to `peer`.
    pub(crate) fn pings_to(&self, peer: NodeId) -> Vec<u64> {
        let pings = self.pings.iter().filter(|(_, ping)| ping.of.id == peer);
        pings.map(|(&nonce, _)| nonce).collect()
    }

    /// Ends the indirect ping that a reply from `from` answers, and returns its purpose.
    pub(crate) fn finish_indirect_ping(
        &mut self,
        ctx: &mut Ctx,
        from: NodeId,
        nonce: u64,
    ) -> Option<IndirectPingPurpose> {
        let purpose = self
            .indirect_pings
            .get(&nonce)
            .filter(|it| it.peer == from)?
            .purpose;
        self.indirect_pings.remove(&nonce);
        ctx.timers.clear(Timer::IndirectPing(nonce));
        Some(purpose)
    }

    /// Ends an indirect ping that timed out, and returns its purpose.
    pub(crate) fn expire_indirect_ping(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        nonce: u64,
    ) -> Option<IndirectPingPurpose> {
        let asked = self.indirect_pings.remove(&nonce)?;
        ctx.report_unresponsive(now, asked.peer);
        Some(asked.purpose)
    }

    /// Records the result for one target. Returns whether the measurement is complete.
    pub(crate) fn record_rtt(
        &mut self,
        ctx: &mut Ctx,
        id: u64,
        peer: NodeId,
        rtt_us: Option<u32>,
    ) -> bool {
        let Some(measurement) = self.measurements.get_mut(&id) else {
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
        self.measurements.remove(&id)
    }

    /// Asks the node to measure the delays to `targets`.
    pub(crate) fn measure(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        mut targets: Vec<Contact>,
        purpose: MeasurementPurpose,
    ) {
        // A home is not worth a circuit, so its coordinate must do.
        targets.retain(|target| !target.is_behind_router());
        let wait = if targets.is_empty() {
            Duration::ZERO
        } else {
            config::MEASURE_TIMEOUT
        };

        if self.measurements.len() >= REQUESTS_MAX
            && let Some((id, _)) = self.measurements.pop_first()
        {
            ctx.timers.clear(Timer::Measure(id));
        }
        let id = self.next_number();
        let measurement = Measurement {
            purpose,
            left: targets.iter().map(|target| target.id).collect(),
            rtts: Vec::new(),
        };
        self.measurements.insert(id, measurement);
        ctx.timers.set(Timer::Measure(id), now + wait);
        if !targets.is_empty() {
            ctx.emit(Event::Measure { id, targets });
        }
    }

    /// Returns an unused request number. It need not be secret, because replies count only from the
    /// asked peer.
    fn next_number(&mut self) -> u64 {
        self.number += 1;
        self.number
    }
}
