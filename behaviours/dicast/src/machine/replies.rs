//! Replies and timeouts that more than one part may be waiting for.

use std::time::Duration;

use opus_core::{NodeId, Time};

use crate::{
    Dicast, Message,
    agent::{eviction, fitness, merge},
    membership::{join, search, takeover, updates},
    requests::{Measurement, Purpose, Question, Why},
    timer::Timer,
    wire::{Places, Pulse, Sides, Verdict, Welcome},
};

impl Dicast {
    pub(super) fn on_agent_heartbeat(&mut self, now: Time, from: NodeId, pulse: &Pulse) {
        if let Some(level) = self.ctx.tree.level_of_tag(pulse.tag, from) {
            updates::apply_agent_heartbeat(&mut self.ctx, now, from, level, pulse);
            if pulse.roll.is_some() && level == 1 {
                self.audits.on_snapshot(&mut self.ctx, now);
            }
        } else if let Some(leave) = self.relocation.leave_for(from, pulse.tag) {
            // The sender has missed this node's departure.
            self.ctx.send(now, from, Message::Leave(leave));
        } else {
            self.offers
                .query_unknown_agent(&mut self.ctx, now, from, pulse.tag);
        }
    }

    /// Handles a new membership, or a newer view of an existing one.
    pub(super) fn on_welcome(&mut self, now: Time, from: NodeId, welcome: Welcome) {
        let level = welcome.view.level;
        let mine = welcome.view.roster.get(welcome.slot);
        if welcome.view.agent.id != from || mine.is_none_or(|seat| seat.id() != self.ctx.id()) {
            return;
        }
        let cluster = welcome.view.cluster;
        // This node may have missed the takeover by a known member.
        let ours = self.ctx.tree.membership(level).is_some_and(|membership| {
            let known = membership.view.cluster;
            let newer = known.epoch < cluster.epoch && membership.knows(from);
            known.id == cluster.id && (known.epoch == cluster.epoch || newer)
        });
        if ours {
            updates::apply_view(&mut self.ctx, &mut self.relocation, now, level, welcome);
            return;
        }
        if let Some(grant) = takeover::as_grant(&self.ctx, from, &welcome) {
            takeover::on_grant(
                &mut self.ctx,
                &mut self.relocation,
                &self.audits,
                now,
                from,
                grant,
            );
            return;
        }
        let seek = self.ctx.tree.seeks.get(&level);
        let sought = seek.is_some_and(|seek| seek.asked == Some(from))
            || self.relocation.wants_seat_of(from) && self.relocation.may_accept(&self.ctx, level);
        if join::represents_this_node(&self.ctx, &welcome)
            && (sought || join::lacks_live_agent(&self.ctx, now, level))
        {
            join::accept_membership(&mut self.ctx, &mut self.relocation, now, welcome);
        } else if !sought {
            // The sender leads to a tree, possibly another one.
            self.ctx.add_seed(welcome.view.agent.clone());
            self.offers
                .decline(&mut self.ctx, now, from, (cluster, welcome.slot));
        }
    }

    /// Passes a redirect to the join search, the relocation attempt or the claim that awaits it.
    pub(super) fn on_redirect(&mut self, now: Time, from: NodeId, places: Places) {
        let Self {
            ctx,
            requests,
            relocation,
            ..
        } = self;
        if let Some(target) = ctx.tree.search_awaiting(from) {
            search::follow_redirect(ctx, requests, relocation, now, target, places);
        } else if !relocation.on_candidates(ctx, requests, now, from, &places) {
            takeover::on_claim_redirected(ctx, now, from, &places);
        }
    }

    /// Passes a refusal to the join search, the relocation attempt or the merge that awaits it.
    pub(super) fn on_busy(&mut self, now: Time, from: NodeId, level: u8, retry: Duration) {
        if !search::on_join_refused(&mut self.ctx, now, from, level, retry) {
            self.relocation.on_refused(&mut self.ctx, now, from);
            merge::on_merge_busy(&mut self.ctx, now, from, level);
        }
    }

    pub(super) fn on_measured(&mut self, now: Time, id: u64, peer: NodeId, rtt_us: Option<u32>) {
        if self.requests.record_rtt(&mut self.ctx, id, peer, rtt_us) {
            self.on_measurement_done(now, id);
        }
    }

    /// Dispatches the results of a measurement.
    pub(super) fn on_measurement_done(&mut self, now: Time, id: u64) {
        let Some(Measurement { purpose, rtts, .. }) =
            self.requests.finish_measurement(&mut self.ctx, id)
        else {
            return;
        };
        let rtt = |peer: NodeId| {
            let found = rtts.iter().find(|(of, _)| *of == peer);
            found.map(|&(_, rtt)| rtt)
        };
        match purpose {
            Purpose::Seek {
                target,
                level,
                agents,
            } => {
                search::on_children_measured(
                    &mut self.ctx,
                    &mut self.relocation,
                    now,
                    (target, level),
                    agents,
                    rtt,
                );
            }
            Purpose::Scout { level, agents } => {
                self.relocation
                    .on_candidates_measured(&mut self.ctx, now, level, &agents, &rtts);
            }
            Purpose::Poles {
                agent,
                tag,
                slot,
                one,
                other,
            } => {
                let us = |pole| {
                    if pole == self.ctx.id() {
                        Some(0)
                    } else {
                        rtt(pole)
                    }
                };
                if let (Some(one_us), Some(other_us)) = (us(one), us(other)) {
                    let sides = Sides {
                        tag,
                        slot,
                        one_us,
                        other_us,
                    };
                    self.ctx.send(now, agent, Message::Sides(sides));
                }
            }
        }
    }

    pub(super) fn on_ping_timeout(&mut self, now: Time, nonce: u64) {
        if let Some(why) = self.requests.retry_ping(&mut self.ctx, now, nonce) {
            self.on_ping_failed(now, &why);
        }
    }

    pub(super) fn on_pong(&mut self, now: Time, from: NodeId, nonce: u64) {
        match self.requests.finish_ping(&mut self.ctx, from, nonce) {
            None => eviction::on_late_pong(&mut self.ctx, now, from),
            Some(Why::Agent(level)) => takeover::on_agent_alive(&mut self.ctx, now, level, from),
            Some(Why::Member(level, slot)) => {
                eviction::on_member_alive(&mut self.ctx, now, level, slot, true);
            }
            Some(Why::Observe { asker, nonce }) => {
                let verdict = Verdict { nonce, alive: true };
                self.ctx.send(now, asker, Message::Verdict(verdict));
            }
        }
    }

    fn on_ping_failed(&mut self, now: Time, why: &Why) {
        match *why {
            Why::Agent(level) => {
                takeover::on_agent_silent(&mut self.ctx, &mut self.relocation, now, level);
            }
            Why::Member(level, slot) => {
                eviction::on_member_silent(&mut self.ctx, &mut self.requests, now, level, slot);
            }
            Why::Observe { asker, nonce } => {
                let verdict = Verdict {
                    nonce,
                    alive: false,
                };
                self.ctx.send(now, asker, Message::Verdict(verdict));
            }
        }
    }

    pub(super) fn on_ping_result(&mut self, now: Time, from: NodeId, verdict: &Verdict) {
        let Self {
            ctx,
            requests,
            relocation,
            ..
        } = self;
        match requests.finish_indirect_ping(ctx, from, verdict.nonce) {
            Some(Question::Agent(level)) => takeover::on_confirmation(
                ctx,
                requests,
                relocation,
                now,
                level,
                Some(verdict.alive),
            ),
            Some(Question::Member(level, slot)) if verdict.alive => {
                eviction::on_member_alive(ctx, now, level, slot, false);
            }
            Some(Question::Member(level, slot)) => eviction::confirm_silence(ctx, now, level, slot),
            Some(Question::Deputy(level)) if verdict.alive => {
                fitness::on_deputy_reached(ctx, level);
            }
            Some(Question::Deputy(_)) | None => {}
        }
    }

    pub(super) fn on_indirect_ping_timeout(&mut self, now: Time, nonce: u64) {
        let Self {
            ctx,
            requests,
            relocation,
            ..
        } = self;
        match requests.expire_indirect_ping(ctx, now, nonce) {
            Some(Question::Agent(level)) => {
                takeover::on_confirmation(ctx, requests, relocation, now, level, None);
            }
            Some(Question::Member(level, slot)) => {
                eviction::retry_indirect_ping(ctx, requests, now, level, slot);
            }
            Some(Question::Deputy(_)) | None => {}
        }
    }

    /// A closed connection to an agent starts a suspicion, but proves no crash.
    pub(super) fn on_disconnected(&mut self, now: Time, peer: NodeId) {
        self.ctx.links.on_gone(peer);
        for level in self.ctx.tree.membership_levels() {
            let agent = self.ctx.tree.membership(level).map(|m| m.view.agent.id);
            if agent == Some(peer) {
                takeover::suspect_agent(&mut self.ctx, &mut self.requests, now, level);
            }
        }
    }

    /// Fails all pings and the join request that wait for this peer.
    pub(super) fn on_dial_failed(&mut self, now: Time, peer: NodeId) {
        self.ctx.links.on_gone(peer);
        for nonce in self.requests.pings_to(peer) {
            if let Some(why) = self.requests.cancel_ping(&mut self.ctx, nonce) {
                self.on_ping_failed(now, &why);
            }
        }
        if let Some(target) = self.ctx.tree.search_awaiting(peer) {
            self.ctx.timers.set(Timer::Seek(target), now);
        }
    }
}
