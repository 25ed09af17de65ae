//! The lease table: the slots of this node and their tenants.
//!
//! The agent of the cell assigns the slots. A tenant that loses a slot gets notice and keeps the
//! slot until the notice period ends; the next tenant waits. The node never leases more slots than
//! it has, regardless of the assignment. A lease expires unless an agent renews it.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{OverlayId, Time};

use super::wire::TENANTS_MAX;
use crate::{
    Bidder, Money,
    exchange::wire::Slots,
    lease::LIFE_MS,
    ledger::{EPOCH_MS, LeaseUsage, SET_BACK},
};

/// Distinct notice deadlines per tenant. Overflow: the latest ones are merged.
const NOTICES_MAX: usize = 8;
/// Ended leases awaiting their bill. Overflow: further ones are not billed; an honest agent stays
/// far below the limit.
const ENDED_MAX: usize = 4_096;

/// The slots of this node and their leases.
#[derive(Debug, Default)]
pub(super) struct LeaseTable {
    slots: u32,
    /// Peak number of slots in this epoch.
    slots_peak: u32,
    pub(super) reserve: Money,
    /// Current and waiting tenants. At most [`TENANTS_MAX`], plus the tenants under notice.
    tenants: BTreeMap<Bidder, Tenant>,
    /// The number of the latest lease.
    last: u64,
    /// Leases that ended in this epoch.
    ended: Vec<LeaseUsage>,
    /// Requests per local application in this epoch: answered, and answered in time.
    served: BTreeMap<OverlayId, (u64, u64)>,
}

#[derive(Debug, Default)]
struct Tenant {
    /// The number of the lease; 0 until one is granted.
    lease: u64,
    /// Slots that the agent assigned.
    wanted: u32,
    /// Slots that are leased, excluding slots under notice.
    slots: u32,
    /// Peak of `slots` in this epoch.
    slots_peak: u32,
    /// Slots under notice and their deadlines.
    notices: Vec<(u32, Time)>,
    /// The current price per slot.
    price: Money,
    /// The price at the start of the epoch or of the lease. The epoch is billed at this price.
    rate: Money,
    renewed: Time,
    /// Time of the last signature.
    signed: Time,
    /// Time up to which `used_us` is accumulated.
    counted: Time,
    /// Slot time in this epoch, in microseconds.
    used_us: u64,
    /// The last epoch that was billed.
    billed: u64,
}

/// A change to a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LeaseChange {
    pub(super) bidder: Bidder,
    pub(super) lease: u64,
    pub(super) slots: u32,
    pub(super) price: Money,
    pub(super) kind: ChangeKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChangeKind {
    /// The lease now covers `slots` slots.
    Holds,
    /// `slots` slots end after this period.
    Notice(Duration),
    /// Like `Notice`, but because no agent renewed the lease.
    Lapsed(Duration),
    /// The lease has ended.
    Ended,
}

impl Tenant {
    fn leaving(&self) -> u32 {
        self.notices.iter().map(|(slots, _)| slots).sum()
    }

    /// Adds slots to the lease, which is then signed again. `last` is the latest lease number of
    /// the node.
    fn gain(&mut self, now: Time, bidder: Bidder, slots: u32, last: &mut u64) -> LeaseChange {
        self.signed = now;
        self.count(now);
        if self.lease == 0 {
            *last += 1;
            self.lease = *last;
            self.rate = self.price;
        }
        self.slots += slots;
        self.slots_peak = self.slots_peak.max(self.slots);
        self.change(bidder, self.slots, ChangeKind::Holds)
    }

    fn count(&mut self, now: Time) {
        let micros = u64::try_from(now.since(self.counted).as_micros()).unwrap_or(u64::MAX);
        let used = micros.saturating_mul(self.slots.into());
        self.used_us = self.used_us.saturating_add(used);
        self.counted = now;
    }
}

impl LeaseTable {
    /// Creates a table whose lease numbers start above `last`.
    pub(super) fn new(last: u64) -> Self {
        Self {
            last,
            ..Self::default()
        }
    }

    /// Makes all future lease numbers greater than `last`.
    pub(super) fn number_above(&mut self, last: u64) {
        self.last = self.last.max(last);
    }

    /// Number of slots on offer.
    pub(super) const fn slots(&self) -> u32 {
        self.slots
    }

    /// Changes the number of slots on offer and their reserve price.
    pub(super) fn resize(&mut self, slots: u32, reserve: Money) {
        self.slots = slots;
        self.slots_peak = self.slots_peak.max(slots);
        self.reserve = reserve;
    }

    /// Number of slots in use, including slots under notice.
    pub(super) fn taken(&self) -> u32 {
        self.running().map(|(_, slots)| slots).sum()
    }

    /// The tenants and their slots, excluding slots under notice.
    pub(super) fn tenants(&self) -> impl Iterator<Item = (Bidder, Slots)> {
        let tenants = self.tenants.iter().filter(|(_, tenant)| tenant.slots > 0);
        tenants.map(|(&bidder, tenant)| (bidder, Slots(tenant.slots)))
    }

    /// The tenants and their slots, including slots under notice.
    pub(super) fn running(&self) -> impl Iterator<Item = (Bidder, u32)> {
        let tenants = self.tenants.iter();
        tenants.map(|(&bidder, tenant)| (bidder, tenant.slots + tenant.leaving()))
    }

    /// Applies the agent's assignment. Tenants that are not listed lose their slots.
    pub(super) fn on_tenants(&mut self, now: Time, price: Money, tenants: &[(Bidder, Slots)]) {
        for tenant in self.tenants.values_mut() {
            tenant.wanted = 0;
        }
        for &(bidder, Slots(slots)) in tenants.iter().take(TENANTS_MAX) {
            let tenant = self.tenants.entry(bidder).or_default();
            tenant.wanted = slots;
            tenant.price = price;
            tenant.renewed = now;
        }
    }

    /// Unassigns all slots.
    pub(super) fn clear(&mut self) {
        for tenant in self.tenants.values_mut() {
            tenant.wanted = 0;
        }
    }

    /// Unassigns the slots of barred applications, overriding the agent.
    pub(super) fn dismiss(&mut self, is_barred: impl Fn(OverlayId) -> bool) {
        for (bidder, tenant) in &mut self.tenants {
            if is_barred(bidder.app) {
                tenant.wanted = 0;
            }
        }
    }

    /// Gives notice, ends leases, and grants free slots to waiting tenants.
    pub(super) fn settle(
        &mut self,
        now: Time,
        notice: impl Fn(OverlayId) -> Duration,
    ) -> Vec<LeaseChange> {
        let mut changes = self.transfer_between_regions(now);
        for (&bidder, tenant) in &mut self.tenants {
            tenant.notices.retain(|(_, end)| *end > now);
            let lapsed = now.since(tenant.renewed) >= Duration::from_millis(LIFE_MS);
            if lapsed {
                tenant.wanted = 0;
            }
            if tenant.slots > tenant.wanted {
                tenant.count(now);
                let lost = tenant.slots - tenant.wanted;
                let notice = notice(bidder.app);
                tenant.slots = tenant.wanted;
                if !notice.is_zero() {
                    tenant.give_notice(lost, now + notice);
                }
                let change = if lapsed {
                    ChangeKind::Lapsed(notice)
                } else {
                    ChangeKind::Notice(notice)
                };
                changes.push(tenant.change(bidder, lost, change));
            }
        }
        let mut free = self.slots.saturating_sub(self.taken());
        for (&bidder, tenant) in &mut self.tenants {
            let more = tenant.wanted.saturating_sub(tenant.slots);
            // Withdraw notices first, so that the tenant's programs keep running.
            let kept = tenant.withdraw_notices(more);
            let new = (more - kept).min(free);
            free -= new;
            // Sign a renewed lease again after a third of its lifetime.
            let renewed = tenant.slots > 0 && tenant.renewed > tenant.signed;
            let again = renewed && now.since(tenant.signed) >= Duration::from_millis(LIFE_MS / 3);
            if kept + new == 0 && !again {
                continue;
            }
            changes.push(tenant.gain(now, bidder, kept + new, &mut self.last));
        }
        let over = self.tenants.iter().filter(|(_, tenant)| tenant.is_over());
        for bidder in over.map(|(bidder, _)| *bidder).collect::<Vec<_>>() {
            if let Some(mut tenant) = self.tenants.remove(&bidder).filter(|it| it.lease > 0) {
                changes.push(tenant.change(bidder, 0, ChangeKind::Ended));
                let used = tenant
                    .bill(now, bidder)
                    .filter(|_| self.ended.len() < ENDED_MAX);
                self.ended.extend(used);
            }
        }
        changes
    }

    /// Transfers slots between regions of the same application. The programs keep running, so no
    /// notice is needed.
    fn transfer_between_regions(&mut self, now: Time) -> Vec<LeaseChange> {
        let mut changes = Vec::new();
        let givers = self.tenants.iter().filter(|(_, it)| it.slots > it.wanted);
        for from in givers.map(|(&bidder, _)| bidder).collect::<Vec<_>>() {
            let Some(mut giver) = self.tenants.remove(&from) else {
                continue;
            };
            let had = giver.slots;
            giver.count(now);
            let receivers = self.tenants.iter_mut();
            for (&to, receiver) in receivers.filter(|(to, _)| to.app == from.app) {
                let lacks = receiver.wanted.saturating_sub(receiver.slots);
                let some = lacks.min(giver.slots - giver.wanted);
                if some > 0 {
                    giver.slots -= some;
                    changes.push(receiver.gain(now, to, some, &mut self.last));
                }
            }
            if giver.slots < had && giver.slots > 0 {
                changes.push(giver.change(from, giver.slots, ChangeKind::Holds));
            }
            self.tenants.insert(from, giver);
        }
        changes
    }

    /// The next time at which [`Self::settle`] has work to do.
    pub(super) fn due(&self) -> Option<Time> {
        let life = Duration::from_millis(LIFE_MS);
        let tenants = self.tenants.values();
        let due = tenants.flat_map(|tenant| {
            let lapses = (tenant.wanted > 0).then(|| tenant.renewed + life);
            tenant.notices.iter().map(|(_, end)| *end).chain(lapses)
        });
        due.min()
    }

    /// Returns the usage of each lease in `epoch`, which ends now.
    ///
    /// A lease is billed at most once per epoch. If the clock was set back, billing pauses until it
    /// has caught up. After a correction by more than [`SET_BACK`] epochs, billing continues
    /// immediately.
    ///
    /// The billed time never exceeds the capacity of the slots, although the end of an epoch is
    /// reported a few milliseconds late.
    pub(super) fn bill(&mut self, now: Time, epoch: u64) -> Vec<LeaseUsage> {
        let mut bills = std::mem::take(&mut self.ended);
        let is_due = |billed: u64| billed < epoch || billed - epoch > SET_BACK;
        bills.retain(|bill| is_due(bill.epoch));
        for (&bidder, tenant) in &mut self.tenants {
            if is_due(tenant.billed) {
                bills.extend(tenant.bill(now, bidder));
                tenant.billed = epoch;
            }
        }
        let mut left = u64::from(self.slots_peak) * EPOCH_MS;
        for bill in &mut bills {
            bill.epoch = epoch;
            bill.slot_ms = bill.slot_ms.min(left);
            left -= bill.slot_ms;
        }
        bills.retain(|bill| bill.slot_ms > 0);
        self.slots_peak = self.slots.max(self.taken());
        for (app, counts) in std::mem::take(&mut self.served) {
            attribute(&mut bills, app, counts);
        }
        bills
    }

    /// Records requests that an application's programs answered.
    pub(super) fn served(&mut self, app: OverlayId, [served, in_time]: [u64; 2]) {
        if self.tenants.keys().any(|bidder| bidder.app == app) {
            let (all, good) = self.served.entry(app).or_default();
            *all = all.saturating_add(served);
            *good = good.saturating_add(in_time.min(served));
        }
    }
}

/// Splits an application's request counts over its leases in proportion to their slot time. The
/// slots of all regions serve requests together.
fn attribute(bills: &mut [LeaseUsage], app: OverlayId, (served, in_time): (u64, u64)) {
    let of_app = |bill: &&mut LeaseUsage| bill.bidder.app == app;
    let all: u128 = bills
        .iter()
        .filter(|bill| bill.bidder.app == app)
        .map(|bill| u128::from(bill.slot_ms))
        .sum();
    let cut = |count: u64, at: u128| {
        let part = u128::from(count) * at / all.max(1);
        u64::try_from(part).unwrap_or(count)
    };
    let mut at = 0;
    for bill in bills.iter_mut().filter(of_app) {
        let end = at + u128::from(bill.slot_ms);
        bill.served = cut(served, end) - cut(served, at);
        bill.in_time = (cut(in_time, end) - cut(in_time, at)).min(bill.served);
        at = end;
    }
}

impl Tenant {
    /// Returns the usage since the last bill. Its `epoch` is the last billed one; the caller
    /// replaces it.
    fn bill(&mut self, now: Time, bidder: Bidder) -> Option<LeaseUsage> {
        self.count(now);
        let slot_ms = self.used_us / 1_000;
        self.used_us %= 1_000;
        let rate = std::mem::replace(&mut self.rate, self.price);
        let most = std::mem::replace(&mut self.slots_peak, self.slots);
        (slot_ms > 0).then_some(LeaseUsage {
            lease: self.lease,
            bidder,
            epoch: self.billed,
            ended: self.is_over(),
            slots: Slots(most),
            slot_ms: slot_ms.min(u64::from(most) * EPOCH_MS),
            price: rate.clamped().max(Money::ZERO),
            // Counts that a program reports about itself do not justify a refund.
            promised: 0,
            served: 0,
            in_time: 0,
            bytes: 0,
        })
    }

    fn give_notice(&mut self, slots: u32, at: Time) {
        if self.notices.len() < NOTICES_MAX {
            self.notices.push((slots, at));
        } else if let Some((more, end)) = self.notices.last_mut() {
            *more += slots;
            *end = at.max(*end);
        }
    }

    /// Withdraws notices for up to `slots` slots, latest first.
    fn withdraw_notices(&mut self, slots: u32) -> u32 {
        let mut kept = 0;
        while let Some((ending, _)) = self.notices.last_mut()
            && kept < slots
        {
            let some = (*ending).min(slots - kept);
            kept += some;
            *ending -= some;
            if *ending == 0 {
                self.notices.pop();
            }
        }
        kept
    }

    fn is_over(&self) -> bool {
        self.wanted == 0 && self.slots == 0 && self.notices.is_empty()
    }

    fn change(&self, bidder: Bidder, slots: u32, kind: ChangeKind) -> LeaseChange {
        LeaseChange {
            bidder,
            lease: self.lease,
            slots,
            price: self.price,
            kind,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Cell, id::bidder};

    const NOTICE: Duration = Duration::from_secs(2);

    fn table(slots: u32) -> LeaseTable {
        let mut table = LeaseTable::default();
        table.resize(slots, Money(1));
        table
    }

    /// Applies an assignment and returns the resulting changes.
    fn assign(table: &mut LeaseTable, at_s: u64, tenants: &[(u64, u32)]) -> Vec<LeaseChange> {
        let now = Time::from_secs(at_s);
        let tenants = tenants.iter();
        let tenants: Vec<_> = tenants.map(|&(app, n)| (bidder(app), Slots(n))).collect();
        table.on_tenants(now, Money(1_000_000), &tenants);
        table.settle(now, |_| NOTICE)
    }

    fn held(table: &LeaseTable) -> Vec<(u64, u32)> {
        let held = table.tenants();
        held.map(|(bidder, slots)| (bidder.app.0, slots.0))
            .collect()
    }

    #[test]
    fn next_tenant_waits_for_notice_period() {
        let mut table = table(3);
        assign(&mut table, 0, &[(1, 3)]);
        let changes = assign(&mut table, 5, &[(1, 1), (2, 2)]);
        assert_eq!(changes[0].kind, ChangeKind::Notice(NOTICE));
        assert_eq!((held(&table), table.taken()), (vec![(1, 1)], 3));
        assert_eq!(table.due(), Some(Time::from_secs(7)));
        table.settle(Time::from_secs(7), |_| NOTICE);
        assert_eq!((held(&table), table.taken()), (vec![(1, 1), (2, 2)], 3));
    }

    #[test]
    fn reassigning_slots_withdraws_notice() {
        let mut table = table(3);
        assign(&mut table, 0, &[(1, 3)]);
        assign(&mut table, 5, &[(1, 1)]);
        let changes = assign(&mut table, 6, &[(1, 3)]);
        assert_eq!((changes.len(), changes[0].kind), (1, ChangeKind::Holds));
        assert_eq!((changes[0].lease, changes[0].slots), (1, 3));
        table.settle(Time::from_secs(20), |_| NOTICE);
        assert_eq!(held(&table), [(1, 3)]);
    }

    #[test]
    fn transfer_between_regions_needs_no_notice() {
        let mut table = table(4);
        let now = Time::from_secs(1);
        assign(&mut table, 0, &[(1, 3), (2, 1)]);
        let elsewhere = bidder(1).moved(Cell(7));
        let tenants = [
            (bidder(1), Slots(1)),
            (bidder(2), Slots(1)),
            (elsewhere, Slots(2)),
        ];
        table.on_tenants(now, Money(1), &tenants);
        let changes = table.settle(now, |_| NOTICE);
        let kinds: Vec<_> = changes
            .iter()
            .map(|it| (it.bidder, it.slots, it.kind))
            .collect();
        let holds = ChangeKind::Holds;
        assert_eq!(kinds, [(elsewhere, 2, holds), (bidder(1), 1, holds)]);
        assert_eq!(table.taken(), 4);
        table.on_tenants(
            now,
            Money(1),
            &[(bidder(2), Slots(1)), (elsewhere, Slots(3))],
        );
        let kinds = table.settle(now, |_| NOTICE).into_iter().map(|it| it.kind);
        assert_eq!(kinds.collect::<Vec<_>>(), [holds, ChangeKind::Ended]);
    }

    #[test]
    fn never_leases_more_slots_than_exist() {
        let mut table = table(3);
        assign(&mut table, 0, &[(1, 2), (2, 9)]);
        assert_eq!(held(&table), [(1, 2), (2, 1)]);
    }

    #[test]
    fn lease_is_signed_again_on_renewal_and_expires_otherwise() {
        let mut table = table(3);
        assign(&mut table, 0, &[(1, 2)]);
        assert_eq!(assign(&mut table, 5, &[(1, 2)]), []);
        let again = assign(&mut table, 12, &[(1, 2)]);
        assert_eq!((again.len(), again[0].kind), (1, ChangeKind::Holds));
        let lapses = Time::from_secs(12) + Duration::from_millis(LIFE_MS);
        assert_eq!(table.due(), Some(lapses));
        assert_eq!(table.settle(lapses, |_| NOTICE).len(), 1);
        let over = table.settle(lapses + NOTICE, |_| NOTICE);
        assert_eq!((over[0].kind, table.taken()), (ChangeKind::Ended, 0));
    }

    #[test]
    fn late_epoch_end_bills_no_more_than_capacity() {
        let mut table = table(4);
        assign(&mut table, 0, &[(1, 4)]);
        table.bill(Time::from_secs(10), 1);
        let receiver = [(bidder(1).moved(Cell(7)), Slots(4))];
        table.on_tenants(Time::from_secs(15), Money(1), &receiver);
        table.settle(Time::from_secs(15), |_| NOTICE);
        let bills = table.bill(Time::from_millis(20_050), 2);
        let billed: Vec<_> = bills.iter().map(|bill| bill.slot_ms).collect();
        assert_eq!(billed, [20_000, 20_000]);
    }

    #[test]
    fn billing_resumes_after_large_clock_correction() {
        let mut table = table(4);
        assign(&mut table, 0, &[(1, 4)]);
        assert_eq!(table.bill(Time::from_secs(10), 1_000).len(), 1);
        assert_eq!(table.bill(Time::from_secs(20), 1_000 - SET_BACK), []);
        let bills = table.bill(Time::from_secs(30), 200);
        assert_eq!((bills[0].epoch, bills.len()), (200, 1));
        assert_eq!(table.bill(Time::from_secs(40), 200), []);
    }

    #[test]
    fn bill_excludes_time_under_notice() {
        let mut table = table(4);
        assign(&mut table, 0, &[(1, 4)]);
        assign(&mut table, 3, &[(1, 1)]);
        let bills = table.bill(Time::from_secs(10), 1);
        assert_eq!(bills.len(), 1);
        let LeaseUsage {
            lease,
            slots,
            slot_ms,
            price,
            ..
        } = bills[0];
        // Four slots for three seconds, one for seven.
        assert_eq!(
            (lease, slots, slot_ms, price),
            (1, Slots(4), 19_000, Money(1_000_000))
        );
        assert!(crate::ledger::LedgerEntry::new(bills[0]).is_ok());
        assign(&mut table, 12, &[]);
        table.settle(Time::from_secs(15), |_| NOTICE);
        let last = table.bill(Time::from_secs(20), 2);
        assert_eq!(
            (last.len(), last[0].slot_ms, last[0].ended),
            (1, 2_000, true)
        );
        assert_eq!(table.bill(Time::from_secs(30), 3), []);
    }
}
