//! The slots of this node, and who has them.
//!
//! The agent of the cell says what they are for. Whoever loses one hears that ahead, and keeps it
//! until then; the next tenant waits. *There are never more leases than slots*, whatever agents
//! believe. A lease that no agent renews ends by itself.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{OverlayId, Time};

use super::wire::TENANTS_MAX;
use crate::{
    Money, Pair,
    exchange::wire::Slots,
    lease::LIFE_MS,
    ledger::{EPOCH_MS, SET_BACK, Used},
};

/// Slots that end at different moments. Overflow: the later ones end together.
const ENDS_MAX: usize = 8;
/// Leases that ended in this epoch. Overflow: free of charge: no honest agent changes so many.
const OVER_MAX: usize = 4_096;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Host {
    slots: u32,
    /// The most that there were in this epoch.
    most: u32,
    pub(super) reserve: Money,
    /// Who has slots here, or is to have some. At most [`TENANTS_MAX`], and those who leave.
    tenants: BTreeMap<Pair, Tenant>,
    /// Of the last lease.
    last: u64,
    /// Leases that ended in this epoch.
    over: Vec<Used>,
    /// Requests answered in this epoch, and those in time, of applications that have slots here.
    served: BTreeMap<OverlayId, (u64, u64)>,
}

#[derive(Debug, Default)]
struct Tenant {
    /// 0: it has none yet.
    lease: u64,
    /// As many as the agent wants it to have.
    wanted: u32,
    /// As many as it has.
    slots: u32,
    /// The most that it had in this epoch.
    most: u32,
    /// Of which it heard that they end, and when they do.
    ends: Vec<(u32, Time)>,
    /// What a slot costs now.
    price: Money,
    /// What it cost when the epoch began, or the lease: that is what the epoch is paid by.
    rate: Money,
    renewed: Time,
    /// When the lease was signed last.
    signed: Time,
    /// Since when `slots` is what it is.
    counted: Time,
    /// Slots times microseconds of this epoch, until `counted`.
    used_us: u64,
    /// The last epoch that was billed.
    billed: u64,
}

/// What became of somebody's slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Change {
    pub(super) pair: Pair,
    pub(super) lease: u64,
    pub(super) slots: u32,
    pub(super) price: Money,
    pub(super) kind: ChangeKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChangeKind {
    /// So many are its own from now on.
    Holds,
    /// So many end after this.
    Notice(Duration),
    /// The same, since no agent renewed the lease.
    Lapsed(Duration),
    /// It has none any more.
    Ended,
}

impl Tenant {
    fn leaving(&self) -> u32 {
        self.ends.iter().map(|(slots, _)| slots).sum()
    }

    /// So many slots more are its own: the lease is signed, or signed again. `last`: of all leases.
    fn gain(&mut self, now: Time, pair: Pair, slots: u32, last: &mut u64) -> Change {
        self.signed = now;
        self.count(now);
        if self.lease == 0 {
            *last += 1;
            self.lease = *last;
            self.rate = self.price;
        }
        self.slots += slots;
        self.most = self.most.max(self.slots);
        self.change(pair, self.slots, ChangeKind::Holds)
    }

    fn count(&mut self, now: Time) {
        let micros = u64::try_from(now.since(self.counted).as_micros()).unwrap_or(u64::MAX);
        let used = micros.saturating_mul(self.slots.into());
        self.used_us = self.used_us.saturating_add(used);
        self.counted = now;
    }
}

impl Host {
    /// Its leases have numbers above `last`.
    pub(super) fn new(last: u64) -> Self {
        Self {
            last,
            ..Self::default()
        }
    }

    /// The next leases have numbers above `last`.
    pub(super) fn number_above(&mut self, last: u64) {
        self.last = self.last.max(last);
    }

    /// Slots that are offered.
    pub(super) const fn slots(&self) -> u32 {
        self.slots
    }

    /// The operator offers another number of slots.
    pub(super) fn resize(&mut self, slots: u32, reserve: Money) {
        self.slots = slots;
        self.most = self.most.max(slots);
        self.reserve = reserve;
    }

    /// Slots that somebody has, notice given or not.
    pub(super) fn taken(&self) -> u32 {
        self.running().map(|(_, slots)| slots).sum()
    }

    /// Whose the slots are, without those that end.
    pub(super) fn tenants(&self) -> impl Iterator<Item = (Pair, Slots)> {
        let tenants = self.tenants.iter().filter(|(_, tenant)| tenant.slots > 0);
        tenants.map(|(&pair, tenant)| (pair, Slots(tenant.slots)))
    }

    /// The same with those that end.
    pub(super) fn running(&self) -> impl Iterator<Item = (Pair, u32)> {
        let tenants = self.tenants.iter();
        tenants.map(|(&pair, tenant)| (pair, tenant.slots + tenant.leaving()))
    }

    /// What the agent wants the slots to be for. Who is not named leaves.
    pub(super) fn on_tenants(&mut self, now: Time, price: Money, tenants: &[(Pair, Slots)]) {
        for tenant in self.tenants.values_mut() {
            tenant.wanted = 0;
        }
        for &(pair, Slots(slots)) in tenants.iter().take(TENANTS_MAX) {
            let tenant = self.tenants.entry(pair).or_default();
            tenant.wanted = slots;
            tenant.price = price;
            tenant.renewed = now;
        }
    }

    /// All leave: nothing is offered any more.
    pub(super) fn clear(&mut self) {
        for tenant in self.tenants.values_mut() {
            tenant.wanted = 0;
        }
    }

    /// The tenants of these applications leave, whatever the agent wants.
    pub(super) fn dismiss(&mut self, is_barred: impl Fn(OverlayId) -> bool) {
        for (pair, tenant) in &mut self.tenants {
            if is_barred(pair.app) {
                tenant.wanted = 0;
            }
        }
    }

    /// Carries out what is due: notices, ends, and new tenants where there is room.
    pub(super) fn settle(
        &mut self,
        now: Time,
        notice: impl Fn(OverlayId) -> Duration,
    ) -> Vec<Change> {
        let mut changes = self.pass_on(now);
        for (&pair, tenant) in &mut self.tenants {
            tenant.ends.retain(|(_, end)| *end > now);
            let lapsed = now.since(tenant.renewed) >= Duration::from_millis(LIFE_MS);
            if lapsed {
                tenant.wanted = 0;
            }
            if tenant.slots > tenant.wanted {
                tenant.count(now);
                let lost = tenant.slots - tenant.wanted;
                let notice = notice(pair.app);
                tenant.slots = tenant.wanted;
                if !notice.is_zero() {
                    tenant.end(lost, now + notice);
                }
                let change = if lapsed {
                    ChangeKind::Lapsed(notice)
                } else {
                    ChangeKind::Notice(notice)
                };
                changes.push(tenant.change(pair, lost, change));
            }
        }
        let mut free = self.slots.saturating_sub(self.taken());
        for (&pair, tenant) in &mut self.tenants {
            let more = tenant.wanted.saturating_sub(tenant.slots);
            // Who gets back what it was to lose need not move.
            let kept = tenant.keep(more);
            let new = (more - kept).min(free);
            free -= new;
            // What stands is signed again while a third of its life has passed.
            let stands = tenant.slots > 0 && tenant.renewed > tenant.signed;
            let again = stands && now.since(tenant.signed) >= Duration::from_millis(LIFE_MS / 3);
            if kept + new == 0 && !again {
                continue;
            }
            changes.push(tenant.gain(now, pair, kept + new, &mut self.last));
        }
        let over = self.tenants.iter().filter(|(_, tenant)| tenant.is_over());
        for pair in over.map(|(pair, _)| *pair).collect::<Vec<_>>() {
            if let Some(mut tenant) = self.tenants.remove(&pair).filter(|it| it.lease > 0) {
                changes.push(tenant.change(pair, 0, ChangeKind::Ended));
                let used = tenant
                    .bill(now, pair)
                    .filter(|_| self.over.len() < OVER_MAX);
                self.over.extend(used);
            }
        }
        changes
    }

    /// *Slots stay with their application when another region has them*: its programs go on, so
    /// there is nothing to give notice of.
    fn pass_on(&mut self, now: Time) -> Vec<Change> {
        let mut changes = Vec::new();
        let givers = self.tenants.iter().filter(|(_, it)| it.slots > it.wanted);
        for from in givers.map(|(&pair, _)| pair).collect::<Vec<_>>() {
            let Some(mut giver) = self.tenants.remove(&from) else {
                continue;
            };
            let had = giver.slots;
            giver.count(now);
            let heirs = self.tenants.iter_mut();
            for (&to, heir) in heirs.filter(|(to, _)| to.app == from.app) {
                let lacks = heir.wanted.saturating_sub(heir.slots);
                let some = lacks.min(giver.slots - giver.wanted);
                if some > 0 {
                    giver.slots -= some;
                    changes.push(heir.gain(now, to, some, &mut self.last));
                }
            }
            if giver.slots < had && giver.slots > 0 {
                changes.push(giver.change(from, giver.slots, ChangeKind::Holds));
            }
            self.tenants.insert(from, giver);
        }
        changes
    }

    /// When `settle` is due next.
    pub(super) fn due(&self) -> Option<Time> {
        let life = Duration::from_millis(LIFE_MS);
        let tenants = self.tenants.values();
        let due = tenants.flat_map(|tenant| {
            let lapses = (tenant.wanted > 0).then(|| tenant.renewed + life);
            tenant.ends.iter().map(|(_, end)| *end).chain(lapses)
        });
        due.min()
    }

    /// What each lease cost in the epoch that ends now. *No lease is billed twice for an epoch*: if
    /// the clock was set back, the next bill comes when it has caught up. After a correction by
    /// more than [`SET_BACK`] the earlier epochs were other ones, and bills go on at once. *Nor is
    /// more time billed than the slots had*, though an epoch's end is told some milliseconds late.
    pub(super) fn bill(&mut self, now: Time, epoch: u64) -> Vec<Used> {
        let mut bills = std::mem::take(&mut self.over);
        let is_due = |billed: u64| billed < epoch || billed - epoch > SET_BACK;
        bills.retain(|bill| is_due(bill.epoch));
        for (&pair, tenant) in &mut self.tenants {
            if is_due(tenant.billed) {
                bills.extend(tenant.bill(now, pair));
                tenant.billed = epoch;
            }
        }
        let mut left = u64::from(self.most) * EPOCH_MS;
        for bill in &mut bills {
            bill.epoch = epoch;
            bill.slot_ms = bill.slot_ms.min(left);
            left -= bill.slot_ms;
        }
        bills.retain(|bill| bill.slot_ms > 0);
        self.most = self.slots.max(self.taken());
        for (app, counts) in std::mem::take(&mut self.served) {
            attribute(&mut bills, app, counts);
        }
        bills
    }

    /// Programs of an application answered requests.
    pub(super) fn served(&mut self, app: OverlayId, [served, in_time]: [u64; 2]) {
        if self.tenants.keys().any(|pair| pair.app == app) {
            let (all, good) = self.served.entry(app).or_default();
            *all = all.saturating_add(served);
            *good = good.saturating_add(in_time.min(served));
        }
    }
}

/// Slots of all regions answer together: each lease gets its part of the counts by its time.
fn attribute(bills: &mut [Used], app: OverlayId, (served, in_time): (u64, u64)) {
    let ours = |bill: &&mut Used| bill.pair.app == app;
    let all: u128 = bills
        .iter()
        .filter(|bill| bill.pair.app == app)
        .map(|bill| u128::from(bill.slot_ms))
        .sum();
    let cut = |count: u64, at: u128| {
        let part = u128::from(count) * at / all.max(1);
        u64::try_from(part).unwrap_or(count)
    };
    let mut at = 0;
    for bill in bills.iter_mut().filter(ours) {
        let end = at + u128::from(bill.slot_ms);
        bill.served = cut(served, end) - cut(served, at);
        bill.in_time = (cut(in_time, end) - cut(in_time, at)).min(bill.served);
        at = end;
    }
}

impl Tenant {
    /// What was used since the last bill, whose epoch is in it: who asks fills in the present one.
    fn bill(&mut self, now: Time, pair: Pair) -> Option<Used> {
        self.count(now);
        let slot_ms = self.used_us / 1_000;
        self.used_us %= 1_000;
        let rate = std::mem::replace(&mut self.rate, self.price);
        let most = std::mem::replace(&mut self.most, self.slots);
        (slot_ms > 0).then_some(Used {
            lease: self.lease,
            pair,
            epoch: self.billed,
            ended: self.is_over(),
            slots: Slots(most),
            slot_ms: slot_ms.min(u64::from(most) * EPOCH_MS),
            price: rate.clamped().max(Money::ZERO),
            // A program's own word is no ground for a refund.
            promised: 0,
            served: 0,
            in_time: 0,
            bytes: 0,
        })
    }

    fn end(&mut self, slots: u32, at: Time) {
        if self.ends.len() < ENDS_MAX {
            self.ends.push((slots, at));
        } else if let Some((more, end)) = self.ends.last_mut() {
            *more += slots;
            *end = at.max(*end);
        }
    }

    /// Takes back notices for up to `slots`, the latest first.
    fn keep(&mut self, slots: u32) -> u32 {
        let mut kept = 0;
        while let Some((ending, _)) = self.ends.last_mut()
            && kept < slots
        {
            let some = (*ending).min(slots - kept);
            kept += some;
            *ending -= some;
            if *ending == 0 {
                self.ends.pop();
            }
        }
        kept
    }

    fn is_over(&self) -> bool {
        self.wanted == 0 && self.slots == 0 && self.ends.is_empty()
    }

    fn change(&self, pair: Pair, slots: u32, kind: ChangeKind) -> Change {
        Change {
            pair,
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
    use crate::{Cell, Region};

    const NOTICE: Duration = Duration::from_secs(2);

    fn pair(app: u64) -> Pair {
        Pair {
            region: Region::default(),
            app: OverlayId(app),
        }
    }

    fn host(slots: u32) -> Host {
        let mut host = Host::default();
        host.resize(slots, Money(1));
        host
    }

    /// The agent's word, then what becomes of it.
    fn order(host: &mut Host, at_s: u64, tenants: &[(u64, u32)]) -> Vec<Change> {
        let now = Time::from_secs(at_s);
        let tenants = tenants.iter();
        let tenants: Vec<_> = tenants.map(|&(app, n)| (pair(app), Slots(n))).collect();
        host.on_tenants(now, Money(1_000_000), &tenants);
        host.settle(now, |_| NOTICE)
    }

    fn held(host: &Host) -> Vec<(u64, u32)> {
        let held = host.tenants();
        held.map(|(pair, slots)| (pair.app.0, slots.0)).collect()
    }

    #[test]
    fn the_next_tenant_waits_until_the_last_has_had_its_notice() {
        let mut host = host(3);
        order(&mut host, 0, &[(1, 3)]);
        let changes = order(&mut host, 5, &[(1, 1), (2, 2)]);
        assert_eq!(changes[0].kind, ChangeKind::Notice(NOTICE));
        assert_eq!((held(&host), host.taken()), (vec![(1, 1)], 3));
        assert_eq!(host.due(), Some(Time::from_secs(7)));
        host.settle(Time::from_secs(7), |_| NOTICE);
        assert_eq!((held(&host), host.taken()), (vec![(1, 1), (2, 2)], 3));
    }

    #[test]
    fn who_gets_back_what_it_was_to_lose_keeps_it() {
        let mut host = host(3);
        order(&mut host, 0, &[(1, 3)]);
        order(&mut host, 5, &[(1, 1)]);
        let changes = order(&mut host, 6, &[(1, 3)]);
        assert_eq!((changes.len(), changes[0].kind), (1, ChangeKind::Holds));
        assert_eq!((changes[0].lease, changes[0].slots), (1, 3));
        host.settle(Time::from_secs(20), |_| NOTICE);
        assert_eq!(held(&host), [(1, 3)]);
    }

    #[test]
    fn slots_that_go_to_another_region_of_their_application_need_no_notice() {
        let mut host = host(4);
        let now = Time::from_secs(1);
        order(&mut host, 0, &[(1, 3), (2, 1)]);
        let elsewhere = pair(1).moved(Cell(7));
        let tenants = [
            (pair(1), Slots(1)),
            (pair(2), Slots(1)),
            (elsewhere, Slots(2)),
        ];
        host.on_tenants(now, Money(1), &tenants);
        let changes = host.settle(now, |_| NOTICE);
        let kinds: Vec<_> = changes
            .iter()
            .map(|it| (it.pair, it.slots, it.kind))
            .collect();
        let holds = ChangeKind::Holds;
        assert_eq!(kinds, [(elsewhere, 2, holds), (pair(1), 1, holds)]);
        assert_eq!(host.taken(), 4);
        host.on_tenants(now, Money(1), &[(pair(2), Slots(1)), (elsewhere, Slots(3))]);
        let kinds = host.settle(now, |_| NOTICE).into_iter().map(|it| it.kind);
        assert_eq!(kinds.collect::<Vec<_>>(), [holds, ChangeKind::Ended]);
    }

    #[test]
    fn more_than_there_is_is_promised_to_nobody() {
        let mut host = host(3);
        order(&mut host, 0, &[(1, 2), (2, 9)]);
        assert_eq!(held(&host), [(1, 2), (2, 1)]);
    }

    #[test]
    fn a_lease_that_no_agent_renews_ends_and_one_that_stands_is_signed_again() {
        let mut host = host(3);
        order(&mut host, 0, &[(1, 2)]);
        assert_eq!(order(&mut host, 5, &[(1, 2)]), []);
        let again = order(&mut host, 12, &[(1, 2)]);
        assert_eq!((again.len(), again[0].kind), (1, ChangeKind::Holds));
        let lapses = Time::from_secs(12) + Duration::from_millis(LIFE_MS);
        assert_eq!(host.due(), Some(lapses));
        assert_eq!(host.settle(lapses, |_| NOTICE).len(), 1);
        let over = host.settle(lapses + NOTICE, |_| NOTICE);
        assert_eq!((over[0].kind, host.taken()), (ChangeKind::Ended, 0));
    }

    #[test]
    fn no_more_time_is_billed_than_the_slots_had_though_the_epoch_ends_late() {
        let mut host = host(4);
        order(&mut host, 0, &[(1, 4)]);
        host.bill(Time::from_secs(10), 1);
        let heir = [(pair(1).moved(Cell(7)), Slots(4))];
        host.on_tenants(Time::from_secs(15), Money(1), &heir);
        host.settle(Time::from_secs(15), |_| NOTICE);
        let bills = host.bill(Time::from_millis(20_050), 2);
        let billed: Vec<_> = bills.iter().map(|bill| bill.slot_ms).collect();
        assert_eq!(billed, [20_000, 20_000]);
    }

    #[test]
    fn bills_go_on_after_a_clock_far_ahead_is_corrected() {
        let mut host = host(4);
        order(&mut host, 0, &[(1, 4)]);
        assert_eq!(host.bill(Time::from_secs(10), 1_000).len(), 1);
        assert_eq!(host.bill(Time::from_secs(20), 1_000 - SET_BACK), []);
        let bills = host.bill(Time::from_secs(30), 200);
        assert_eq!((bills[0].epoch, bills.len()), (200, 1));
        assert_eq!(host.bill(Time::from_secs(40), 200), []);
    }

    #[test]
    fn a_bill_is_for_the_time_of_slots_without_what_was_under_notice() {
        let mut host = host(4);
        order(&mut host, 0, &[(1, 4)]);
        order(&mut host, 3, &[(1, 1)]);
        let bills = host.bill(Time::from_secs(10), 1);
        assert_eq!(bills.len(), 1);
        let Used {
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
        assert!(crate::ledger::Entry::new(bills[0]).is_ok());
        order(&mut host, 12, &[]);
        host.settle(Time::from_secs(15), |_| NOTICE);
        let last = host.bill(Time::from_secs(20), 2);
        assert_eq!(
            (last.len(), last[0].slot_ms, last[0].ended),
            (1, 2_000, true)
        );
        assert_eq!(host.bill(Time::from_secs(30), 3), []);
    }
}
