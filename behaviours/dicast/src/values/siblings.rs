//! Pushing the records of sibling clusters.
//!
//! The agent of an upper cluster sends the records of all children to each child, and the children
//! forward them. Every node thus knows nearby regions in detail and distant ones coarsely.

use std::time::Duration;

use opus_core::Time;

use super::pacing::{ALONG, SELDOM, stands, stands_in_value};
use crate::{
    aggregate::{Down, KeyId, KeySpec, Origin, Record},
    ctx::Ctx,
    tree::role::Post,
};

/// Sibling tolerance from which no sibling records are sent, because any value would satisfy it.
const NO_SHARE: f32 = 1.0;

/// Maximum delay before members learn of a small change in a sibling's node count.
const AFTER_ALL: Duration = Duration::from_secs(300);

impl Post {
    /// Returns the origin under which a child's record is published.
    const fn origin_of(&self, slot: u8) -> Origin {
        Origin {
            level: self.view.level.saturating_sub(1),
            slot: slot.saturating_add(1),
            beside: true,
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
        let mut widths = self.track.grants.all_assumed(key);
        let width = widths.nth(usize::from(slot)).unwrap_or(0.0);
        let slots = &self.track.slots;
        let record = slots.record_of(slot, key, now, spec, width)?;
        (record.count > 0).then_some(record)
    }

    /// Iterates over the sibling records received from the parent, except that of this cluster.
    fn told_from_above(&self, now: Time) -> impl Iterator<Item = Down> {
        let level = self.view.level;
        let ours = self.up.as_ref().map(|up| up.slot.saturating_add(1));
        let beside = self
            .up
            .iter()
            .flat_map(move |up| up.link.inbox.beside.iter(now));
        beside.filter(move |down| {
            let origin = down.origin();
            origin.level > level || origin.level == level && Some(origin.slot) != ours
        })
    }
}

/// Updates the published sibling records if they are due. `along` is set if other records are
/// being pushed anyway.
pub(super) fn refresh_siblings(ctx: &mut Ctx, now: Time, level: u8, along: bool) {
    let (posts, keys) = (&mut ctx.tree.posts, &ctx.keys);
    let Some(post) = posts.get_mut(&level) else {
        return;
    };
    let pause = if along { ALONG } else { SELDOM };
    if !post.track.published.start_sibling_refresh(now, pause) {
        return;
    }
    let mut fresh: Vec<Down> = Vec::new();
    let mut known: Vec<(KeyId, Origin)> = Vec::new();
    let told = |whose| post.track.published.told(whose);
    let wanted = |spec: &KeySpec| spec.sibling < NO_SHARE;
    for (key, spec) in keys.iter().filter(|(_, spec)| level > 1 && wanted(spec)) {
        for (slot, _) in post.view.roster.iter() {
            let origin = post.origin_of(slot);
            let Some(record) = post.record_of(now, slot, key, spec) else {
                continue;
            };
            known.push((key, origin));
            let told = told((key, origin));
            if told.is_none_or(|(told, at)| is_due(now, (told, at), &record, spec)) {
                fresh.extend(Down::of(key, origin, &record, spec));
            }
        }
    }
    let known_key = |down: &Down| keys.spec(down.key()).is_some();
    for down in post.told_from_above(now).filter(known_key) {
        let whose = (down.key(), down.origin());
        known.push(whose);
        if told(whose).is_none_or(|(told, _)| !told.agrees(&down)) {
            fresh.push(down);
        }
    }
    known.sort_unstable();
    let unknown = post.track.published.all_beside().filter_map(|told| {
        let whose = (told.key(), told.origin());
        (!told.is_gone() && known.binary_search(&whose).is_err()).then_some(whose)
    });
    let unknown: Vec<_> = unknown.collect();
    // The received records are briefly empty during a full replacement, so a sibling must be
    // absent twice.
    let before = post.track.published.replace_absent(unknown.clone());
    let gone = unknown.iter().filter(|whose| before.contains(whose));
    fresh.extend(gone.map(|(key, origin)| Down::gone(*key, *origin)));
    for down in fresh {
        post.track.published.tell(now, down);
    }
}

/// Returns the age of a published sibling record: that of the newest record that it still
/// represents, or else `age`.
pub(super) fn sibling_age(
    ctx: &Ctx,
    now: Time,
    post: &Post,
    told: &Down,
    age: Duration,
) -> Duration {
    let origin = told.origin();
    let newest = if origin.level < post.view.level {
        let spec = ctx.keys.spec(told.key());
        spec.and_then(|spec| {
            let record = post.record_of(now, origin.slot - 1, told.key(), spec)?;
            stands(told, &record, spec).then_some(record.age)
        })
    } else {
        let beside = post.up.as_ref().map(|up| &up.link.inbox.beside);
        let newest = beside.and_then(|beside| beside.get(now, told.key(), origin));
        newest
            .filter(|down| down.agrees(told))
            .map(|down| down.age())
    };
    newest.unwrap_or(age)
}

/// Whether a sibling's published record must be replaced. Small changes of the node count wait,
/// because a large network always has some churn.
fn is_due(now: Time, (told, at): (&Down, Time), record: &Record, spec: &KeySpec) -> bool {
    if stands(told, record, spec) {
        return false;
    }
    let few = f64::from(spec.sibling) * told.count() as f64;
    let near = |a: u64, b: u64| a.abs_diff(b) as f64 <= few;
    let counts = near(told.count(), record.count)
        && near(told.missing(), record.missing)
        && near(told.double(), record.double);
    !counts || !stands_in_value(told, record, spec) || now.since(at) >= AFTER_ALL
}
