//! A node as a member of its cell: its offer, its demand and its leases.

use std::collections::BTreeMap;

use opus_core::{NodeId, OverlayId, pack::Few};

use super::{
    Event, Name, Trader,
    lease_table::{ChangeKind, LeaseChange},
    terms::AppTerms,
    wire::{DEMAND_MAX, Demand, MemberOffer, Message, TENANTS_MAX, Tenants},
};
use crate::{
    Money, Pair,
    exchange::wire::Slots,
    lease::{LIFE_MS, Lease, SignedLease},
};

/// Delay that batches simultaneous changes into one offer.
const SOON: std::time::Duration = std::time::Duration::from_millis(100);
/// Interval at which an unchanged offer is repeated.
const AGAIN: std::time::Duration = std::time::Duration::from_secs(60);
/// Repeat interval until the agent has sent the cell ID, in case the offer or the reply was lost.
const UNTOLD: std::time::Duration = std::time::Duration::from_secs(2);
/// Notice period for an application whose terms are unknown.
const NOTICE: std::time::Duration = std::time::Duration::from_secs(10);

impl Trader {
    pub(super) fn on_app(&mut self, app: OverlayId, terms: Option<Box<AppTerms>>) {
        let known = match terms {
            // See `Config::apps_max` for the overflow policy.
            Some(terms) => self.apps.insert(app, *terms).is_ok(),
            None => self.apps.remove(&app).is_some(),
        };
        if known && self.desk.is_some() {
            // The exchange needs the application's limit before its first bid.
            self.supply();
            self.value_again(app);
        }
    }

    pub(super) fn on_demand(&mut self, app: OverlayId, slots: f64) {
        let full = self.demand.len() >= self.config.apps_max && !self.demand.contains_key(&app);
        if slots.is_nan() || slots <= 0.0 {
            self.demand.remove(&app);
        } else if !full {
            self.demand.insert(app, slots.min(DEMAND_MAX.into()));
        }
        // A change of less than a tenth waits for the next regular offer.
        let of = |demand: &BTreeMap<_, _>| demand.get(&app).copied().unwrap_or(0.0);
        let (said, now): (f64, f64) = (of(&self.offered), of(&self.demand));
        if (now - said).abs() > 0.1 * said.max(0.1) {
            self.offer_soon();
        }
    }

    pub(super) fn offer_soon(&mut self) {
        if self.standing.agent.is_some() {
            self.timers.set_earliest(Name::Offer, self.now + SOON);
        }
    }

    /// Sends supply and demand to the agent, and schedules a repeat in case of loss.
    pub(super) fn offer(&mut self) {
        let Some(agent) = self.standing.agent else {
            return;
        };
        let told = self.told == Some(agent);
        let again = if told { AGAIN } else { UNTOLD };
        self.timers.set(Name::Offer, self.now + again);
        self.offered.clone_from(&self.demand);
        let demand = self.demand.iter().map(|(app, &slots)| Demand {
            app: app.0,
            slots: narrow(slots),
        });
        let tenants = self.host.tenants().take(TENANTS_MAX);
        let is_closed = self.draining || self.choice.is_none();
        let slots = if is_closed { 0 } else { self.host.slots() };
        let offer = MemberOffer {
            cell: self.cell,
            slots: Slots(slots),
            place: self.standing.place,
            reserve: self.host.reserve,
            choice: self.choice.clone(),
            demand: Few(super::hub::total_demand(demand)),
            tenants: Few(tenants.collect()),
        };
        self.say(agent, Message::Offer(Box::new(offer)));
    }

    /// Applies the agent's assignment of this node's slots.
    pub(super) fn on_tenants(&mut self, from: NodeId, tenants: &Tenants) {
        if self.standing.agent != Some(from) || self.draining {
            return;
        }
        if from != self.me {
            self.set_clock(tenants.clock_ms);
        }
        self.told = Some(from);
        self.cell = Some((tenants.cell, tenants.size));
        self.hand_down(from, tenants.cell);
        self.price = tenants.price;
        self.free = tenants.free.0;
        self.verdict = tenants.verdict.or(self.verdict);
        self.host
            .on_tenants(self.now, tenants.price, &tenants.assigned.0);
        // The agent may not have received our latest choice yet.
        self.host.dismiss(|app| !self.choice.allows(app));
        self.settle_leases();
        if !tenants.assigned.0.is_empty() && self.timers.get(Name::Bill).is_none() {
            self.bill_next();
        }
    }

    /// Grants leases, gives notice and ends leases as they become due.
    pub(super) fn settle_leases(&mut self) {
        let apps = &self.apps;
        let notice = |app| apps.get(&app).map_or(NOTICE, |terms| terms.notice);
        let changes = self.host.settle(self.now, notice);
        for change in changes {
            self.on_change(&change);
        }
        match self.host.due() {
            Some(due) => self.timers.set(Name::Leases, due),
            None => self.timers.clear(Name::Leases),
        }
    }

    fn on_change(&mut self, change: &LeaseChange) {
        let &LeaseChange {
            pair,
            lease,
            slots,
            price,
            kind,
        } = change;
        let event = match kind {
            ChangeKind::Holds => Event::Leased(Box::new(self.sign(lease, pair, slots, price))),
            ChangeKind::Notice(after) | ChangeKind::Lapsed(after) => Event::Notice {
                lease,
                pair,
                slots,
                after,
                lapsed: matches!(kind, ChangeKind::Lapsed(_)),
            },
            ChangeKind::Ended => Event::Ended { lease, pair },
        };
        self.tell(event);
    }

    fn sign(&self, id: u64, pair: Pair, slots: u32, price: Money) -> SignedLease {
        let lease = Lease {
            node: self.me,
            id,
            pair,
            slots: Slots(slots),
            price,
            epoch: self.epoch(),
            until_ms: self.clock_ms().saturating_add(LIFE_MS),
        };
        match &self.config.secret {
            Some(secret) => SignedLease::sign(lease, &self.config.network, secret),
            None => SignedLease::unsigned(lease),
        }
    }

    /// Bills the epoch that just ended.
    pub(super) fn bill(&mut self) {
        let ended = self.epoch().saturating_sub(1);
        let used = self.host.bill(self.now, ended);
        if !used.is_empty() {
            self.tell(Event::Billed(used));
        }
        if self.host.taken() > 0 {
            self.bill_next();
        }
    }

    pub(super) fn bill_next(&mut self) {
        let epoch = self.epoch_ms();
        let left = epoch - self.clock_ms() % epoch;
        let end = self.now + std::time::Duration::from_millis(left);
        self.timers.set(Name::Bill, end);
    }
}

#[expect(
    clippy::cast_possible_truncation,
    reason = "the precision of f32 is enough for demand"
)]
pub(super) const fn narrow(slots: f64) -> f32 {
    slots as f32
}
