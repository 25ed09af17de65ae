//! Reporting values upward: heartbeats carry a member's reports, and the agent applies them.

use std::time::Duration;

use opus_core::{NodeId, Time};

use super::widths::senders;
use crate::{
    Message,
    aggregate::{
        Item, ItemSource, KeyId, KeySpec, Record, ReportResult, Reporter, Sample, Urgency,
        ValueReport, budget,
    },
    config,
    ctx::Ctx,
    decide,
    label::MemberFlags,
    timer::Timer,
    wire::{Heartbeat, Pong},
};

/// Time for which an agent batches changes of eager keys, and of other exact keys. Approximate keys
/// wait for the next heartbeat, because immediate reports would dominate the traffic of upper
/// agents.
const BATCH_EAGER: Duration = Duration::from_millis(50);
const BATCH_LAZY: Duration = Duration::from_millis(100);

/// Transmissions of an urgent heartbeat.
const TRIES: u8 = 3;

/// Time for which a new agent waits for its members' reports before it reports for its cluster.
const FIRST_REPORT_DELAY: Duration = Duration::from_secs(1);

/// The current value of a key, ready to report.
struct Current {
    key: KeyId,
    spec: KeySpec,
    value: CurrentValue,
    wait: Duration,
}

enum CurrentValue {
    Own(Sample),
    Cluster(Record),
}

impl Current {
    fn item(&self) -> Item<'_> {
        Item {
            key: self.key,
            spec: &self.spec,
            source: match &self.value {
                CurrentValue::Own(sample) => ItemSource::Own(sample),
                CurrentValue::Cluster(record) => ItemSource::Cluster(record),
            },
            wait: self.wait,
        }
    }
}

/// Returns the values to report to the agent at `level`. Returns `None` while a new agent
/// awaits its members' reports, because the parent's records are better until then.
fn current_values(ctx: &Ctx, now: Time, level: u8) -> Option<Vec<Current>> {
    let height = ctx.tree.height().unwrap_or(level);
    let role = ctx.tree.roles.get(&(level - 1)).filter(|_| level > 1);
    if role.is_some_and(|role| now.since(role.since) < FIRST_REPORT_DELAY) {
        return None;
    }
    let shares = budget::WaitShares::new(&senders(height));
    let current = ctx.keys.iter().filter_map(|(key, spec)| {
        let value = match role {
            None => CurrentValue::Own(ctx.values.get(key)?.clone()),
            Some(role) => {
                let record = role.collector.record(now, key, spec)?;
                #[cfg(test)]
                let record = ctx.misreport.get().of_cluster(record);
                let is_empty = record.count == 0 && record.missing == 0;
                (!is_empty).then_some(CurrentValue::Cluster(record))?
            }
        };
        let wait = shares.wait(spec.age_max.as_secs_f64(), usize::from(level - 1))?;
        Some(Current {
            key,
            spec: *spec,
            value,
            wait: Duration::from_secs_f32(wait.max(0.0)),
        })
    });
    Some(current.collect())
}

/// Sends the regular heartbeat at `level`, unless this node may pause and has nothing to report.
pub(crate) fn on_heartbeat_tick(ctx: &mut Ctx, now: Time, level: u8) {
    let pauses = !config::heartbeat_pause(level, &ctx.me.contact).is_zero()
        && !has_changes(ctx, now, level)
        && ctx.tree.membership_mut(level).is_some_and(|membership| {
            membership.uplink.sync(&membership.view);
            membership.uplink.take_pause()
        });
    if !pauses {
        send_heartbeat(ctx, now, level);
    }
}

/// Answers a ping. One from the agent means that it has missed a heartbeat.
pub(crate) fn on_ping(ctx: &mut Ctx, now: Time, from: NodeId, nonce: u64) {
    if let Some(leaf) = &mut ctx.tree.leaf
        && leaf.view.agent.id == from
    {
        leaf.uplink.on_agent_ping();
    }
    let clusters = ctx.tree.cluster_tags();
    ctx.send(now, from, Message::Pong(Pong { nonce, clusters }));
}

/// Sends a heartbeat with a report to the agent at `level`.
pub(crate) fn send_heartbeat(ctx: &mut Ctx, now: Time, level: u8) {
    transmit_heartbeat(ctx, now, level, 0);
}

/// `tries` is the number of unacknowledged earlier transmissions.
fn transmit_heartbeat(ctx: &mut Ctx, now: Time, level: u8, tries: u8) {
    let below = ctx.tree.roles.get(&(level - 1)).map(|role| &role.view);
    let size = below.map_or(1, |view| view.roster.size());
    let child = below.map(|view| view.cluster);
    let flags = match level {
        1 => MemberFlags::of(ctx.is_fit()),
        _ => ctx.flags_of_role(level - 1),
    };
    let place = below.map_or(ctx.me.place, |view| {
        decide::centre(view.roster.iter().map(|(_, entry)| entry.place))
    });
    let keys = ctx.keys.digest();
    let current = current_values(ctx, now, level);
    let Some(membership) = ctx.tree.membership_mut(level) else {
        return;
    };
    let uplink = &mut membership.uplink;
    uplink.sync(&membership.view);
    let current = current.as_deref().map(|current| {
        let items = current.iter().map(Current::item);
        items.collect::<Vec<_>>()
    });
    let due =
        |item: &Item<'_>| item.spec.urgency == Urgency::Eager && uplink.reporter.is_due(now, item);
    let urgent = tries > 0 || current.iter().flatten().any(due);
    let seq = uplink.send_times.record_send(now);
    let report = current.map(|items| ValueReport {
        number: seq,
        ..uplink.reporter.compose(now, &items)
    });
    if let Some(report) = &report {
        uplink.on_report_sent(seq, report.seq);
    }
    if urgent {
        uplink.unacknowledged = Some((seq, tries + 1));
    }
    let heartbeat = Heartbeat {
        tag: membership.view.cluster.tag(),
        slot: membership.slot,
        seq,
        size,
        flags,
        place: uplink.place_to_report(place),
        child,
        keys,
        echo: uplink.echo(now),
        pushed: uplink.inbox.pushed,
        urgent,
        lacks_snapshot: level == 1 && uplink.snapshot.number() == 0,
        report,
    };
    let rtt = uplink.retransmission_timeout();
    let agent = membership.view.agent.clone();
    if urgent {
        ctx.timers.set_earliest(Timer::Report(level), now + rtt);
    }
    ctx.send_to(now, &agent, Message::Heartbeat(heartbeat));
}

/// Sends an early heartbeat to the agent at `level` if a value is due.
pub(crate) fn on_report_due(ctx: &mut Ctx, now: Time, level: u8) {
    let Some(membership) = ctx.tree.membership(level) else {
        return;
    };
    match membership.uplink.unacknowledged {
        Some((_, tries)) if tries < TRIES => return transmit_heartbeat(ctx, now, level, tries),
        Some(_) => {
            if let Some(membership) = ctx.tree.membership_mut(level) {
                membership.uplink.unacknowledged = None;
            }
        }
        None => {}
    }
    if has_changes(ctx, now, level) {
        send_heartbeat(ctx, now, level);
    }
}

/// Whether a value at `level` has left its filter or was withdrawn.
fn has_changes(ctx: &Ctx, now: Time, level: u8) -> bool {
    let current = current_values(ctx, now, level).unwrap_or_default();
    let reporter = ctx.tree.membership(level).map(|it| &it.uplink.reporter);
    let due =
        |current: &Current| reporter.is_some_and(|reporter| reporter.is_due(now, &current.item()));
    let withdrawn = |reporter: &Reporter| {
        let named = |key: KeyId| current.iter().any(|current| current.key == key);
        ctx.keys
            .iter()
            .any(|(key, _)| reporter.filter(key).is_some() && !named(key))
    };
    current.iter().any(due) || reporter.is_some_and(withdrawn)
}

pub(crate) fn on_report(
    ctx: &mut Ctx,
    now: Time,
    from: NodeId,
    (level, slot): (u8, u8),
    report: &ValueReport,
    transit: Duration,
) {
    let (roles, keys) = (&mut ctx.tree.roles, &ctx.keys);
    let Some(role) = roles.get_mut(&level) else {
        return;
    };
    let Some(entry) = role.view.roster.get(slot) else {
        return;
    };
    let collector = &mut role.collector;
    let term = collector.term(entry);
    let spec_of = |key| keys.spec(key);
    let outcome = collector
        .slots
        .apply(slot, now, term, report, transit, spec_of);
    if outcome.new_term {
        collector.grants.on_new_term(slot);
    }
    if outcome.result == ReportResult::Fresh {
        collector.grants.on_confirmed(slot, report.round);
        collector.on_reported(now, slot, from, term);
    }
    let lacks = outcome.result == ReportResult::Gap
        || outcome.result != ReportResult::Ignored && collector.slots.is_awaited(slot);
    let tag = role.view.cluster.tag();
    if lacks {
        ctx.send(now, from, Message::GetFullReport(tag));
    }
    on_changed(ctx, now, level, &outcome.changed);
}

/// Schedules reports and pushes after the records at `level` changed.
fn on_changed(ctx: &mut Ctx, now: Time, level: u8, changed: &[KeyId]) {
    if changed.is_empty() {
        return;
    }
    let specs = || changed.iter().filter_map(|key| ctx.keys.spec(*key));
    let eager = specs().any(|spec| spec.urgency == Urgency::Eager);
    let exact = specs().any(|spec| !spec.is_approximate());
    let delay = if eager { BATCH_EAGER } else { BATCH_LAZY };
    let top = ctx
        .tree
        .roles
        .get(&level)
        .is_some_and(|role| role.up.is_none());
    if !top && (eager || exact) {
        ctx.timers
            .set_earliest(Timer::Report(level + 1), now + delay);
    }
    // Lazy records of a non-root cluster go down with the next heartbeat.
    if top || eager {
        ctx.timers.set_earliest(Timer::Push(level), now + delay);
    }
}

/// Handles the agent's request for a full report.
pub(crate) fn on_get_full_report(ctx: &mut Ctx, now: Time, from: NodeId, tag: u16) {
    let Some(level) = ctx.tree.level_of_tag(tag, from) else {
        return;
    };
    if let Some(membership) = ctx.tree.membership_mut(level) {
        membership.uplink.reporter.on_asked();
        send_heartbeat(ctx, now, level);
    }
}
