//! Snapshots of the members' values, which give every node exact knowledge of its own cluster.

use std::time::Duration;

use opus_core::Time;

#[cfg(test)]
use crate::misreport::Misreport;
use crate::{
    aggregate::{MemberValues, Snapshot, is_in_snapshots},
    config,
    ctx::Ctx,
};

/// Takes the snapshot for the next agent heartbeats. Members without a recent report are
/// omitted, because one age applies to all values.
pub(crate) fn take_snapshot(ctx: &mut Ctx, now: Time) {
    #[cfg(test)]
    let misreport = ctx.misreport.get();
    let (roles, keys) = (&mut ctx.tree.roles, &ctx.keys);
    let Some(role) = roles.get_mut(&1) else {
        return;
    };
    let slots = &role.collector.slots;
    let mut values = MemberValues::default();
    let mut oldest = Duration::ZERO;
    for (slot, entry) in role.view.roster.iter() {
        let age_max = config::GAP_MAX + config::heartbeat_pause(1, &entry.contact);
        let Some(age) = slots.age(slot, now).filter(|age| *age <= age_max) else {
            continue;
        };
        for (key, spec) in keys.iter().filter(|(_, spec)| is_in_snapshots(spec)) {
            let held = slots.held(slot, key);
            if let Some(x) = held.and_then(|record| record.summary.number()) {
                #[cfg(test)]
                let x = misreport.of_member(slot, x);
                values.put(key, slot, x, spec);
                oldest = oldest.max(age);
            }
        }
    }
    role.collector
        .snapshots
        .take(now, values, keys.digest(), oldest);
}

/// Returns the snapshot for the member in `slot`, unless it is up to date.
pub(crate) fn snapshot_for(ctx: &mut Ctx, now: Time, slot: u8) -> Option<Snapshot> {
    let role = ctx.tree.roles.get_mut(&1)?;
    let child = role.children.get_mut(slot)?;
    let snapshots = &role.collector.snapshots;
    if snapshots.is_empty()
        || !child.delivery.lacks_snapshot && child.delivery.snapshot == snapshots.number()
    {
        return None;
    }
    let has = if child.delivery.lacks_snapshot {
        0
    } else {
        child.delivery.snapshot
    };
    child.delivery.snapshot = snapshots.number();
    #[cfg(test)]
    if ctx.misreport.get() == Misreport::Others {
        return Some(snapshots.inflated_except(now, slot));
    }
    Some(snapshots.since(now, has))
}
