//! Which applications may have slots of a node.

use std::collections::BTreeMap;

use opus_core::{OverlayId, pack::Few, packed};

/// Applications in one list. Overflow: further ones count as those that are in none.
const CHOICE_MAX: usize = 64;

/// All applications but some, or some alone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Choice {
    /// Only those of the list, and not all others.
    only: bool,
    /// By their overlays.
    apps: Few<u64, CHOICE_MAX>,
}

packed!(Choice { only, apps });

impl Choice {
    /// Of each application in `known` it says whether it may. Others may too, unless `only` these.
    pub fn new(known: &BTreeMap<OverlayId, bool>, only: bool) -> Self {
        let which = |may: bool| {
            let apps = known.iter().filter(move |&(_, &it)| it == may);
            apps.map(|(app, _)| app.0)
        };
        // Who refuses more than it can list says whom it takes, if these are few enough.
        let many = |may| which(may).nth(CHOICE_MAX).is_some();
        let only = only || (many(false) && !many(true));
        Self {
            only,
            apps: Few(which(only).take(CHOICE_MAX).collect()),
        }
    }

    /// Whether an application may have slots there.
    pub fn lets(&self, app: OverlayId) -> bool {
        self.apps.0.contains(&app.0) == self.only
    }

    /// Whether no application may.
    pub(in crate::cell) const fn is_none(&self) -> bool {
        self.only && self.apps.0.is_empty()
    }

    /// Whether all may.
    pub(in crate::cell) const fn is_any(&self) -> bool {
        !self.only && self.apps.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_is_of_those_who_may_if_it_has_to_be_or_if_most_may_not() {
        let known = |count: u64| (0..count).map(|app| (OverlayId(app), app < 2)).collect();
        let lets = |choice: &Choice| [0, 3, 999].map(|app| choice.lets(OverlayId(app)));
        let few = Choice::new(&known(10), false);
        assert_eq!((lets(&few), few.only), ([true, false, true], false));
        assert_eq!(lets(&Choice::new(&known(10), true)), [true, false, false]);
        assert_eq!(lets(&Choice::new(&known(99), false)), [true, false, false]);
        assert!(Choice::new(&known(2), false).is_any());
        // Of too many on both sides nobody is shut out who may.
        let half = (0..400).map(|app| (OverlayId(app), app % 2 == 0)).collect();
        let choice = Choice::new(&half, false);
        assert!((0..400).step_by(2).all(|app| choice.lets(OverlayId(app))));
    }
}
