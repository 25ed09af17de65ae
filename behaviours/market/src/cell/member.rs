//! A node as a member of its cell: its offer, its demand and its leases.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use opus_core::{NodeId, OverlayId, pack::Few};

use super::{
    command::Event,
    config::{self, Config},
    ctx::{Timer, TraderCtx},
    hub::total_demand,
    lease_table::{ChangeKind, LeaseChange, LeaseTable},
    wire::{AppFilter, DEMAND_MAX, Demand, MemberOffer, TENANTS_MAX, Tenants, narrow},
};
use crate::{
    Money,
    exchange::wire::{COUNT_MAX, Slots},
    lease::{LIFE_MS, Lease, SignedLease},
};

/// Interval at which an unchanged offer is repeated.
const OFFER_INTERVAL: Duration = Duration::from_secs(60);
/// Repeat interval until the agent has sent the cell ID, in case the offer or the reply was lost.
const OFFER_RETRY: Duration = Duration::from_secs(2);
/// Notice period for an application whose terms are unknown.
const DEFAULT_NOTICE: Duration = Duration::from_secs(10);
/// Pending price queries of this node. Overflow: the oldest is dropped.
const QUERIES_MAX: usize = 64;

/// The member role, which every node has.
#[derive(Debug, Default)]
pub(super) struct MemberRole {
    leases: LeaseTable,
    /// The applications that may lease slots.
    filter: AppFilter,
    /// The demand of local users, in slots; at most `config::APPS_MAX` entries.
    demand: BTreeMap<OverlayId, f64>,
    /// The demand that local programs have declared; bounded like `demand`.
    declared: BTreeMap<OverlayId, f64>,
    /// The demand in the last offer.
    offered: BTreeMap<OverlayId, f64>,
    /// The agent that sent the last assignment.
    assigned_by: Option<NodeId>,
    /// Free slots in the cell, according to the last assignment.
    cell_free: u32,
    draining: bool,
    /// The IDs of unanswered price queries.
    queries: BTreeSet<u64>,
}

impl MemberRole {
    pub(super) fn new(config: &Config) -> Self {
        // Leases of an earlier run have lower numbers, which the ledger treats as ended.
        let mut leases = LeaseTable::new(config.clock_ms);
        leases.resize(config.slots, config.reserve);
        Self {
            leases,
            ..Self::default()
        }
    }

    pub(super) fn set_supply(&mut self, ctx: &mut TraderCtx, slots: u32, reserve: Money) {
        self.leases
            .resize(slots.min(COUNT_MAX), reserve.clamped().max(Money::ZERO));
        self.settle_leases(ctx);
        ctx.schedule_offer();
    }

    pub(super) fn set_filter(&mut self, ctx: &mut TraderCtx, filter: AppFilter) {
        self.leases.dismiss(|app| !filter.allows(app));
        self.filter = filter;
        self.settle_leases(ctx);
        ctx.schedule_offer();
    }

    pub(super) fn drain(&mut self, ctx: &mut TraderCtx) {
        self.draining = true;
        self.leases.clear();
        self.settle_leases(ctx);
        ctx.schedule_offer();
    }

    pub(super) fn set_demand(&mut self, ctx: &mut TraderCtx, app: OverlayId, slots: f64) {
        set_entry(&mut self.demand, app, slots, config::APPS_MAX);
        let declared = self.counted_declarations(ctx).get(&app).copied();
        self.offer_if_changed(ctx, app, declared.unwrap_or(0.0));
    }

    pub(super) fn declare(&mut self, ctx: &mut TraderCtx, app: OverlayId, slots: f64) {
        set_entry(&mut self.declared, app, slots, config::APPS_MAX);
        if !self.declared.contains_key(&app) {
            self.offer_if_changed(ctx, app, 0.0);
        }
        self.recount_declarations(ctx);
    }

    /// Divides the lent slots among the declarations again, after a change of one of them or of an
    /// application's value.
    pub(super) fn recount_declarations(&self, ctx: &mut TraderCtx) {
        for (app, declared) in self.counted_declarations(ctx) {
            self.offer_if_changed(ctx, app, declared);
        }
    }

    /// A change of less than a tenth waits for the next regular offer.
    fn offer_if_changed(&self, ctx: &mut TraderCtx, app: OverlayId, declared: f64) {
        let of = |demand: &BTreeMap<_, f64>| demand.get(&app).copied().unwrap_or(0.0);
        let (offered, current) = (of(&self.offered), of(&self.demand) + declared);
        let negligible = if ctx.is_on_demand(app) { 0.0 } else { 0.1 };
        if (current - offered).abs() > 0.1 * offered.max(negligible) {
            ctx.schedule_offer();
        }
    }

    /// The declared demand that the lent slots cover. The most valuable applications come first.
    fn counted_declarations(&self, ctx: &TraderCtx) -> BTreeMap<OverlayId, f64> {
        let value = |app| {
            let terms = ctx.apps.get(app);
            terms.map_or(0.0, |terms| terms.worth.curve.gain(1.0))
        };
        let mut declared: Vec<_> = self.declared.iter().collect();
        declared.sort_by(|(one, _), (other, _)| value(*other).total_cmp(&value(*one)));
        let mut left = f64::from(self.lent_slots());
        let counted = declared.into_iter().map(|(&app, slots)| {
            let slots = slots.min(left);
            left -= slots;
            (app, slots)
        });
        counted.collect()
    }

    fn lent_slots(&self) -> u32 {
        let is_closed = self.draining || self.filter.is_none();
        if is_closed { 0 } else { self.leases.slots() }
    }

    pub(super) fn record_served(&mut self, app: OverlayId, counts: [u64; 2]) {
        self.leases.served(app, counts);
    }

    /// Returns the offer for `agent`, and schedules a repeat in case of loss.
    pub(super) fn offer(&mut self, ctx: &mut TraderCtx, agent: NodeId) -> MemberOffer {
        let is_answered = self.assigned_by == Some(agent);
        let interval = if is_answered {
            OFFER_INTERVAL
        } else {
            OFFER_RETRY
        };
        ctx.timers.set(Timer::Offer, ctx.now + interval);
        self.offered = self.counted_declarations(ctx);
        self.offered.retain(|_, slots| *slots > 0.0);
        for (&app, measured) in &self.demand {
            let slots = self.offered.entry(app).or_default();
            *slots = (*slots + measured).min(DEMAND_MAX.into());
        }
        let demand = self.offered.iter().map(|(app, &slots)| Demand {
            app: app.0,
            slots: narrow(slots),
        });
        MemberOffer {
            cell: ctx.cell,
            slots: Slots(self.lent_slots()),
            place: ctx.position.place,
            reserve: self.leases.reserve,
            choice: self.filter.clone(),
            demand: Few(total_demand(demand)),
            tenants: Few(self.leases.tenants().take(TENANTS_MAX).collect()),
        }
    }

    /// Applies the assignment of this node's slots that `agent` sent.
    pub(super) fn assign(&mut self, ctx: &mut TraderCtx, agent: NodeId, tenants: &Tenants) {
        self.assigned_by = Some(agent);
        self.cell_free = tenants.free.0;
        ctx.price = tenants.price;
        ctx.gap = tenants.verdict.or(ctx.gap);
        self.leases
            .on_tenants(ctx.now, tenants.price, &tenants.assigned.0);
        // The agent may not have received the latest filter yet.
        self.leases.dismiss(|app| !self.filter.allows(app));
        self.settle_leases(ctx);
        if !tenants.assigned.0.is_empty() && ctx.timers.get(Timer::Bill).is_none() {
            schedule_bill(ctx);
        }
    }

    /// Grants leases, gives notice and ends leases as they become due.
    pub(super) fn settle_leases(&mut self, ctx: &mut TraderCtx) {
        let notice = |app| {
            ctx.apps
                .get(&app)
                .map_or(DEFAULT_NOTICE, |terms| terms.notice)
        };
        for change in self.leases.settle(ctx.now, notice) {
            ctx.event(lease_event(ctx, &change));
        }
        match self.leases.due() {
            Some(due) => ctx.timers.set(Timer::Leases, due),
            None => ctx.timers.clear(Timer::Leases),
        }
    }

    /// Bills the epoch that just ended.
    pub(super) fn bill(&mut self, ctx: &mut TraderCtx) {
        let used = self.leases.bill(ctx.now, ctx.epoch().saturating_sub(1));
        if !used.is_empty() {
            ctx.event(Event::Billed(used));
        }
        if self.leases.taken() > 0 {
            schedule_bill(ctx);
        }
    }

    /// Keeps lease numbers increasing across restarts by deriving them from the time.
    pub(super) fn renumber_leases(&mut self, ctx: &TraderCtx) {
        self.leases.number_above(ctx.clock.best_known_ms(ctx.now));
    }

    pub(super) fn start_query(&mut self, id: u64) {
        if self.queries.len() >= QUERIES_MAX {
            self.queries.pop_first();
        }
        self.queries.insert(id);
    }

    /// Removes a price query and returns whether it was pending.
    pub(super) fn finish_query(&mut self, id: u64) -> bool {
        self.queries.remove(&id)
    }

    /// Drops the queries to the previous agent and schedules an offer to the new one.
    pub(super) fn on_agent_changed(&mut self, ctx: &mut TraderCtx) {
        self.queries.clear();
        ctx.schedule_offer();
    }

    pub(super) const fn leases(&self) -> &LeaseTable {
        &self.leases
    }

    pub(super) const fn cell_free(&self) -> u32 {
        self.cell_free
    }

    pub(super) const fn is_draining(&self) -> bool {
        self.draining
    }
}

/// Sets the demand for `app`. No demand removes the entry, and a full table takes no new one.
fn set_entry(table: &mut BTreeMap<OverlayId, f64>, app: OverlayId, slots: f64, len_max: usize) {
    if slots.is_nan() || slots <= 0.0 {
        table.remove(&app);
    } else if table.len() < len_max || table.contains_key(&app) {
        table.insert(app, slots.min(DEMAND_MAX.into()));
    }
}

/// Schedules billing for the end of the current epoch.
pub(super) fn schedule_bill(ctx: &mut TraderCtx) {
    let epoch = ctx.epoch_ms();
    let left = epoch - ctx.clock_ms() % epoch;
    ctx.timers
        .set(Timer::Bill, ctx.now + Duration::from_millis(left));
}

fn lease_event(ctx: &TraderCtx, change: &LeaseChange) -> Event {
    let (lease, bidder, slots) = (change.lease, change.bidder, change.slots);
    match change.kind {
        ChangeKind::Holds => Event::Leased(Box::new(sign(ctx, change))),
        ChangeKind::Notice(after) | ChangeKind::Lapsed(after) => Event::Notice {
            lease,
            bidder,
            slots,
            after,
            lapsed: matches!(change.kind, ChangeKind::Lapsed(_)),
        },
        ChangeKind::Ended => Event::Ended { lease, bidder },
    }
}

fn sign(ctx: &TraderCtx, change: &LeaseChange) -> SignedLease {
    let lease = Lease {
        node: ctx.me,
        id: change.lease,
        bidder: change.bidder,
        slots: Slots(change.slots),
        price: change.price,
        epoch: ctx.epoch(),
        until_ms: ctx.clock_ms().saturating_add(LIFE_MS),
    };
    match &ctx.config.secret {
        Some(secret) => SignedLease::sign(lease, &ctx.config.network, secret),
        None => SignedLease::unsigned(lease),
    }
}
