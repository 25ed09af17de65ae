//! Replies and timeouts that more than one part may be waiting for.

use std::time::Duration;

use opus_core::{NodeId, Time};

use crate::{
    Dicast, Message,
    agent::{eviction, fitness, merge},
    config,
    membership::{join, search, takeover, updates},
    requests::{IndirectPingPurpose, Measurement, MeasurementPurpose, PingPurpose},
    timer::Timer,
    tree::role::Renewal,
    wire::{AgentHeartbeat, PingResult, Pong, Redirect, SplitDelays, Welcome},
};

impl Dicast {
    pub(super) fn on_agent_heartbeat(
        &mut self,
        now: Time,
        from: NodeId,
        heartbeat: &AgentHeartbeat,
    ) {
        if let Some(level) = self.ctx.tree.level_of_tag(heartbeat.tag, from) {
            updates::apply_agent_heartbeat(&mut self.ctx, now, from, level, heartbeat);
            if heartbeat.snapshot.is_some() && level == 1 {
                self.audits.on_snapshot(&mut self.ctx, now);
            }
        } else if now.since(self.ctx.tree.queried_at) >= config::HEARTBEAT {
            // An unknown agent lists this node. Its view repairs any lost message of a split, merge
            // or takeover.
            self.ctx.tree.queried_at = now;
            self.ctx.send(now, from, Message::GetView(heartbeat.tag));
        }
    }

    /// Handles a new membership, or a newer view of an existing one.
    pub(super) fn on_welcome(&mut self, now: Time, from: NodeId, welcome: Welcome) {
        let level = welcome.view.level;
        let own_entry = welcome.view.roster.get(welcome.slot);
        if welcome.view.agent.id != from
            || own_entry.is_none_or(|entry| entry.id() != self.ctx.id())
        {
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
        let search = self.ctx.tree.searches.get(&level);
        let sought = search.is_some_and(|search| search.asked == Some(from))
            || self.relocation.awaits_welcome_from(from)
                && self.relocation.may_accept(&self.ctx, level);
        if join::represents_this_node(&self.ctx, &welcome)
            && (sought || join::lacks_live_agent(&self.ctx, now, level))
        {
            // Under the entry of an earlier run, the agent would ignore this run's reports.
            let entry = welcome.view.roster.get(welcome.slot).filter(|_| level == 1);
            let is_outdated = entry.is_some_and(|it| it.incarnation < self.ctx.me.incarnation);
            join::accept_membership(&mut self.ctx, &mut self.relocation, now, welcome);
            if is_outdated {
                self.update_own_entry(now, level);
            }
        } else if !sought {
            // The entry expires by itself. The sender leads to a tree, possibly another one.
            self.ctx.add_seed(welcome.view.agent);
        }
    }

    /// Passes a redirect to the join search, the relocation attempt or the claim that awaits it.
    pub(super) fn on_redirect(&mut self, now: Time, from: NodeId, redirect: Redirect) {
        let Self {
            ctx,
            requests,
            relocation,
            ..
        } = self;
        if let Some(target) = ctx.tree.search_awaiting(from) {
            search::follow_redirect(ctx, requests, relocation, now, target, redirect);
        } else if !relocation.on_candidates(ctx, requests, now, from, &redirect) {
            takeover::on_claim_redirected(ctx, now, from, &redirect);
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
            MeasurementPurpose::JoinSearch {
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
            MeasurementPurpose::Relocation { level, agents } => {
                self.relocation
                    .on_candidates_measured(&mut self.ctx, now, level, &agents, &rtts);
            }
            MeasurementPurpose::SplitProbe {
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
                    let sides = SplitDelays {
                        tag,
                        slot,
                        one_us,
                        other_us,
                    };
                    self.ctx.send(now, agent, Message::SplitDelays(sides));
                }
            }
        }
    }

    pub(super) fn on_ping_timeout(&mut self, now: Time, nonce: u64) {
        if let Some(purpose) = self.requests.retry_ping(&mut self.ctx, now, nonce) {
            self.on_ping_failed(now, &purpose);
        }
    }

    pub(super) fn on_pong(&mut self, now: Time, from: NodeId, pong: Pong) {
        eviction::on_clusters_listed(&mut self.ctx, now, from, &pong.clusters, Renewal::Direct);
        match self.requests.finish_ping(&mut self.ctx, from, pong.nonce) {
            Some(PingPurpose::Agent(level)) => {
                takeover::on_agent_alive(&mut self.ctx, now, level, from);
            }
            Some(PingPurpose::Indirect { asker, nonce }) => {
                let clusters = Some(pong.clusters);
                let result = PingResult { nonce, clusters };
                self.ctx.send(now, asker, Message::PingResult(result));
            }
            Some(PingPurpose::Member(..)) | None => {}
        }
    }

    fn on_ping_failed(&mut self, now: Time, purpose: &PingPurpose) {
        match *purpose {
            PingPurpose::Agent(level) => {
                takeover::on_agent_silent(&mut self.ctx, &mut self.relocation, now, level);
            }
            PingPurpose::Member(level, member) => {
                eviction::ask_witnesses(&mut self.ctx, &mut self.requests, now, level, member);
            }
            PingPurpose::Indirect { asker, nonce } => {
                let result = PingResult {
                    nonce,
                    clusters: None,
                };
                self.ctx.send(now, asker, Message::PingResult(result));
            }
        }
    }

    pub(super) fn on_ping_result(&mut self, now: Time, from: NodeId, result: &PingResult) {
        let Self {
            ctx,
            requests,
            relocation,
            ..
        } = self;
        match requests.finish_indirect_ping(ctx, from, result.nonce) {
            Some(IndirectPingPurpose::Agent(level)) => {
                takeover::on_confirmation(
                    ctx,
                    requests,
                    relocation,
                    now,
                    level,
                    Some(result.clusters.is_some()),
                );
            }
            Some(IndirectPingPurpose::Member(member)) => {
                if let Some(clusters) = &result.clusters {
                    eviction::on_clusters_listed(ctx, now, member, clusters, Renewal::Witnessed);
                }
            }
            Some(IndirectPingPurpose::Deputy(level)) if result.clusters.is_some() => {
                fitness::on_deputy_reached(ctx, level);
            }
            Some(IndirectPingPurpose::Deputy(_)) | None => {}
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
            Some(IndirectPingPurpose::Agent(level)) => {
                takeover::on_confirmation(ctx, requests, relocation, now, level, None);
            }
            Some(IndirectPingPurpose::Member(_) | IndirectPingPurpose::Deputy(_)) | None => {}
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
            if let Some(purpose) = self.requests.cancel_ping(&mut self.ctx, nonce) {
                self.on_ping_failed(now, &purpose);
            }
        }
        if let Some(target) = self.ctx.tree.search_awaiting(peer) {
            self.ctx.timers.set(Timer::JoinSearch(target), now);
        }
    }
}
