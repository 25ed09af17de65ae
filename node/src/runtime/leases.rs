//! Leases of this node's slots, and who hears of them.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{OverlayId, Time};
use opus_market::{Money, lease::Lease};
use tokio::sync::broadcast;

/// News that a listener may lag behind. Overflow: it hears again what there is.
const LAG_MAX: usize = 64;

/// What became of a lease.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LeaseNews {
    /// Its number.
    pub lease: u64,
    /// The overlay of the application that has it.
    pub app: OverlayId,
    /// Those that the news is about.
    pub slots: u32,
    /// What one costs a second.
    pub price: Money,
    /// How they stand.
    pub stands: Stands,
}

/// How slots stand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stands {
    /// The application has them.
    Active,
    /// It has them for so long yet.
    Draining(Duration, Ends),
    /// It has none of this lease any more.
    Ended,
}

/// Why a lease ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ends {
    /// The market gave its slots to others, or nobody has a use for them here.
    Sold,
    /// No agent renewed it.
    Lapsed,
    /// The node offers no slots any more.
    Drained,
}

/// See the module.
#[derive(Debug)]
pub(super) struct Leases {
    /// By number: at most one a slot.
    by_id: BTreeMap<u64, Lease>,
    /// Of these, slots that end soon: how many, when, and why.
    draining: BTreeMap<u64, Vec<(u32, Time, Ends)>>,
    news: broadcast::Sender<LeaseNews>,
}

impl Default for Leases {
    fn default() -> Self {
        let (news, _) = broadcast::channel(LAG_MAX);
        Self {
            by_id: BTreeMap::new(),
            draining: BTreeMap::new(),
            news,
        }
    }
}

fn news(lease: &Lease, slots: u32, stands: Stands) -> LeaseNews {
    LeaseNews {
        lease: lease.id,
        app: lease.pair.app,
        slots,
        price: lease.price,
        stands,
    }
}

impl Leases {
    pub(super) fn all(&self) -> impl Iterator<Item = &Lease> {
        self.by_id.values()
    }

    /// Nobody may listen: that is no error.
    fn publish(&self, lease: &Lease, slots: u32, stands: Stands) {
        drop(self.news.send(news(lease, slots, stands)));
    }

    /// It was signed. `true`: it is new.
    pub(super) fn on_signed(&mut self, lease: Lease) -> bool {
        let before = self.by_id.insert(lease.id, lease);
        if before.is_some_and(|before| before.slots < lease.slots) {
            // Who was to lose slots keeps them rather than to get others.
            self.draining.remove(&lease.id);
        }
        if before.is_none_or(|before| before.slots != lease.slots) {
            self.publish(&lease, lease.slots.0, Stands::Active);
        }
        before.is_none()
    }

    /// So many of its slots end `after` this; the others stay.
    pub(super) fn on_notice(
        &mut self,
        now: Time,
        id: u64,
        slots: u32,
        (after, why): (Duration, Ends),
    ) {
        let Some(lease) = self.by_id.get_mut(&id) else {
            return;
        };
        let draining = self.draining.entry(id).or_default();
        draining.retain(|(_, end, _)| *end > now);
        draining.push((slots, now + after, why));
        lease.slots.0 = lease.slots.0.saturating_sub(slots);
        let lease = *lease;
        self.publish(&lease, slots, Stands::Draining(after, why));
        if lease.slots.0 > 0 {
            self.publish(&lease, lease.slots.0, Stands::Active);
        }
    }

    pub(super) fn on_ended(&mut self, id: u64) {
        self.draining.remove(&id);
        if let Some(lease) = self.by_id.remove(&id) {
            self.publish(&lease, 0, Stands::Ended);
        }
    }

    /// Slots of this node that an application has.
    pub(super) fn slots_of(&self, app: OverlayId) -> u32 {
        let leases = self.all().filter(|lease| lease.pair.app == app);
        leases.map(|lease| lease.slots.0).sum()
    }

    /// What an application has here now, and what of it ends soon.
    pub(super) fn of_app(&self, now: Time, app: OverlayId) -> Vec<LeaseNews> {
        let mut all = Vec::new();
        for lease in self.all().filter(|lease| lease.pair.app == app) {
            let draining = self.draining.get(&lease.id);
            for &(slots, end, why) in draining.into_iter().flatten() {
                if end > now {
                    all.push(news(lease, slots, Stands::Draining(end.since(now), why)));
                }
            }
            if lease.slots.0 > 0 {
                all.push(news(lease, lease.slots.0, Stands::Active));
            }
        }
        all
    }

    /// Hears of each change from now on, of all applications.
    pub(super) fn subscribe(&self) -> broadcast::Receiver<LeaseNews> {
        self.news.subscribe()
    }
}
