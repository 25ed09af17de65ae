//! Commands for keys and values, and synchronisation of the key table.

use std::collections::BTreeMap;

use opus_core::{NodeId, Time, pack::Few};

use crate::{
    Definition, Message, Refusal,
    aggregate::{KeyId, KeySpec, Sample, Summary, Urgency},
    collector::first_8,
    config,
    ctx::Ctx,
    timer::Timer,
    wire::Specs,
};

/// Keys below this number are well known and never expire.
const WELL_KNOWN_KEYS: u16 = 64;

/// Schedules the flooding of the key table and the expiry of unused keys.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeySync {
    /// At the root: when each key was first seen without values.
    unused: BTreeMap<KeyId, Time>,
    /// When the table was last sent to all neighbours.
    flooded_at: Option<Time>,
}

impl KeySync {
    pub(crate) fn on_spec(&mut self, ctx: &mut Ctx, now: Time, id: u64, key: KeyId, spec: KeySpec) {
        let me = ctx.id();
        let known = ctx.keys.get(key).copied();
        let refusal = match (spec.checked(), known) {
            _ if key == KeyId::MEMBERS => Refusal::BuiltIn,
            (Err(error), _) => Refusal::Spec(error),
            (Ok(_), Some(known)) if known.owner != me && !known.gone => Refusal::Owned(known.owner),
            (Ok(_), known) if known.is_none_or(|it| it.gone) && !ctx.keys.has_capacity() => {
                Refusal::KeysFull
            }
            (Ok(spec), known) => {
                let version = known.map_or(1, |known| known.version.saturating_add(1));
                let definition = Definition {
                    spec,
                    version,
                    owner: me,
                    gone: false,
                };
                self.learn(ctx, now, vec![(key, definition)], None);
                if ctx.keys.get(key) == Some(&definition) {
                    return;
                }
                // The version is saturated, so the existing definition wins.
                Refusal::Owned(known.map_or(me, |known| known.owner))
            }
        };
        ctx.refuse(id, refusal);
    }

    /// Stores newer definitions and forwards the table to all neighbours except `from`.
    fn learn(
        &mut self,
        ctx: &mut Ctx,
        now: Time,
        table: Vec<(KeyId, Definition)>,
        from: Option<NodeId>,
    ) {
        let mut changed = Vec::new();
        for (key, definition) in table {
            changed.extend(ctx.keys.learn(now, key, definition));
        }
        if changed.is_empty() {
            return;
        }
        ctx.values.on_keys_changed(now, &changed);
        for role in ctx.tree.roles.values_mut() {
            for &key in &changed {
                role.collector.change_key(key, ctx.keys.spec(key).is_some());
            }
        }
        for level in ctx.tree.membership_levels() {
            if let Some(membership) = ctx.tree.membership_mut(level) {
                membership.uplink.change_keys(&changed);
            }
        }
        let next = self.flooded_at.map(|at| at + config::HEARTBEAT);
        match next.filter(|next| *next > now) {
            Some(next) => ctx.timers.set_earliest(Timer::Keys, next),
            None => self.flood(ctx, now, from),
        }
    }

    /// Sends the table to all neighbours except `from`. Callers limit this to once per heartbeat.
    pub(crate) fn flood(&mut self, ctx: &mut Ctx, now: Time, from: Option<NodeId>) {
        self.flooded_at = Some(now);
        ctx.timers.clear(Timer::Keys);
        let (me, specs) = (ctx.id(), table_message(ctx));
        for to in ctx.tree.neighbours() {
            if to != me && Some(to) != from {
                ctx.send(now, to, specs.clone());
            }
        }
    }

    pub(crate) fn on_specs(&mut self, ctx: &mut Ctx, now: Time, from: NodeId, specs: Specs) {
        if !ctx.tree.neighbours().contains(&from) {
            return;
        }
        let Few(table) = specs.table;
        self.learn(ctx, now, table.clone(), Some(from));
        // Only members reply. An agent learns the result from the member's next heartbeat.
        if ctx.keys.table() != table && ctx.tree.has_agent(from) {
            let specs = table_message(ctx);
            ctx.send(now, from, specs);
        }
    }

    /// Drops old tombstones. At the root, also expires keys that have had no value for too long.
    pub(crate) fn expire_keys(&mut self, ctx: &mut Ctx, now: Time) {
        ctx.keys.sweep(now);
        let top = ctx.tree.roles.last_key_value();
        let top = top.filter(|(level, _)| ctx.tree.is_root(**level));
        let Some((_, role)) = top else {
            self.unused.clear();
            return;
        };
        let is_unused = |(key, spec): &(KeyId, &KeySpec)| {
            let record = role.record(now, true, *key, spec);
            key.0 >= WELL_KNOWN_KEYS
                && record.is_none_or(|record| record.count + record.missing == 0)
        };
        let unused: Vec<KeyId> = ctx.keys.iter().filter(is_unused).map(|it| it.0).collect();
        self.unused.retain(|key, _| unused.contains(key));
        for key in unused {
            let since = *self.unused.entry(key).or_insert(now);
            let known = ctx.keys.get(key).copied();
            if let Some(known) = known.filter(|_| now.since(since) >= ctx.config.key_unused) {
                let version = known.version.saturating_add(1);
                let gone = Definition {
                    version,
                    gone: true,
                    ..known
                };
                self.learn(ctx, now, vec![(key, gone)], None);
            }
        }
    }
}

pub(crate) fn on_set(ctx: &mut Ctx, now: Time, id: u64, key: KeyId, sample: Sample) {
    let has_capacity = ctx.values.has_capacity_for(key);
    let spec = ctx.keys.spec(key);
    let fits = spec.is_none_or(|spec| Summary::of(&sample, first_8(ctx.id()), spec).is_some());
    let refusal = match key {
        KeyId::MEMBERS => Some(Refusal::BuiltIn),
        _ if !has_capacity => Some(Refusal::KeysFull),
        _ if !fits => Some(Refusal::Sample),
        _ => None,
    };
    if let Some(reason) = refusal {
        ctx.refuse(id, reason);
        return;
    }
    let eager = spec.is_some_and(|spec| spec.urgency == Urgency::Eager);
    ctx.values.set(now, key, sample);
    if eager && ctx.tree.leaf.is_some() {
        ctx.timers.set_earliest(Timer::Report(1), now);
    }
}

pub(crate) fn on_unset(ctx: &mut Ctx, now: Time, id: u64, key: KeyId) {
    if !ctx.values.unset(key) {
        ctx.refuse(id, Refusal::NoValue);
        return;
    }

    let spec = ctx.keys.spec(key);
    if spec.is_some_and(|spec| spec.urgency == Urgency::Eager) && ctx.tree.leaf.is_some() {
        ctx.timers.set_earliest(Timer::Report(1), now);
    }
}

fn table_message(ctx: &Ctx) -> Message {
    let table = Few(ctx.keys.table());
    Message::Specs(Specs { table })
}

/// Sends the key table to a member whose digest differs.
pub(crate) fn send_table(ctx: &mut Ctx, now: Time, to: NodeId) {
    let specs = table_message(ctx);
    ctx.send(now, to, specs);
}
