//! Reporting values upward: heartbeats carry a member's reports, and the agent applies them.

use std::time::Duration;

use opus_core::{NodeId, Time};

use super::widths::senders;
use crate::{
    Message,
    aggregate::{
        Item, KeyId, KeySpec, Record, Report, Reporter, Sample, Source, Urgency, Verdict, budget,
    },
    ctx::Ctx,
    decide,
    label::Marks,
    timer::Timer,
    wire::Beat,
};

/// Time for which an agent batches changes of eager keys, and of other exact keys. Approximate keys
/// wait for the next heartbeat, because immediate reports would dominate the traffic of upper
/// agents.
const GATHER_EAGER: Duration = Duration::from_millis(50);

const GATHER_LAZY: Duration = Duration::from_millis(100);

/// Transmissions of an urgent heartbeat.
const TRIES: u8 = 3;

/// Time for which a new agent waits for its members' reports before it reports for its cluster.
const SPEAK_AFTER: Duration = Duration::from_secs(1);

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
                CurrentValue::Own(sample) => Source::Own(sample),
                CurrentValue::Cluster(record) => Source::Cluster(record),
            },
            wait: self.wait,
        }
    }
}

/// Returns the values to report to the agent at `level`. Returns `None` while a new agent
/// awaits its members' reports, because the parent's records are better until then.
fn current_values(ctx: &Ctx, now: Time, level: u8) -> Option<Vec<Current>> {
    let height = ctx.tree.height().unwrap_or(level);
    let post = ctx.tree.posts.get(&(level - 1)).filter(|_| level > 1);
    if post.is_some_and(|post| now.since(post.since) < SPEAK_AFTER) {
        return None;
    }
    let senders = senders(height);
    let current = ctx.keys.iter().filter_map(|(key, spec)| {
        let value = match post {
            None => CurrentValue::Own(ctx.values.get(key)?.clone()),
            Some(post) => {
                let record = post.track.record(now, key, spec)?;
                #[cfg(test)]
                let record = ctx.lie.get().of_cluster(record);
                let nobody = record.count == 0 && record.missing == 0;
                (!nobody).then_some(CurrentValue::Cluster(record))?
            }
        };
        let age = spec.age_max.as_secs_f64();
        let waits = budget::waits(age, &senders);
        let wait = waits.get(usize::from(level - 1)).copied()?;
        Some(Current {
            key,
            spec: *spec,
            value,
            wait: Duration::from_secs_f32(wait.max(0.0)),
        })
    });
    Some(current.collect())
}

/// Sends a heartbeat with a report to the agent at `level`.
pub(crate) fn send_heartbeat(ctx: &mut Ctx, now: Time, level: u8) {
    transmit_heartbeat(ctx, now, level, 0);
}

/// `tries` is the number of unacknowledged earlier transmissions.
fn transmit_heartbeat(ctx: &mut Ctx, now: Time, level: u8, tries: u8) {
    let below = ctx.tree.posts.get(&(level - 1)).map(|post| &post.view);
    let size = below.map_or(1, |view| view.roster.size());
    let child = below.map(|view| view.cluster);
    let marks = match level {
        1 => Marks::of(ctx.is_fit()),
        _ => ctx.flags_of_role(level - 1),
    };
    let place = below.map_or(ctx.me.place, |view| {
        decide::centre(view.roster.iter().map(|(_, seat)| seat.place))
    });
    let keys = ctx.keys.digest();
    let current = current_values(ctx, now, level);
    let Some(membership) = ctx.tree.membership_mut(level) else {
        return;
    };
    let link = &mut membership.link;
    link.sync(&membership.view);
    let current = current.as_deref().map(|current| {
        let items = current.iter().map(Current::item);
        items.collect::<Vec<_>>()
    });
    let due =
        |item: &Item<'_>| item.spec.urgency == Urgency::Eager && link.reporter.is_due(now, item);
    let urgent = tries > 0 || current.iter().flatten().any(due);
    let seq = link.words.say(now);
    let report = current.map(|items| Report {
        beat: seq,
        ..link.reporter.compose(now, &items)
    });
    if urgent {
        link.unheard = Some((seq, tries + 1));
    }
    let beat = Beat {
        tag: membership.view.cluster.tag(),
        slot: membership.slot,
        seq,
        size,
        marks,
        place: link.place_to_tell(place),
        child,
        keys,
        echo: link.echo(now),
        pushed: link.inbox.pushed,
        urgent,
        lacks_roll: level == 1 && link.roll.number() == 0,
        report,
    };
    let rtt = link.patience();
    let agent = membership.view.agent.clone();
    if urgent {
        ctx.timers.set_earliest(Timer::Report(level), now + rtt);
    }
    ctx.send_to(now, &agent, Message::Beat(beat));
}

/// Sends an early heartbeat to the agent at `level` if a value is due.
pub(crate) fn on_report_due(ctx: &mut Ctx, now: Time, level: u8) {
    let Some(membership) = ctx.tree.membership(level) else {
        return;
    };
    match membership.link.unheard {
        Some((_, tries)) if tries < TRIES => return transmit_heartbeat(ctx, now, level, tries),
        Some(_) => {
            if let Some(membership) = ctx.tree.membership_mut(level) {
                membership.link.unheard = None;
            }
        }
        None => {}
    }
    let current = current_values(ctx, now, level).unwrap_or_default();
    let reporter = ctx.tree.membership(level).map(|it| &it.link.reporter);
    let due =
        |current: &Current| reporter.is_some_and(|reporter| reporter.is_due(now, &current.item()));
    let withdrawn = |reporter: &Reporter| {
        let named = |key: KeyId| current.iter().any(|current| current.key == key);
        ctx.keys
            .iter()
            .any(|(key, _)| reporter.filter(key).is_some() && !named(key))
    };
    if current.iter().any(due) || reporter.is_some_and(withdrawn) {
        send_heartbeat(ctx, now, level);
    }
}

pub(crate) fn on_report(
    ctx: &mut Ctx,
    now: Time,
    from: NodeId,
    (level, slot): (u8, u8),
    report: &Report,
    transit: Duration,
) {
    let (posts, keys) = (&mut ctx.tree.posts, &ctx.keys);
    let Some(post) = posts.get_mut(&level) else {
        return;
    };
    let Some(seat) = post.view.roster.get(slot) else {
        return;
    };
    let track = &mut post.track;
    let term = track.term(seat);
    let spec_of = |key| keys.spec(key);
    let outcome = track.slots.apply(slot, now, term, report, transit, spec_of);
    if outcome.new_term {
        track.grants.on_new_term(slot);
    }
    if outcome.verdict == Verdict::Fresh {
        track.grants.on_confirmed(slot, report.round);
        track.on_reported(now, slot, from, term);
    }
    let lacks = outcome.verdict == Verdict::Gap
        || outcome.verdict != Verdict::Ignored && track.slots.is_awaited(slot);
    let tag = post.view.cluster.tag();
    if lacks {
        ctx.send(now, from, Message::Full(tag));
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
    let gather = if eager { GATHER_EAGER } else { GATHER_LAZY };
    let top = ctx
        .tree
        .posts
        .get(&level)
        .is_some_and(|post| post.up.is_none());
    if !top && (eager || exact) {
        ctx.timers
            .set_earliest(Timer::Report(level + 1), now + gather);
    }
    // Lazy records of a non-root cluster go down with the next heartbeat.
    if top || eager {
        ctx.timers.set_earliest(Timer::Push(level), now + gather);
    }
}

/// Handles the agent's request for a full report.
pub(crate) fn on_get_full_report(ctx: &mut Ctx, now: Time, from: NodeId, tag: u16) {
    let Some(level) = ctx.tree.level_of_tag(tag, from) else {
        return;
    };
    if let Some(membership) = ctx.tree.membership_mut(level) {
        membership.link.reporter.on_asked();
        send_heartbeat(ctx, now, level);
    }
}
