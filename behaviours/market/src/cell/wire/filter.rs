//! The filter for the applications that may lease a node's slots.

use std::collections::BTreeMap;

use opus_core::{OverlayId, pack::Few, packed};

/// Applications in the list. Overflow: further ones are treated as unlisted.
const APPS_MAX: usize = 64;

/// An allow list or deny list of applications.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AppFilter {
    /// Whether `apps` is an allow list.
    only: bool,
    /// Overlay IDs.
    apps: Few<u64, APPS_MAX>,
}

packed!(AppFilter { only, apps });

impl AppFilter {
    /// Builds a filter from `known`, which maps applications to whether they are allowed. Unknown
    /// applications are allowed unless `only` is set.
    pub fn new(known: &BTreeMap<OverlayId, bool>, only: bool) -> Self {
        Self::default().updated(known, only, std::iter::empty())
    }

    /// Like [`Self::new`]. If both lists overflow, the deny list begins with the denied `tenants`
    /// and its former entries. The agent thus learns of each application that it misplaces.
    #[must_use]
    pub fn updated(
        &self,
        known: &BTreeMap<OverlayId, bool>,
        only: bool,
        tenants: impl Iterator<Item = OverlayId>,
    ) -> Self {
        let which = |may: bool| {
            let apps = known.iter().filter(move |&(_, &it)| it == may);
            apps.map(|(app, _)| app.0)
        };
        // Switch to an allow list if only the deny list would overflow.
        let many = |may| which(may).nth(APPS_MAX).is_some();
        let only = (only || many(false)) && !many(true);
        let mut apps: Vec<u64> = which(only).collect();
        if apps.len() > APPS_MAX {
            let first: Vec<u64> = tenants.map(|it| it.0).chain(self.apps.0.clone()).collect();
            apps.sort_by_cached_key(|app| first.iter().take_while(|it| *it != app).count());
            apps.truncate(APPS_MAX);
        }
        Self {
            only,
            apps: Few(apps),
        }
    }

    /// Returns whether `app` may lease slots.
    pub fn allows(&self, app: OverlayId) -> bool {
        self.apps.0.contains(&app.0) == self.only
    }

    /// Returns whether all applications are denied.
    pub(in crate::cell) const fn is_none(&self) -> bool {
        self.only && self.apps.0.is_empty()
    }

    /// Returns whether all applications are allowed.
    pub(in crate::cell) const fn is_any(&self) -> bool {
        !self.only && self.apps.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uses_allow_list_if_required_or_deny_list_overflows() {
        let known = |count: u64| (0..count).map(|app| (OverlayId(app), app < 2)).collect();
        let allows = |choice: &AppFilter| [0, 3, 999].map(|app| choice.allows(OverlayId(app)));
        let few = AppFilter::new(&known(10), false);
        assert_eq!((allows(&few), few.only), ([true, false, true], false));
        assert_eq!(
            allows(&AppFilter::new(&known(10), true)),
            [true, false, false]
        );
        assert_eq!(
            allows(&AppFilter::new(&known(99), false)),
            [true, false, false]
        );
        assert!(AppFilter::new(&known(2), false).is_any());
        // If both lists overflow, no allowed application is denied.
        let half = (0..400).map(|app| (OverlayId(app), app % 2 == 0)).collect();
        let choice = AppFilter::new(&half, false);
        assert!((0..400).step_by(2).all(|app| choice.allows(OverlayId(app))));
        let choice = choice.updated(&half, true, [398, 399].map(OverlayId).into_iter());
        assert!(choice.allows(OverlayId(398)) && !choice.allows(OverlayId(399)));
        assert_eq!(choice.updated(&half, true, std::iter::empty()), choice);
    }
}
