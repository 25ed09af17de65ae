//! The parent's side of the filters: the widths granted to each child, and those possibly still in
//! use.
//!
//! The parent never assumes a narrower width than a child uses, and the assumed widths never exceed
//! the budget. A narrower width is sent first and assumed after confirmation. A wider one is
//! assumed first and sent afterwards, and comes only from the free budget.
//!
//! A message lists all unconfirmed widths of a child under an increasing round number. The child
//! ignores old rounds and includes its latest round in each report. Only a report that refreshes
//! the slot counts as confirmation, because only then has the parent seen all changes caused by the
//! narrower width.

use std::collections::BTreeMap;

use super::key::KeyId;
use crate::cluster::SLOTS_MAX;

/// Widths of all children for all keys.
#[derive(Clone, Debug, Default)]
pub struct Grants {
    round: u32,
    keys: BTreeMap<KeyId, Vec<Grant>>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Grant {
    assumed: f32,
    granted: f32,
    /// Round in which `granted` was set.
    round: u32,
    confirmed: bool,
}

impl Grants {
    /// Returns the maximum width that each slot may be using for `key`, in the unit of the error
    /// bound. Trailing slots may be omitted.
    pub fn all_assumed(&self, key: KeyId) -> impl Iterator<Item = f32> {
        let grants = self.keys.get(&key).map_or(&[][..], |grants| grants);
        grants.iter().map(|grant| grant.assumed)
    }

    /// Starts a transition to new widths. `targets` lists (slot, width) in ascending slot order and
    /// sums to at most `budget`; other slots have the target 0. Widths grow in slot order while
    /// budget is free. Call again after narrower widths were confirmed.
    pub fn plan(&mut self, key: KeyId, targets: &[(u8, f32)], budget: f64) {
        if targets.is_empty() && !self.keys.contains_key(&key) {
            return;
        }
        self.round = self.round.saturating_add(1);
        let round = self.round;
        let grants = self
            .keys
            .entry(key)
            .or_insert_with(|| vec![Grant::default(); SLOTS_MAX]);
        let target_of = |slot: usize| {
            let named = targets.iter().find(|it| usize::from(it.0) == slot);
            named.map_or(0.0, |it| it.1.clamp(0.0, f32::MAX))
        };
        for (slot, grant) in grants.iter_mut().enumerate() {
            let target = target_of(slot);
            if target < grant.assumed && target.to_bits() != grant.granted.to_bits() {
                grant.grant_width(target, round);
            }
        }
        let assumed: f64 = grants.iter().map(|grant| f64::from(grant.assumed)).sum();
        let mut free = budget - assumed;
        for (slot, grant) in grants.iter_mut().enumerate() {
            let target = target_of(slot);
            let growth = f64::from(target) - f64::from(grant.assumed);
            if growth > 0.0 && growth <= free {
                free -= growth;
                grant.assumed = target;
                grant.grant_width(target, round);
            }
        }
    }

    /// Returns the round and the unconfirmed widths to send to a child, if there are any.
    pub fn unconfirmed(&self, slot: u8) -> Option<(u32, Vec<(KeyId, f32)>)> {
        let widths: Vec<_> = self
            .keys
            .iter()
            .filter_map(|(key, grants)| Some((*key, grants.get(usize::from(slot))?)))
            .filter(|(_, grant)| grant.round > 0 && !grant.confirmed)
            .map(|(key, grant)| (key, grant.granted))
            .collect();
        (!widths.is_empty()).then_some((self.round, widths))
    }

    /// Handles the `round` confirmed by a report that refreshed the slot.
    pub fn on_confirmed(&mut self, slot: u8, round: u32) {
        let round = round.min(self.round);
        for grant in self.of_slot(slot) {
            if grant.round > 0 && round >= grant.round && !grant.confirmed {
                grant.confirmed = true;
                grant.assumed = grant.granted;
            }
        }
    }

    /// Resets a slot's widths to 0 for a new occupant or a new term.
    pub fn on_new_term(&mut self, slot: u8) {
        for grant in self.of_slot(slot) {
            *grant = Grant::default();
        }
    }

    /// Drops the widths of a removed key.
    pub fn forget(&mut self, key: KeyId) {
        self.keys.remove(&key);
    }

    fn of_slot(&mut self, slot: u8) -> impl Iterator<Item = &mut Grant> {
        let grants = self.keys.values_mut();
        grants.filter_map(move |grants| grants.get_mut(usize::from(slot)))
    }
}

impl Grant {
    fn grant_width(&mut self, width: f32, round: u32) {
        self.granted = width;
        self.round = round;
        self.confirmed = false;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const KEY: KeyId = KeyId(1);

    fn width(grants: &Grants, slot: u8) -> f32 {
        let mut widths = grants.all_assumed(KEY).skip(usize::from(slot));
        widths.next().unwrap_or_default()
    }

    #[test]
    fn width_grows_only_after_another_shrinks() {
        let mut grants = Grants::default();
        grants.plan(KEY, &[(0, 3.0), (1, 1.0)], 4.0);
        let (round, granted) = grants.unconfirmed(0).unwrap();
        assert_eq!((round, granted), (1, vec![(KEY, 3.0)]));
        grants.on_confirmed(0, 1);
        assert_eq!(grants.unconfirmed(0), None);
        let targets = [(0, 1.0), (1, 3.0)];
        grants.plan(KEY, &targets, 4.0);
        assert_eq!(grants.unconfirmed(0), Some((2, vec![(KEY, 1.0)])));
        assert_eq!(
            grants.all_assumed(KEY).take(2).collect::<Vec<_>>(),
            [3.0, 1.0]
        );
        grants.on_confirmed(0, 1);
        grants.plan(KEY, &targets, 4.0);
        assert!(
            (width(&grants, 1) - 1.0).abs() < f32::EPSILON,
            "an old round confirms nothing"
        );
        grants.on_confirmed(0, 2);
        grants.plan(KEY, &targets, 4.0);
        assert_eq!(
            grants.all_assumed(KEY).take(2).collect::<Vec<_>>(),
            [1.0, 3.0]
        );
    }

    #[derive(Clone, Debug)]
    enum Step {
        Plan(Vec<f32>),
        /// The child receives the current grant or an earlier one.
        Deliver(u8, prop::sample::Index),
        Confirm(u8),
        NewTerm(u8),
    }

    fn step() -> impl Strategy<Value = Step> {
        let slot = 0..4_u8;
        prop_oneof![
            proptest::collection::vec(0.0..3.0_f32, 4).prop_map(Step::Plan),
            (slot.clone(), any::<prop::sample::Index>()).prop_map(|(a, b)| Step::Deliver(a, b)),
            slot.clone().prop_map(Step::Confirm),
            slot.prop_map(Step::NewTerm),
        ]
    }

    proptest! {
        #[test]
        fn assumed_widths_cover_used_widths_within_budget(
            steps in proptest::collection::vec(step(), 1..60),
        ) {
            let mut grants = Grants::default();
            let mut children = [(0_u32, 0.0_f32); 4];
            let mut wire: [Vec<(u32, f32)>; 4] = Default::default();
            for step in steps {
                match step {
                    Step::Plan(widths) => {
                        let targets: Vec<_> = (0..).zip(widths).collect();
                        grants.plan(KEY, &targets, 8.0);
                    }
                    Step::Deliver(slot, which) => {
                        let sent = &mut wire[usize::from(slot)];
                        if let Some((round, widths)) = grants.unconfirmed(slot) {
                            sent.push((round, widths[0].1));
                        }
                        if !sent.is_empty() {
                            let (round, width) = sent[which.index(sent.len())];
                            let child = &mut children[usize::from(slot)];
                            if round > child.0 {
                                *child = (round, width);
                            }
                        }
                    }
                    Step::Confirm(slot) => {
                        grants.on_confirmed(slot, children[usize::from(slot)].0);
                    }
                    Step::NewTerm(slot) => {
                        // The new term ignores messages of the old one.
                        wire[usize::from(slot)].clear();
                        children[usize::from(slot)] = (0, 0.0);
                        grants.on_new_term(slot);
                    }
                }
                let all: f64 = grants.all_assumed(KEY).map(f64::from).sum();
                prop_assert!(all <= 8.0 + 1e-9);
                for (slot, child) in (0..).zip(&children) {
                    prop_assert!(width(&grants, slot) >= child.1);
                }
            }
        }
    }
}
