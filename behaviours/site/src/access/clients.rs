//! Requests for the permits of a private service's clients.
//!
//! A replica's node refuses a client whose permit it lacks, and requests that permit. The client's
//! node retries for some seconds anyway, so no client waits here.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{NodeId, OverlayId, Time};

/// Minimum time between two requests to one node, which bans a peer that floods it.
const REQUEST_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum time between two warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// Time for which a node must keep trying until its refusal is logged.
const WARNING_DELAY: Duration = Duration::from_secs(2);
/// Maximum number of remembered requests. Overflow: the oldest is forgotten.
const REQUESTS_MAX: usize = 1_024;

/// The clients whose permits were requested.
#[derive(Debug, Default)]
pub(super) struct UnknownClients {
    requests: BTreeMap<(OverlayId, NodeId), RequestTimes>,
    warned_at: Option<Time>,
}

#[derive(Debug)]
struct RequestTimes {
    first: Time,
    last: Time,
}

impl UnknownClients {
    /// Records a request and returns the time of the first, unless the last one is too recent.
    pub(super) fn request(&mut self, now: Time, overlay: OverlayId, node: NodeId) -> Option<Time> {
        let first = match self.requests.get(&(overlay, node)) {
            Some(times) if now.since(times.last) < REQUEST_INTERVAL => return None,
            Some(times) if now.since(times.last) < WARNING_DELAY => times.first,
            Some(_) | None => now,
        };
        self.requests
            .insert((overlay, node), RequestTimes { first, last: now });
        if self.requests.len() > REQUESTS_MAX
            && let Some((&oldest, _)) = self.requests.iter().min_by_key(|(_, it)| it.last)
        {
            self.requests.remove(&oldest);
        }
        Some(first)
    }

    /// Returns whether to log the refusal of a node that has been trying since `first`.
    pub(super) fn take_warning(&mut self, now: Time, first: Time) -> bool {
        let is_due = now.since(first) >= WARNING_DELAY
            && self
                .warned_at
                .is_none_or(|at| now.since(at) >= WARNING_INTERVAL);
        if is_due {
            self.warned_at = Some(now);
        }
        is_due
    }

    pub(super) fn is_requested(&self, overlay: OverlayId, node: NodeId) -> bool {
        self.requests.contains_key(&(overlay, node))
    }
}
