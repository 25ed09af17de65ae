//! Snapshots of the members' values, which give every node exact knowledge of its own cluster.

use std::time::Duration;

use opus_core::Time;

#[cfg(test)]
use crate::misreport::Lie;
use crate::{
    aggregate::{Roll, Values, is_told},
    ctx::Ctx,
};

/// Takes the snapshot for the next agent heartbeats. Members without a recent report are
/// omitted, because one age applies to all values.
pub(crate) fn take_snapshot(ctx: &mut Ctx, now: Time) {
    let lately = ctx.config.often();
    #[cfg(test)]
    let lie = ctx.lie.get();
    let (posts, keys) = (&mut ctx.tree.posts, &ctx.keys);
    let Some(post) = posts.get_mut(&1) else {
        return;
    };
    let slots = &post.track.slots;
    let mut values = Values::default();
    let mut oldest = Duration::ZERO;
    for (slot, _) in post.view.roster.iter() {
        let Some(age) = slots.age(slot, now).filter(|age| *age <= lately) else {
            continue;
        };
        for (key, spec) in keys.iter().filter(|(_, spec)| is_told(spec)) {
            let held = slots.held(slot, key);
            if let Some(x) = held.and_then(|record| record.summary.number()) {
                #[cfg(test)]
                let x = lie.of_member(slot, x);
                values.put(key, slot, x, spec);
                oldest = oldest.max(age);
            }
        }
    }
    post.track.rolls.take(now, values, keys.digest(), oldest);
}

/// Returns the snapshot for the member in `slot`, unless it is up to date.
pub(crate) fn snapshot_for(ctx: &mut Ctx, now: Time, slot: u8) -> Option<Roll> {
    let post = ctx.tree.posts.get_mut(&1)?;
    let child = post.children.get_mut(&slot)?;
    let rolls = &post.track.rolls;
    if rolls.is_empty() || !child.delivery.lacks_roll && child.delivery.roll == rolls.number() {
        return None;
    }
    let has = if child.delivery.lacks_roll {
        0
    } else {
        child.delivery.roll
    };
    child.delivery.roll = rolls.number();
    #[cfg(test)]
    if ctx.lie.get() == Lie::Others {
        return Some(rolls.lying_but_of(now, slot));
    }
    Some(rolls.since(now, has))
}
