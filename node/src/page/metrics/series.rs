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
    counters: BTreeMap<(String, String), Counts>,
    /// Totals in the previous status, by application.
    previous: BTreeMap<String, Counts>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counts {
    /// Bytes.
    pub(super) carried: u64,
    /// Frames.
    pub(super) dropped: u64,
}

impl Default for Series {
    fn default() -> Self {
        let zero = |why: &str| ((OTHER.to_owned(), why.to_owned()), Counts::default());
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
        // The busiest applications get the remaining labels.
        let mut apps: Vec<_> = apps.iter().collect();
        apps.sort_by_key(|app| Reverse(app.carried));
        for app in apps {
            if self.labelled.len() < APPS_MAX && app.app != OVERFLOW {
                self.labelled.insert(app.app.clone());
            }
            let label = self.labelled.get(&app.app).map_or(OTHER, String::as_str);
            let key = (label.to_owned(), app.why.clone());
            let counter = self.counters.entry(key).or_default();
            let before = previous.get(&app.app).copied().unwrap_or_default();
            let AppTraffic {
                carried, dropped, ..
            } = *app;
            let add = |sum: u64, now: u64, before| sum.saturating_add(now.saturating_sub(before));
            counter.carried = add(counter.carried, carried, before.carried);
            counter.dropped = add(counter.dropped, dropped, before.dropped);
            let totals = Counts { carried, dropped };
            self.previous.insert(app.app.clone(), totals);
        }
    }

    /// Whether the application has a label of its own.
    pub fn has_label(&self, app: &str) -> bool {
        self.labelled.contains(app)
    }

    /// Label, reason and counts of each series.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&str, &str, Counts)> {
        let counters = self.counters.iter();
        counters.map(|((app, why), counts)| (app.as_str(), why.as_str(), *counts))
    }
}
