//! Counters by application and reason that never fall.
//!
//! A status has one total for each application, and only its latest reason. A counter with the
//! label `why` must keep its value when the reason changes. So each scrape adds the growth since
//! the previous one to the series of the current reason.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use opus_ipc::message::AppTraffic;

/// Most applications with a label of their own. Overflow: the others share the label `other`.
pub const APPS_MAX: usize = 64;

/// No application has this name, because a full name includes the owner.
const OTHER: &str = "other";

/// The row of a status that sums up the applications beyond its table.
const OVERFLOW: &str = "*";

/// All values of `why`. Their series with the label `other` exist from the start.
const REASONS: [&str; 6] = ["attached", "circuit", "gateway", "plan", "program", "slots"];

/// The series of `opus_carried_bytes_total` and `opus_dropped_frames_total`.
#[derive(Debug)]
pub struct Series {
    /// Applications with their own label, which they keep until the node stops.
    labelled: BTreeSet<String>,
    /// By label and reason.
    counters: BTreeMap<(String, String), AppCounters>,
    /// Totals in the previous status, by application.
    previous: BTreeMap<String, AppCounters>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct AppCounters {
    /// Bytes.
    pub(super) carried: u64,
    /// Frames.
    pub(super) dropped: u64,
}

impl Default for Series {
    fn default() -> Self {
        let zero = |why: &str| ((OTHER.to_owned(), why.to_owned()), AppCounters::default());
        Self {
            labelled: BTreeSet::new(),
            counters: REASONS.map(zero).into(),
            previous: BTreeMap::new(),
        }
    }
}

impl Series {
    /// Adds the growth since the previous call. Statuses must arrive in order.
    pub(super) fn update(&mut self, apps: &[AppTraffic]) {
        let previous = std::mem::take(&mut self.previous);
        let (overflow, mut named): (Vec<_>, Vec<_>) =
            apps.iter().partition(|it| it.app == OVERFLOW);
        // The busiest applications get the remaining labels.
        named.sort_by_key(|app| Reverse(app.carried));
        for app in named {
            if self.labelled.len() < APPS_MAX {
                self.labelled.insert(app.app.clone());
            }
            let before = previous.get(&app.app).copied().unwrap_or_default();
            self.add(app, AppCounters::of(app).minus(before));
            self.previous.insert(app.app.clone(), AppCounters::of(app));
        }
        // This row absorbs rows that the counters include already, so only the rest is growth.
        if let Some(overflow) = overflow.first() {
            let total = AppCounters::sum(apps.iter().map(AppCounters::of));
            let counted = AppCounters::sum(self.counters.values().copied());
            self.add(overflow, total.minus(counted));
        }
    }

    fn add(&mut self, app: &AppTraffic, growth: AppCounters) {
        let label = self.labelled.get(&app.app).map_or(OTHER, String::as_str);
        let key = (label.to_owned(), app.why.clone());
        let counter = self.counters.entry(key).or_default();
        *counter = counter.plus(growth);
    }

    /// Whether the application has a label of its own.
    pub fn has_label(&self, app: &str) -> bool {
        self.labelled.contains(app)
    }

    /// Label, reason and counts of each series.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, &str, AppCounters)> {
        let counters = self.counters.iter();
        counters.map(|((app, why), counts)| (app.as_str(), why.as_str(), *counts))
    }
}

impl AppCounters {
    const fn of(app: &AppTraffic) -> Self {
        Self {
            carried: app.carried,
            dropped: app.dropped,
        }
    }

    fn sum(parts: impl Iterator<Item = Self>) -> Self {
        parts.fold(Self::default(), Self::plus)
    }

    const fn plus(self, other: Self) -> Self {
        Self {
            carried: self.carried.saturating_add(other.carried),
            dropped: self.dropped.saturating_add(other.dropped),
        }
    }

    const fn minus(self, other: Self) -> Self {
        Self {
            carried: self.carried.saturating_sub(other.carried),
            dropped: self.dropped.saturating_sub(other.dropped),
        }
    }
}
