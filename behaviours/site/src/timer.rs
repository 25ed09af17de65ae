//! Timers of the site manager, and their jitter.

use std::time::Duration;

use opus_core::OverlayId;

/// Number of [`Timer`] variants that exist once per overlay, and once per node.
const TIMERS_PER_OVERLAY: usize = 13;
const TIMERS_PER_NODE: usize = 8;

/// A timer of the site manager. The order of the variants breaks ties between equal deadlines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// Send a digest to a random peer.
    Sync,
    /// Expire lost children and silent members.
    Sweep,
    /// Retry measurements that the probe refused.
    Measure,
    /// Send our list of overlays to the cell's agent.
    Cell,
    /// Retry a join.
    Join(OverlayId),
    /// The contested root did not reply.
    Claim(OverlayId),
    /// Report our own state.
    Report(OverlayId),
    /// Send batched reports to the parent.
    Flush(OverlayId),
    /// The drain time after the source detached has passed.
    Drain(OverlayId),
    /// No partner has requested a piece of a file for a while.
    Served(OverlayId),
    /// Request a helper, because there is still no parent.
    Help(OverlayId),
    /// Maintain the plan of an overlay rooted here.
    Plan(OverlayId),
    /// Expire relay assignments.
    Assignments,
    /// Refresh replica registrations and subscriptions.
    Routes,
    /// Publish a sender list that was delayed, or a new number of sinks.
    Census(OverlayId),
    /// Send the next heartbeat to the root.
    Watch(OverlayId),
    /// No rival has contested this node's new root role.
    Settle(OverlayId),
    /// Confirm the local senders although the root has not answered.
    Confirm(OverlayId),
    /// Answer the claims that wait for the previous source's last frames.
    Handover(OverlayId),
    /// An agent's replica list, or its confirmation, is overdue.
    Bypass,
    /// Review the roots of held sites.
    Holders,
}

impl Timer {
    /// Returns the number of timers that a site with `overlays` memberships can have.
    pub(crate) const fn capacity(overlays: usize) -> usize {
        TIMERS_PER_OVERLAY * overlays + TIMERS_PER_NODE
    }

    /// Returns all timers of one overlay.
    pub(crate) fn of_overlay(overlay: OverlayId) -> [Self; TIMERS_PER_OVERLAY] {
        [
            Self::Join,
            Self::Claim,
            Self::Report,
            Self::Flush,
            Self::Drain,
            Self::Served,
            Self::Help,
            Self::Plan,
            Self::Census,
            Self::Watch,
            Self::Settle,
            Self::Confirm,
            Self::Handover,
        ]
        .map(|timer| timer(overlay))
    }

    /// Returns the reason that a deadline shows to the driver.
    pub(crate) const fn label(self) -> &'static str {
        match self {
            Self::Sync => "sync",
            Self::Sweep => "sweep",
            Self::Measure => "measure",
            Self::Cell => "cell",
            Self::Join(_) => "join",
            Self::Claim(_) => "claim",
            Self::Report(_) => "report",
            Self::Flush(_) => "flush",
            Self::Drain(_) => "drain",
            Self::Served(_) => "served",
            Self::Help(_) => "help",
            Self::Plan(_) => "plan",
            Self::Assignments => "duties",
            Self::Routes => "routes",
            Self::Census(_) => "census",
            Self::Watch(_) => "watch",
            Self::Settle(_) => "settle",
            Self::Confirm(_) => "confirm",
            Self::Handover(_) => "handover",
            Self::Bypass => "bypass",
            Self::Holders => "holders",
        }
    }
}

/// Varies `interval` by up to 20 %, so that nodes do not synchronise. `unit` is uniform in 0 to 1.
pub(crate) fn jitter(interval: Duration, unit: f64) -> Duration {
    interval.mul_f64(0.8 + 0.4 * unit)
}
