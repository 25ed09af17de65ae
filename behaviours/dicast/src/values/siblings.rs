//! Pushing the records of sibling clusters.
//!
//! The agent of an upper cluster sends the records of all children to each child, and the children
//! forward them. Every node thus knows nearby regions in detail and distant ones coarsely.

use std::time::Duration;

use opus_core::Time;

use super::pacing::{INTERVAL_ALONE, INTERVAL_PIGGYBACKED, is_current, is_value_current};
use crate::{
    aggregate::{KeyId, KeySpec, Origin, PushedRecord, Record},
    ctx::Ctx,
    tree::role::AgentRole,
};

/// Sibling tolerance from which no sibling records are sent, because any value would satisfy it.
const TOLERANCE_UNBOUNDED: f32 = 1.0;

/// Maximum delay before members learn of a small change in a sibling's node count.
const MINOR_CHANGE_DELAY: Duration = Duration::from_secs(300);

impl AgentRole {
    /// Returns the origin under which a child's record is published.
    const fn origin_of(&self, slot: u8) -> Origin {
        Origin {
            level: self.view.level.saturating_sub(1),
            slot: slot.saturating_add(1),
            is_sibling: true,
        }
    }

    /// Returns the record of the child in `slot`, including its filter width.
    pub(crate) fn record_of(
        &self,
        now: Time,
        slot: u8,
        key: KeyId,
        spec: &KeySpec,
    ) -> Option<Record> {
        let mut widths = self.collector.grants.all_assumed(key);
        let width = widths.nth(usize::from(slot)).unwrap_or(0.0);
        let slots = &self.collector.slots;
        let record = slots.record_of(slot, key, now, spec, width)?;
        (record.count > 0).then_some(record)
    }

    /// Iterates over the sibling records received from the parent, except that of this cluster.
    fn received_siblings(&self, now: Time) -> impl Iterator<Item = PushedRecord> {
        let level = self.view.level;
        let ours = self.up.as_ref().map(|up| up.slot.saturating_add(1));
        let siblings = self
            .up
            .iter()
            .flat_map(move |up| up.uplink.inbox.siblings.iter(now));
        siblings.filter(move |down| {
            let origin = down.origin();
            origin.level > level || origin.level == level && Some(origin.slot) != ours
        })
    }
}

/// Updates the published sibling records if they are due. `piggybacked` is set if other records are
/// being pushed anyway.
pub(super) fn refresh_siblings(ctx: &mut Ctx, now: Time, level: u8, piggybacked: bool) {
    let (roles, keys) = (&mut ctx.tree.roles, &ctx.keys);
    let Some(role) = roles.get_mut(&level) else {
        return;
    };
    let pause = if piggybacked {
        INTERVAL_PIGGYBACKED
    } else {
        INTERVAL_ALONE
    };
    if !role.collector.published.start_sibling_refresh(now, pause) {
        return;
    }
    let mut fresh: Vec<PushedRecord> = Vec::new();
    let mut known: Vec<(KeyId, Origin)> = Vec::new();
    let sent = |key_and_origin| role.collector.published.sent(key_and_origin);
    let wanted = |spec: &KeySpec| spec.sibling < TOLERANCE_UNBOUNDED;
    for (key, spec) in keys.iter().filter(|(_, spec)| level > 1 && wanted(spec)) {
        for (slot, _) in role.view.roster.iter() {
            let origin = role.origin_of(slot);
            let Some(record) = role.record_of(now, slot, key, spec) else {
                continue;
            };
            known.push((key, origin));
            let sent = sent((key, origin));
            if sent.is_none_or(|(sent, at)| is_due(now, (sent, at), &record, spec)) {
                fresh.extend(PushedRecord::of(key, origin, &record, spec));
            }
        }
    }
    let known_key = |down: &PushedRecord| keys.spec(down.key()).is_some();
    for down in role.received_siblings(now).filter(known_key) {
        let key_and_origin = (down.key(), down.origin());
        known.push(key_and_origin);
        if sent(key_and_origin).is_none_or(|(sent, _)| !sent.agrees(&down)) {
            fresh.push(down);
        }
    }
    known.sort_unstable();
    let unknown = role.collector.published.all_siblings().filter_map(|sent| {
        let key_and_origin = (sent.key(), sent.origin());
        (!sent.is_gone() && known.binary_search(&key_and_origin).is_err()).then_some(key_and_origin)
    });
    let unknown: Vec<_> = unknown.collect();
    // The received records are briefly empty during a full replacement, so a sibling must be
    // absent twice.
    let before = role.collector.published.replace_absent(unknown.clone());
    let gone = unknown
        .iter()
        .filter(|key_and_origin| before.contains(key_and_origin));
    fresh.extend(gone.map(|(key, origin)| PushedRecord::gone(*key, *origin)));
    for down in fresh {
        role.collector.published.publish(now, down);
    }
}

/// Returns the age of a published sibling record: that of the newest record that it still
/// represents, or else `age`.
pub(super) fn sibling_age(
    ctx: &Ctx,
    now: Time,
    role: &AgentRole,
    sent: &PushedRecord,
    age: Duration,
) -> Duration {
    let origin = sent.origin();
    let newest = if origin.level < role.view.level {
        let spec = ctx.keys.spec(sent.key());
        spec.and_then(|spec| {
            let record = role.record_of(now, origin.slot - 1, sent.key(), spec)?;
            is_current(sent, &record, spec).then_some(record.age)
        })
    } else {
        let siblings = role.up.as_ref().map(|up| &up.uplink.inbox.siblings);
        let newest = siblings.and_then(|siblings| siblings.get(now, sent.key(), origin));
        newest
            .filter(|down| down.agrees(sent))
            .map(|down| down.age())
    };
    newest.unwrap_or(age)
}

/// Whether a sibling's published record must be replaced. Small changes of the node count wait,
/// because a large network always has some churn.
fn is_due(now: Time, (sent, at): (&PushedRecord, Time), record: &Record, spec: &KeySpec) -> bool {
    if is_current(sent, record, spec) {
        return false;
    }
    let few = f64::from(spec.sibling) * sent.count() as f64;
    let near = |a: u64, b: u64| a.abs_diff(b) as f64 <= few;
    let counts = near(sent.count(), record.count)
        && near(sent.missing(), record.missing)
        && near(sent.double(), record.double);
    !counts || !is_value_current(sent, record, spec) || now.since(at) >= MINOR_CHANGE_DELAY
}
