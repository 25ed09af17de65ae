//! The leases of this node's slots, and notifications of their changes.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{OverlayId, Time};
use opus_market::{Money, lease::Lease};
use tokio::sync::broadcast;

/// Maximum number of updates that a subscriber can lag behind. Overflow: it reads the current
/// leases again.
const LAG_MAX: usize = 64;

/// A change of a lease.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LeaseUpdate {
    /// The lease id.
    pub lease: u64,
    /// The overlay of the application that holds it.
    pub app: OverlayId,
    /// Number of slots that the update concerns.
    pub slots: u32,
    /// Price per slot and second.
    pub price: Money,
    /// The new phase of these slots.
    pub phase: LeasePhase,
}

/// The phase of leased slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeasePhase {
    /// The application holds them.
    Active,
    /// The application loses them after this time.
    Draining(Duration, LeaseEndReason),
    /// The lease has no slots left.
    Ended,
}

/// Why a lease ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseEndReason {
    /// The market gave its slots to other applications, or they are no longer needed here.
    Sold,
    /// No agent renewed it.
    Lapsed,
    /// The node no longer offers slots.
    Drained,
}

/// The current leases.
#[derive(Debug)]
pub(super) struct Leases {
    /// At most one lease per slot.
    by_id: BTreeMap<u64, Lease>,
    /// For each lease, the slots that end soon: their number, the end time and the reason.
    draining: BTreeMap<u64, Vec<(u32, Time, LeaseEndReason)>>,
    updates: broadcast::Sender<LeaseUpdate>,
}

impl Default for Leases {
    fn default() -> Self {
        let (updates, _) = broadcast::channel(LAG_MAX);
        Self {
            by_id: BTreeMap::new(),
            draining: BTreeMap::new(),
            updates,
        }
    }
}

fn update(lease: &Lease, slots: u32, stands: LeasePhase) -> LeaseUpdate {
    LeaseUpdate {
        lease: lease.id,
        app: lease.bidder.app,
        slots,
        price: lease.price,
        phase: stands,
    }
}

impl Leases {
    pub(super) fn all(&self) -> impl Iterator<Item = &Lease> {
        self.by_id.values()
    }

    /// Notifies the subscribers, if there are any.
    fn publish(&self, lease: &Lease, slots: u32, stands: LeasePhase) {
        drop(self.updates.send(update(lease, slots, stands)));
    }

    /// Records a signed lease. Returns whether it is new.
    pub(super) fn on_signed(&mut self, lease: Lease) -> bool {
        let before = self.by_id.insert(lease.id, lease);
        if before.is_some_and(|before| before.slots < lease.slots) {
            // A lease that grows keeps its draining slots instead of getting new ones.
            self.draining.remove(&lease.id);
        }
        if before.is_none_or(|before| before.slots != lease.slots) {
            self.publish(&lease, lease.slots.0, LeasePhase::Active);
        }
        before.is_none()
    }

    /// Records that `slots` of a lease end after a notice period. The others stay active.
    pub(super) fn on_notice(
        &mut self,
        now: Time,
        id: u64,
        slots: u32,
        (after, why): (Duration, LeaseEndReason),
    ) {
        let Some(lease) = self.by_id.get_mut(&id) else {
            return;
        };
        let draining = self.draining.entry(id).or_default();
        draining.retain(|(_, end, _)| *end > now);
        draining.push((slots, now + after, why));
        lease.slots.0 = lease.slots.0.saturating_sub(slots);
        let lease = *lease;
        self.publish(&lease, slots, LeasePhase::Draining(after, why));
        if lease.slots.0 > 0 {
            self.publish(&lease, lease.slots.0, LeasePhase::Active);
        }
    }

    pub(super) fn on_ended(&mut self, id: u64) {
        self.draining.remove(&id);
        if let Some(lease) = self.by_id.remove(&id) {
            self.publish(&lease, 0, LeasePhase::Ended);
        }
    }

    /// The number of slots that an application holds.
    pub(super) fn slots_of(&self, app: OverlayId) -> u32 {
        let leases = self.all().filter(|lease| lease.bidder.app == app);
        leases.map(|lease| lease.slots.0).sum()
    }

    /// The active and the draining slots of an application.
    pub(super) fn of_app(&self, now: Time, app: OverlayId) -> Vec<LeaseUpdate> {
        let mut all = Vec::new();
        for lease in self.all().filter(|lease| lease.bidder.app == app) {
            let draining = self.draining.get(&lease.id);
            for &(slots, end, why) in draining.into_iter().flatten() {
                if end > now {
                    all.push(update(
                        lease,
                        slots,
                        LeasePhase::Draining(end.since(now), why),
                    ));
                }
            }
            if lease.slots.0 > 0 {
                all.push(update(lease, lease.slots.0, LeasePhase::Active));
            }
        }
        all
    }

    /// Subscribes to the changes of all leases.
    pub(super) fn subscribe(&self) -> broadcast::Receiver<LeaseUpdate> {
        self.updates.subscribe()
    }
}
