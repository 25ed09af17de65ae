//! The reports about all sites with one root take turns, so that an idle site costs no traffic.
//!
//! Each report or roster shows that its sender is alive, and thereby renews those that *stand*.
//! Changes are still sent at once.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{Bucket, NodeId, Time};

/// Interval between the reports of a spare.
pub(crate) const SPARE_INTERVAL: Duration = Duration::from_secs(300);
/// First reports and changed rosters per second. One lost node may concern hundreds of sites.
const BURST_PER_S: u32 = 64;
/// After this time without a roster, the root may have dropped all reports of this node.
const LAPSE: Duration = Duration::from_secs(10);

/// This node's exchanges with each other node, across all applications.
#[derive(Debug)]
pub(crate) struct ReportTurns {
    /// Bounded by the applications.
    roots: BTreeMap<NodeId, RootExchange>,
    /// At a root: the time of each node's last report. Bounded by the tables.
    pub(crate) reporters: BTreeMap<NodeId, Time>,
    pub(crate) pace: Bucket,
}

#[derive(Debug, Default)]
pub(crate) struct RootExchange {
    /// The applications that it roots.
    pub(crate) apps: u16,
    pub(crate) reported_at: Time,
    pub(crate) answered_at: Time,
    /// The end of its last long silence.
    pub(crate) returned_at: Time,
    /// The same for a silence that outlasts the reports of spares.
    pub(crate) spares_returned_at: Time,
}

impl ReportTurns {
    pub(crate) fn new() -> Self {
        Self {
            roots: BTreeMap::new(),
            reporters: BTreeMap::new(),
            pace: Bucket::new(BURST_PER_S, BURST_PER_S / 2),
        }
    }

    /// Takes the root of each application, and forgets what has expired.
    pub(crate) fn count(&mut self, now: Time, roots: impl Iterator<Item = NodeId>) {
        self.roots
            .values_mut()
            .for_each(|exchange| exchange.apps = 0);
        for root in roots {
            let exchange = self.with(root);
            exchange.apps = exchange.apps.saturating_add(1);
        }

        self.roots.retain(|_, exchange| exchange.apps > 0);
        self.reporters
            .retain(|_, at| now - *at < 2 * SPARE_INTERVAL);
    }

    pub(crate) fn with(&mut self, root: NodeId) -> &mut RootExchange {
        self.roots.entry(root).or_default()
    }

    pub(crate) fn on_roster(&mut self, now: Time, root: NodeId) {
        let exchange = self.with(root);
        if now - exchange.answered_at > LAPSE {
            exchange.returned_at = now;
        }
        if now - exchange.answered_at > 2 * SPARE_INTERVAL {
            exchange.spares_returned_at = now;
        }
        exchange.answered_at = now;
    }
}
