//! Temporary count adjustments that an agent passes to its successor.

use opus_core::Time;

use super::{Collector, DOUBLE_JOINED};
use crate::{
    cluster::{Roster, SLOTS_MAX},
    wire::SlotAdjustment,
};

impl Collector {
    /// Whether all pending adjustments belong to a member's slot, so that a role transfer can carry
    /// them.
    pub(crate) fn can_transfer(&self, now: Time) -> bool {
        self.absorbed.is_empty() && self.reshapes.is_empty() && self.inherited.1 <= now
    }

    /// Returns the missing and the possibly duplicate nodes that belong to no slot.
    pub(crate) fn without_slot(&self, now: Time) -> (u32, u32) {
        let (double, until) = self.inherited;
        let double = if now < until { double } else { 0 };
        let clamp = |nodes: u64| u32::try_from(nodes).unwrap_or(u32::MAX);
        (clamp(self.slots.without_slot(now)), clamp(double))
    }

    /// Returns the pending adjustments of the slots in `roster`.
    pub(crate) fn adjustments(&self, now: Time, roster: &Roster) -> Vec<SlotAdjustment> {
        let adjustment = |slot: u8, until: Time, double: u64| SlotAdjustment {
            slot,
            double: u32::try_from(double).unwrap_or(u32::MAX),
            left: until.since(now),
        };
        let doubles = self.doubles.iter();
        let doubles = doubles.map(|(&slot, &(until, nodes))| adjustment(slot, until, nodes.max(1)));
        let held = self
            .held
            .iter()
            .map(|(&slot, &until)| adjustment(slot, until, 0));
        let all = doubles
            .filter(|it| !self.held.contains_key(&it.slot))
            .chain(held);
        let all = all.filter(|it| roster.get(it.slot).is_some());
        all.take(SLOTS_MAX).collect()
    }

    /// Applies the adjustments of the previous agent.
    pub(crate) fn apply_adjustments(&mut self, now: Time, adjustments: &[SlotAdjustment]) {
        for adjustment in adjustments
            .iter()
            .filter(|it| self.occupants.get(it.slot).is_some())
        {
            let left = adjustment.left.min(DOUBLE_JOINED);
            if adjustment.double == 0 {
                self.held.insert(adjustment.slot, now + left);
                self.slots.hold(adjustment.slot, true);
            } else {
                let nodes = u64::from(adjustment.double);
                self.doubles.insert(adjustment.slot, (now + left, nodes));
                self.slots.suspect_double(adjustment.slot, nodes);
            }
        }
    }
}
